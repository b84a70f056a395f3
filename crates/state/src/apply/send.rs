//! Applies sends: deduplicates them, and appends those that go straight to one inbox or queue.
//!
//! The result is the same as if each message were a command of its own. As many as possible are nevertheless taken at once.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use restante_proto::bridge::Advance;
use restante_proto::job::headers::{has_control_headers, identifying_content, without_control_headers};
use restante_proto::limits::{FANOUT_ENTRY_MAX, IDEMPOTENCY_KEY_COST_BYTES};
use restante_proto::messaging::session::{is_at_most_once, may_close_connection};
use restante_proto::messaging::sharing::{SendOptions, Target};
use restante_proto::request::command::{Command, without_trace_headers};
use restante_proto::request::run::{KeyHash, SendGroup, SingleSend};
use restante_proto::wire::client::{OutcomeRun, SendFailure};
use restante_proto::wire::frame;
use restante_proto::{ErrorCode, Id, Offset, ProducerId, SendAck, SendOutcome, SendRejection, Sequence};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed, xxh3_128_with_seed};

use super::fanout::{self, Claims, NotSent, Outgoing};
use super::{ack_and_send, budget, exchange_sends, relations};
use crate::catalog::destination::counted_bytes;
use crate::catalog::messaging::bridge_end::DestinationEnd;
use crate::catalog::messaging::producers::{Producer, SequenceCheck, combine_digests};
use crate::catalog::router;
use crate::entry::budget::Task;
use crate::entry::context::{CommandContext, EffectSink};
use crate::entry::effect::Effect;
use crate::index::annotations::labels_of;
use crate::index::inline::{INLINE_BYTES_MAX, Inline, InlineRun};
use crate::index::log::Span;
use crate::logs::Logs;
use crate::logs::append::Arrival;

/// Consecutive messages that have one target and the same options, borrowed from their command.
#[derive(Clone, Copy)]
pub(super) struct Messages<'a> {
    pub to: &'a Target<'a>,
    /// Without an idempotency key. `None` for the defaults.
    pub options: Option<&'a SendOptions>,
    /// Empty, or the idempotency key of each message.
    pub keys: &'a [KeyHash],
    pub sizes: &'a [u32],
    /// The contents, concatenated.
    pub contents: &'a [u8],
}

