//! Sends to one client, queue or topic without options, singly or in runs, and the deduplication that all sends share.

use std::io;

use restante_proto::client::SendFailure;
use restante_proto::command::without_trace_headers;
use restante_proto::limits::FANOUT_ENTRY_MAX;
use restante_proto::sharing::{SendOptions, Target};
use restante_proto::{Id, NamespaceId, Offset, ProducerId, SendOutcome, SendRejection, Sequence};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::StateMachine;
use super::annotations::{KeyHash, key_hashes};
use super::apply::{CommandContext, EffectSink};
use super::capacity::counted_bytes;
use super::effect::Effect;
use super::fanout::{Claims, NotSent, Outgoing};
use super::log::{Located, Span};
use super::producers::{SequenceCheck, combine_digests};
use super::registry::Role;
use super::runs::{Run, Sizes};

/// Messages that are about to enter a log. Their run must be stored already.
#[derive(Clone, Copy)]
pub(super) struct Arrival<'a> {
    pub span: Span,
    /// Size of their contents.
    pub bytes: u64,
    pub priority: u8,
    /// Empty, or the key of each message.
    pub keys: &'a [Option<KeyHash>],
}

/// The messages of a `Send` or `SendBatch` command, borrowed from the frame.
#[derive(Clone, Copy)]
pub(super) struct Sends<'a> {
    pub producer: ProducerId,
    /// The sequence of the first message.
    pub sequence: Sequence,
    pub confirmed: Sequence,
    pub to: &'a Target<'a>,
    pub sizes: &'a [u32],
    /// The contents, concatenated.
    pub contents: &'a [u8],
}

