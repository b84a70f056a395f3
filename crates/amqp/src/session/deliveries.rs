//! The consumers of a channel, its unacked deliveries and its prefetch limits.
//!
//! A queue enforces the limit of each consumer. The limit of a whole channel is enforced here. A consumer
//! whose message the channel cannot take is **paused**: it gives back what the client has not been sent, so that other
//! workers can have it and this server holds nothing. Paused consumers resume in turn.
//!
//! A worker retries a job by publishing a copy and acking the original. So a settlement is **held** until the publishes before
//! it have their outcomes, or a crash could lose both. If those are blocked, it is [announced](super::waiting_acks).

use super::timeouts::{Check, DeliveryTimes};
use restante_runtime::Instant;
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use amq_protocol::protocol::{AMQPClass, basic};
use amq_protocol::types::ShortString;
use bytes::Bytes;
use restante_proto::limits::{BOUND_PREFETCH_MAX, RETURNED_AT_ONCE_MAX};
use restante_proto::queue::{Nack, Settlement, Tags};
use restante_proto::wire::client::DeliveryRun;
use restante_proto::{ConsumerId, Name, Tag};

use super::consuming::Subscription;
use super::{Answer, Fetched, Shared};
use crate::failure::{Code, Failure};
use crate::message::Stored;

/// The prefetch of a consumer without a limit follows its unacked messages in steps of this size. It stays one to two steps ahead,
/// so that what the client has not read yet remains in the queue for other consumers.
const UNLIMITED_PREFETCH_STEP: u32 = 8192;
/// A method that settles more deliveries than this takes one commit for each this many, so that no log entry takes long.
const SETTLED_PER_COMMIT_MAX: usize = 4096;
/// The prefetch of a consumer that does not ack. It only has to cover the commit of this server's acks.
const NO_ACK_PREFETCH: u32 = 2048;
/// Above every tag that a consumer reaches.
const LAST_TAG: Tag = Tag(u64::MAX / 2);

#[derive(Debug)]
struct ChannelConsumer {
    subscription: Subscription,
    /// The last lease that was sent to the client.
    delivered: Tag,
    unacked: u32,
    /// The limit that its queue was told. It is 0 while the consumer is paused or cancelled.
    prefetch: u32,
    /// The limit per consumer that its channel had when it started.
    limit: Option<u32>,
    /// Whether it only remains for the acks of what was sent.
    is_cancelled: bool,
}

impl ChannelConsumer {
    fn pause(&mut self, shared: &mut Shared, id: ConsumerId) {
        if std::mem::take(&mut self.prefetch) > 0 {
            shared.consumers.set_prefetch(id, 0);
            shared.consumers.settle(id, Tags { first: Tag(self.delivered.0 + 1), last: LAST_TAG }, Settlement::Return);
        }
    }
}

/// The prefetch limits of a channel. They do not apply to `basic.get`, or to consumers that do not ack.
#[derive(Debug, Default)]
struct Limits {
    /// The limit of the consumers that start from now on.
    per_consumer: Option<u32>,
    per_channel: Option<u32>,
    /// Number of unacked messages of all consumers.
    used: u32,
}

impl Limits {
    fn is_reached(&self) -> bool {
        self.per_channel.is_some_and(|limit| self.used >= limit)
    }

    /// The prefetch of a consumer that has this `limit` and holds `unacked` messages. It is at least 1,
    /// so that a consumer with a message gets a turn.
    fn prefetch(&self, no_ack: bool, limit: Option<u32>, unacked: u32) -> u32 {
        let left = self.per_channel.map(|limit| limit.saturating_sub(self.used - unacked).max(1));
        let limit = left.into_iter().chain(limit).min();
        let steps = 2 + unacked / UNLIMITED_PREFETCH_STEP;
        let unlimited = (steps * UNLIMITED_PREFETCH_STEP).min(BOUND_PREFETCH_MAX);
        if no_ack { NO_ACK_PREFETCH } else { limit.unwrap_or(unlimited) }
    }
}

