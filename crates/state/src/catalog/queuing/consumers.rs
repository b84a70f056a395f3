//! The consumers of all queues, with their leases.
//!
//! Leases are bounded by each consumer's prefetch, so they are part of the catalog.
//!
//! A consumer is remembered for a while after it has ended, so that a retried ack still finds its first outcome.
//! Consumer ids here are without the cluster's id base.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, Range};

use rangemap::RangeMap;
use restante_proto::messaging::consumer::ConsumerLabel;
use restante_proto::queue::{LeaseStatus, Tags};
use restante_proto::{Id, Name, RequestId, Tag, Time};
use rustc_hash::FxHashMap;
use serde::{Deserialize, Serialize};

use super::leases::{Lease, Leases, Stop, as_list};
use super::watch::LeaseWatch;
use crate::catalog::attachment::Attachment;
use crate::entry::actor::Principal;
use crate::index::log::LogId;

/// Maximum number of ended consumers that are remembered.
const ENDED_CONSUMERS_MAX: usize = 32_768;

/// How long an ended consumer is remembered at least, unless there are too many, in milliseconds.
const ENDED_CONSUMER_MS: u64 = 15 * 60 * 1000;

/// Ranges of unacked, ended leases that a consumer remembers. While it runs, it remembers two more per unit of prefetch.
const ENDINGS_MIN: usize = 64;

pub(crate) fn tags_of(range: &Range<u64>) -> Tags {
    Tags { first: Tag(range.start), last: Tag(range.end - 1) }
}

/// When a consumer ends.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Life {
    /// It runs until it is detached or lost. One that polls was given messages once, and ends with its last lease.
    Running,
    /// It lost its connection at `since`, and ends at `until` unless it resumes. `max_ms` caps the queue's grace period.
    Lost { until: Time, since: Time, max_ms: u64 },
    /// It has ended at this time.
    Ended { at: Time },
}

impl Life {
    /// The life of a consumer that cannot resume, and ends as soon as an entry has the budget for its leases.
    pub const ENDING: Self = Self::Lost { until: Time(0), since: Time(0), max_ms: 0 };
}

/// What a consumer has in addition if it is bound to an AMQP connection. Its leases then have no deadline, unless they are stopped.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BoundTo {
    pub connection: Id,
    pub is_exclusive: bool,
    pub priority: i32,
    /// Whether it only keeps the leases that it has.
    pub is_cancelled: bool,
}

/// A consumer of a queue.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct QueueConsumer {
    pub queue: LogId,
    /// Who added it.
    pub principal: Principal,
    pub attachment: Attachment,
    pub life: Life,
    pub lease_ms: Option<u64>,
    pub reports_starts: bool,
    pub shares_process: bool,
    pub label: ConsumerLabel,
    /// The revision of the last change to its prefetch, and the highest prefetch that it has had, up to `PREFETCH_MAX`.
    pub prefetch_revision: u64,
    pub highest_prefetch: u32,
    /// Whether it holds a group of suspects, so that it gets nothing else.
    pub is_isolating: bool,
    /// Whether one of its leases has lapsed while it held others. The last of them to lapse was not alone either.
    pub has_shared_lapse: bool,
    pub last_tag: u64,
    /// The application has been given the messages up to this tag.
    pub started: u64,
    /// The running leases by tag, and their number.
    pub leases: Leases,
    pub held: u64,
    /// No lease has an earlier deadline. Extensions and acks do not update it.
    pub check_at: Option<Time>,
    /// When it last acked or nacked a lease, or was given one while it held none.
    pub progress_at: Time,
    /// How leases ended. A tag above `forgotten` that is neither here nor in `leases` was acked.
    #[serde(with = "as_list")]
    pub endings: RangeMap<u64, LeaseStatus>,
    pub forgotten: u64,
    #[serde(default, with = "restante_proto::release::v0_3")]
    pub confirms_stops: bool,
    /// The build that it first named when it declined a job.
    #[serde(default, with = "restante_proto::release::v0_3")]
    pub build: Option<u64>,
    #[serde(default, with = "restante_proto::release::v0_3")]
    pub bound: Option<BoundTo>,
    /// Whether an operator has disconnected it. It cannot resume, and ends with its last lease.
    #[serde(default, with = "restante_proto::release::v0_4")]
    pub is_disconnected: bool,
    /// Whether its leases are stored in pages. That is never undone.
    #[serde(default, with = "restante_proto::release::v0_4")]
    pub has_lease_pages: bool,
    #[serde(skip)]
    pub watch: LeaseWatch,
}

