//! The scans of an [overview](restante_proto::monitoring::overview).
//!
//! [`Scan::summaries`] reads only memory, and a few rows for a cursor with gaps on both sides. It yields
//! what is needed to filter and rank, and [`Scan::overview_item`] then describes the few items that were chosen.

use std::io;
use std::ops::Bound;

use restante_proto::monitoring::overview::{
    ClientDetails, DeadLetters, Details, Item, Listing, QueueDetails, TopicDetails,
};
use restante_proto::request::query::{QueueLimit, Rates, Stats};
use restante_proto::security::permission::Grants;
use restante_proto::{Id, Name, NamespaceId, Time};

use super::pages::{Reader, is_visible};
use super::scan::{Scan, ScanStep, ScanStop};
use super::subscriptions::Matching;
use crate::catalog::destination::{Destination, Role, counted_bytes};
use crate::catalog::messaging::cursors::Cursor;
use crate::entry::work::WorkBudget;

/// The units that it takes to summarize an item or a cursor, and to rank it.
const SUMMARY_UNITS: u64 = 4;

/// The units that it takes to find a cursor's lag, which may have to be read from the index.
pub(super) fn lag_units(topic: &Destination, cursor: &Cursor) -> u64 {
    let is_known = topic.inbox.log.known_count_after(cursor.position).is_some() && cursor.position >= topic.tier().end;
    if is_known { 0 } else { 8 * WorkBudget::ROW }
}

/// When the oldest message of a log entered it, as far as memory tells.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Oldest {
    /// The log is empty.
    None,
    /// At this time.
    At(Time),
    /// An earlier message, which has been removed since, entered at this time.
    After(Time),
    /// It has not been read since the state was loaded.
    Unknown,
}

/// The figures of a queue, a topic or a client that are in memory.
#[derive(Debug, Clone)]
pub struct Summary<'a> {
    /// Its name.
    pub name: &'a Name,
    /// Its id.
    pub id: Id,
    /// Number of messages that it holds.
    pub depth: u64,
    /// Number of messages that it has received. A topic without a log counts them since the state was loaded.
    pub received: u64,
    /// Its recent rates.
    pub rates: Rates,
    /// The recent rate at which a client has sent.
    pub sent_per_minute: u64,
    /// When its oldest message entered it.
    pub oldest: Oldest,
    /// Whether it is a dead-letter queue.
    pub is_dead_letter_queue: bool,
    /// The longest stall of a queue's consumers, in milliseconds.
    pub stalled_ms: u64,
    /// The limit that keeps a queue from leasing its ready messages.
    pub limited_by: Option<QueueLimit>,
    /// Number of a queue's suspects.
    pub suspects: u64,
    /// Number of a queue's ready messages that a consumer has declined.
    pub declined: u64,
    /// How many of those every connected consumer has declined.
    pub declined_by_all: u64,
    /// How much of their limits a queue's dead letters take, in percent.
    pub dead_letter_percent: u64,
    /// Number of a declared queue's dead letters that are yet to be routed.
    pub waiting_dead_letters: u64,
    /// How many of those wait for a full queue.
    pub parked_dead_letters: u64,
    /// What a queue's results count against its limit, in bytes.
    pub result_bytes: u64,
    /// Number of a queue's jobs that wait for other jobs.
    pub waiting: u64,
    /// Number of tasks for which a queue has statistics.
    pub tasks: u32,
    /// A topic's cursors, in name order.
    pub cursors: Vec<CursorSummary>,
}

impl Summary<'_> {
    /// The largest lag of a topic's cursors, in messages.
    pub fn lag(&self) -> u64 {
        self.cursors.iter().map(|cursor| cursor.lag).max().unwrap_or(0)
    }
}

/// The figures of a cursor.
#[derive(Debug, Clone)]
pub struct CursorSummary {
    /// Its name.
    pub name: Name,
    /// Number of retained messages after it.
    pub lag: u64,
    /// Number of messages that its commits have passed.
    pub acked: u64,
    /// The recent rate of those.
    pub acked_per_minute: u64,
}

impl Destination {
    /// Number of messages, as [`Stats::held`] counts them. A retry in an inbox has left the log.
    fn depth(&self) -> u64 {
        self.messages().saturating_add(if self.role.is_inbox() { self.details().retrying } else { 0 })
    }