impl<'a> Sends<'a> {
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
        let (name, seed) = match self.to {
            Target::Client(name) => (*name, 0),
            Target::Queue(name) => (*name, 1),
            Target::Topic(name) => (*name, 2),
            _ => ("", 3),
        };
        let (to, mut rest) = (xxh3_64_with_seed(name.as_bytes(), seed).rotate_left(29), self.contents);
        self.sizes.iter().map(move |size| {
            let content;
            (content, rest) = rest.split_at(*size as usize);
            xxh3_64(&without_trace_headers(content)) ^ to
        })
    }

    /// The size of the smallest content.
    fn smallest(&self) -> u64 {
        self.sizes.iter().copied().min().unwrap_or(0).into()
    }

    fn outgoing(&self, context: CommandContext<'a>, sender: u32, digest: u64) -> Outgoing<'a> {
        let Self { producer, sequence, sizes, contents, .. } = *self;
        let (to, options) = (self.to.clone(), SendOptions::default());
        Outgoing { context, producer, sequence, sender, digest, to, options, sizes, contents }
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
            let count = if sends.sizes.len() > 1 && self.accepts_all(context, &sends) { sends.sizes.len() } else { 1 };
            self.send_run(context, sends.split_to(count), emit)?;
            context.id = Id(context.id.0 + count as u64);
        }
        Ok(())
    }

    /// Whether every message is new, fits the producer's limit, and has the same route.
    fn accepts_all(&mut self, context: CommandContext<'_>, sends: &Sends<'_>) -> bool {
        let count = sends.sizes.len() as u64;
        let Some(key) = self.producers.own_key(sends.producer, context.principal()) else { return false };
        let producer = self.producers.get(key);
        let (confirmed, sender) = (producer.confirmed.max(sends.confirmed.0), producer.owner);
        let is_next = sends.sequence.0 == producer.last() + 1
            && confirmed <= producer.last()
            && producer.last() - confirmed + count <= u64::from(self.quotas.producer_max_in_flight);
        let fits = |state: &Self, key| !state.lacks_capacity(key, sends.contents.len() as u64, count - 1);
        let is_within_quota = |state: &Self, copies: usize| {
            let bytes = counted_bytes(count, sends.contents.len() as u64).saturating_mul(copies as u64);
            state.reached_quota(context.namespace(), bytes).is_none()
        };
        is_next
            && match sends.to {
                Target::Topic(_) => {
                    // The run is routed again to store it, so this lookup does not count against the budget.
                    let lookups = self.entry.lookups;
                    let route = self.route(&sends.outgoing(context, sender, 0), sends.smallest(), &Claims::default());
                    self.entry.lookups = lookups;
                    route.is_ok_and(|route| {
                        let is_affordable =
                            |keyed| self.entry.fanout + self.fanout_work(&route, keyed) <= FANOUT_ENTRY_MAX;
                        route.recipients.iter().all(|key| fits(self, *key))
                            && is_within_quota(self, route.recipients.len() + usize::from(route.log.is_some()))
                            && (is_affordable(sends.sizes.len()) || key_hashes(sends.sizes, sends.contents).is_empty())
                    })
                }
                to => {
                    self.recipient(context.namespace(), to).is_ok_and(|key| fits(self, key)) && is_within_quota(self, 1)
                }
            }
    }

    /// The key of the inbox or queue that a run is for, unless the namespace has reached its storage quota.
    fn recipient(&self, namespace: NamespaceId, to: &Target<'_>) -> Result<u32, SendRejection> {
        if let Some(limit) = self.reached_quota(namespace, 0) {
            return Err(SendRejection::StorageQuota { limit });
        }
        match to {
            Target::Client(name) => self.registry.key_of(namespace, name).ok_or(SendRejection::NoSuchClient),
            Target::Queue(name) => self.registry.queue_key(namespace, name).ok_or(SendRejection::NoSuchQueue),
            _ => Err(SendRejection::NoSuchClient),
        }
    }

    /// Consumes the sequences of sends that the broker has denied.
    pub(super) fn deny_sends(
        &mut self,
        context: CommandContext<'_>,
        producer: ProducerId,
        first: Sequence,
        confirmed: Sequence,
        count: u32,
        emit: EffectSink<'_>,
    ) {
        let (origin, principal) = (context.origin, context.principal());
        let outcome = SendOutcome::Rejected(SendRejection::PermissionDenied);
        for sequence in (0..count).map(|index| Sequence(first.0.saturating_add(index.into()))) {
            if let Some((key, _)) = self.admit(context, producer, sequence, confirmed, None, emit) {
                self.producers.get_mut(key).push(0, outcome);
                emit(Effect::Sent {
                    origin,
                    principal,
                    producer,
                    sequence,
                    count: 1,
                    result: Ok(outcome),
                    duplicate: false,
                });
            }
        }
    }

    /// Applies one message, or several that [`Self::accepts_all`].
    fn send_run(&mut self, context: CommandContext<'_>, sends: Sends<'_>, emit: EffectSink<'_>) -> io::Result<()> {
        let Sends { producer, sequence, confirmed, .. } = sends;
        let (origin, count, bytes) = (context.origin, sends.sizes.len() as u32, sends.contents.len() as u64);
        let mut digests = sends.digests().peekable();
        let Some(&digest) = digests.peek() else { return Ok(()) };
        let Some((key, sender)) = self.admit(context, producer, sequence, confirmed, Some(digest), emit) else {
            return Ok(());
        };
        if let Target::Topic(_) = sends.to {
            return self.publish_run(context, sends, (key, sender), emit);
        }
        let is_queue = matches!(sends.to, Target::Queue(_));
        let full = if is_queue { SendRejection::QueueFull } else { SendRejection::InboxFull };
        let recipient = match self.recipient(context.namespace(), sends.to) {
            Ok(recipient) if !self.is_full(recipient, bytes, 0) => recipient,
            found => {
                let rejection = found.err().unwrap_or(full);
                let send = sends.outgoing(context, sender, digest);
                return self.finish_send(key, &send, Err(rejection.into()), false, emit);
            }
        };
        self.free_capacity(recipient, bytes, 0, emit)?;
        let first = SendOutcome::Accepted(Offset(self.registry.get(recipient).inbox.end() + 1));
        let run = Run {
            producer,
            sequence,
            timestamp: self.utc,
            visible_at: self.time,
            from: self.registry.get(sender).name.clone(),
            digest: self.producers.get_mut(key).push_run(digests, first),
            sizes: Sizes::new(sends.sizes),
            pending: count,
            retained: 0,
            extra: None,
        };
        self.messages.insert(context.id, run, context.entry, sends.contents);
        emit(Effect::Sent {
            origin,
            principal: context.principal(),
            producer,
            sequence,
            count,
            result: Ok(first),
            duplicate: false,
        });
        let keys = if is_queue { key_hashes(sends.sizes, sends.contents) } else { Vec::new() };
        let span = Span { count: count as u16, ..Span::single(context.id) };
        self.count_sent(sender, count.into());
        self.count_received(recipient, count.into());
        self.append(recipient, Arrival { span, bytes, priority: 0, keys: &keys }, emit).map(drop)
    }

    /// The part of [`Self::send_run`] that is for topics. Takes the keys of the producer and the sender.
    fn publish_run(
        &mut self,
        context: CommandContext<'_>,
        sends: Sends<'_>,
        (key, sender): (u32, u32),
        emit: EffectSink<'_>,
    ) -> io::Result<()> {
        let digests: Vec<u64> = sends.digests().collect();
        let send = sends.outgoing(context, sender, digests.iter().copied().fold(0, combine_digests));
        // A subscriber that is too full for the smallest message is too full for all of them.
        let route = self.route(&send, sends.smallest(), &Claims::default());
        match route.and_then(|route| self.store(&send, &route, emit).map_err(NotSent::Read)) {
            Ok(first) => {
                self.producers.get_mut(key).push_run(digests.into_iter(), first);
                let (origin, count) = (context.origin, sends.sizes.len() as u32);
                let Sends { producer, sequence, .. } = sends;
                emit(Effect::Sent {
                    origin,
                    principal: context.principal(),
                    producer,
                    sequence,
                    count,
                    result: Ok(first),
                    duplicate: false,
                });
                Ok(())
            }
            failure => self.finish_send(key, &send, failure, false, emit),
        }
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
        digest: Option<u64>,
        emit: EffectSink<'_>,
    ) -> Option<(u32, u32)> {
        let origin = context.origin;
        let Some(key) = self.producers.own_key(producer, context.principal()) else {
            let result = Err(SendFailure::ProducerClosed);
            emit(Effect::Sent {
                origin,
                principal: context.principal(),
                producer,
                sequence,
                count: 1,
                result,
                duplicate: false,
            });
            return None;
        };
        self.touch_producer(key);
        let record = self.producers.get_mut(key);
        record.confirm(confirmed);
        let owner = record.owner;
        let check = record.check_sequence(sequence, digest, self.quotas.producer_max_in_flight);
        self.destination_mut(owner).last_seen = self.time;
        match check {
            SequenceCheck::Next => Some((key, owner)),
            SequenceCheck::Resolved(result) => {
                let duplicate = result.is_ok();
                self.duplicates += u64::from(duplicate);
                emit(Effect::Sent {
                    origin,
                    principal: context.principal(),
                    producer,
                    sequence,
                    count: 1,
                    result,
                    duplicate,
                });
                None
            }
        }
    }

    /// Appends messages to the log of an inbox, a queue or a topic, and returns the offset of the first.
    pub(super) fn append(&mut self, key: u32, arrival: Arrival<'_>, emit: EffectSink<'_>) -> io::Result<Offset> {
        let new = self.append_to_log(key, arrival.span, arrival.bytes, emit);
        let role = self.registry.get(key).role;
        match role {
            Role::Queue => self.enqueue(key, new, arrival.priority, arrival.keys)?,
            Role::Topic => self.retain_published(key, new, arrival.keys)?,
            _ => return Ok(Offset(new.first)),
        }
        self.entry.appended += new.count();
        Ok(Offset(new.first))
    }

    /// The part of [`Self::append`] that all logs have in common, which is all that an inbox needs.
    pub(super) fn append_to_log(&mut self, key: u32, span: Span, bytes: u64, emit: EffectSink<'_>) -> Located {
        self.touch_destination(key);
        self.registry.add_usage(key, counted_bytes(span.count.into(), bytes));
        let destination = self.registry.get_mut(key);
        destination.inbox.usage.backlog_bytes += bytes;
        self.messages.tail_spans += 1;
        if destination.role != Role::Topic {
            self.messages.counts.backlog += u64::from(span.count);
            self.messages.counts.backlog_bytes += bytes;
        }
        if destination.inbox.backlog() == 0 {
            destination.observed.oldest = (destination.inbox.end() + 1, self.time);
        }
        let first = destination.inbox.log.append(span);
        emit(Effect::Appended { registration: destination.id, offset: Offset(first), count: span.count.into() });
        Located { first, span }
    }
}