impl QueueConsumer {
    /// Whether it may be given a job that these builds have declined. Its `id` stands for the build of this consumer alone.
    pub fn may_take(&self, id: Id, builds: &[u64]) -> bool {
        !builds.iter().any(|build| *build == id.0 || Some(*build) == self.build)
    }

    /// Identifies the process that it shares with consumers of other queues, if that is known.
    pub fn process(&self) -> Option<(Principal, &str, u32)> {
        self.shares_process.then_some((self.principal, self.label.host.as_deref()?, self.label.pid?))
    }

    /// Number of further leases that it may be given.
    pub fn credit(&self) -> u64 {
        let is_open = self.is_receiving() && !self.is_isolating;
        if is_open { u64::from(self.attachment.prefetch).saturating_sub(self.held) } else { 0 }
    }

    /// Whether it is connected, and has not asked for no more messages.
    pub fn is_receiving(&self) -> bool {
        self.server().is_some() && self.attachment.prefetch > 0 && self.is_subscribed()
    }

    /// Whether it counts as a consumer of its queue: it does not poll, and is neither cancelled nor ended. A lost one counts.
    pub fn is_subscribed(&self) -> bool {
        self.attachment.is_pushed
            && !self.has_ended()
            && !self.is_disconnected
            && self.bound.is_none_or(|bound| !bound.is_cancelled)
    }

    /// How long it has held leases without settling one. A bound consumer with credit does not count as stalled, because
    /// Celery and Dramatiq hold delayed tasks until they are due.
    pub fn stalled_ms(&self, now: Time) -> u64 {
        let is_idle = self.held == 0 || (self.bound.is_some() && self.credit() > 0);
        if is_idle { 0 } else { now.0.saturating_sub(self.progress_at.0) }
    }

    /// Leaves the return of further leases to the next entry. They are then due after those of all other consumers.
    pub fn continue_return_after(&mut self, now: Time, has_died: bool) {
        let next = Time(now.0.saturating_add(1));
        self.check_at = self.check_at.map(|at| at.max(next));
        if has_died {
            self.life = Life::Lost { until: next, since: next, max_ms: 0 };
        }
    }

    /// Whether it has died, and has returned only a part of its leases so far. Until then it is [`Life::ENDING`].
    fn is_returning(&self) -> bool {
        self.bound.is_some() && matches!(self.life, Life::Lost { since, .. } if since > Time(0))
    }

    /// Cancels a bound consumer.
    pub fn unsubscribe(&mut self) {
        self.bound.iter_mut().for_each(|bound| bound.is_cancelled = true);
    }

    pub fn server(&self) -> Option<&Name> {
        self.attachment.server.as_ref()
    }

    pub fn has_ended(&self) -> bool {
        matches!(self.life, Life::Ended { .. })
    }

    /// See [`Lease::pending_stop`].
    pub fn pending_stop(&self, tag: u64) -> Option<Stop> {
        self.leases.get(&tag)?.pending_stop()
    }

    /// The running leases whose jobs the application has been given.
    pub fn started_leases(&self) -> impl Iterator<Item = (Range<u64>, Lease)> {
        self.leases_in(0..self.started.saturating_add(1))
    }

    /// Brings [`Self::watch`] up to date after a change to the leases.
    pub fn watch_leases(&mut self, now: Time) {
        let leases = &self.leases;
        self.watch.reports.retain(|tag, _| leases.contains_key(tag));
        let oldest = self.started_leases().flat_map(|(tags, _)| tags).find(|tag| !self.watch.reports.contains_key(tag));
        self.watch.set_oldest(oldest, now);
    }

