//! Deduplicates sends, and appends those for one client or queue without options.

use std::borrow::Cow;
use std::io;

use restante_proto::client::SendFailure;
use restante_proto::command::without_trace_headers;
use restante_proto::limits::FANOUT_ENTRY_MAX;
use restante_proto::session::is_at_most_once;
use restante_proto::sharing::{SendOptions, Target};
use restante_proto::{ErrorCode, Id, NamespaceId, Offset, ProducerId, SendOutcome, SendRejection, Sequence};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::fanout::{self, Claims, NotSent, Outgoing};
use super::{ack_and_send, budget, remembered};
use crate::catalog::destination::counted_bytes;
use crate::catalog::producers::{SequenceCheck, combine_digests};
use crate::entry::context::{CommandContext, EffectSink};
use crate::entry::effect::Effect;
use crate::index::annotations::key_hashes;
use crate::index::log::Span;
use crate::index::runs::{Run, Sizes};
use crate::logs::Logs;
use crate::logs::append::Arrival;

/// Makes these digests differ from that of a plain send with the same bytes.
const DIGEST_SEED: u64 = 1;

/// The messages of a `Send` or `SendBatch` command, borrowed from the frame.
#[derive(Clone, Copy)]
pub(crate) struct Sends<'a> {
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

    /// Whether either all or none of the messages have QoS 0.
    fn have_one_qos(&self) -> bool {
        let (first, mut rest) = (is_at_most_once(self.contents), self.contents);
        self.sizes.iter().all(|size| rest.split_off(..*size as usize).is_some_and(|it| is_at_most_once(it) == first))
    }

    fn outgoing(&self, context: CommandContext<'a>, sender: u32, digest: u64) -> Outgoing<'a> {
        let Self { producer, sequence, sizes, contents, .. } = *self;
        let (to, options) = (self.to.clone(), SendOptions::default());
        Outgoing { context, producer, sequence, sender, digest, to, options, sizes, contents }
    }
}

/// A `Command::SendWithOptions` with its content, borrowed from the frame.
pub(crate) struct SendWithOptions<'a> {
    pub producer: ProducerId,
    pub sequence: Sequence,
    pub confirmed: Sequence,
    pub to: Target<'a>,
    pub options: SendOptions,
    pub content: &'a [u8],
    /// The frame's payload.
    pub payload: &'a [u8],
}

/// Applies sends with the same result as if each were a command of its own. Messages are taken one at a time only
/// until the rest can be accepted as a whole, such as after the duplicates of an overlapping resend.
pub(super) fn send(
    logs: &mut Logs<'_>,
    mut context: CommandContext<'_>,
    mut sends: Sends<'_>,
    emit: EffectSink<'_>,
) -> io::Result<()> {
    while !sends.sizes.is_empty() {
        let count = if sends.sizes.len() > 1 && accepts_all(logs, context, &sends) { sends.sizes.len() } else { 1 };
        send_run(logs, context, sends.split_to(count), emit)?;
        context.id = Id(context.id.0 + count as u64);
    }
    Ok(())
}

/// Whether every message is new, fits the producer's limit, and has the same route.
fn accepts_all(logs: &mut Logs<'_>, context: CommandContext<'_>, sends: &Sends<'_>) -> bool {
    let count = sends.sizes.len() as u64;
    let Some(key) = logs.catalog.producers.own_key(sends.producer, context.principal()) else { return false };
    let producer = logs.catalog.producers.get(key);
    let (confirmed, sender) = (producer.confirmed.max(sends.confirmed.0), producer.owner);
    let is_next = sends.sequence.0 == producer.last() + 1
        && confirmed <= producer.last()
        && producer.last() - confirmed + count <= u64::from(logs.catalog.quotas.producer_max_in_flight);
    let run = sends.outgoing(context, sender, 0);
    let (bytes, cost) = (run.bytes(), counted_bytes(count, run.bytes()));
    let fits = |logs: &Logs<'_>, key| !logs.catalog.lacks_capacity(key, bytes, count - 1);
    let is_within_quota = |logs: &mut Logs<'_>, copies: usize| {
        let total = cost.saturating_mul(copies as u64);
        total <= *budget::headroom(logs, context.namespace(), total)
    };
    is_next
        && match sends.to {
            Target::Topic(_) if !sends.have_one_qos() => false,
            Target::Topic(_) => {
                // The run is routed again to store it, so this lookup does not count against the budget.
                let lookups = logs.work.lookups;
                let route = fanout::route(logs, &run, &Claims::default());
                logs.work.lookups = lookups;
                route.is_ok_and(|route| {
                    let work = logs.work.fanout + fanout::fanout_work(logs, &route, sends.sizes.len());
                    let others = cost.saturating_mul(route.offline.len().saturating_sub(1) as u64);
                    route.recipients.iter().all(|key| fits(logs, *key))
                        && route.offline.iter().all(|key| logs.catalog.fits_offline(*key, cost, others))
                        && is_within_quota(logs, route.recipients.len() + usize::from(route.log.is_some()))
                        && (work <= FANOUT_ENTRY_MAX || key_hashes(sends.sizes, sends.contents).is_empty())
                })
            }
            to => recipient(logs, context.namespace(), to).is_ok_and(|key| fits(logs, key)) && is_within_quota(logs, 1),
        }
}

