//! The steps of an [overview](restante_proto::overview), each short enough to run under the state's lock.
//!
//! [`crate::StateMachine::scan`] reads only memory, and a few rows for a cursor with gaps on both sides. It yields
//! what is needed to filter and rank, and
//! [`crate::StateMachine::overview_item`] then describes the few items that were chosen.

use std::io;
use std::ops::Bound;

use restante_proto::overview::{ClientDetails, DeadLetters, Details, Item, Listing, QueueDetails, TopicDetails};
use restante_proto::permission::{Action, Grants, Kind};
use restante_proto::query::{QueueLimit, Rates, Stats};
use restante_proto::{Id, Name, NamespaceId, Time};

use super::pages::{Reader, is_visible};
use crate::catalog::cursors::Cursor;
use crate::catalog::destination::{Destination, Role, counted_bytes};

/// What a lag that is read from the index counts against the budget of a scan.
const LAG_READ_WORK: usize = 128;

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
    /// What a queue's results count against its limit, in bytes.
    pub result_bytes: u64,
    /// A topic's cursors, in name order.
    pub cursors: Vec<CursorSummary<'a>>,
}

impl Summary<'_> {
    /// The largest lag of a topic's cursors, in messages.
    pub fn lag(&self) -> u64 {
        self.cursors.iter().map(|cursor| cursor.lag).max().unwrap_or(0)
    }
}

/// The figures of a cursor.
#[derive(Debug, Clone, Copy)]
pub struct CursorSummary<'a> {
    /// Its name.
    pub name: &'a Name,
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