    /// Adds or replaces leases.
    pub fn set_lease(&mut self, tags: Range<u64>, lease: Lease) {
        if self.bound.is_some() && lease.stop.is_none() {
            return self.leases.insert(tags, Lease { deadline: Time(u64::MAX), ..lease });
        }
        self.check_at = Some(self.check_at.map_or(lease.deadline, |at| at.min(lease.deadline)));
        self.leases.insert(tags, lease);
    }

    /// The running leases within `tags`.
    pub fn leases_in(&self, tags: Range<u64>) -> impl Iterator<Item = (Range<u64>, Lease)> {
        self.leases.within(tags)
    }

    /// The status of a lease, and a tag before which the following ones have the same status.
    pub fn status(&self, tag: u64) -> (LeaseStatus, u64) {
        if tag == 0 || tag > self.last_tag {
            return (LeaseStatus::NotGranted, if tag == 0 { 1 } else { u64::MAX });
        }
        let rest = tag..self.last_tag + 1;
        let lease = self.leases.overlapping(&rest).next().map(|(tags, lease)| (tags, lease.status()));
        let ending = self.endings.overlapping(&rest).next().map(|(tags, status)| (tags, *status));
        match lease.into_iter().chain(ending).min_by_key(|(tags, _)| tags.start) {
            Some((tags, status)) if tags.start <= tag => (status, tags.end),
            next => {
                let end = next.map_or(rest.end, |(tags, _)| tags.start);
                if tag <= self.forgotten {
                    (LeaseStatus::Forgotten, end.min(self.forgotten.saturating_add(1)))
                } else {
                    (LeaseStatus::Acked, end)
                }
            }
        }
    }

    /// Forgets the oldest endings beyond the limit.
    pub fn limit_endings(&mut self) {
        let limit = ENDINGS_MIN + if self.has_ended() { 0 } else { 2 * self.highest_prefetch as usize };
        while self.endings.len() > limit
            && let Some((tags, _)) = self.endings.first_range_value()
        {
            self.forgotten = self.forgotten.max(tags.end - 1);
            self.endings.remove(tags.clone());
        }
    }

    /// The values under which the indexes list it.
    fn filing(&self) -> Filing {
        let (due, ended) = match self.life {
            Life::Lost { until, .. } => (Some(self.check_at.map_or(until, |at| at.min(until))), None),
            Life::Ended { at } => (None, Some(at)),
            _ => (self.check_at, None),
        };
        Filing {
            due,
            ended,
            is_live: ended.is_none(),
            is_subscribed: self.is_subscribed(),
            server: self.server().cloned(),
            has_credit: self.credit() > 0,
            is_isolating: self.is_isolating && self.server().is_some(),
            is_returning: self.is_returning(),
        }
    }
}

#[derive(Debug, Default, PartialEq, Eq)]
struct Filing {
    due: Option<Time>,
    ended: Option<Time>,
    is_live: bool,
    is_subscribed: bool,
    server: Option<Name>,
    has_credit: bool,
    is_isolating: bool,
    is_returning: bool,
}

/// A consumer that is being changed. It must be given back with [`Consumers::put`].
#[derive(Debug)]
pub(crate) struct Taken {
    pub id: Id,
    pub consumer: Box<QueueConsumer>,
    filed: Filing,
}

impl Taken {
    /// A consumer that is not in the indexes yet.
    pub fn new(id: Id, consumer: QueueConsumer) -> Self {
        Self { id, consumer: Box::new(consumer), filed: Filing::default() }
    }

    /// Whether [`QueueConsumer::is_subscribed`] has changed since it was taken.
    pub fn has_changed_subscription(&self) -> bool {
        self.filed.is_subscribed != self.consumer.is_subscribed()
    }

    /// Whether it has lost or closed its connection since it was taken.
    pub fn has_left(&self) -> bool {
        self.filed.server.is_some() && self.consumer.server().is_none()
    }
}