impl<'a> Messages<'a> {
    /// Divides a valid run into its groups.
    pub fn of_run(
        groups: &'a [SendGroup<'a>],
        mut sizes: &'a [u32],
        mut contents: &'a [u8],
    ) -> impl Iterator<Item = Self> {
        groups.iter().map(move |SendGroup { to, count, options, keys }| {
            let options = options.as_deref().filter(|options| **options != SendOptions::default());
            let mut rest = Self { to, options, keys, sizes, contents };
            let group = rest.split_to(*count as usize);
            sizes = rest.sizes;
            contents = rest.contents;
            group
        })
    }

    fn len(&self) -> usize {
        self.sizes.len()
    }

    /// Splits off the first `count` messages.
    #[inline]
    fn split_to(&mut self, count: usize) -> Self {
        let (sizes, later_sizes) = self.sizes.split_at(count);
        let (contents, later_contents) = self.contents.split_at(sizes.iter().sum::<u32>() as usize);
        let (keys, later_keys) = self.keys.split_at(count.min(self.keys.len()));
        let first = Self { keys, sizes, contents, ..*self };
        self.keys = later_keys;
        self.sizes = later_sizes;
        self.contents = later_contents;
        first
    }

    fn first(mut self, count: usize) -> Self {
        self.split_to(count)
    }

    /// Hashes the target, the options and the content of each message, to tell a resend from another message with its
    /// sequence or its key.
    #[inline]
    fn digests(self) -> impl Iterator<Item = u64> {
        let to = match self.to {
            Target::Client(name) => xxh3_64_with_seed(name.as_bytes(), 1),
            Target::Queue(name) => xxh3_64_with_seed(name.as_bytes(), 2),
            Target::Topic(name) => xxh3_64_with_seed(name.as_bytes(), 3),
            Target::Exchange(name) => xxh3_64_with_seed(name.as_bytes(), 7),
            to => xxh3_64_with_seed(&frame::encode(to), 4),
        };
        let shared = to ^ self.options.map_or(0, |options| xxh3_64_with_seed(&frame::encode(options), 5));
        let mut keys = self.keys.iter();
        let mut rest = self.contents;
        self.sizes.iter().map(move |size| {
            let content;
            (content, rest) = rest.split_at(*size as usize);
            let key = keys.next().map_or(0, |key| xxh3_64_with_seed(&key.0.to_le_bytes(), 6));
            xxh3_64(&without_trace_headers(content)) ^ shared ^ key
        })
    }

    /// Computes the digest that this single message would have with `content` in place of its own.
    fn digest_with(self, content: &[u8]) -> u64 {
        let sizes = &[content.len() as u32];
        Messages { sizes, contents: content, ..self }.digests().fold(0, combine_digests)
    }

    /// The hash that scopes the idempotency keys to their destination. Several clients are one destination in any order.
    /// All ack-and-sends of a sender share one scope.
    fn key_scope(&self) -> u128 {
        let of_client = |name: &&str| xxh3_128_with_seed(name.as_bytes(), 1);
        match self.to {
            Target::Client(name) => of_client(name),
            Target::Clients(names) => BTreeSet::from_iter(names).into_iter().map(of_client).fold(0, u128::wrapping_add),
            Target::Queue(name) => xxh3_128_with_seed(name.as_bytes(), 2),
            Target::Job(job) => xxh3_128_with_seed(job.queue.as_bytes(), 2),
            Target::AckAndSend(_) => 0,
            to => xxh3_128_with_seed(&frame::encode(to), 3),
        }
    }

    /// Whether they are appended to one inbox or queue at once, and nothing else happens.
    fn are_direct(&self) -> bool {
        let is_direct = |it: &SendOptions| {
            *it == SendOptions { ttl_ms: it.ttl_ms, priority: it.priority, ..SendOptions::default() }
        };
        matches!(self.to, Target::Client(_) | Target::Queue(_)) && self.options.is_none_or(is_direct)
    }

    /// Whether either all or none of the messages have QoS 0.
    fn have_one_qos(&self) -> bool {
        let first = is_at_most_once(self.contents);
        let mut rest = self.contents;
        self.sizes.iter().all(|size| rest.split_off(..*size as usize).is_some_and(|it| is_at_most_once(it) == first))
    }
}

/// The producer of a command, the sequence of its first send, and the last sequence that it confirms.
pub(super) type Numbering = (ProducerId, Sequence, Sequence);

/// The progress through the sends of one command.
struct Sending<'a> {
    /// Its `id` is that of the next message.
    context: CommandContext<'a>,
    producer: ProducerId,
    /// The sequence of the next message.
    sequence: Sequence,
    /// The keys of the producer and of its owner.
    producer_key: u32,
    sender: u32,
    /// Whether the owner is the end of a bridge.
    is_bridge: bool,
    /// Whether an [overdraft](crate::catalog::amqp::overdraft) covered the first message, so that each is judged by itself.
    has_overdraft: bool,
    /// The outcomes of the direct sends that are not reported yet, and their number.
    accepted: Vec<OutcomeRun>,
    accepted_count: u64,
    /// The recipient and the offset with which a message would continue the last of `accepted`.
    next_slot: (u32, u64),
    /// The run of the last inline message.
    inline_run: Option<Arc<InlineRun>>,
}

/// Applies the sends of one command.
pub(super) fn send<'a>(
    logs: &mut Logs<'_>,
    context: CommandContext<'a>,
    numbering: Numbering,
    groups: impl Iterator<Item = Messages<'a>>,
    emit: EffectSink<'_>,
) -> io::Result<()> {
    let Some(mut sending) = Sending::start(logs, context, numbering) else {
        report_closed(context, numbering, groups.map(|group| group.len() as u64).sum(), emit);
        return Ok(());
    };
    sending.accepted.reserve_exact(groups.size_hint().0);
    for mut messages in groups {
        while messages.len() > 0 {
            let mut count = sending.try_append(logs, messages)?;
            if count == 0 {
                count = sending.run_length(logs, messages);
                sending.send_routed(logs, messages.first(count), emit)?;
            }
            sending.advance(count);
            if count == messages.len() {
                break;
            }
            messages.split_to(count);
        }
    }
    sending.report_accepted(logs, emit);
    Ok(())
}

