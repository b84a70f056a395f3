//! Answers the [`Query`]s that take one step, because they examine little more than they return.

use std::collections::BTreeSet;
use std::io;

use restante_proto::job::schedule::ScheduleInfo;
use restante_proto::job::{JobInfo, JobState};
use restante_proto::limits::usage::Resource;
use restante_proto::limits::{HTTP_INBOX_MESSAGES_MAX, QUERY_NAMES_MAX, READ_MESSAGES_MAX};
use restante_proto::messaging::retention::{Bookmark, OpenCursor, Start};
use restante_proto::messaging::sharing::InboxSettings;
use restante_proto::queue::{QueueSettings, RetryPolicy, default_dead_letter_queue};
use restante_proto::request::query::{
    Answer, ConsumerInfo, CursorInfo, InboxInfo, MessageState, Page, Query, QueueInfo, Stats, TopicDetails, TopicLog,
};
use restante_proto::security::ownership::SharedObject;
use restante_proto::security::permission::Grants;
use restante_proto::wire::client::ClientInfo;
use restante_proto::{ErrorCode, Id, Name, NamespaceId, Offset, Time};
use xxhash_rust::xxh3::xxh3_128;

use super::pages::{MessagePage, Reader, capped, needs_steps, page_of};
use super::views::PendingRun;
use crate::catalog::Catalog;
use crate::catalog::destination::Destination;
use crate::catalog::messaging::cursors::Cursor;
use crate::catalog::queuing::queues::not_a_queue;
use crate::catalog::queuing::schedules::StoredSchedule;
use crate::entry::actor::{Acting, Principal};
use crate::entry::context::RequestError;
use crate::index::annotations::{ChainEnd, chain_key};
use crate::index::deadline::Deadline;
use crate::index::log::Located;

pub(super) fn capped_names(limit: u32) -> usize {
    (limit as usize).clamp(1, QUERY_NAMES_MAX)
}