/// All queue consumers.
#[derive(Debug, Default)]
pub(crate) struct Consumers {
    by_id: BTreeMap<Id, Box<QueueConsumer>>,
    by_request: FxHashMap<RequestId, Id>,
    by_server: BTreeMap<Name, BTreeSet<Id>>,
    /// Those that have not ended, by queue.
    live: BTreeSet<(LogId, Id)>,
    /// Those of them that are bound, by connection.
    by_connection: BTreeSet<(Id, Id)>,
    subscribed: BTreeSet<(LogId, Id)>,
    /// By queue and priority.
    with_credit: BTreeSet<(LogId, Reverse<i32>, Id)>,
    isolating: BTreeSet<Id>,
    returning: BTreeSet<(LogId, Id)>,
    /// By the time at which a lease or a grace period may end.
    due: BTreeSet<(Time, Id)>,
    ended: BTreeSet<(Time, Id)>,
}

fn refile<T: Ord>(index: &mut BTreeSet<T>, before: Option<T>, after: Option<T>) {
    if before != after {
        before.map(|item| index.remove(&item));
        index.extend(after);
    }
}

impl Consumers {
    /// Number of consumers, including ended ones.
    pub fn len(&self) -> u64 {
        self.by_id.len() as u64
    }

    pub fn live_count(&self) -> u64 {
        self.live.len() as u64
    }

    pub fn get(&self, id: Id) -> Option<&QueueConsumer> {
        self.by_id.get(&id).map(|consumer| &**consumer)
    }

    pub fn id_of(&self, request_id: RequestId) -> Option<Id> {
        self.by_request.get(&request_id).copied()
    }

    /// The first consumer whose id is at least `id`.
    pub fn at_or_after(&self, id: Id) -> Option<(Id, &QueueConsumer)> {
        self.by_id.range(id..).next().map(|(id, consumer)| (*id, &**consumer))
    }

    /// The consumers of a queue that have not ended, after the id `after`.
    pub fn of_queue(&self, queue: LogId, after: Id) -> impl Iterator<Item = Id> {
        let range = (Bound::Excluded((queue, after)), Bound::Included((queue, Id(u64::MAX))));
        self.live.range(range).map(|(_, id)| *id)
    }

    /// The connected consumers of a queue.
    pub fn connected(&self, queue: LogId) -> impl Iterator<Item = (Id, &QueueConsumer)> {
        self.of_queue(queue, Id(0)).filter_map(|id| Some((id, self.get(id).filter(|it| it.server().is_some())?)))
    }

    /// The connected consumers of all queues that hold a group of suspects.
    pub fn isolating(&self) -> impl Iterator<Item = &QueueConsumer> {
        self.isolating.iter().filter_map(|id| self.get(*id))
    }

    /// Whether a dead consumer of a queue has returned only a part of its leases. Leasing those would reorder the queue.
    pub fn has_returning(&self, queue: LogId) -> bool {
        self.returning.range((queue, Id(0))..=(queue, Id(u64::MAX))).next().is_some()
    }

    /// The consumers that have not ended, with their queues.
    pub fn live(&self) -> impl Iterator<Item = (LogId, Id)> {
        self.live.iter().copied()
    }

    /// The [subscribed](QueueConsumer::is_subscribed) consumers of a queue.
    pub fn subscribed(&self, queue: LogId) -> impl Iterator<Item = Id> {
        self.subscribed.range((queue, Id(0))..=(queue, Id(u64::MAX))).map(|(_, id)| *id)
    }

    /// The consumers of a connection that have not ended.
    pub fn of_connection(&self, connection: Id) -> impl Iterator<Item = Id> {
        self.by_connection.range((connection, Id(0))..=(connection, Id(u64::MAX))).map(|(_, id)| *id)
    }

    /// The consumers of a queue that have credit, with their priorities in descending order. Within one priority, they start
    /// after `last_served` and wrap around.
    pub fn in_turn(&self, queue: LogId, last_served: Id) -> impl Iterator<Item = (i32, Id)> {
        let at_most = move |priority: i32| {
            let (of, Reverse(found), _) = *self.with_credit.range((queue, Reverse(priority), Id(0))..).next()?;
            (of == queue).then_some(found)
        };
        std::iter::successors(at_most(i32::MAX), move |priority| at_most(priority.checked_sub(1)?)).flat_map(
            move |priority| {
                let [first, served, last] = [Id(0), last_served, Id(u64::MAX)].map(|id| (queue, Reverse(priority), id));
                let later = self.with_credit.range((Bound::Excluded(served), Bound::Included(last)));
                later.chain(self.with_credit.range(first..=served)).map(move |(.., id)| (priority, *id))
            },
        )
    }