/// Whether `producer` has stored the outcome of every send in `command`, for the same message.
pub(crate) fn is_resend(producer: &Producer, command: &Command<'_>, contents: &[u8]) -> bool {
    command.single_sends(contents).into_iter().all(|SingleSend { sequence, to, mut options, content }| {
        let key = options.idempotency_key.take().map(KeyHash);
        let sizes = &[content.len() as u32];
        let options = Some(&options).filter(|options| **options != SendOptions::default());
        let digest = Messages { to: &to, options, keys: key.as_slice(), sizes, contents: content }.digests().next();
        matches!(producer.check_sequence(sequence, digest, 0), SequenceCheck::Resolved(Ok(_)))
    })
}

/// Consumes the sequences of sends that the broker has denied.
pub(super) fn deny_sends(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    numbering: Numbering,
    count: u32,
    rejection: SendRejection,
    emit: EffectSink<'_>,
) {
    let Some(mut sending) = Sending::start(logs, context, numbering) else {
        return report_closed(context, numbering, count.into(), emit);
    };
    for _ in 0..count {
        if sending.is_new(logs, None, emit) {
            logs.catalog.producers.get_mut(sending.producer_key).push(0, rejection.into());
            sending.hold_later_sends(logs);
            sending.record_in_position(logs, SendOutcome::Rejected(rejection), 1);
            emit(sending.sent(1, Ok(rejection.into()), false));
        }
        sending.advance(1);
    }
}

/// Fails `count` sends of a producer that is not open.
fn report_closed(context: CommandContext<'_>, (producer, first, _): Numbering, count: u64, emit: EffectSink<'_>) {
    let origin = context.origin;
    let principal = context.principal();
    for sequence in (0..count).map(|index| Sequence(first.0.saturating_add(index))) {
        let result = Err(SendFailure::ProducerClosed);
        emit(Effect::Sent { origin, principal, producer, sequence, count: 1, result, duplicate: false });
    }
}

impl<'a> Sending<'a> {
    /// Applies the command's confirmation. Returns `None` if the producer is closed.
    fn start(
        logs: &mut Logs<'_>,
        context: CommandContext<'a>,
        (producer, sequence, confirmed): Numbering,
    ) -> Option<Self> {
        let producer_key = logs.catalog.producers.own_key(producer, context.principal())?;
        logs.catalog.touch_producer(producer_key);
        let record = logs.catalog.producers.get_mut(producer_key);
        record.confirm(confirmed);
        let sender = record.owner;
        logs.catalog.destination_mut(sender).last_seen = logs.catalog.time;
        Some(Self {
            context,
            producer,
            sequence,
            producer_key,
            sender,
            is_bridge: logs.catalog.destinations.get(sender).bridge().is_some(),
            has_overdraft: logs.catalog.overdraft(producer).is_some(),
            accepted: Vec::new(),
            accepted_count: 0,
            next_slot: (0, 0),
            inline_run: None,
        })
    }

    fn advance(&mut self, count: usize) {
        self.context.id = Id(self.context.id.0 + count as u64);
        self.sequence = Sequence(self.sequence.0.saturating_add(count as u64));
    }

    /// Whether `count` messages from the next on are all new, and fit the producer's limit.
    fn are_next(&self, logs: &Logs<'_>, count: usize) -> bool {
        let producer = logs.catalog.producers.get(self.producer_key);
        self.sequence.0 == producer.last() + 1
            && !self.has_overdraft
            && !producer.is_held()
            && !self.lacks_position(logs)
            && producer.outcomes.len() + count <= logs.catalog.quotas.producer_max_in_flight as usize
    }