/// What a channel sends to its client, and what the client has not acked.
#[derive(Debug, Default)]
pub(super) struct Deliveries {
    channel: u16,
    /// Whether neither side has started to close the channel.
    pub is_active: bool,
    consumers: BTreeMap<ConsumerId, ChannelConsumer>,
    /// The consumers that are not cancelled.
    tags: BTreeMap<ShortString, ConsumerId>,
    /// The consumers whose queues were deleted, of which the client is yet to be told.
    pub ended: VecDeque<ShortString>,
    last_tag: u64,
    /// The lease of each delivery tag.
    unacked: BTreeMap<u64, (ConsumerId, Tag)>,
    times: DeliveryTimes,
    /// The queue of each unacked `basic.get`.
    fetched_from: BTreeMap<ConsumerId, Name>,
    /// The settlements of the open transaction in order, each with its delivery tag.
    transaction: Vec<(u64, (ConsumerId, Tag), Settlement)>,
    /// The sequence of the channel's last publish.
    pub last_publish: u64,
    /// The held settlements in order, each with the sequence of the publish that it waits for.
    held: VecDeque<(u64, (ConsumerId, Tag), Settlement)>,
    /// How many of the first `held` settlements [`Self::take_unannounced`] has passed.
    announced: usize,
    /// Number of settlements that count against [`SETTLED_PER_COMMIT_MAX`].
    settled: usize,
    limits: Limits,
    /// Whether the unacked messages of a consumer have passed a multiple of [`UNLIMITED_PREFETCH_STEP`].
    has_passed_step: bool,
    /// The paused consumers in the order of their turns, and the one that was resumed last.
    paused: VecDeque<ConsumerId>,
    resumed: Option<ConsumerId>,
    /// The consumers for which the client has asked for something that may not be committed yet.
    uncommitted: BTreeSet<ConsumerId>,
    /// Whether that includes a nack.
    has_uncommitted_nack: bool,
    /// Number of consumers that were removed here, but whose end is not committed yet.
    detaching: usize,
}

impl Deliveries {
    pub fn new(channel: u16) -> Self {
        Self { channel, is_active: true, ..Self::default() }
    }

    pub fn has_tag(&self, tag: &ShortString) -> bool {
        self.tags.contains_key(tag)
    }

    pub fn consumes(&self, queue: &Name) -> bool {
        self.consumers.values().any(|consumer| consumer.subscription.queue == *queue)
    }

    pub fn initial_prefetch(&self, no_ack: bool) -> u32 {
        Limits { used: 0, ..self.limits }.prefetch(no_ack, self.limits.per_consumer, 0)
    }

    pub fn add(&mut self, id: ConsumerId, subscription: Subscription) {
        let prefetch = self.initial_prefetch(subscription.no_ack);
        self.tags.insert(subscription.tag.clone(), id);
        self.consumers.insert(
            id,
            ChannelConsumer {
                subscription,
                delivered: Tag(0),
                unacked: 0,
                prefetch,
                limit: self.limits.per_consumer,
                is_cancelled: false,
            },
        );
    }

    /// Whether the client's acks, limits and cancellations so far are committed.
    pub fn is_committed(&mut self, shared: &Shared) -> bool {
        self.has_only_acks_left(shared) && self.uncommitted.is_empty()
    }

    /// Like [`Self::is_committed`], but acks only have to be submitted.
    pub fn has_only_acks_left(&mut self, shared: &Shared) -> bool {
        self.uncommitted.retain(|id| !shared.consumers.is_settled(*id));
        self.has_uncommitted_nack &= !self.uncommitted.is_empty();
        !self.has_uncommitted_nack && self.detaching == 0 && !self.has_held()
    }

    pub fn on_leased(&mut self, shared: &mut Shared, id: ConsumerId, runs: &[(Tag, DeliveryRun)], contents: &[Bytes]) {
        let Some(consumer) = self.consumers.get_mut(&id).filter(|it| it.prefetch > 0) else { return };
        let Subscription { no_ack, is_quorum: counts_deliveries, .. } = consumer.subscription;
        for ((first, run), contents) in runs.iter().zip(contents) {
            let mut rest = &contents[..];
            let history = run.first.history.as_deref();
            let split = run.sizes().map_while(|bytes| rest.split_off(..bytes as usize));
            for (lease, content) in (first.0..).map(Tag).zip(split) {
                if !self.is_active || shared.ending.is_some() || (!no_ack && self.limits.is_reached()) {
                    consumer.pause(shared, id);
                    return self.paused.push_back(id);
                }
                self.last_tag += 1;
                consumer.delivered = lease;
                let Subscription { tag, queue, .. } = &consumer.subscription;
                let message = Stored {
                    queue,
                    topic: run.first.topic.as_deref(),
                    ttl_ms: run.first.ttl_ms,
                    content,
                    history,
                    counts_deliveries,
                };
                shared.output.deliver(self.channel, tag.as_str(), self.last_tag, run.first.redelivered, &message);
                shared.delivered_bytes = shared.output.bytes.len();
                shared.counts.deliveries += 1;
                if no_ack {
                    shared.consumers.settle(id, lease, Settlement::Ack);
                } else {
                    self.unacked.insert(self.last_tag, (id, lease));
                    shared.has_new_deliveries = true;
                    consumer.unacked += 1;
                    self.has_passed_step |= consumer.unacked.is_multiple_of(UNLIMITED_PREFETCH_STEP);
                    self.limits.used += 1;
                }
            }
        }
    }