/// The key of the inbox or queue that a run is for.
fn recipient(logs: &Logs<'_>, namespace: NamespaceId, to: &Target<'_>) -> Result<u32, SendRejection> {
    match to {
        Target::Client(name) => logs.catalog.destinations.key_of(namespace, name).ok_or(SendRejection::NoSuchClient),
        Target::Queue(name) => logs.catalog.destinations.queue_key(namespace, name).ok_or(SendRejection::NoSuchQueue),
        _ => Err(SendRejection::NoSuchClient),
    }
}

/// Consumes the sequences of sends that the broker has denied.
pub(super) fn deny_sends(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    (producer, first, confirmed): (ProducerId, Sequence, Sequence),
    count: u32,
    rejection: SendRejection,
    emit: EffectSink<'_>,
) {
    let (origin, principal) = (context.origin, context.principal());
    let outcome = SendOutcome::Rejected(rejection);
    for sequence in (0..count).map(|index| Sequence(first.0.saturating_add(index.into()))) {
        if let Some((key, _)) = admit(logs, context, producer, sequence, confirmed, None, emit) {
            logs.catalog.producers.get_mut(key).push(0, outcome);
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

/// Applies one message, or several that [`accepts_all`].
fn send_run(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    sends: Sends<'_>,
    emit: EffectSink<'_>,
) -> io::Result<()> {
    let Sends { producer, sequence, confirmed, .. } = sends;
    let (origin, count, bytes) = (context.origin, sends.sizes.len() as u32, sends.contents.len() as u64);
    let mut digests = sends.digests().peekable();
    let Some(&digest) = digests.peek() else { return Ok(()) };
    let Some((key, sender)) = admit(logs, context, producer, sequence, confirmed, Some(digest), emit) else {
        return Ok(());
    };
    if let Target::Topic(_) = sends.to {
        logs.work.headroom = None;
        return publish_run(logs, context, sends, (key, sender), emit);
    }
    let is_queue = matches!(sends.to, Target::Queue(_));
    let full = if is_queue { SendRejection::QueueFull } else { SendRejection::InboxFull };
    let admitted = recipient(logs, context.namespace(), sends.to).map_err(NotSent::from).and_then(|key| {
        match logs.catalog.is_full(key, bytes, 0) {
            true => Err(full.into()),
            false => {
                budget::admit_plain(logs, context.principal(), key, counted_bytes(count.into(), bytes)).map(|()| key)
            }
        }
    });
    let recipient = match admitted {
        Ok(recipient) => recipient,
        Err(rejection) => {
            let send = sends.outgoing(context, sender, digest);
            return finish_send(logs, key, &send, Err(rejection), false, emit);
        }
    };
    if logs.catalog.lacks_capacity(recipient, bytes, 0) {
        // A displaced message may create a dead-letter queue.
        logs.work.headroom = None;
        logs.free_capacity(recipient, bytes, 0, emit)?;
    }
    let first = SendOutcome::Accepted(Offset(logs.catalog.destinations.get(recipient).inbox.end() + 1));
    let run = Run {
        producer,
        sequence,
        timestamp: logs.catalog.utc,
        visible_at: logs.catalog.time,
        from: logs.catalog.destinations.get(sender).name.clone(),
        digest: logs.catalog.producers.get_mut(key).push_run(digests, first),
        sizes: Sizes::new(sends.sizes),
        pending: count,
        retained: 0,
        extra: None,
    };
    logs.index.insert(context.id, run, context.entry, sends.contents);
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
    logs.catalog.count_sent(sender, count.into());
    logs.count_received(recipient, count.into());
    logs.append(recipient, Arrival { span, bytes, priority: 0, keys: &keys }, emit).map(drop)
}

/// The part of [`send_run`] that is for topics. Takes the keys of the producer and the sender.
fn publish_run(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    sends: Sends<'_>,
    (key, sender): (u32, u32),
    emit: EffectSink<'_>,
) -> io::Result<()> {
    let digests: Vec<u64> = sends.digests().collect();
    let send = sends.outgoing(context, sender, digests.iter().copied().fold(0, combine_digests));
    match fan_out(logs, &send, emit) {
        Ok(first) => {
            logs.catalog.producers.get_mut(key).push_run(digests.into_iter(), first);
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
        failure => finish_send(logs, key, &send, failure, false, emit),
    }
}

/// Deduplicates a send. Returns the producer's and the sender's keys if the send is new; otherwise emits its result
/// and returns `None`.
#[inline]
fn admit(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    producer: ProducerId,
    sequence: Sequence,
    confirmed: Sequence,
    digest: Option<u64>,
    emit: EffectSink<'_>,
) -> Option<(u32, u32)> {
    let origin = context.origin;
    let Some(key) = logs.catalog.producers.own_key(producer, context.principal()) else {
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
    logs.catalog.touch_producer(key);
    let record = logs.catalog.producers.get_mut(key);
    record.confirm(confirmed);
    let owner = record.owner;
    let check = record.check_sequence(sequence, digest, logs.catalog.quotas.producer_max_in_flight);
    logs.catalog.destination_mut(owner).last_seen = logs.catalog.time;
    match check {
        SequenceCheck::Next => Some((key, owner)),
        SequenceCheck::Resolved(result) => {
            let duplicate = result.is_ok();
            logs.catalog.producers.duplicates += u64::from(duplicate);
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

pub(super) fn send_with_options(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    send: SendWithOptions<'_>,
    emit: EffectSink<'_>,
) -> io::Result<()> {
    let SendWithOptions { producer, sequence, confirmed, to, options, content: contents, payload } = send;
    let digest = digest(payload, contents);
    let Some((key, sender)) = admit(logs, context, producer, sequence, confirmed, Some(digest), emit) else {
        return Ok(());
    };
    let sizes = &[contents.len() as u32];
    let send = Outgoing { context, producer, sequence, sender, digest, to, options, sizes, contents };
    let row = options.idempotency_key.map(|hash| remembered::key_row(logs, sender, hash));
    let earlier = row.map(|row| remembered::check_key(logs, sender, row, digest)).transpose()?.flatten();
    let result = match (earlier, &send.to) {
        (Some(outcome), _) => Ok(outcome),
        (None, Target::AckAndSend(operation)) => ack_and_send::ack_and_send(logs, &send, operation, emit),
        (None, _) => fan_out(logs, &send, emit),
    };
    if let (Some(row), None, Ok(outcome)) = (row, earlier, &result) {
        remembered::store_key(logs, sender, row, digest, *outcome);
    }
    if let (Some(packet_id), None, Ok(_)) = (options.packet_id, earlier, &result) {
        logs.catalog.record_packet_id(key, packet_id);
    }
    let duplicate = earlier.is_some_and(|outcome| !matches!(outcome, SendOutcome::Rejected(_)));
    logs.catalog.producers.duplicates += u64::from(duplicate);
    finish_send(logs, key, &send, result, duplicate, emit)
}

/// Routes and stores a run.
fn fan_out(logs: &mut Logs<'_>, send: &Outgoing<'_>, emit: EffectSink<'_>) -> Result<SendOutcome, NotSent> {
    let mut routed = [(send.clone(), fanout::route(logs, send, &Claims::default())?)];
    budget::admit(logs, send, &mut routed, 0)?;
    Ok(fanout::store(logs, send, &routed[0].1, emit)?)
}

/// Records the result of one message with the producer at `key`, and reports it.
fn finish_send(
    logs: &mut Logs<'_>,
    key: u32,
    send: &Outgoing<'_>,
    result: Result<SendOutcome, NotSent>,
    duplicate: bool,
    emit: EffectSink<'_>,
) -> io::Result<()> {
    let result = match result {
        Ok(outcome) => Ok(outcome),
        Err(NotSent::Rejected(rejection)) => Ok(SendOutcome::Rejected(rejection)),
        Err(NotSent::Busy) => Err(SendFailure::Unavailable(ErrorCode::Busy)),
        Err(NotSent::Read(error)) => return Err(error),
    };
    if let Ok(outcome) = result {
        logs.catalog.producers.get_mut(key).push(send.digest, outcome);
    }
    let (origin, producer, sequence) = (send.context.origin, send.producer, send.sequence);
    emit(Effect::Sent { origin, principal: send.context.principal(), producer, sequence, count: 1, result, duplicate });
    logs.issue_due_receipts(emit);
    Ok(())
}

/// Hashes what deduplication compares: the command after its first four varints (tag, producer, sequence and
/// `confirmed`), and the message. `content` is the end of the frame's `payload`.
fn digest(payload: &[u8], content: &[u8]) -> u64 {
    let mut rest = payload;
    for _ in 0..4 {
        let end = rest.iter().position(|byte| *byte < 0x80).map_or(rest.len(), |end| end + 1);
        rest = &rest[end..];
    }
    match without_trace_headers(content) {
        Cow::Borrowed(_) => xxh3_64_with_seed(rest, DIGEST_SEED),
        Cow::Owned(stripped) => {
            let command = &rest[..rest.len() - content.len()];
            xxh3_64_with_seed(&[command, &stripped].concat(), DIGEST_SEED)
        }
    }
}