    /// Deduplicates the next send by its sequence. Reports its result unless it is new.
    fn is_new(&self, logs: &mut Logs<'_>, digest: Option<u64>, emit: EffectSink<'_>) -> bool {
        let producer = logs.catalog.producers.get(self.producer_key);
        let max_in_flight = logs.catalog.quotas.producer_max_in_flight;
        let SequenceCheck::Resolved(result) = producer.check_sequence(self.sequence, digest, max_in_flight) else {
            return true;
        };
        let duplicate = result.is_ok();
        logs.catalog.producers.duplicates += u64::from(duplicate);
        emit(self.sent(1, result, duplicate));
        false
    }

    /// Keeps a session from storing anything until its server has seen that the next send is rejected.
    fn hold_later_sends(&self, logs: &mut Logs<'_>) {
        if logs.catalog.rules().holds_rejected_sessions() && logs.catalog.is_session_producer(self.producer_key) {
            logs.catalog.producers.get_mut(self.producer_key).held_behind = self.sequence.0;
        }
    }

    /// Whether the sender is the end of a bridge, and the producer does not hold its position.
    #[inline]
    fn lacks_position(&self, logs: &Logs<'_>) -> bool {
        let holder = || logs.catalog.destinations.get(self.sender).bridge()?.destination()?.holder;
        self.is_bridge && holder() != Some(logs.catalog.id_base.strip(self.producer))
    }

    fn destination_end<'l>(&self, logs: &'l mut Logs<'_>) -> Option<&'l mut DestinationEnd> {
        logs.catalog.destination_mut(self.sender).bridge_mut()?.destination_mut()
    }

    /// Advances the position of a bridge by the next `count` sends, or gives it up if those are rejected.
    #[inline]
    fn record_in_position(&self, logs: &mut Logs<'_>, outcome: SendOutcome, count: usize) {
        if self.is_bridge {
            let producer = logs.catalog.id_base.strip(self.producer);
            self.destination_end(logs).into_iter().for_each(|end| end.record(producer, outcome, count as u64));
        }
    }

    fn advance_position(&self, logs: &mut Logs<'_>, advance: &Advance) -> Result<SendAck, NotSent> {
        let producer = logs.catalog.id_base.strip(self.producer);
        match self.destination_end(logs).is_some_and(|end| end.advance(producer, advance)) {
            true => Ok(SendAck::new(SendOutcome::Reached { inboxes: 0, full: 0 }, self.context.id)),
            false => Err(SendRejection::PositionMismatch.into()),
        }
    }

    /// The key of the inbox or queue that direct messages are for.
    #[inline]
    fn recipient(&self, logs: &Logs<'_>, to: &Target<'_>) -> Result<u32, SendRejection> {
        let destinations = &logs.catalog.destinations;
        let namespace = self.context.namespace();
        match to {
            Target::Queue(name) => logs.catalog.usable_queue(namespace, name).ok_or(SendRejection::NoSuchQueue),
            Target::Client(name) => destinations.recipient_key(namespace, name).ok_or(SendRejection::NoSuchClient),
            _ => Err(SendRejection::NoSuchClient),
        }
    }

    /// Appends the first of `messages` that are direct, new, and far from every limit. Returns their number.
    fn try_append(&mut self, logs: &mut Logs<'_>, mut messages: Messages<'a>) -> io::Result<usize> {
        // A message with a TTL has a timer, and so a run, of its own.
        if messages.options.is_some_and(|options| options.ttl_ms > 0) {
            messages = messages.first(1);
        }
        if !messages.are_direct() || !self.are_next(logs, messages.len()) {
            return Ok(0);
        }
        let Ok(recipient) = self.recipient(logs, messages.to) else { return Ok(0) };
        let count = messages.len() as u64;
        let bytes = messages.contents.len() as u64;
        let keys = messages.keys.len() as u64;
        if !logs.catalog.has_capacity(recipient, bytes, count - 1)
            || (keys > 0 && keys > logs.keys_left(self.sender))
            || !budget::take_headroom(
                logs,
                self.context.namespace(),
                counted_bytes(count, bytes) + keys * IDEMPOTENCY_KEY_COST_BYTES,
            )
        {
            return Ok(0);
        }
        if keys == 0 {
            return self.append(logs, recipient, messages, messages.digests()).map(|()| messages.len());
        }
        let scope = messages.key_scope();
        let mut digests = Vec::with_capacity(messages.len());
        let offsets = logs.catalog.destinations.get(recipient).inbox.end() + 1..;
        let places = offsets.zip(self.context.id.0..);
        let reads_headers = logs.catalog.rules().reads_control_headers();
        let mut rest = messages;
        for ((key, digest), (offset, message)) in messages.keys.iter().zip(messages.digests()).zip(places) {
            let id = logs.key_id(self.sender, key.0 ^ scope);
            if (reads_headers && has_control_headers(rest.split_to(1).contents)) || logs.index.keys.get(id)?.is_some() {
                break;
            }
            logs.store_key(self.sender, id, digest, SendAck::new(SendOutcome::Accepted(Offset(offset)), Id(message)))?;
            digests.push(digest);
        }
        let count = digests.len();
        if count > 0 {
            self.append(logs, recipient, messages.first(count), digests.into_iter())?;
        }
        Ok(count)
    }