    /// Answers a `basic.get`.
    pub fn on_fetched(&mut self, shared: &mut Shared, queue: &Name, no_ack: bool, answer: Answer) {
        let Answer::Message(fetched) = answer else {
            return shared
                .output
                .method(self.channel, AMQPClass::Basic(basic::AMQPMethod::GetEmpty(basic::GetEmpty {})));
        };
        let Fetched { consumer, message: (lease, delivery, content), remaining, is_quorum } = *fetched;
        if shared.ending.is_some() {
            return shared.consumers.settle(consumer, lease, Settlement::Return);
        }
        self.last_tag += 1;
        let message = Stored {
            queue,
            topic: delivery.topic.as_deref(),
            ttl_ms: delivery.ttl_ms,
            content: &content,
            history: delivery.history.as_deref(),
            counts_deliveries: is_quorum,
        };
        let remaining = u32::try_from(remaining).unwrap_or(u32::MAX);
        shared.output.get_ok(self.channel, self.last_tag, delivery.redelivered, remaining, &message);
        shared.delivered_bytes = shared.output.bytes.len();
        shared.counts.deliveries += 1;
        if no_ack {
            self.settle_lease(shared, (consumer, lease), &Settlement::Ack);
        } else {
            self.unacked.insert(self.last_tag, (consumer, lease));
            self.fetched_from.insert(consumer, queue.clone());
            shared.has_new_deliveries = true;
        }
    }

    /// Removes the delivery `tag` from the unacked ones, and with `multiple` all earlier ones, and passes each to `settle`. The tag 0
    /// then stands for the last.
    fn take_unacked(
        &mut self,
        tag: u64,
        multiple: bool,
        mut settle: impl FnMut(&mut Self, u64, (ConsumerId, Tag)),
    ) -> Result<(), Failure> {
        let last = self.unacked.remove(&tag);
        let is_all = multiple && tag == 0;
        if last.is_none() && !is_all {
            return Err(Failure::new(Code::PreconditionFailed, format_args!("unknown delivery tag {tag}")));
        }
        while multiple && let Some(first) = self.unacked.first_entry().filter(|first| is_all || *first.key() < tag) {
            let (earlier, lease) = first.remove_entry();
            settle(self, earlier, lease);
        }
        last.into_iter().for_each(|lease| settle(self, tag, lease));
        Ok(())
    }

    /// Settles the delivery `tag`, and with `multiple` all earlier ones.
    pub fn settle(&mut self, shared: &mut Shared, tag: u64, multiple: bool, how: &Settlement) -> Result<(), Failure> {
        if !self.has_held() {
            self.settled = 0;
        }
        let how = if shared.losing_channels.is_empty() { how } else { &Settlement::Nack(Nack::Release) };
        self.take_unacked(tag, multiple, |this, _, lease| this.settle_or_hold(shared, lease, how))
    }

    /// Like [`Self::settle`], but takes effect only with [`Self::commit`].
    pub fn settle_at_commit(&mut self, tag: u64, multiple: bool, how: &Settlement) -> Result<(), Failure> {
        self.take_unacked(tag, multiple, |this, tag, lease| this.transaction.push((tag, lease, how.clone())))
    }

    /// Applies the settlements of the open transaction, after its publishes.
    pub fn commit(&mut self, shared: &mut Shared) {
        self.settled = 0;
        for (_, lease, how) in std::mem::take(&mut self.transaction) {
            self.settle_or_hold(shared, lease, &how);
        }
    }

    /// Forgets the settlements of the open transaction.
    pub fn roll_back(&mut self) {
        self.unacked.extend(std::mem::take(&mut self.transaction).into_iter().map(|(tag, lease, _)| (tag, lease)));
    }

    /// Looks for a delivery that has been unacked for too long. `timeout_ms` returns the timeout of a queue.
    pub fn check_timeouts(&mut self, now: Instant, timeout_ms: impl Fn(&Name) -> Option<u64>) -> Check {
        if !self.is_active {
            return Check::Passed(None);
        }
        // A settlement that is not committed does not stop the timeout.
        let mut unacked = Cow::Borrowed(&self.unacked);
        self.transaction.iter().for_each(|(tag, lease, _)| _ = unacked.to_mut().insert(*tag, *lease));
        self.times.check(&unacked, now, || {
            let holding = self.consumers.iter().filter(|(_, it)| it.unacked > 0);
            let consumers = holding.map(|(id, it)| (id, it.subscription.timeout_ms, &it.subscription.queue));
            let all = consumers.chain(self.fetched_from.iter().map(|(id, queue)| (id, None, queue)));
            let mut of_queues = BTreeMap::new();
            let timeouts = all.filter_map(|(id, own, queue)| {
                let millis = own.or_else(|| *of_queues.entry(queue).or_insert_with(|| timeout_ms(queue)))?;
                Some((*id, Duration::from_millis(millis)))
            });
            timeouts.collect()
        })
    }

