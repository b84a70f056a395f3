//! Finds the subscribers that will make publishers wait, and the queues for which no one has chosen whether they should.

use std::io;

use restante_proto::limits::STANDSTILL_MS;
use restante_proto::messaging::sharing::{Overflow, WhenFull};
use restante_proto::request::query::Rates;
use restante_proto::routing::TOPIC_EXCHANGE;
use restante_proto::routing::arguments::LengthOverflow;
use restante_proto::security::permission::{Action, Kind};
use restante_proto::{Id, Time};

use super::pages::Reader;
use super::scan::ScanStep;
use crate::catalog::Catalog;
use crate::catalog::amqp::exchanges::BindingList;
use crate::catalog::amqp::lengths::Admission;
use crate::catalog::destination::{Destination, Role, counted_bytes};
use crate::catalog::messaging::topics::{Feed, Subscribed};
use crate::catalog::router::permissions::may_bind;
use crate::entry::work::WorkBudget;

/// A subscriber is reported once it has used this much of its limit, in percent.
const FILLING_PERCENT: u64 = 50;

/// A subscriber with an old backlog is reported once that will reach its limit within this many milliseconds.
const FILLING_HORIZON_MS: u64 = 24 * 3_600_000;

/// Up to this many messages per minute, the few seconds that a rate covers are too short to measure it.
const SPARSE_PER_MINUTE: u64 = 60;

/// Maximum number of the subscriptions of one subscriber that are examined, and of its bindings.
const EXAMINED_MAX: usize = 1024;

/// Maximum number of those whose owners' permissions are checked.
const CHECKED_MAX: usize = 32;

/// What a [`Standstill`](crate::Standstill) says about the routes to a subscriber.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StandstillDetail {
    /// It makes publishers wait once it is full, and is on the way there.
    Filling(Filling),
    /// The queue skips publishes without anyone having chosen that, although an owner could make publishers wait.
    UnstatedSkip {
        /// The topic or filter of its first such subscription.
        filter: String,
    },
}

/// A queue or an inbox that is filling up.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Filling {
    /// The first route through which it makes publishers wait.
    pub route: BlockingRoute,
    /// How much of its tightest limit it uses, in percent.
    pub percent: u64,
    /// Milliseconds until it is full at the current net rate, or `None` if it does not grow.
    pub left_ms: Option<u64>,
    /// Whether publishers wait already.
    pub is_full: bool,
    /// Whether the quotas of offline sessions apply to it.
    pub is_offline: bool,
}

/// A route that makes publishers wait while its target is full.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BlockingRoute {
    /// A subscription to this topic or filter.
    Subscription(String),
    /// The same, of an MQTT session or group.
    Session(String),
    /// A binding from `amq.topic`.
    Binding,
}

/// The use of one limit.
#[derive(Clone, Copy)]
struct Gauge {
    used: u64,
    limit: u64,
    /// What a message of the usual size adds to `used`.
    per_message: u64,
}

impl Gauge {
    fn percent(self) -> u64 {
        self.used.saturating_mul(100) / self.limit.max(1)
    }

    /// Number of further messages that fit.
    fn room(self) -> u64 {
        self.limit.saturating_sub(self.used) / self.per_message.max(1)
    }
}

fn usual_bytes(of: &Destination) -> u64 {
    of.inbox.used_bytes() / of.inbox.used_slots().max(1)
}

/// Whether the destination at `key` rejects a message of its usual size.
pub(super) fn is_full(catalog: &Catalog, key: u32) -> bool {
    let of = catalog.destinations.get(key);
    // A dead-letter queue takes dead letters beyond its limits.
    let takes_more = of.role == Role::Queue && catalog.destinations.is_dead_letter_queue(of);
    (catalog.is_full(key, usual_bytes(of), 0) && !takes_more)
        || catalog.admission_by_length(key, 1, false) == Admission::Refuse
}

/// The examination of one queue or inbox.
pub(super) struct Subscriber<'a> {
    pub reader: &'a Reader<'a>,
    pub of: &'a Destination,
    pub now: Time,
    pub step: &'a mut ScanStep,
}