    /// Stores direct messages that are admitted, and consumes their sequences.
    fn append(
        &mut self,
        logs: &mut Logs<'_>,
        recipient: u32,
        messages: Messages<'a>,
        digests: impl Iterator<Item = u64>,
    ) -> io::Result<()> {
        let id = self.context.id;
        let count = messages.len() as u32;
        let bytes = messages.contents.len() as u64;
        let next_offset = Offset(logs.catalog.destinations.get(recipient).inbox.end() + 1);
        let first = SendAck::new(SendOutcome::Accepted(next_offset), id);
        let digest = logs.catalog.producers.get_mut(self.producer_key).push_run(digests, first);
        self.record_in_position(logs, first.outcome, messages.len());
        let labels =
            if let Target::Queue(_) = messages.to { labels_of(messages.sizes, messages.contents) } else { Vec::new() };
        let priority = messages.options.map_or(0, |options| options.priority);
        let arrival =
            Arrival { span: Span { count: count as u16, ..Span::single(id) }, bytes, priority, labels: &labels };
        logs.count_received(recipient, count.into());
        let (offset, expires_at) = if count == 1 && messages.contents.len() <= INLINE_BYTES_MAX {
            let message = self.inline(logs, recipient, messages);
            let expires_at = message.run.expires_at;
            (logs.append_inline(recipient, arrival, message)?, expires_at)
        } else {
            let expires_at = fanout::store_run(logs, &self.outgoing(messages, digest), &[recipient], 1, 0);
            (logs.append(recipient, arrival)?, expires_at)
        };
        if let Some(deadline) = expires_at {
            logs.expire_later(id, deadline, vec![(logs.catalog.destinations.get(recipient).log_id(), offset.0)])?;
        }
        match self.accepted.last_mut() {
            Some(last) if self.next_slot == (recipient, offset.0) => last.count += count,
            _ => self.accepted.push(OutcomeRun { first, count }),
        }
        self.next_slot = (recipient, offset.0 + u64::from(count));
        self.accepted_count += u64::from(count);
        Ok(())
    }

    /// Makes the only one of `messages` an inline message. It shares the run of the last one if their options agree.
    fn inline(&mut self, logs: &mut Logs<'_>, recipient: u32, messages: Messages<'a>) -> Inline {
        let (expires_at, priority) = messages.options.map_or((None, 0), |it| (fanout::expiry(logs, *it), it.priority));
        let origin = fanout::job_origin(logs, self.context, &[recipient]);
        self.inline_run.take_if(|run| (run.expires_at, run.priority, run.origin) != (expires_at, priority, origin));
        let run = self.inline_run.get_or_insert_with(|| {
            Arc::new(InlineRun {
                producer: self.producer,
                sequence_shift: self.sequence.0.wrapping_sub(self.context.id.0),
                timestamp: logs.catalog.utc,
                visible_at: logs.catalog.time,
                from: logs.catalog.destinations.get(self.sender).name.clone(),
                expires_at,
                priority,
                origin,
                bytes: logs.index.runs.held.hold(self.context.id.index(), self.context.entry),
            })
        });
        Inline::new(run.clone(), messages.contents)
    }