impl Reader<'_> {
    /// See [`crate::StateMachine::scan`].
    pub(crate) fn scan(
        &self,
        grants: &Grants,
        listing: Listing,
        from: Bound<&Name>,
        budget: usize,
        now: Time,
        visit: &mut dyn FnMut(Summary<'_>),
    ) -> io::Result<Option<Name>> {
        let (namespace, now, mut work) = (grants.namespace(), now.max(self.catalog.time), 0);
        let role = match listing {
            Listing::Queues => Role::Queue,
            Listing::Clients => Role::Client,
            Listing::Topics => Role::Topic,
        };
        if role == Role::Topic {
            for (id, topic) in self.catalog.topics.range(namespace, from) {
                let id = self.catalog.id_base.apply(id);
                if grants.allows(Action::Monitor, Kind::Topic, &topic.name) {
                    let sends = topic.observed.sends.as_deref();
                    visit(match self.catalog.destinations.topic_key(namespace, &topic.name) {
                        Some(key) => {
                            Summary { id, ..self.summary(self.catalog.destinations.get(key), now, &mut work)? }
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
                            result_bytes: 0,
                            cursors: Vec::new(),
                        },
                    });
                }
                work += 1;
                if work >= budget {
                    return Ok(Some(topic.name.clone()));
                }
            }
            return Ok(None);
        }
        for destination in self.catalog.destinations.range(namespace, role, from) {
            if is_visible(grants, destination) {
                visit(self.summary(destination, now, &mut work)?);
            }
            work += 1;
            if work >= budget {
                return Ok(Some(destination.name.clone()));
            }
        }
        Ok(None)
    }

    fn summary<'a>(&'a self, destination: &'a Destination, now: Time, work: &mut usize) -> io::Result<Summary<'a>> {
        let (mut stalled_ms, mut cursors) = (0, Vec::new());
        match destination.role {
            Role::Queue => {
                let stalls = self.stalls(destination, now).inspect(|_| *work += 1);
                stalled_ms = stalls.map(|(stalled_ms, _)| stalled_ms).max().unwrap_or(0);
            }
            Role::Topic => {
                let log = &destination.inbox.log;
                for (name, cursor) in self.cursors_of(destination) {
                    let is_known =
                        log.known_count_after(cursor.position).is_some() && cursor.position >= destination.tier().end;
                    *work += if is_known { 1 } else { LAG_READ_WORK };
                    cursors.push(CursorSummary {
                        name,
                        lag: destination.count_after(self.index, cursor.position)?,
                        acked: cursor.meter.counters().acked,
                        acked_per_minute: cursor.meter.rates(now).acked_per_minute,
                    });
                }
            }
            Role::Client | Role::ReplyInbox | Role::Anonymous => {}
        }
        Ok(Summary {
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
            result_bytes: destination.queue().map_or(0, |queue| queue.results.bytes),
            cursors,
        })
    }

    /// The stall in milliseconds and the id of each consumer of a queue that holds leases.
    fn stalls(&self, queue: &Destination, now: Time) -> impl Iterator<Item = (u64, Id)> {
        let has_leases = queue.queue().is_some_and(|queue| queue.in_flight > 0);
        let ids = has_leases.then(|| self.catalog.consumers.of_queue(queue.log_id(), Id(0))).into_iter().flatten();
        ids.filter_map(move |id| {
            let consumer = self.catalog.consumers.get(id).filter(|consumer| consumer.held > 0)?;
            Some((now.0.saturating_sub(consumer.progress_at.0), id))
        })
    }

    fn cursors_of(&self, topic: &Destination) -> impl Iterator<Item = (&Name, &Cursor)> + use<'_> {
        self.catalog.cursors.by_log.get(&topic.log_id()).into_iter().flatten()
    }

    pub(crate) fn log_of(&self, namespace: NamespaceId, listing: Listing, name: &str) -> Option<u32> {
        match listing {
            Listing::Queues => self.catalog.destinations.queue_key(namespace, name),
            Listing::Topics => self.catalog.destinations.topic_key(namespace, name),
            Listing::Clients => self.catalog.destinations.client_key_of(namespace, name),
        }
    }

    /// See [`crate::StateMachine::overview_item`].
    pub(crate) fn overview_item(
        &self,
        grants: &Grants,
        listing: Listing,
        name: &Name,
        now: Time,
    ) -> io::Result<Option<Item>> {
        let now = now.max(self.catalog.time);
        let key = self.log_of(grants.namespace(), listing, name);
        if listing == Listing::Topics {
            return self.topic_item(grants.namespace(), name, key.map(|key| self.catalog.destinations.get(key)), now);
        }
        let Some(key) = key else { return Ok(None) };
        let destination = self.catalog.destinations.get(key);
        let dead_letters = self.dead_letters(grants, destination);
        let details = match destination.queue() {
            Some(queue) => {
                let (limits, inbox) = (self.catalog.limits(key), &destination.inbox);
                let ppm = |used: u64, max: u64| used.saturating_mul(1_000_000) / max.max(1);
                let bytes = counted_bytes(inbox.used_slots(), inbox.used_bytes());
                let stalled = self.stalls(destination, now).max();
                Details::Queue(QueueDetails {
                    paused: queue.settings.paused,
                    is_dead_letter_queue: self.catalog.destinations.is_dead_letter_queue(destination),
                    dead_letters,
                    stalled_consumer: stalled.and_then(|(_, id)| self.consumer_info(id, now)),
                    max_messages: limits.max_messages,
                    max_bytes: limits.max_bytes,
                    fullness_ppm: ppm(inbox.used_slots(), limits.max_messages).max(ppm(bytes, limits.max_bytes)),
                    suspects: queue.suspects,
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
        Ok(Some(Item { name: name.clone(), id: destination.id, stats: self.stats(destination, now)?, details }))
    }

    fn topic_item(
        &self,
        namespace: NamespaceId,
        name: &Name,
        log: Option<&Destination>,
        now: Time,
    ) -> io::Result<Option<Item>> {
        let Some(id) = self.catalog.topics.id_of(namespace, name) else { return Ok(None) };
        let subscriptions = self.catalog.topics.subscription_count(namespace, name);
        let mut details = TopicDetails { subscriptions, retained: log.is_some(), cursors: 0, slowest_cursor: None };
        let stats = match log {
            Some(log) => {
                details.cursors = self.cursors_of(log).count() as u64;
                if let Some((name, cursor)) = self.cursors_of(log).min_by_key(|(_, cursor)| cursor.position) {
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
