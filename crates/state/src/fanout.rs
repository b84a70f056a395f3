//! Sends with several recipients or with options: finds their route, stores them once and appends the copies.

use std::borrow::Cow;
use std::io;

use restante_proto::client::SendFailure;
use restante_proto::command::without_trace_headers;
use restante_proto::limits::{FANOUT_ENTRY_MAX, FANOUT_MAX, LAST_VALUES_MAX, SCHEDULED_MAX};
use restante_proto::sharing::{DeliveryOutcome, LastValue, SendOptions, Target, Unreached, WhenFull};
use restante_proto::{ErrorCode, NamespaceId, Offset, ProducerId, SendOutcome, SendRejection, Sequence};
use rustc_hash::FxHashMap;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::StateMachine;
use super::annotations::key_hashes;
use super::apply::{CommandContext, EffectSink};
use super::deadline::Deadline;
use super::effect::Effect;
use super::log::{CopyKind, Span};
use super::receipts::{DueReceipt, ReleaseReason};
use super::registry::Role;
use super::runs::{Extra, Run, Sizes, Tracked};
use super::send::Arrival;

/// Makes these digests differ from that of a plain send with the same bytes.
const DIGEST_SEED: u64 = 1;

/// A `Command::SendWithOptions` with its content, borrowed from the frame.
pub(super) struct SendWithOptions<'a> {
    pub producer: ProducerId,
    pub sequence: Sequence,
    pub confirmed: Sequence,
    pub to: Target<'a>,
    pub options: SendOptions,
    pub content: &'a [u8],
    /// The frame's payload.
    pub payload: &'a [u8],
}

/// A run that has passed deduplication. It has several messages only if it has no options.
pub(super) struct Outgoing<'a> {
    /// Its `id` is that of the first message.
    pub context: CommandContext<'a>,
    pub producer: ProducerId,
    pub sequence: Sequence,
    /// The sender's key.
    pub sender: u32,
    pub digest: u64,
    pub to: Target<'a>,
    pub options: SendOptions,
    pub sizes: &'a [u32],
    pub contents: &'a [u8],
}

/// The keys of the destinations that a send affects.
#[derive(Default)]
pub(super) struct Route {
    /// The inboxes and queues that get a copy, in the order of their ids.
    pub recipients: Vec<u32>,
    /// Those that get none because they are full, or their subscriptions are suspended.
    pub skipped: Vec<u32>,
    /// The log of the topic, if it is retained.
    pub log: Option<u32>,
}

/// The slots and bytes that the earlier results of an ack-and-send will take in each destination.
#[derive(Default)]
pub(super) struct Claims(FxHashMap<u32, (u64, u64)>);

impl Claims {
    pub fn add(&mut self, route: &Route, bytes: u64) {
        for key in &route.recipients {
            let claim = self.0.entry(*key).or_default();
            *claim = (claim.0 + 1, claim.1 + bytes);
        }
    }
}