    /// How many of `messages` are sent at once. Several must be publishes that are new and have the same route.
    fn run_length(&self, logs: &mut Logs<'_>, messages: Messages<'a>) -> usize {
        if let Target::Exchange(exchange) = messages.to
            && messages.len() > 1
            && messages.keys.is_empty()
            && messages.options.is_none_or(|options| options.ttl_ms == 0)
            && self.are_next(logs, messages.len())
        {
            return exchange_sends::run_length(logs, &self.outgoing(messages, 0), exchange);
        }
        let is_plain_publish =
            matches!(messages.to, Target::Topic(_)) && messages.options.is_none() && messages.keys.is_empty();
        if !is_plain_publish || messages.len() == 1 || !self.are_next(logs, messages.len()) || !messages.have_one_qos()
        {
            return 1;
        }
        let units_left = logs.budget.units_left((Task::Fanout, self.context.namespace()));
        if units_left == 0 {
            return 1;
        }
        let run = self.outgoing(messages, 0);
        let count = messages.len() as u64;
        // The run is routed again to store it, so this lookup does not count against the budget.
        let counted = (logs.work.lookups, logs.work.sending);
        let route = fanout::route(logs, &run, &Claims::default());
        (logs.work.lookups, logs.work.sending) = counted;
        let crosses =
            run.topic().is_some_and(|it| router::crosses_to_bindings(logs.catalog, run.context.namespace(), it));
        let route = route.ok().filter(|route| {
            // The length limit of a binding's target counts payloads, and the smallest message may not have the smallest one.
            let is_measured = |key: &u32| crosses && exchange_sends::reads_each_message(logs, *key);
            !route.reads_headers && !route.skipped.iter().any(is_measured) && budget::fits_at_once(logs, &run, route)
        });
        let Some(route) = route else { return 1 };
        // Each message with a key or a group is linked in every queue.
        let with_labels = if logs.budget.is_shared() {
            let units = logs.copy_units(route.recipients.iter().chain(&route.logs));
            units_left
                .checked_div(units.saturating_sub(logs.budget.free_units(1)))
                .map_or(count, |fit| (fit + 1).min(count))
        } else if logs.work.fanout + fanout::fanout_work(logs, &route, messages.len()) <= FANOUT_ENTRY_MAX {
            count
        } else {
            1
        };
        if with_labels == count || labels_of(messages.sizes, messages.contents).is_empty() {
            messages.len()
        } else {
            with_labels as usize
        }
    }