    /// The sequence of the last publish that a new settlement must follow.
    pub fn preceding_publish(&self, shared: &Shared) -> u64 {
        self.last_publish.max(shared.last_without_confirm)
    }

    fn settle_or_hold(&mut self, shared: &mut Shared, lease: (ConsumerId, Tag), how: &Settlement) {
        let publish = self.preceding_publish(shared);
        if self.has_held() || self.settled >= SETTLED_PER_COMMIT_MAX || shared.awaits_outcome(publish) {
            self.held.push_back((publish, lease, how.clone()));
        } else {
            self.settle_lease(shared, lease, how);
        }
    }

    pub fn has_held(&self) -> bool {
        !self.held.is_empty()
    }

    /// The sequence of the last publish that a held settlement follows, or 0.
    pub fn last_held_for(&self) -> u64 {
        self.held.back().map_or(0, |(publish, ..)| *publish)
    }

    /// Adds up to `count_max` acks that wait for publishes to `acks`, each only once. Returns their number.
    ///
    /// A nack or a reject is left out, because its message may stay in the queue.
    pub fn take_unannounced(&mut self, shared: &Shared, count_max: u64, acks: &mut Vec<(ConsumerId, Tags)>) -> u64 {
        let mut count = 0;
        while count < count_max
            && let Some((publish, (id, lease), how)) = self.held.get(self.announced)
        {
            self.announced += 1;
            if *how != Settlement::Ack || !shared.awaits_outcome(*publish) {
                continue;
            }
            count += 1;
            match acks.last_mut() {
                Some((consumer, tags)) if consumer == id && tags.last.0 + 1 == lease.0 => tags.last = *lease,
                _ => acks.push((*id, (*lease).into())),
            }
        }
        count
    }

    /// Passes on the held settlements that no longer have to wait.
    pub fn release_held(&mut self, shared: &mut Shared) {
        if self.settled >= SETTLED_PER_COMMIT_MAX && self.uncommitted.iter().all(|id| shared.consumers.is_settled(*id))
        {
            self.settled = 0;
        }
        while self.settled < SETTLED_PER_COMMIT_MAX
            && self.held.front().is_some_and(|(publish, ..)| !shared.awaits_outcome(*publish))
            && let Some((_, lease, how)) = self.held.pop_front()
        {
            self.announced = self.announced.saturating_sub(1);
            self.settle_lease(shared, lease, &how);
        }
        if !self.has_held() {
            self.held.shrink_to_fit();
        }
    }

    /// Gives back the messages that were settled after the publish `rejected`.
    pub fn revoke_held(&mut self, rejected: u64) {
        for (publish, _, how) in self.held.iter_mut().filter(|(publish, ..)| *publish >= rejected) {
            *publish = rejected;
            *how = Settlement::Nack(Nack::Release);
        }
    }

    fn settle_lease(&mut self, shared: &mut Shared, (id, lease): (ConsumerId, Tag), how: &Settlement) {
        shared.consumers.settle(id, lease, how.clone());
        self.settled += 1;
        self.has_uncommitted_nack |= *how != Settlement::Ack;
        self.uncommitted.insert(id);
        let Some(consumer) = self.consumers.get_mut(&id) else { return drop(self.fetched_from.remove(&id)) };
        self.has_passed_step |= consumer.unacked.is_multiple_of(UNLIMITED_PREFETCH_STEP);
        consumer.unacked -= 1;
        self.limits.used -= 1;
        if consumer.is_cancelled && consumer.unacked == 0 {
            self.detach(shared, id);
        }
    }

    /// Handles a `basic.qos`. As in RabbitMQ, a limit per consumer removes that of the channel.
    pub fn set_limit(&mut self, shared: &mut Shared, count: u16, is_global: bool) {
        let limit = (count > 0).then_some(count.into());
        self.limits.per_channel = limit.filter(|_| is_global);
        if !is_global {
            self.limits.per_consumer = limit;
            let running = self.consumers.values_mut().filter(|_| shared.terms.negotiated.changes_running_consumers);
            running.for_each(|consumer| consumer.limit = limit);
        }
        self.apply_limits(shared);
    }