    fn oldest(&self) -> Oldest {
        match self.observed.oldest {
            _ if self.tier().messages > 0 => Oldest::At(self.tier().oldest),
            _ if self.inbox.backlog() == 0 => Oldest::None,
            (0, _) => Oldest::Unknown,
            (offset, time) if offset == self.inbox.log.floor() + 1 => Oldest::At(time),
            (_, time) => Oldest::After(time),
        }
    }
}

impl<'a> Scan<'a, ()> {
    /// Calls `visit` for the items that `grants` may monitor, in name order, or `only` for the one with that name.
    pub fn summaries(
        grants: &'a Grants,
        listing: Listing,
        only: Option<&'a Name>,
        now: Time,
        mut visit: impl FnMut(Summary<'_>) + Send + 'a,
    ) -> Self {
        let namespace = grants.namespace();
        let mut from = only.cloned().map_or(Bound::Unbounded, Bound::Included);
        let is_wanted = move |name: &Name| only.is_none_or(|only| only == name);
        // The topic whose cursors are being read, and those that were.
        let mut current = None;
        let mut cursors = Vec::new();
        Scan::new(move |reader, step| {
            let catalog = reader.catalog;
            let start = from.clone();
            let now = now.max(reader.catalog.time);
            if listing != Listing::Topics {
                let role = if listing == Listing::Queues { Role::Queue } else { Role::Client };
                let all = catalog.destinations.range(namespace, role, start.as_ref());
                for destination in all.take_while(|it| is_wanted(&it.name)) {
                    step.begin_item()?;
                    if step.shows(grants, destination) {
                        visit(reader.summary(destination, now, step));
                    }
                    from = Bound::Excluded(destination.name.clone());
                }
                return Ok(());
            }
            for (id, topic) in catalog.topics.range(namespace, start.as_ref()).take_while(|it| is_wanted(&it.1.name)) {
                let id = catalog.id_base.apply(id);
                let sends = topic.observed.sends.as_deref();
                if current != Some(id) {
                    step.begin_item()?;
                    step.spend(SUMMARY_UNITS);
                    current = step.shows_topic(grants, &topic.name).then_some(id);
                    from = Bound::Included(topic.name.clone());
                    cursors = Vec::new();
                }
                if current.is_some() {
                    visit(match catalog.destinations.topic_key(namespace, &topic.name) {
                        Some(key) => {
                            let log = catalog.destinations.get(key);
                            reader.add_cursors(log, &mut cursors, now, step)?;
                            Summary { id, cursors: std::mem::take(&mut cursors), ..reader.summary(log, now, step) }
                        }
                        None => Summary {
                            name: &topic.name,
                            id,
                            depth: 0,
                            received: sends.map_or(0, |meter| meter.counters().received),
                            rates: sends.map(|meter| meter.rates(now)).unwrap_or_default(),
                            sent_per_minute: 0,
                            oldest: Oldest::None,
                            is_dead_letter_queue: false,
                            stalled_ms: 0,
                            limited_by: None,
                            suspects: 0,
                            declined: 0,
                            declined_by_all: 0,
                            dead_letter_percent: 0,
                            waiting_dead_letters: 0,
                            parked_dead_letters: 0,
                            result_bytes: 0,
                            waiting: 0,
                            tasks: 0,
                            cursors: Vec::new(),
                        },
                    });
                }
                from = Bound::Excluded(topic.name.clone());
            }
            Ok(())
        })
    }
}

impl<'a> Scan<'a, Option<Item>> {
    /// Describes an item that [`Scan::summaries`] has visited. The result is `None` if it was deleted since.
    pub fn overview_item(grants: &'a Grants, listing: Listing, name: &'a Name, now: Time) -> Self {
        let namespace = grants.namespace();
        let mut matching = Matching::new(namespace, name);
        let mut subscriptions = 0;
        Scan::new(move |reader, step| {
            if listing == Listing::Topics {
                matching.visit(reader, step, |filter, subscribers, step| {
                    step.begin_item()?;
                    step.spend(reader.catalog.topics.ended.len().min(subscribers.len()) as u64);
                    subscriptions += reader.catalog.topics.live_count(filter.unwrap_or(name), subscribers);
                    Ok(())
                })?;
            }
            step.begin_item()?;
            let key = reader.log_of(namespace, listing, name);
            let now = now.max(reader.catalog.time);
            let log = key.map(|key| reader.catalog.destinations.get(key));
            let units = |log| reader.description_units(log) + reader.cursor_count(log);
            step.spend(WorkBudget::ROW + grants.check_units(name) + log.map_or(0, units));
            Ok(match listing {
                Listing::Topics => reader.topic_item((namespace, name), log, subscriptions, now)?,
                _ => key.map(|key| reader.destination_item(grants, key, now)).transpose()?,
            })
        })
    }
}

impl Scan<'_, u64> {
    /// Counts the pending messages of all queues.
    pub fn queue_backlog() -> Self {
        let mut current = NamespaceId::DEFAULT;
        let mut after = None;
        let mut sum = 0;
        Scan::new(move |Reader { catalog, .. }, step| {
            for (namespace, _) in catalog.access.namespaces.range(current..) {
                let start = after.clone().filter(|_| *namespace == current);
                for queue in catalog.destinations.queues_after(*namespace, start.as_ref()) {
                    step.begin_item()?;
                    current = *namespace;
                    after = Some(queue.name.clone());
                    sum += queue.inbox.backlog();
                }
            }
            Ok(sum)
        })
    }
}