    /// Applies one message of any kind, or as many as [`Self::run_length`] allows.
    fn send_routed(&mut self, logs: &mut Logs<'_>, messages: Messages<'a>, emit: EffectSink<'_>) -> io::Result<()> {
        self.report_accepted(logs, emit);
        let digests: Vec<u64> = messages.digests().collect();
        if !self.is_new(logs, digests.first().copied(), emit) {
            return Ok(());
        }
        let send = self.outgoing(messages, digests.iter().copied().fold(0, combine_digests));
        let fans_out = match messages.to {
            Target::Client(_) | Target::Queue(_) => false,
            Target::Job(job) => !job.depends_on().is_empty(),
            _ => true,
        };
        let result = if logs.catalog.producers.get(self.producer_key).is_held() {
            Err(NotSent::Busy)
        } else if let Target::Position(advance) = messages.to {
            self.advance_position(logs, advance)
        } else if self.lacks_position(logs) {
            Err(SendRejection::PositionMismatch.into())
        } else if messages.are_direct() && messages.keys.is_empty() && self.refusing_queue(logs, &send).is_none() {
            match self.make_room(logs, messages, emit) {
                Ok(recipient) => return self.append(logs, recipient, messages, digests.into_iter()),
                Err(failure) => Err(failure),
            }
        } else if fans_out && !logs.admit_fanout((Task::Fanout, self.context.namespace()), self.sequence.0) {
            Err(NotSent::Busy)
        } else {
            logs.work.sending = 1;
            let sent = self.once_per_key(logs, &send, messages, emit);
            if fans_out {
                logs.spend_fanout((Task::Fanout, self.context.namespace()), messages.len());
            }
            logs.work.headroom = None;
            sent
        };
        let (count, result) = match result {
            Ok(ack) => (digests.len(), Ok(ack)),
            Err(NotSent::Rejected(
                quota @ (SendRejection::QueueFull
                | SendRejection::StorageQuota { .. }
                | SendRejection::ShareExceeded(_)),
            )) if logs.catalog.is_connection_producer(self.producer_key) => (1, Err(SendFailure::Blocked(quota))),
            // A bridge waits for a full queue, so it must learn that waiting would not help.
            Err(NotSent::Rejected(SendRejection::QueueFull))
                if self.is_bridge
                    && self
                        .recipient(logs, messages.to)
                        .is_ok_and(|key| logs.catalog.is_too_small(key, send.bytes())) =>
            {
                (1, Ok(SendRejection::LargerThanQueue.into()))
            }
            Err(NotSent::Rejected(rejection)) => {
                if may_close_connection(rejection, messages.contents) {
                    self.hold_later_sends(logs);
                }
                (1, Ok(rejection.into()))
            }
            Err(NotSent::Busy) => (1, Err(SendFailure::Unavailable(ErrorCode::Busy))),
            Err(NotSent::Read(error)) => return Err(error),
        };
        if let Ok(ack) = result {
            logs.catalog.producers.get_mut(self.producer_key).push_run(digests.into_iter().take(count), ack);
            if matches!(ack.outcome, SendOutcome::Rejected(_)) || !matches!(messages.to, Target::Position(_)) {
                self.record_in_position(logs, ack.outcome, count);
            }
        }
        let duplicate = result.as_ref().is_ok_and(|ack| ack.duplicate);
        logs.catalog.producers.duplicates += u64::from(duplicate);
        emit(self.sent(count as u32, result, duplicate));
        logs.issue_due_receipts(emit);
        Ok(())
    }

    /// The queue of a connection's direct message, if it may refuse that by its length limit or as too large, or take it beyond
    /// its quota.
    fn refusing_queue(&self, logs: &Logs<'_>, send: &Outgoing<'_>) -> Option<u32> {
        let Target::Queue(name) = send.to else { return None };
        if !logs.catalog.is_connection_producer(self.producer_key) || !send.options.suits_exchange() {
            return None;
        }
        let key = logs.catalog.usable_queue(self.context.namespace(), name)?;
        (self.has_overdraft
            || logs.catalog.refuses_by_length(key, (1, send.bytes()))
            || logs.catalog.is_too_small(key, send.bytes()))
        .then_some(key)
    }

    /// Admits one direct message that is near a limit, and drops older ones for it if that is the recipient's policy.
    /// Returns the recipient's key.
    fn make_room(&self, logs: &mut Logs<'_>, message: Messages<'a>, emit: EffectSink<'_>) -> Result<u32, NotSent> {
        let recipient = self.recipient(logs, message.to)?;
        let bytes = message.contents.len() as u64;
        if logs.catalog.is_full(recipient, bytes, 0) {
            let is_queue = matches!(message.to, Target::Queue(_));
            return Err(if is_queue { SendRejection::QueueFull } else { SendRejection::InboxFull }.into());
        }
        budget::admit_direct(logs, self.context.principal(), recipient, counted_bytes(1, bytes))?;
        if logs.catalog.lacks_capacity(recipient, bytes, 0) {
            // A displaced message may create a dead-letter queue.
            logs.work.headroom = None;
            logs.free_capacity(recipient, bytes, 0, emit)?;
        }
        Ok(recipient)
    }