    /// The consumers that are connected to `server`, after the id `after`.
    pub fn connected_to(&self, server: &str, after: Id) -> impl Iterator<Item = Id> {
        let later = (Bound::Excluded(after), Bound::Unbounded);
        self.by_server.get(server).into_iter().flat_map(move |ids| ids.range(later)).copied()
    }

    /// The servers that consumers are connected to.
    pub fn servers(&self) -> impl Iterator<Item = &Name> {
        self.by_server.keys()
    }

    /// The consumer with the earliest lease or grace period to check.
    pub fn next_due(&self) -> Option<(Time, Id)> {
        self.due.first().copied()
    }

    pub fn take(&mut self, id: Id) -> Option<Taken> {
        self.by_id.remove(&id).map(|consumer| Taken { id, filed: consumer.filing(), consumer })
    }

    /// Like [`Self::take`], for a consumer that `principal` has added.
    pub fn take_own(&mut self, id: Id, principal: Principal) -> Option<Taken> {
        self.get(id).filter(|consumer| consumer.principal == principal)?;
        self.take(id)
    }

    /// Stores a new or changed consumer, and updates the indexes.
    pub fn put(&mut self, Taken { id, consumer, filed: before }: Taken) {
        let after = consumer.filing();
        let queue = (consumer.queue, id);
        if !before.is_live && before.ended.is_none() {
            self.by_request.insert(consumer.attachment.request_id, id);
        }
        refile(&mut self.due, before.due.map(|at| (at, id)), after.due.map(|at| (at, id)));
        refile(&mut self.ended, before.ended.map(|at| (at, id)), after.ended.map(|at| (at, id)));
        refile(&mut self.live, before.is_live.then_some(queue), after.is_live.then_some(queue));
        refile(&mut self.subscribed, before.is_subscribed.then_some(queue), after.is_subscribed.then_some(queue));
        let bound = consumer.bound.map(|bound| (bound.connection, id));
        refile(&mut self.by_connection, bound.filter(|_| before.is_live), bound.filter(|_| after.is_live));
        let turn = (consumer.queue, Reverse(consumer.bound.map_or(0, |bound| bound.priority)), id);
        refile(&mut self.with_credit, before.has_credit.then_some(turn), after.has_credit.then_some(turn));
        refile(&mut self.isolating, before.is_isolating.then_some(id), after.is_isolating.then_some(id));
        refile(&mut self.returning, before.is_returning.then_some(queue), after.is_returning.then_some(queue));
        if before.server != after.server {
            if let Some(server) = before.server
                && self.by_server.get_mut(&server).is_some_and(|ids| ids.remove(&id) && ids.is_empty())
            {
                self.by_server.remove(&server);
            }
            if let Some(server) = after.server {
                self.by_server.entry(server).or_default().insert(id);
            }
        }
        self.by_id.insert(id, consumer);
    }

    /// Forgets the consumer that ended first, if it is old enough or there are too many. Returns its id.
    pub fn forget_oldest(&mut self, now: Time) -> Option<Id> {
        let (at, id) = *self.ended.first()?;
        if self.ended.len() <= ENDED_CONSUMERS_MAX && now.0.saturating_sub(at.0) < ENDED_CONSUMER_MS {
            return None;
        }
        self.forget(id);
        Some(id)
    }

    /// Forgets a consumer that has ended.
    pub fn forget(&mut self, id: Id) {
        let Some(Taken { consumer, filed, .. }) = self.take(id) else { return };
        refile(&mut self.ended, filed.ended.map(|at| (at, id)), None);
        self.by_request.remove(&consumer.attachment.request_id);
    }
}