    fn apply_limits(&mut self, shared: &mut Shared) {
        for (id, consumer) in self.consumers.iter_mut().filter(|(_, it)| it.prefetch > 0) {
            let prefetch = self.limits.prefetch(consumer.subscription.no_ack, consumer.limit, consumer.unacked);
            if self.limits.is_reached() && consumer.unacked > 0 && !self.paused.is_empty() {
                // Its queue would answer each ack with a new message, so the paused consumers would never get a turn.
                consumer.pause(shared, *id);
                self.paused.push_back(*id);
            } else if std::mem::replace(&mut consumer.prefetch, prefetch) != prefetch {
                shared.consumers.set_prefetch(*id, prefetch);
                self.uncommitted.insert(*id);
            }
        }
    }

    /// Shares the channel's limit among its consumers, and resumes a paused one. Returns whether another waits for a commit.
    pub fn adjust_prefetch(&mut self, shared: &mut Shared) -> bool {
        if std::mem::take(&mut self.has_passed_step) || self.limits.per_channel.is_some() {
            self.apply_limits(shared);
        }
        let has_room = self.is_active && shared.ending.is_none() && !self.limits.is_reached();
        let Some(&id) = self.paused.front().filter(|_| has_room) else { return false };
        self.resumed.take_if(|previous| shared.consumers.is_settled(*previous));
        // Until its pause is committed, the consumer may still be sent leases that it has given back.
        if self.resumed.is_none()
            && shared.consumers.is_settled(id)
            && let Some(consumer) = self.consumers.get_mut(&id)
        {
            consumer.prefetch = self.limits.prefetch(consumer.subscription.no_ack, consumer.limit, consumer.unacked);
            shared.consumers.set_prefetch(id, consumer.prefetch);
            self.resumed = self.paused.pop_front();
        }
        !self.paused.is_empty()
    }

    /// Cancels a consumer. Returns it and its queue if it must remain for its unacked messages.
    pub fn cancel(&mut self, shared: &mut Shared, tag: &ShortString) -> Option<(ConsumerId, Name)> {
        let id = self.tags.remove(tag)?;
        self.paused.retain(|paused| *paused != id);
        let consumer = self.consumers.get_mut(&id)?;
        if consumer.unacked == 0 {
            self.detach(shared, id);
            return None;
        }
        consumer.is_cancelled = true;
        consumer.pause(shared, id);
        self.uncommitted.insert(id);
        Some((id, consumer.subscription.queue.clone()))
    }

    fn detach(&mut self, shared: &mut Shared, id: ConsumerId) {
        if let Some(consumer) = self.consumers.remove(&id) {
            shared.consumers.detach(id, consumer.delivered);
            self.detaching += 1;
        }
    }

    /// Handles the end of a consumer that was detached, or whose queue was deleted. Its delivery tags stay valid.
    pub fn on_ended(&mut self, shared: &mut Shared, id: ConsumerId) {
        let Some(ChannelConsumer { subscription, unacked, is_cancelled, .. }) = self.consumers.remove(&id) else {
            self.detaching -= 1;
            return;
        };
        self.limits.used -= unacked;
        self.paused.retain(|paused| *paused != id);
        if !is_cancelled {
            self.tags.remove(&subscription.tag);
            if shared.terms.negotiated.notifies_cancel && shared.ending.is_none() {
                self.ended.push_back(subscription.tag);
            }
        }
    }

    /// Ends all consumers, and gives back all unacked messages.
    ///
    /// A detach returns its consumer's leases in one entry. If there are many, they are first held as nacks; call it again after those.
    pub fn close(&mut self, shared: &mut Shared) {
        // The end of the connection returns them instead, which the default delivery limit of a quorum queue does not count.
        if shared.is_forced {
            return self.consumers.iter_mut().for_each(|(id, consumer)| consumer.pause(shared, *id));
        }
        if self.unacked.len() > RETURNED_AT_ONCE_MAX as usize {
            self.consumers.iter_mut().for_each(|(id, consumer)| consumer.pause(shared, *id));
            let unacked = std::mem::take(&mut self.unacked).into_values();
            self.held.extend(unacked.map(|lease| (0, lease, Settlement::Nack(Nack::Release))));
            return self.release_held(shared);
        }
        for lease in std::mem::take(&mut self.unacked).into_values() {
            if !self.consumers.contains_key(&lease.0) {
                self.settle_lease(shared, lease, &Settlement::Nack(Nack::Release));
            }
        }
        while let Some(&id) = self.consumers.keys().next() {
            self.detach(shared, id);
        }
        self.paused.clear();
    }
}