    /// Routes and stores `send`, unless its idempotency key is known.
    fn once_per_key(
        &self,
        logs: &mut Logs<'_>,
        send: &Outgoing<'_>,
        message: Messages<'a>,
        emit: EffectSink<'_>,
    ) -> Result<SendAck, NotSent> {
        let mut new_key = None;
        if let Some(key) = send.options.idempotency_key {
            let hash = key ^ message.key_scope();
            let holders = fanout::idempotency_key_holders(logs, send);
            let ids = Vec::from_iter(holders.map(|holder| (holder, logs.key_id(holder, hash))));
            let first = ids.iter().find_map(|(_, id)| logs.index.keys.get(*id).transpose()).transpose()?;
            let is_controlled = logs.catalog.rules().reads_control_headers()
                && !matches!(send.to, Target::AckAndSend(_))
                && has_control_headers(send.contents);
            let digest =
                if is_controlled { message.digest_with(&identifying_content(send.contents)) } else { send.digest };
            // The first send may have reached a server of 0.3, or come from a client of 0.3.
            let is_retry_of = |first: u64| {
                [digest, send.digest].contains(&first)
                    || is_controlled && first == message.digest_with(&without_control_headers(send.contents))
            };
            match first {
                Some(first) if is_retry_of(first.digest) => {
                    return Ok(SendAck { outcome: first.outcome, message: first.message, duplicate: true });
                }
                Some(_) => return Err(SendRejection::KeyReused.into()),
                None if ids.iter().any(|(holder, _)| logs.keys_left(*holder) == 0) => {
                    return Err(SendRejection::TooManyKeys { limit: logs.key_limit() }.into());
                }
                None => new_key = Some((ids, digest)),
            }
        }
        let outcome = match &send.to {
            Target::AckAndSend(operation) => ack_and_send::ack_and_send(logs, send, operation, emit)?,
            Target::Job(job) => relations::send_job(logs, send, job, emit)?,
            Target::Exchange(exchange) => exchange_sends::publish(logs, send, exchange, emit)?,
            _ if let Some(key) = self.refusing_queue(logs, send) => {
                exchange_sends::send_to_limited_queue(logs, send, key, emit)?
            }
            _ => {
                let mut routed = [(send.clone(), fanout::route(logs, send, &Claims::default())?)];
                budget::admit(logs, send, &mut routed, 0)?;
                fanout::store(logs, send, &routed[0].1, emit)?
            }
        };
        let ack = SendAck::new(outcome, send.context.id);
        if let Some((ids, digest)) = new_key {
            ids.into_iter().try_for_each(|(holder, id)| logs.store_key(holder, id, digest, ack))?;
        }
        send.options.packet_id.into_iter().for_each(|id| logs.catalog.record_packet_id(self.producer_key, id));
        Ok(ack)
    }

    fn outgoing(&self, messages: Messages<'a>, digest: u64) -> Outgoing<'a> {
        let Self { context, producer, sequence, sender, .. } = *self;
        let Messages { to, options, keys, sizes, contents } = messages;
        let options =
            SendOptions { idempotency_key: keys.first().map(|key| key.0), ..options.copied().unwrap_or_default() };
        Outgoing {
            context,
            producer,
            sequence,
            sender,
            digest,
            to: to.clone(),
            options,
            sizes,
            contents,
            crossed_to: None,
        }
    }

    /// The effect that reports the result of the next `count` sends.
    fn sent(&self, count: u32, result: Result<SendAck, SendFailure>, duplicate: bool) -> Effect {
        let Self { context, producer, sequence, .. } = *self;
        Effect::Sent {
            origin: context.origin,
            principal: context.principal(),
            producer,
            sequence,
            count,
            result,
            duplicate,
        }
    }

    /// Reports the direct sends that precede the next one, with one effect.
    fn report_accepted(&mut self, logs: &mut Logs<'_>, emit: EffectSink<'_>) {
        let count = std::mem::take(&mut self.accepted_count);
        if count == 0 {
            return;
        }
        logs.catalog.count_sent(self.sender, count);
        let origin = self.context.origin;
        let principal = self.context.principal();
        let producer = self.producer;
        let sequence = Sequence(self.sequence.0 - count);
        let outcomes = std::mem::take(&mut self.accepted);
        emit(match outcomes[..] {
            [OutcomeRun { first, count }] => {
                Effect::Sent { origin, principal, producer, sequence, count, result: Ok(first), duplicate: false }
            }
            _ => Effect::Accepted { origin, principal, producer, sequence, outcomes },
        });
    }
}