impl Reader<'_> {
    /// See [`crate::StateMachine::answer`].
    pub(super) fn answer(
        &self,
        grants: &Grants,
        query: &Query,
        now: Time,
        max_bytes: usize,
    ) -> Result<(Answer, Vec<PendingRun>), RequestError> {
        let now = now.max(self.catalog.time);
        let namespace = grants.namespace();
        let answer = match query {
            Query::Access(query) => Answer::Access(self.answer_access(grants, query)?),
            Query::Queue(name) if self.is_unused_dead_letter_queue(namespace, name) => {
                let dead_letter_queue = default_dead_letter_queue(name, false);
                Answer::Queue(Box::new(QueueInfo {
                    name: name.clone(),
                    id: Id(0),
                    settings: QueueSettings { retry: RetryPolicy::UNLIMITED, ..self.catalog.initial_settings() },
                    dead_letters: self.backlog_of_queue(namespace, &dead_letter_queue),
                    dead_letter_queue,
                    stats: Stats::default(),
                    suspects: 0,
                    declined: 0,
                    declined_by_all: 0,
                    dead_letter_percent: 0,
                    waiting: 0,
                    paused_for_ms: None,
                    pauses: Vec::new(),
                    paused_jobs: 0,
                    mutes: Vec::new(),
                    cancelled_jobs: 0,
                    results: 0,
                    result_bytes: 0,
                    limited_by: None,
                    pollers: Vec::new(),
                }))
            }
            Query::Peek { queue, .. } if self.is_unused_dead_letter_queue(namespace, queue) => {
                Answer::Peek { id: Id(0), states: Page { items: Vec::new(), more: false } }
            }
            Query::Queue(name) => Answer::Queue(Box::new(
                self.queue_info(self.catalog.destinations.get(self.catalog.queue_key(namespace, name)?), now)?,
            )),
            Query::Job { queue, id } => {
                let job = self.visible_job(grants, self.catalog.queue_key(namespace, queue)?, *id)?;
                Answer::Job(Box::new(job.map_or(JobInfo::new(*id, JobState::Forgotten), |job| job.info)))
            }
            Query::Tasks(queue) => Answer::Tasks(self.tasks(self.catalog.queue_key(namespace, queue)?, now)?),
            Query::LastWithKey { topic, key } => {
                let topic = self.catalog.destinations.get(self.catalog.topic_log(namespace, topic)?);
                let last = self.index.chains.get(chain_key(topic.log_id(), xxh3_128(key.as_bytes())))?;
                let may_be_tiered = topic.tier().last_with_key > topic.floor();
                let missing = if may_be_tiered { ErrorCode::Tiered } else { ErrorCode::NoSuchKey };
                let ChainEnd(offset) = *last.ok_or(missing)?;
                let mut page = MessagePage::answer(1, max_bytes);
                self.add_range(&mut page, topic, offset, offset)?;
                return Ok((Answer::LastWithKey, page.runs));
            }
            Query::Releases { after, limit } => Answer::Releases(self.catalog.releases.page(grants, *after, *limit)),
            Query::Schedule(name) => {
                let caller = Principal::of(grants.actor());
                let found = self.catalog.schedules.find(namespace, name);
                let found = found.filter(|(_, stored)| stored.is_visible(caller, grants));
                let (_, stored) = found.ok_or_else(|| ErrorCode::NoSuchSchedule { name: name.clone() })?;
                Answer::Schedule(Box::new(schedule_info(self.catalog, stored, stored.may_change(caller, grants))))
            }
            Query::Consumers { queue, after, limit } => {
                let queue = self.catalog.destinations.get(self.catalog.queue_key(namespace, queue)?).log_id();
                let ids =
                    self.catalog.consumers.of_queue(queue, after.map_or(Id(0), |id| self.catalog.id_base.strip(id)));
                Answer::Consumers(page_of(ids.filter_map(|id| self.consumer_info(id, now)).map(Ok), *limit)?)
            }
            Query::Peek { queue, after, limit } => {
                return Ok(self.peek(
                    self.catalog.queue_key(namespace, queue)?,
                    *after,
                    MessagePage::answer(capped(*limit), max_bytes),
                )?);
            }
            Query::Inbox(name) => {
                let client = self
                    .catalog
                    .destinations
                    .get(self.catalog.destinations.client_key_of(namespace, name).ok_or(ErrorCode::NotRegistered)?);
                let retry = client.retry_policy().clone();
                let dead_letter_queue = self.catalog.dead_letter_queue(client);
                let (settings, retained) = self.inbox_settings_of(namespace, name).ok_or(ErrorCode::NotRegistered)?;
                let registration = client.id;
                let stats = self.stats(client, now)?;
                Answer::Inbox(Box::new(InboxInfo { registration, settings, retained, retry, dead_letter_queue, stats }))
            }
            Query::Bridge(name) => Answer::Bridge(Box::new(self.find_bridge(grants, name, now)?)),
            Query::Topic(name) => {
                self.catalog.topics.id_of(namespace, name).ok_or(ErrorCode::NoSuchTopic)?;
                let log = self
                    .catalog
                    .destinations
                    .topic_key(namespace, name)
                    .map(|key| self.topic_log_info(self.catalog.destinations.get(key), now));
                Answer::Topic(Box::new(TopicDetails { name: name.clone(), log: log.transpose()? }))
            }
            Query::Read { topic, start, cursor, limit } => {
                let (topic, after) = self.start_read(grants, topic, *start, cursor.as_ref())?;
                if cursor.is_some() && self.catalog.paused_at.is_some() {
                    let next = Bookmark { log: topic.id, after: Offset(after) };
                    return Ok((Answer::Read { next, missed: 0, end: next.after }, Vec::new()));
                }
                return self.read(
                    topic,
                    after,
                    MessagePage::answer((*limit as usize).min(READ_MESSAGES_MAX), max_bytes),
                );
            }
            Query::Cursor { topic, name } => {
                let topic = self.catalog.destinations.get(self.catalog.topic_log(namespace, topic)?);
                let cursor = self.catalog.cursors.get(topic.log_id(), name).ok_or(ErrorCode::NoSuchCursor)?;
                Answer::Cursor(self.cursor_info(topic, name, cursor, now)?)
            }
            Query::Clients { after, limit } => {
                let (items, more) = self.list_clients(grants, after.as_ref(), capped_names(*limit));
                Answer::Clients(Page { items, more })
            }
            Query::Retained { client, after, limit } => {
                self.check_inbox_reader(grants, client)?;
                let from = Offset(after.0.saturating_add(1));
                let limit = HTTP_INBOX_MESSAGES_MAX.min(*limit as usize);
                let found = self.retained(namespace, client, from, limit, max_bytes)?;
                let (registration, runs, more) = found.ok_or(ErrorCode::NotRegistered)?;
                return Ok((Answer::Retained { registration, more }, runs));
            }
            Query::Overview(_)
            | Query::Queues { .. }
            | Query::Topics { .. }
            | Query::Schedules { .. }
            | Query::Cursors { .. }
            | Query::Subscribers { .. }
            | Query::Subscriptions { .. }
            | Query::Sessions { .. }
            | Query::Jobs(_)
            | Query::JobDetails(_)
            | Query::JobQueues(_)
            | Query::Dependencies { .. }
            | Query::LastValues { .. }
            | Query::Scheduled { .. }
            | Query::Routing(_)
            | Query::Usage(_)
            | Query::Why(_)
            | Query::Workers { .. }
            | Query::Bridges { .. }
            | Query::Remotes
            | Query::History { .. }
            | Query::NamespaceStatus
            | Query::Backlog { .. }
            | Query::Presence { .. } => {
                return Err(needs_steps().into());
            }
            Query::LastValue(topic) => return Ok((Answer::LastValue, self.last_value(namespace, topic, max_bytes)?)),
            Query::Quotas => Answer::Quotas(self.catalog.quotas),
            Query::Totals => Answer::Totals {
                counters: self.index.counts.counters,
                idempotency_keys: self.catalog.accounts.cluster.of(Resource::IdempotencyKeys).count,
                idempotency_window_ms: self.catalog.quotas.idempotency_window_ms,
            },
        };
        Ok((answer, Vec::new()))
    }

    /// See [`crate::StateMachine::check_inbox_reader`].
    pub(crate) fn check_inbox_reader(&self, grants: &Grants, client: &str) -> Result<(), ErrorCode> {
        let key = self.catalog.destinations.client_key_of(grants.namespace(), client);
        key.map_or(Ok(()), |key| self.catalog.check_session_inbox(&Acting::new(grants.actor().clone()), key))
    }

    pub(super) fn stats(&self, destination: &Destination, now: Time) -> io::Result<Stats> {
        let Destination { inbox, meter, .. } = destination;
        let common = Stats {
            retrying: destination.details().retrying,
            delayed: destination.details().delayed,
            suspended: destination.held_messages(),
            bytes: inbox.backlog_bytes().saturating_add(destination.tier().bytes),
            oldest_age_ms: self.age_after(destination, 0, now)?,
            counters: meter.counters(),
            rates: meter.rates(now),
            ..Stats::default()
        };
        if let Some(queue) = destination.queue() {
            let consumers = self.catalog.consumers.subscribed(destination.log_id());
            let consumers = consumers.filter_map(|id| self.catalog.consumers.get(id)?.server()).count() as u32;
            let ready = destination.ready();
            let in_flight = queue.in_flight;
            let blocked = queue.blocked;
            return Ok(Stats { ready, in_flight, blocked, consumers, ..common });
        }
        let consumer = inbox.consumer.as_ref().filter(|consumer| consumer.is_receiving());
        let in_flight = inbox.backlog().min(consumer.map_or(0, |consumer| consumer.prefetch.into()));
        Ok(Stats {
            ready: destination.messages() - in_flight,
            in_flight,
            consumers: consumer.is_some().into(),
            ..common
        })
    }

    pub(super) fn queue_info(&self, destination: &Destination, now: Time) -> io::Result<QueueInfo> {
        let queue = destination.queue().ok_or_else(not_a_queue)?;
        let dead_letter_queue = self.catalog.dead_letter_queue(destination);
        let dead_letters = self.backlog_of_queue(destination.namespace, &dead_letter_queue);
        Ok(QueueInfo {
            name: destination.name.clone(),
            id: destination.id,
            settings: queue.settings.clone(),
            dead_letter_queue,
            stats: self.stats(destination, now)?,
            dead_letters,
            suspects: queue.suspects,
            declined: queue.declined_count(),
            declined_by_all: self.catalog.declined_by_all(destination).map(|lane| lane.ready).sum(),
            dead_letter_percent: self.catalog.dead_letter_percent(destination),
            waiting: queue.jobs.waiting,
            paused_for_ms: queue.paused_for_ms(now),
            pauses: queue.pauses.clone(),
            paused_jobs: queue.paused_jobs,
            mutes: queue.mutes_at(now).collect(),
            cancelled_jobs: queue.cancelled.jobs,
            results: queue.results.jobs,
            result_bytes: queue.results.bytes,
            limited_by: self.catalog.limited_by(destination),
            pollers: Vec::new(),
        })
    }

    /// Whether `name` is that of the default dead-letter queue of a queue, which will be created by the first dead letter.
    pub(super) fn is_unused_dead_letter_queue(&self, namespace: NamespaceId, name: &str) -> bool {
        let destinations = &self.catalog.destinations;
        let origin = name.strip_suffix(".dlq").and_then(|origin| destinations.queue_key(namespace, origin));
        destinations.queue_key(namespace, name).is_none()
            && origin.is_some_and(|origin| *self.catalog.dead_letter_queue(destinations.get(origin)) == *name)
    }

    pub(super) fn consumer_info(&self, id: Id, now: Time) -> Option<ConsumerInfo> {
        let consumer = self.catalog.consumers.get(id)?;
        Some(ConsumerInfo {
            id: self.catalog.id_base.apply(id),
            label: consumer.label.clone(),
            server: consumer.server().cloned(),
            prefetch: consumer.attachment.prefetch,
            in_flight: consumer.held,
            delivered: consumer.last_tag,
            stalled_ms: consumer.stalled_ms(now),
        })
    }

    fn topic_log_info(&self, topic: &Destination, now: Time) -> io::Result<TopicLog> {
        Ok(TopicLog {
            id: topic.id,
            retention: topic.topic().map(|topic| topic.retention).unwrap_or_default(),
            first: Offset(topic.floor() + 1),
            end: Offset(topic.inbox.end()),
            stats: self.stats(topic, now)?,
            tiered_messages: topic.tier().messages,
            tiered_bytes: topic.tier().bytes,
        })
    }

    pub(super) fn cursor_info(
        &self,
        topic: &Destination,
        name: &Name,
        cursor: &Cursor,
        now: Time,
    ) -> io::Result<CursorInfo> {
        let mut counters = cursor.meter.counters();
        let mut rates = cursor.meter.rates(now);
        let ready = topic.count_after(self.index, cursor.position)?;
        counters.received = counters.acked.saturating_add(ready);
        rates.received_per_minute = topic.meter.rates(now).received_per_minute;
        let oldest_age_ms = self.age_after(topic, cursor.position, now)?;
        let consumers = cursor.consumer.is_some().into();
        Ok(CursorInfo {
            name: name.clone(),
            bookmark: Bookmark { log: topic.id, after: Offset(cursor.position) },
            missed: topic.missed_after(cursor.position),
            idle_ms: now.0.saturating_sub(cursor.last_seen.0),
            stats: Stats { ready, oldest_age_ms, consumers, counters, rates, ..Stats::default() },
        })
    }

    /// Checks a read, and returns its topic and the offset after which it begins.
    pub(super) fn start_read(
        &self,
        grants: &Grants,
        topic: &str,
        start: Start,
        cursor: Option<&OpenCursor>,
    ) -> Result<(&Destination, u64), RequestError> {
        let topic = self.catalog.destinations.get(self.catalog.topic_log(grants.namespace(), topic)?);
        cursor.map(|cursor| self.catalog.check_cursor(&Acting::new(grants.actor().clone()), cursor)).transpose()?;
        Ok((topic, topic.resolve_start(self.index, start)?))
    }

    fn read(
        &self,
        topic: &Destination,
        after: u64,
        mut page: MessagePage,
    ) -> Result<(Answer, Vec<PendingRun>), RequestError> {
        if after < topic.tier().end && self.index.tiered.run_at(topic.log_id(), after + 1)?.is_some() {
            return Err(ErrorCode::Tiered.into());
        }
        let end = Offset(topic.inbox.end());
        let is_whole = self.add_range(&mut page, topic, after + 1, end.0)?;
        let last = page.runs.last().filter(|_| !is_whole).map_or(end, |run| run.deliveries.last_offset());
        let next = Bookmark { log: topic.id, after: last };
        Ok((Answer::Read { next, missed: topic.missed_after(after), end }, page.runs))
    }

    fn peek(
        &self,
        key: u32,
        Offset(mut after): Offset,
        mut page: MessagePage,
    ) -> io::Result<(Answer, Vec<PendingRun>)> {
        let queue = self.catalog.destinations.get(key);
        let mut states = Vec::new();
        let more = loop {
            let next = queue.inbox.log.first(&self.index.spans, after.saturating_add(1), u64::MAX)?;
            let Some(Located { first, .. }) = next else { break false };
            if !self.add_range(&mut page, queue, first, first)? {
                break true;
            }
            states.push(match queue.annotation(self.index, first)?.as_deref() {
                _ if queue.queue().is_some_and(|queue| queue.leased.contains(&first)) => MessageState::InFlight,
                Some(annotation) if annotation.is_blocked() => MessageState::Blocked,
                annotation => match annotation.and_then(|annotation| annotation.retry_at) {
                    Some(at) => MessageState::Retrying { at: Deadline::elapsed(at).to_utc(self.catalog.stamp()) },
                    None => MessageState::Ready,
                },
            });
            after = first;
        };
        Ok((Answer::Peek { id: queue.id, states: Page { items: states, more } }, page.runs))
    }

    /// See [`crate::StateMachine::inbox_settings_of`].
    pub(crate) fn inbox_settings_of(&self, namespace: NamespaceId, name: &str) -> Option<(InboxSettings, u64)> {
        let key = self.catalog.destinations.client_key_of(namespace, name)?;
        Some((self.catalog.inbox_settings(key), self.catalog.destinations.get(key).inbox.retained.messages))
    }

    /// See [`crate::StateMachine::list_clients`].
    pub(crate) fn list_clients(&self, grants: &Grants, after: Option<&Name>, limit: usize) -> (Vec<ClientInfo>, bool) {
        // The names of two patterns are nested or disjoint, so sorted patterns yield the clients in order.
        let mut found = Vec::<&Destination>::new();
        for (pattern, is_prefix) in BTreeSet::from_iter(grants.visible_clients()) {
            let after = found.last().copied().map(|client| &client.name).or(after);
            let clients = self.catalog.destinations.clients_with_prefix(grants.namespace(), pattern, after);
            let wanted = limit.saturating_add(1) - found.len();
            found.extend(clients.take_while(|client| is_prefix || *client.name == *pattern).take(wanted));
        }
        (found.iter().take(limit).map(|client| client.info()).collect(), found.len() > limit)
    }
}

/// Describes a schedule, without the next occurrences, which only the broker can compute.
pub(super) fn schedule_info(catalog: &Catalog, stored: &StoredSchedule, with_content: bool) -> ScheduleInfo {
    let mut schedule = stored.schedule.clone();
    if !with_content {
        schedule.headers = Default::default();
        schedule.payload = Default::default();
    }
    let owners = catalog.owners_of(stored.namespace, &SharedObject::Schedule(stored.name.clone()));
    ScheduleInfo { name: stored.name.clone(), schedule, status: stored.status.clone(), next: Vec::new(), owners }
}
