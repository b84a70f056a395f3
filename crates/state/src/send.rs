//! Sends to one client without options, singly or in runs, and the deduplication that all sends share.

use std::io;

use restante_proto::client::SendFailure;
use restante_proto::{Id, Offset, ProducerId, SendOutcome, SendRejection, Sequence};
use xxhash_rust::xxh3::xxh3_64;

use super::StateMachine;
use super::apply::{CommandContext, EffectSink};
use super::effect::Effect;
use super::log::Span;
use super::producers::SequenceCheck;
use super::runs::{Run, Sizes};

/// The messages of a `Send` or `SendBatch` command, borrowed from the frame.
#[derive(Clone, Copy)]
pub(super) struct Sends<'a> {
    pub producer: ProducerId,
    /// The sequence of the first message.
    pub sequence: Sequence,
    pub confirmed: Sequence,
    pub to: &'a str,
    pub sizes: &'a [u32],
    /// The contents, concatenated.
    pub contents: &'a [u8],
}

impl Sends<'_> {
    /// Splits off the first `count` messages.
    fn split_to(&mut self, count: usize) -> Self {
        let (sizes, later_sizes) = self.sizes.split_at(count);
        let (contents, later_contents) = self.contents.split_at(sizes.iter().sum::<u32>() as usize);
        let first = Self { sizes, contents, ..*self };
        (self.sizes, self.contents) = (later_sizes, later_contents);
        self.sequence = Sequence(self.sequence.0.saturating_add(count as u64));
        first
    }

    /// Hashes the recipient and content of each message, to tell a resend from another message with its sequence.
    fn digests(&self) -> impl Iterator<Item = u64> {
        let (to, mut rest) = (xxh3_64(self.to.as_bytes()).rotate_left(29), self.contents);
        self.sizes.iter().map(move |size| {
            let content;
            (content, rest) = rest.split_at(*size as usize);
            xxh3_64(content) ^ to
        })
    }
}

impl StateMachine {
    /// Applies sends with the same result as if each were a command of its own. Messages are taken one at a time only
    /// until the rest can be accepted as a whole, such as after the duplicates of an overlapping resend.
    pub(super) fn send(
        &mut self,
        mut context: CommandContext<'_>,
        mut sends: Sends<'_>,
        emit: EffectSink<'_>,
    ) -> io::Result<()> {
        while !sends.sizes.is_empty() {
            let count = if sends.sizes.len() > 1 && self.accepts_all(&sends) { sends.sizes.len() } else { 1 };
            self.send_run(context, sends.split_to(count), emit)?;
            context.id = Id(context.id.0 + count as u64);
        }
        Ok(())
    }

    /// Whether every message is new and fits both the producer's limit and the inbox.
    fn accepts_all(&self, sends: &Sends<'_>) -> bool {
        let count = sends.sizes.len() as u64;
        let Some(producer) = self.producers.find(sends.producer) else { return false };
        let confirmed = producer.confirmed.max(sends.confirmed.0);
        sends.sequence.0 == producer.last() + 1
            && confirmed <= producer.last()
            && producer.last() - confirmed + count <= u64::from(self.quotas.producer_max_in_flight)
            && self
                .registry
                .key_of(sends.to)
                .is_some_and(|key| !self.lacks_capacity(key, sends.contents.len() as u32, count - 1))
    }

    /// Applies one message, or several that [`Self::accepts_all`].
    fn send_run(&mut self, context: CommandContext<'_>, sends: Sends<'_>, emit: EffectSink<'_>) -> io::Result<()> {
        let Sends { producer, sequence, confirmed, .. } = sends;
        let (origin, count, bytes) = (context.origin, sends.sizes.len() as u32, sends.contents.len() as u32);
        let mut digests = sends.digests().peekable();
        let Some(&digest) = digests.peek() else { return Ok(()) };
        let Some((key, owner)) = self.admit(context, producer, sequence, confirmed, digest, emit) else {
            return Ok(());
        };
        let recipient = match self.registry.key_of(sends.to) {
            None => Err(SendRejection::NoSuchClient),
            Some(recipient) if self.is_full(recipient, bytes, None) => Err(SendRejection::InboxFull),
            Some(recipient) => Ok(recipient),
        };
        let recipient = match recipient {
            Ok(recipient) => recipient,
            Err(rejection) => {
                let outcome = SendOutcome::Rejected(rejection);
                self.producers.get_mut(key).push(digest, outcome);
                emit(Effect::Sent { origin, producer, sequence, count, result: Ok(outcome), duplicate: false });
                return Ok(());
            }
        };
        self.free_capacity(recipient, bytes, 0, emit)?;
        let first = self.append(recipient, Span { run: context.id, skip: 0, count: count as u16 }, bytes.into());
        let run = Run {
            producer,
            sequence,
            timestamp: self.utc,
            from: self.registry.get(owner).name.clone(),
            digest: self.producers.get_mut(key).push_accepted(digests, first),
            sizes: Sizes::new(sends.sizes),
            pending: count,
            retained: 0,
            extra: None,
        };
        self.messages.insert(context.id, run, context.entry, sends.contents);
        let result = Ok(SendOutcome::Accepted(first));
        emit(Effect::Sent { origin, producer, sequence, count, result, duplicate: false });
        emit(Effect::Appended { registration: self.registry.get(recipient).id, offset: first, count });
        Ok(())
    }

    /// Deduplicates a send. Returns the producer's and the sender's keys if the send is new; otherwise emits its result
    /// and returns `None`.
    #[inline]
    pub(super) fn admit(
        &mut self,
        context: CommandContext<'_>,
        producer: ProducerId,
        sequence: Sequence,
        confirmed: Sequence,
        digest: u64,
        emit: EffectSink<'_>,
    ) -> Option<(u32, u32)> {
        let origin = context.origin;
        let Some(key) = self.producers.key(producer) else {
            let result = Err(SendFailure::ProducerClosed);
            emit(Effect::Sent { origin, producer, sequence, count: 1, result, duplicate: false });
            return None;
        };
        self.touch_producer(key);
        let record = self.producers.get_mut(key);
        record.confirm(confirmed);
        let owner = record.owner;
        let check = record.check_sequence(sequence, digest, self.quotas.producer_max_in_flight);
        self.client_mut(owner).last_seen = self.time;
        match check {
            SequenceCheck::Next => Some((key, owner)),
            SequenceCheck::Resolved(result) => {
                let duplicate = result.is_ok();
                self.duplicates += u64::from(duplicate);
                emit(Effect::Sent { origin, producer, sequence, count: 1, result, duplicate });
                None
            }
        }
    }

    /// Appends messages with `bytes` bytes of content to a client's inbox, and returns the offset of the first.
    pub(super) fn append(&mut self, key: u32, span: Span, bytes: u64) -> Offset {
        self.touch_client(key);
        let inbox = &mut self.registry.get_mut(key).inbox;
        inbox.usage.backlog_bytes += bytes;
        self.messages.tail_spans += 1;
        self.messages.counts.backlog += u64::from(span.count);
        self.messages.counts.backlog_bytes += bytes;
        Offset(inbox.log.append(span))
    }
}