impl Reader<'_> {
    /// Adds the cursors of `topic` that follow those in `cursors`.
    fn add_cursors(
        &self,
        topic: &Destination,
        cursors: &mut Vec<CursorSummary>,
        now: Time,
        step: &mut ScanStep,
    ) -> Result<(), ScanStop> {
        for (name, cursor) in self.cursors_after(topic, cursors.last().map(|last| last.name.clone())) {
            step.begin_item()?;
            step.spend(SUMMARY_UNITS + lag_units(topic, cursor));
            cursors.push(CursorSummary {
                name: name.clone(),
                lag: topic.count_after(self.index, cursor.position)?,
                acked: cursor.meter.counters().acked,
                acked_per_minute: cursor.meter.rates(now).acked_per_minute,
            });
        }
        Ok(())
    }

    /// Summarizes a destination, without its cursors.
    fn summary<'a>(&self, destination: &'a Destination, now: Time, step: &mut ScanStep) -> Summary<'a> {
        step.spend(SUMMARY_UNITS);
        let stalls = self.stalls(destination, now).inspect(|_| step.spend(1));
        let stalled_ms = stalls.map(|(stalled_ms, _)| stalled_ms).max().unwrap_or(0);
        Summary {
            name: &destination.name,
            id: destination.id,
            depth: destination.depth(),
            received: destination.meter.counters().received,
            rates: destination.meter.rates(now),
            sent_per_minute: destination.observed.sends_per_minute(now),
            oldest: destination.oldest(),
            is_dead_letter_queue: self.catalog.destinations.is_dead_letter_queue(destination),
            stalled_ms,
            limited_by: self.catalog.limited_by(destination),
            suspects: destination.queue().map_or(0, |queue| queue.suspects),
            declined: destination.queue().map_or(0, |queue| queue.declined_count()),
            declined_by_all: self.catalog.declined_by_all(destination).map(|lane| lane.ready).sum(),
            dead_letter_percent: self.catalog.dead_letter_percent(destination),
            waiting_dead_letters: destination.declared().map_or(0, |it| it.held_letters()),
            parked_dead_letters: destination.declared().map_or(0, |it| it.held_letters() - it.waiting_dead_letters),
            result_bytes: destination.queue().map_or(0, |queue| queue.results.bytes),
            waiting: destination.queue().map_or(0, |queue| queue.jobs.waiting),
            tasks: destination.queue().map_or(0, |queue| queue.jobs.tasks),
            cursors: Vec::new(),
        }
    }

    /// The stall in milliseconds and the id of each consumer of a queue that holds leases.
    fn stalls(&self, queue: &Destination, now: Time) -> impl Iterator<Item = (u64, Id)> {
        let has_leases = queue.queue().is_some_and(|queue| queue.in_flight > 0);
        let ids = has_leases.then(|| self.catalog.consumers.of_queue(queue.log_id(), Id(0))).into_iter().flatten();
        ids.filter_map(move |id| {
            let consumer = self.catalog.consumers.get(id).filter(|consumer| consumer.held > 0)?;
            Some((consumer.stalled_ms(now), id))
        })
    }

    /// The cursors of a topic after a name, in name order.
    pub(super) fn cursors_after(
        &self,
        topic: &Destination,
        name: Option<Name>,
    ) -> impl Iterator<Item = (&Name, &Cursor)> + use<'_> {
        let range = (name.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        self.catalog.cursors.by_log.get(&topic.log_id()).map(|cursors| cursors.range(range)).into_iter().flatten()
    }

    fn cursor_count(&self, topic: &Destination) -> u64 {
        self.catalog.cursors.by_log.get(&topic.log_id()).map_or(0, |cursors| cursors.len() as u64)
    }

    pub(crate) fn log_of(&self, namespace: NamespaceId, listing: Listing, name: &str) -> Option<u32> {
        match listing {
            Listing::Queues => self.catalog.destinations.queue_key(namespace, name),
            Listing::Topics => self.catalog.destinations.topic_key(namespace, name),
            Listing::Clients => self.catalog.destinations.client_key_of(namespace, name),
        }
    }

    fn destination_item(&self, grants: &Grants, key: u32, now: Time) -> io::Result<Item> {
        let destination = self.catalog.destinations.get(key);
        let dead_letters = self.dead_letters(grants, destination);
        let details = match destination.queue() {
            Some(queue) => {
                let limits = self.catalog.limits(key);
                let inbox = &destination.inbox;
                let ppm = |used: u64, max: u64| used.saturating_mul(1_000_000) / max.max(1);
                let bytes = counted_bytes(inbox.used_slots(), inbox.used_bytes());
                let stalled = self.stalls(destination, now).max();
                Details::Queue(QueueDetails {
                    paused: queue.settings.paused || queue.paused_for_ms(self.catalog.time).is_some(),
                    is_dead_letter_queue: self.catalog.destinations.is_dead_letter_queue(destination),
                    dead_letters,
                    stalled_consumer: stalled.and_then(|(_, id)| self.consumer_info(id, now)),
                    max_messages: limits.max_messages,
                    max_bytes: limits.max_bytes,
                    fullness_ppm: ppm(inbox.used_slots(), limits.max_messages).max(ppm(bytes, limits.max_bytes)),
                    suspects: queue.suspects,
                    declined: queue.declined_count(),
                    declined_by_all: self.catalog.declined_by_all(destination).map(|lane| lane.ready).sum(),
                    dead_letter_percent: self.catalog.dead_letter_percent(destination),
                    waiting: queue.jobs.waiting,
                    results: queue.results.jobs,
                    result_bytes: queue.results.bytes,
                    limited_by: self.catalog.limited_by(destination),
                })
            }
            None => {
                let info = destination.info();
                Details::Client(ClientDetails {
                    server: info.server,
                    online: info.online,
                    last_seen: info.last_seen,
                    idle_ms: now.0.saturating_sub(info.last_seen.0),
                    sent_per_minute: destination.observed.sends_per_minute(now),
                    producers: info.producers,
                    dead_letters,
                })
            }
        };
        Ok(Item { name: destination.name.clone(), id: destination.id, stats: self.stats(destination, now)?, details })
    }

    fn topic_item(
        &self,
        (namespace, name): (NamespaceId, &Name),
        log: Option<&Destination>,
        subscriptions: u64,
        now: Time,
    ) -> io::Result<Option<Item>> {
        let Some(id) = self.catalog.topics.id_of(namespace, name) else { return Ok(None) };
        let mut details = TopicDetails { subscriptions, retained: log.is_some(), cursors: 0, slowest_cursor: None };
        let stats = match log {
            Some(log) => {
                details.cursors = self.cursor_count(log);
                if let Some((name, cursor)) = self.cursors_after(log, None).min_by_key(|(_, cursor)| cursor.position) {
                    details.slowest_cursor = Some(Box::new(self.cursor_info(log, name, cursor, now)?));
                }
                self.stats(log, now)?
            }
            None => {
                let received_per_minute =
                    self.catalog.topics.get(id).map_or(0, |topic| topic.observed.sends_per_minute(now));
                Stats { rates: Rates { received_per_minute, acked_per_minute: 0 }, ..Stats::default() }
            }
        };
        Ok(Some(Item {
            name: name.clone(),
            id: self.catalog.id_base.apply(id),
            stats,
            details: Details::Topic(details),
        }))
    }

    fn dead_letters(&self, grants: &Grants, of: &Destination) -> DeadLetters {
        let queue = self.catalog.dead_letter_queue(of);
        let existing =
            self.catalog.destinations.queue_key(of.namespace, &queue).map(|key| self.catalog.destinations.get(key));
        let messages = existing.filter(|queue| is_visible(grants, queue)).map_or(0, Destination::depth);
        DeadLetters { queue, messages }
    }
}