/// Why a send was not stored.
#[derive(Debug, thiserror::Error)]
pub(super) enum NotSent {
    /// Permanent: the rejection consumes the sequence.
    #[error(transparent)]
    Rejected(#[from] SendRejection),
    /// Temporary: the client must retry.
    #[error("the entry's fan-out budget is used up")]
    Busy,
    #[error(transparent)]
    Read(#[from] io::Error),
}

impl StateMachine {
    pub(super) fn send_with_options(
        &mut self,
        context: CommandContext<'_>,
        send: SendWithOptions<'_>,
        emit: EffectSink<'_>,
    ) -> io::Result<()> {
        let SendWithOptions { producer, sequence, confirmed, to, options, content: contents, payload } = send;
        let digest = digest(payload, contents);
        let Some((key, sender)) = self.admit(context, producer, sequence, confirmed, Some(digest), emit) else {
            return Ok(());
        };
        let sizes = &[contents.len() as u32];
        let send = Outgoing { context, producer, sequence, sender, digest, to, options, sizes, contents };
        let row = options.idempotency_key.map(|hash| self.key_row(sender, context.principal(), hash));
        let earlier = row.map(|row| self.check_key(sender, row, digest)).transpose()?.flatten();
        let result = match (earlier, &send.to) {
            (Some(outcome), _) => Ok(outcome),
            (None, Target::AckAndSend(operation)) => self.ack_and_send(&send, operation, emit),
            (None, _) => self.fan_out(&send, emit),
        };
        if let (Some(row), None, Ok(outcome)) = (row, earlier, &result) {
            self.store_key(sender, row, digest, *outcome);
        }
        if let (Some(packet_id), None, Ok(_)) = (options.packet_id, earlier, &result) {
            self.record_packet_id(key, packet_id);
        }
        let duplicate = earlier.is_some_and(|outcome| !matches!(outcome, SendOutcome::Rejected(_)));
        self.duplicates += u64::from(duplicate);
        self.finish_send(key, &send, result, duplicate, emit)
    }

    /// Routes and stores one message.
    pub(super) fn fan_out(&mut self, send: &Outgoing<'_>, emit: EffectSink<'_>) -> Result<SendOutcome, NotSent> {
        let route = self.route(send, send.contents.len() as u64, &Claims::default())?;
        Ok(self.store(send, &route, emit)?)
    }

    /// Records the result of one message with the producer at `key`, and reports it.
    pub(super) fn finish_send(
        &mut self,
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
            self.producers.get_mut(key).push(send.digest, outcome);
        }
        let (origin, producer, sequence) = (send.context.origin, send.producer, send.sequence);
        emit(Effect::Sent {
            origin,
            principal: send.context.principal(),
            producer,
            sequence,
            count: 1,
            result,
            duplicate,
        });
        self.issue_due_receipts(emit);
        Ok(())
    }

    /// Finds the route of a message of `bytes` bytes. Changes nothing but the entry's budget.
    pub(super) fn route(&mut self, send: &Outgoing<'_>, bytes: u64, claims: &Claims) -> Result<Route, NotSent> {
        let namespace = send.context.namespace();
        // Clearing a last value frees storage, so it must work at the quota.
        let frees_storage = send.options.last_value == Some(LastValue::Clear)
            && matches!(send.to, Target::Topic(topic) if self.last_values.get(namespace, topic).is_some());
        if let Some(limit) = self.reached_quota(namespace, 0).filter(|_| !frees_storage) {
            return Err(SendRejection::StorageQuota { limit }.into());
        }
        if send.options.receipt && self.lacks_capacity(send.sender, 0, 0) {
            return Err(SendRejection::NoCapacityForReceipt.into());
        }
        if let (Target::Topic(topic), Some(LastValue::Set)) = (&send.to, send.options.last_value)
            && !self.last_values.has_capacity_for(namespace, topic)
        {
            return Err(SendRejection::TooManyLastValues { limit: LAST_VALUES_MAX }.into());
        }
        let is_full = |state: &Self, key: u32| {
            let (slots, claimed) = claims.0.get(&key).copied().unwrap_or_default();
            state.is_full(key, bytes + claimed, slots + send.receipt_slots(key))
        };
        let one = |found: Option<u32>, missing, full| match found {
            None => Err(missing),
            Some(key) if is_full(self, key) => Err(full),
            Some(key) => Ok(Route { recipients: vec![key], ..Route::default() }),
        };
        let mut route = match &send.to {
            Target::Client(name) => {
                one(self.registry.key_of(namespace, name), SendRejection::NoSuchClient, SendRejection::InboxFull)?
            }
            Target::Queue(name) => {
                one(self.registry.queue_key(namespace, name), SendRejection::NoSuchQueue, SendRejection::QueueFull)?
            }
            Target::Clients(names) => {
                let (mut route, mut unreached) = (Route::default(), Unreached::default());
                for (index, name) in names.iter().enumerate() {
                    match self.registry.key_of(namespace, name) {
                        None => unreached.unknown |= 1 << index,
                        Some(key) if is_full(self, key) => unreached.full |= 1 << index,
                        Some(key) => route.recipients.push(key),
                    }
                }
                if !unreached.is_empty() {
                    return Err(SendRejection::Recipients(unreached).into());
                }
                route.recipients.sort_unstable_by_key(|key| self.registry.get(*key).id);
                route.recipients.dedup();
                route
            }
            // Resolving recipients is budgeted separately, because it costs work even if nothing matches.
            Target::Topic(_) | Target::Broadcast if self.entry.lookups >= FANOUT_ENTRY_MAX => {
                return Err(NotSent::Busy);
            }
            Target::Broadcast if self.registry.names(namespace).client_count() > FANOUT_MAX as u64 => {
                return Err(too_many(u32::try_from(self.registry.names(namespace).client_count()).unwrap_or(u32::MAX)));
            }
            Target::Topic(_) | Target::Broadcast => {
                let topic = if let Target::Topic(name) = send.to { Some(name) } else { None };
                let (subscribers, lookups) = self.subscribers(namespace, topic);
                self.entry.lookups += lookups;
                if subscribers.len() > FANOUT_MAX {
                    return Err(too_many(subscribers.len() as u32));
                }
                let mut route =
                    Route { log: topic.and_then(|name| self.registry.topic_key(namespace, name)), ..Route::default() };
                if send.options.mandatory && subscribers.is_empty() && route.log.is_none() {
                    return Err(SendRejection::NoSubscribers.into());
                }
                for (key, when_full) in subscribers {
                    match (is_full(self, key), when_full) {
                        (_, None) | (true, Some(WhenFull::Skip)) => route.skipped.push(key),
                        (false, _) => route.recipients.push(key),
                        (true, Some(WhenFull::Reject)) => return Err(SendRejection::SubscriberFull.into()),
                    }
                }
                route
            }
            Target::AckAndSend(_) => Route::default(),
        };
        if self.entry.fanout > 0 && self.entry.fanout + route.recipients.len() > FANOUT_ENTRY_MAX {
            return Err(NotSent::Busy);
        }
        if self.due(send.options).is_some() && matches!(send.to, Target::Topic(_) | Target::Broadcast) {
            // The recipients of a delayed publish or broadcast are resolved when it is due.
            route = Route::default();
            let scheduled = self.registry.get(send.sender).scheduled;
            if scheduled >= SCHEDULED_MAX {
                return Err(SendRejection::TooManyScheduled { limit: SCHEDULED_MAX }.into());
            }
        }
        Ok(route)
    }

    /// The subscribers of a topic, or all clients for `None`, with the number of lookups that it took to find them. A
    /// subscriber has no policy if all of its matching subscriptions are suspended. The search stops one past the fan-out
    /// limit.
    pub(super) fn subscribers(
        &mut self,
        namespace: NamespaceId,
        topic: Option<&str>,
    ) -> (Vec<(u32, Option<WhenFull>)>, usize) {
        match topic {
            Some(topic) => self.topics.recipients(namespace, topic, |subject, key| {
                self.access.is_suspended(subject, self.registry.get(key), topic)
            }),
            None => {
                let clients = self.registry.names(namespace).oldest_clients().take(FANOUT_MAX);
                let clients: Vec<_> = clients.map(|key| (key, Some(WhenFull::Skip))).collect();
                let lookups = clients.len();
                (clients, lookups)
            }
        }
    }

    /// What it takes to append a run along `route`. A queue links each message of a run with keys, so there every one of
    /// those `keyed` messages counts as a copy.
    pub(super) fn fanout_work(&self, route: &Route, keyed: usize) -> usize {
        let is_queue = |key: &&u32| self.registry.get(**key).role == Role::Queue;
        let links = if keyed > 1 { (keyed - 1) * route.recipients.iter().filter(is_queue).count() } else { 0 };
        route.recipients.len() + links
    }

    /// Stores a run and appends it along its route, or schedules it. Returns the outcome of its first message. Call
    /// [`Self::issue_due_receipts`] afterwards.
    pub(super) fn store(
        &mut self,
        send: &Outgoing<'_>,
        route: &Route,
        emit: EffectSink<'_>,
    ) -> io::Result<SendOutcome> {
        let (id, bytes) = (send.context.id, send.contents.len() as u64);
        for key in &route.recipients {
            self.free_capacity(*key, bytes, send.receipt_slots(*key), emit)?;
        }
        self.count_sent(send.sender, send.sizes.len() as u64);
        if let (Target::Topic(topic), None) = (&send.to, route.log) {
            self.count_published(send.context.namespace(), topic, send.sizes.len() as u64);
        }
        let keys = match send.to {
            Target::Queue(_) | Target::Topic(_) => key_hashes(send.sizes, send.contents),
            _ => Vec::new(),
        };
        if let Some(due) = self.due(send.options) {
            self.schedule(send, route, keys.first().copied().flatten(), due)?;
            return Ok(SendOutcome::Scheduled(due.to_utc(self.stamp())));
        }
        self.entry.fanout += self.fanout_work(route, keys.len());
        let (inboxes, full) = (route.recipients.len() as u32, route.skipped.len() as u32);
        let expires_at =
            self.store_run(send, inboxes + u32::from(send.options.last_value.is_some()), route.log.is_some());
        let span = Span { count: send.sizes.len() as u16, ..Span::single(id) };
        let arrival = Arrival { span, bytes, priority: send.options.priority, keys: &keys };
        let offset = self.distribute(arrival, route, expires_at, emit)?;
        if let Some(change) = send.options.last_value {
            // One extra copy has kept the run, which may have no recipient.
            self.change_last_value(send.context.namespace(), span, change)?;
            self.release(span, None)?;
        }
        Ok(match (offset, &send.to) {
            (Some(offset), Target::Client(_) | Target::Queue(_)) => SendOutcome::Accepted(offset),
            (Some(offset), _) if route.log.is_some() => SendOutcome::Retained { offset, inboxes, full },
            _ => SendOutcome::Reached { inboxes, full },
        })
    }

    /// Stores a run with `copies` copies of each message, plus one if it `is_retained` by a topic. Returns when it
    /// expires.
    pub(super) fn store_run(&mut self, send: &Outgoing<'_>, copies: u32, is_retained: bool) -> Option<Deadline> {
        let Outgoing { context, producer, sequence, options, .. } = *send;
        let mut tracked = options.receipt.then(|| {
            let producer = self.id_base.strip(producer);
            let inbox = &mut self.destination_mut(send.sender).inbox;
            inbox.reserve(1, 0);
            Tracked { sender: inbox.log.id(), producer, copies, outcome: DeliveryOutcome::default() }
        });
        // No copy will ever be released, so the empty receipt is due now.
        let empty = tracked.take_if(|_| copies == 0);
        self.due_receipts.extend(empty.map(|tracked| DueReceipt {
            message: context.id,
            sent_by: producer,
            sequence,
            tracked,
        }));
        let pending = (copies + u32::from(is_retained)) * send.sizes.len() as u32;
        if pending == 0 {
            return None;
        }
        let due = self.due(options);
        let visible_at = due.unwrap_or(Deadline::elapsed(self.time));
        let end_of_ttl = (options.ttl_ms > 0).then(|| visible_at.plus_ms(options.ttl_ms));
        let deadlines = [options.deadline.map(Deadline::elapsed), end_of_ttl];
        let expires_at = deadlines.into_iter().flatten().min_by_key(|deadline| deadline.remaining_ms(self.stamp()));
        let due = due.map(|due| due.to_utc(self.stamp()));
        let topic = if let Target::Topic(name) = send.to { Some(name) } else { None };
        let extra = Extra { topic: None, tracked, receipt: None, expires_at, due, priority: options.priority };
        let run = Run {
            producer,
            sequence,
            timestamp: self.utc,
            visible_at: self.time,
            from: self.registry.get(send.sender).name.clone(),
            digest: send.digest,
            sizes: Sizes::new(send.sizes),
            pending,
            retained: 0,
            extra: self.messages.extras.share(topic, extra),
        };
        self.messages.insert(context.id, run, context.entry, send.contents);
        expires_at
    }

    /// Appends a stored run along its route. Returns its offset in the topic's log, or else in the last recipient.
    pub(super) fn distribute(
        &mut self,
        arrival: Arrival<'_>,
        route: &Route,
        expires_at: Option<Deadline>,
        emit: EffectSink<'_>,
    ) -> io::Result<Option<Offset>> {
        let count = u64::from(arrival.span.count);
        for key in &route.skipped {
            self.count_received(*key, count);
            self.count_ended(*key, ReleaseReason::Skipped, count);
        }
        let retained = Arrival { span: Span { copy: CopyKind::Retained, ..arrival.span }, ..arrival };
        let copies = route.recipients.iter().map(|key| (*key, arrival)).chain(route.log.map(|key| (key, retained)));
        let (mut last, mut slots) = (None, Vec::new());
        for (key, arrival) in copies {
            self.count_received(key, count);
            let offset = self.append(key, arrival, emit)?;
            slots.extend(expires_at.map(|_| (self.registry.get(key).log_id(), offset.0)));
            last = Some(offset);
        }
        if let Some(expires_at) = expires_at.filter(|_| !slots.is_empty()) {
            self.expire_later(arrival.span.run, expires_at, slots)?;
        }
        Ok(last)
    }
}

impl Outgoing<'_> {
    /// The slots that a destination needs besides the message: the sender's inbox needs one for a receipt.
    fn receipt_slots(&self, key: u32) -> u64 {
        u64::from(self.options.receipt && key == self.sender)
    }
}

pub(super) fn too_many(inboxes: u32) -> NotSent {
    NotSent::Rejected(SendRejection::TooManyInboxes { inboxes, limit: FANOUT_MAX as u32 })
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