impl Subscriber<'_> {
    /// Finds a subscription of a queue for which an operator should choose a policy.
    pub fn unstated_skip(&mut self) -> Option<StandstillDetail> {
        // Below that level, a choice could not be stored.
        if !self.reader.catalog.rules().keeps_routed_copies() {
            return None;
        }
        let (filter, _) =
            self.managed_subscription(|it| it.when_full == WhenFull::Skip && !it.is_stated && it.feed == Feed::Always)?;
        Some(StandstillDetail::UnstatedSkip { filter })
    }

    /// Describes the subscriber, whose key is `key`, if it makes publishers wait or will do so soon.
    pub fn filling(&mut self, key: u32) -> io::Result<Option<Filling>> {
        let catalog = self.reader.catalog;
        if self.of.config.is_none() && catalog.exchanges.count(self.bindings()) == 0 {
            return Ok(None);
        }
        let is_offline = catalog.is_offline(key);
        let sessions_wait = !is_offline || catalog.quotas.offline_when_full == WhenFull::Reject;
        let offline = (is_offline && sessions_wait).then(|| self.offline_gauge(key));
        let gauges = self.gauges(key).into_iter().chain([offline]).flatten();
        let Some(room) = gauges.clone().map(Gauge::room).min() else { return Ok(None) };
        let percent = gauges.map(Gauge::percent).max().unwrap_or(0);
        let is_full = is_full(catalog, key) || offline.is_some_and(|it| it.room() == 0);
        let rates = self.of.meter.rates(self.now);
        let drains = rates.acked_per_minute > rates.received_per_minute;
        let left_ms = self.time_at_current_rate(room, rates)?.filter(|left_ms| !self.is_bounded_by_ttl(*left_ms));
        let is_soon = |left_ms: Option<u64>| left_ms.is_some_and(|it| it < FILLING_HORIZON_MS);
        // The rates cover only some seconds, so by them alone a burst behind one slow job would look like a queue that falls behind.
        let is_near = is_full
            || (percent >= FILLING_PERCENT && !drains)
            || (is_soon(left_ms) && is_soon(self.time_at_average_rate(room)?));
        if !is_near {
            return Ok(None);
        }
        let route = self.blocking_route(sessions_wait);
        Ok(route.map(|route| Filling { route, percent, left_ms, is_full, is_offline: offline.is_some() }))
    }

    /// The limits at which it rejects messages. One at which it drops or dead-letters messages makes no publisher wait.
    fn gauges(&self, key: u32) -> [Option<Gauge>; 4] {
        let catalog = self.reader.catalog;
        let limits = catalog.limits(key);
        let rejects = limits.overflow != Overflow::DropOldest;
        let (messages, bytes) = catalog.charged_to(self.of);
        let per_message = counted_bytes(1, usual_bytes(self.of));
        let declared = self.of.declared().filter(|declared| match declared.rules.overflow {
            LengthOverflow::DropHead => false,
            LengthOverflow::RejectPublish => true,
            LengthOverflow::RejectPublishDlx => declared.rules.dead_letter_exchange.is_none(),
        });
        let ready = self.of.ready();
        [
            rejects.then_some(Gauge { used: messages, limit: limits.max_messages, per_message: 1 }),
            rejects.then_some(Gauge { used: bytes, limit: limits.max_bytes, per_message }),
            declared.and_then(|it| Some(Gauge { used: ready, limit: it.rules.max_length?, per_message: 1 })),
            declared.and_then(|it| {
                let per_message = it.ready_bytes / ready.max(1);
                Some(Gauge { used: it.ready_bytes, limit: it.rules.max_length_bytes?, per_message })
            }),
        ]
    }

    /// The use of its share of the quotas of offline sessions. The share is found by bisection, so that it is the router's.
    fn offline_gauge(&mut self, key: u32) -> Gauge {
        let catalog = self.reader.catalog;
        let mut room = 0;
        for bit in (0..=catalog.quotas.offline_bytes.max(1).ilog2()).rev() {
            self.step.spend(1);
            room |= u64::from(catalog.fits_offline(key, room | 1 << bit, 0)) << bit;
        }
        let used = counted_bytes(self.of.inbox.used_slots(), self.of.inbox.used_bytes());
        Gauge { used, limit: used.saturating_add(room), per_message: counted_bytes(1, usual_bytes(self.of)) }
    }

    /// The milliseconds in which it grows by `room` messages, or `None` if it does not grow.
    fn time_at_current_rate(&mut self, room: u64, rates: Rates) -> io::Result<Option<u64>> {
        let is_stalled = rates.acked_per_minute == 0 && !self.is_recent(self.of.observed.progress_at);
        if is_stalled && rates.received_per_minute <= SPARSE_PER_MINUTE {
            let newest_age_ms = self.age_after(self.of.inbox.end().saturating_sub(1))?;
            return if newest_age_ms.is_some_and(|it| it < STANDSTILL_MS) {
                self.time_at_average_rate(room)
            } else {
                Ok(None)
            };
        }
        Ok(room.saturating_mul(60_000).checked_div(rates.received_per_minute.saturating_sub(rates.acked_per_minute)))
    }

    /// The same at the rate at which its backlog has gathered since its oldest message, or `None` unless that is old.
    fn time_at_average_rate(&mut self, room: u64) -> io::Result<Option<u64>> {
        let age_ms = self.age_after(0)?.filter(|it| *it >= STANDSTILL_MS);
        Ok(age_ms.map(|age_ms| room.saturating_mul(age_ms) / self.of.messages().max(1)))
    }

    /// Whether its messages expire before `left_ms` have passed. The rates do not count those, so the backlog only seems to grow.
    fn is_bounded_by_ttl(&self, left_ms: u64) -> bool {
        let own_ttl_ms = self.of.queue().and_then(|queue| queue.settings.ttl_ms);
        let declared_ttl_ms = self.of.declared().and_then(|declared| declared.rules.message_ttl_ms);
        own_ttl_ms.into_iter().chain(declared_ttl_ms).any(|ttl_ms| ttl_ms <= left_ms)
            || self.of.observed.setbacks.as_ref().is_some_and(|it| it.lost > 0 && self.is_recent(it.last_loss_at))
    }

    fn is_recent(&self, time: Time) -> bool {
        self.now.0.saturating_sub(time.0) < STANDSTILL_MS
    }

    /// The age of its first message after the offset `after`, in milliseconds.
    fn age_after(&mut self, after: u64) -> io::Result<Option<u64>> {
        self.step.spend(WorkBudget::ROW);
        self.reader.age_after(self.of, after, self.now)
    }

    /// Without `sessions_wait`, the subscriptions of sessions skip whatever they ask for.
    fn blocking_route(&mut self, sessions_wait: bool) -> Option<BlockingRoute> {
        let may_wait = |feed| feed == Feed::Always || (feed == Feed::Session && sessions_wait);
        match self.managed_subscription(|it| it.when_full == WhenFull::Reject && may_wait(it.feed)) {
            Some((filter, Feed::Always)) => Some(BlockingRoute::Subscription(filter)),
            Some((filter, _)) => Some(BlockingRoute::Session(filter)),
            None => self.has_blocking_binding().then_some(BlockingRoute::Binding),
        }
    }

    /// The filter and the feed of the first subscription that `is_wanted`, is in effect, and has an owner who may manage its topics.
    fn managed_subscription(&mut self, is_wanted: impl Fn(&Subscribed) -> bool) -> Option<(String, Feed)> {
        let reader = self.reader;
        let config = self.of.config.as_ref()?;
        self.step.spend(config.len().min(EXAMINED_MAX) as u64 / 4);
        let topics =
            config.topics.iter().filter_map(|(id, it)| Some((reader.catalog.topics.get(*id)?.name.as_str(), it)));
        let all = topics.chain(config.filters.iter().map(|(filter, it)| (&**filter, it)));
        let mut wanted = all.take(EXAMINED_MAX).filter(|(_, it)| is_wanted(it)).take(CHECKED_MAX);
        let (filter, subscribed) = wanted.find(|(filter, it)| {
            self.step.spend(reader.owner_units(it.by, filter) * (1 + it.co_owners().len() as u64));
            reader.catalog.may_hold_up(it, filter) && !reader.is_suspended(it, self.of, filter, self.step)
        })?;
        Some((filter.to_owned(), subscribed.feed))
    }

    fn bindings(&self) -> BindingList {
        BindingList::To(Id(self.of.log_id().0))
    }

    /// Whether it is bound to `amq.topic` by an owner who may manage that, and has not chosen to skip.
    fn has_blocking_binding(&mut self) -> bool {
        let reader = self.reader;
        let catalog = reader.catalog;
        let list = self.bindings();
        self.step.spend(catalog.exchanges.count(list).min(EXAMINED_MAX as u64));
        let next = |after| catalog.exchanges.binding_after(list, after).and_then(|id| catalog.exchanges.binding(id));
        let all = std::iter::successors(next(None), |stored| next(Some(&*stored.binding)));
        let default = if catalog.rules().keeps_routed_copies() { WhenFull::Reject } else { WhenFull::Skip };
        let waiting = all.take(EXAMINED_MAX).map(|stored| &stored.binding).filter(|binding| {
            binding.source.as_str() == TOPIC_EXCHANGE
                && binding.when_full().ok().flatten().unwrap_or(default) == WhenFull::Reject
        });
        let copies = waiting.flat_map(|binding| catalog.exchanges.copies(self.of.namespace, binding));
        copies.take(CHECKED_MAX).any(|(_, copy)| {
            self.step.spend(reader.owner_units(copy.owner, &self.of.name));
            catalog.standing_grants(copy.owner).is_some_and(|grants| {
                may_bind(&grants, &copy.binding) && grants.allows(Action::Manage, Kind::Exchange, TOPIC_EXCHANGE)
            })
        })
    }
}
