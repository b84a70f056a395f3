//! Answers [`Query`]s, and reads the leases of queue consumers.

use std::io;
use std::ops::Bound;

use restante_proto::limits::{HTTP_INBOX_MESSAGES_MAX, QUERY_NAMES_MAX, QUERY_RESULTS_MAX, READ_MESSAGES_MAX};
use restante_proto::permission::{Action, Grants, Kind, Permission};
use restante_proto::query::{
    Answer, ConsumerInfo, CursorInfo, InboxInfo, MessageState, Page, Query, QueueInfo, Scheduled, Stats, Subscription,
    TopicDetails, TopicLog,
};
use restante_proto::retention::{Bookmark, Start};
use restante_proto::sharing::Address;
use restante_proto::{ConsumerId, ErrorCode, Id, Name, NamespaceId, Offset, Tag, Time};

use super::StateMachine;
use super::actor::{Acting, Principal};
use super::apply::RequestError;
use super::deadline::Deadline;
use super::delayed::{DelayedTo, delay_key};
use super::log::Located;
use super::query::{MessagePage, PendingRun};
use super::registry::{Destination, Role};
use super::store::inconsistent;
use super::timers::Timer;
use super::topic_logs::Cursor;
use super::topics::Subscribed;

/// A queue consumer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QueueConsumerView {
    /// Who added it.
    pub principal: Principal,
    /// The name of its queue, unless that was deleted.
    pub queue_name: Option<Name>,
    /// The id of its queue, unless that was deleted.
    pub queue: Option<Id>,
    /// The server that it is connected to, and the `connection` of the command that attached it there.
    pub connection: Option<(Name, u32)>,
    /// Whether it has ended.
    pub has_ended: bool,
    /// The tag of its last lease.
    pub last_tag: Tag,
    /// Number of leases that it holds.
    pub held: u64,
    /// The duration of its new leases, in milliseconds.
    pub lease_ms: u64,
}

fn capped(limit: u32) -> usize {
    (limit as usize).clamp(1, QUERY_RESULTS_MAX)
}

fn capped_names(limit: u32) -> usize {
    (limit as usize).clamp(1, QUERY_NAMES_MAX)
}

/// Maximum number of destinations that one page of scheduled messages passes over.
const SKIPPED_PER_PAGE_MAX: usize = 4096;

/// Whether listings show a destination to the holder of `grants`.
pub(super) fn is_visible(grants: &Grants, destination: &Destination) -> bool {
    let kind = match destination.role {
        Role::Client => Kind::Client,
        Role::Queue => Kind::Queue,
        Role::Topic => Kind::Topic,
        Role::ReplyInbox | Role::Anonymous => return false,
    };
    destination.namespace == grants.namespace() && grants.allows(Action::Monitor, kind, &destination.name)
}

/// Whether the holder of `grants` may see the contents of the delayed messages for `to`.
fn may_read(grants: &Grants, to: &Address) -> bool {
    match to {
        Address::Inbox(name) => grants.allows(Action::Consume, Kind::Client, name),
        Address::Queue(name) => grants.allows(Action::Consume, Kind::Queue, name),
        Address::Topic(name) => grants.allows(Action::Subscribe, Kind::Topic, name),
        Address::Broadcast => grants.includes(&Permission::on_all(Action::Consume, Kind::Client)),
    }
}

pub(super) fn page_of<T>(mut items: impl Iterator<Item = io::Result<T>>, limit: u32) -> io::Result<Page<T>> {
    let taken = items.by_ref().take(capped(limit)).collect::<io::Result<_>>()?;
    Ok(Page { items: taken, more: items.next().is_some() })
}

impl StateMachine {
    /// Answers a query in the namespace of `grants`, with the messages that belong to the answer. Listings leave out
    /// what `grants` may not see. The caller must have checked the permission for whatever the query names.
    ///
    /// `now` is the current elapsed time, for ages and rates. The messages and their metadata take at most `max_bytes`,
    /// except that the first one is always returned.
    ///
    /// An overview and a backlog take several steps, and the broker keeps the history and the presence changes, so these
    /// are rejected here. See [`Self::scan`], [`Self::backlog`] and [`Self::open_sample`].
    ///
    /// # Errors
    /// [`RequestError`] if the query is rejected or the checkpoint cannot be read.
    pub fn answer(
        &self,
        grants: &Grants,
        query: &Query,
        now: Time,
        max_bytes: usize,
    ) -> Result<(Answer, Vec<PendingRun>), RequestError> {
        self.check_usable()?;
        let (now, namespace) = (now.max(self.time), grants.namespace());
        let answer = match query {
            Query::Access(query) => Answer::Access(self.answer_access(grants, query)?),
            Query::Queues { after, limit } => {
                let queues =
                    self.registry.queues_after(namespace, after.as_ref()).filter(|queue| is_visible(grants, queue));
                Answer::Queues(page_of(queues.map(|queue| self.queue_info(queue, now)), *limit)?)
            }
            Query::Queue(name) => {
                Answer::Queue(Box::new(self.queue_info(self.registry.get(self.queue_key(namespace, name)?), now)?))
            }
            Query::Consumers { queue, after, limit } => {
                let queue = self.registry.get(self.queue_key(namespace, queue)?).log_id();
                let ids = self.consumers.of_queue(queue, after.map_or(Id(0), |id| self.id_base.strip(id)));
                Answer::Consumers(page_of(ids.filter_map(|id| self.consumer_info(id, now)).map(Ok), *limit)?)
            }
            Query::Peek { queue, after, limit } => {
                return Ok(self.peek(
                    self.queue_key(namespace, queue)?,
                    *after,
                    MessagePage::answer(capped(*limit), max_bytes),
                )?);
            }
            Query::Inbox(name) => {
                let client =
                    self.registry.get(self.registry.client_key_of(namespace, name).ok_or(ErrorCode::NotRegistered)?);
                let (retry, dead_letter_queue) = (client.retry_policy().clone(), client.dead_letter_queue());
                let (settings, retained) = self.inbox_settings_of(namespace, name).ok_or(ErrorCode::NotRegistered)?;
                let (registration, stats) = (client.id, self.stats(client, now)?);
                Answer::Inbox(Box::new(InboxInfo { registration, settings, retained, retry, dead_letter_queue, stats }))
            }
            Query::Topic(name) => {
                self.topics.id_of(namespace, name).ok_or(ErrorCode::NoSuchTopic)?;
                let log = self
                    .registry
                    .topic_key(namespace, name)
                    .map(|key| self.topic_log_info(self.registry.get(key), now));
                Answer::Topic(Box::new(TopicDetails { name: name.clone(), log: log.transpose()? }))
            }
            Query::Subscriptions { of, after, limit } => {
                Answer::Subscriptions(self.list_subscriptions(grants, of, after.as_ref(), *limit)?)
            }
            Query::Read { topic, start, cursor, limit } => {
                let key = self.topic_log(namespace, topic)?;
                cursor
                    .iter()
                    .try_for_each(|cursor| self.check_cursor(&Acting::new(grants.actor().clone()), cursor).map(drop))?;
                return self.read(
                    key,
                    *start,
                    MessagePage::answer((*limit as usize).min(READ_MESSAGES_MAX), max_bytes),
                );
            }
            Query::Cursors { topic, after, limit } => {
                let topic = self.registry.get(self.topic_log(namespace, topic)?);
                let range = (after.as_ref().map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
                let cursors = self.cursors.by_log.get(&topic.log_id()).into_iter();
                let cursors = cursors.flat_map(|cursors| cursors.range::<Name, _>(range));
                Answer::Cursors(page_of(
                    cursors.map(|(name, cursor)| self.cursor_info(topic, name, cursor, now)),
                    *limit,
                )?)
            }
            Query::Cursor { topic, name } => {
                let topic = self.registry.get(self.topic_log(namespace, topic)?);
                let cursor = self.cursors.get(topic.log_id(), name).ok_or(ErrorCode::NoSuchCursor)?;
                Answer::Cursor(self.cursor_info(topic, name, cursor, now)?)
            }
            Query::Scheduled { to, after, limit } => {
                return self.list_scheduled(
                    grants,
                    to.as_ref(),
                    *after,
                    MessagePage::answer(capped(*limit), max_bytes),
                );
            }
            Query::Clients { after, limit } => {
                let (items, more) = self.list_clients(grants, after.as_ref(), capped_names(*limit));
                Answer::Clients(Page { items, more })
            }
            Query::Topics { after, limit } => {
                let (items, more) = self.list_topics(grants, after.as_ref(), capped_names(*limit));
                Answer::Topics(Page { items, more })
            }
            Query::Subscribers { topic, after, limit } => {
                let found = self.list_subscribers(grants, topic, *after, capped_names(*limit));
                let (items, more) = found.ok_or(ErrorCode::NoSuchTopic)?;
                // A restore renews all ids, so an unknown one says nothing about where the previous page ended.
                if after.is_some_and(|id| !self.registry.find(id).is_some_and(|client| is_visible(grants, client))) {
                    return Err(ErrorCode::RegistrationEnded.into());
                }
                Answer::Subscribers(Page { items, more })
            }
            Query::Retained { client, after, limit } => {
                let (from, limit) = (Offset(after.0.saturating_add(1)), HTTP_INBOX_MESSAGES_MAX.min(*limit as usize));
                let found = self.retained(namespace, client, from, limit, max_bytes)?;
                let (registration, runs, more) = found.ok_or(ErrorCode::NotRegistered)?;
                return Ok((Answer::Retained { registration, more }, runs));
            }
            Query::Overview(_) | Query::History { .. } | Query::Backlog { .. } | Query::Presence { .. } => {
                return Err(ErrorCode::Malformed("the state alone cannot answer this query".to_owned()).into());
            }
            Query::Quotas => Answer::Quotas(self.quotas),
            Query::Totals => Answer::Totals {
                counters: self.messages.counts.counters,
                idempotency_keys: self.messages.idempotency_keys.len(),
                idempotency_window_ms: self.quotas.idempotency_window_ms,
            },
        };
        Ok((answer, Vec::new()))
    }

    /// The id of an inbox, a queue or a retained topic's log, as [`crate::Effect`]s name it.
    pub fn id_of(&self, namespace: NamespaceId, address: &Address) -> Option<Id> {
        self.registry.resolve(namespace, address).map(|key| self.registry.get(key).id)
    }

    /// How many messages a `Receive` on the queue could lease now. `None` if the queue does not exist.
    pub fn leasable_in(&self, namespace: NamespaceId, queue: &str) -> Option<u64> {
        self.leasable(self.registry.queue_key(namespace, queue)?).ok()
    }

    /// A queue consumer, unless it is unknown or forgotten.
    pub fn queue_consumer(&self, consumer: ConsumerId) -> Option<QueueConsumerView> {
        let consumer = self.consumers.get(self.id_base.strip(consumer))?;
        Some(QueueConsumerView {
            principal: consumer.principal,
            queue_name: self.owner_of(consumer.queue).map(|key| self.registry.get(key).name.clone()),
            queue: self.owner_of(consumer.queue).map(|key| self.registry.get(key).id),
            connection: consumer.server().map(|server| (server.clone(), consumer.attachment.connection)),
            has_ended: consumer.has_ended(),
            last_tag: Tag(consumer.last_tag),
            held: consumer.held,
            lease_ms: self.lease_ms(consumer),
        })
    }

    /// The messages that a consumer holds, from the tag `from` on and in tag order. They are limited to `max_messages`,
    /// and with their metadata to `max_bytes`. The first message is returned regardless of the limits.
    ///
    /// # Errors
    /// Fails if the checkpoint cannot be read.
    pub fn leased(
        &self,
        consumer: ConsumerId,
        from: Tag,
        max_messages: usize,
        max_bytes: usize,
    ) -> io::Result<Vec<PendingRun>> {
        self.check_usable()?;
        let Some(consumer) = self.consumers.get(self.id_base.strip(consumer)) else { return Ok(Vec::new()) };
        let Some(key) = self.owner_of(consumer.queue) else { return Ok(Vec::new()) };
        let (queue, mut page) = (self.registry.get(key), MessagePage::answer(max_messages, max_bytes));
        for (tags, lease) in consumer.leases_in(from.0.min(u64::MAX - 1)..u64::MAX) {
            let (offsets, before) = (lease.offsets(&tags), page.runs.len());
            let is_whole = self.add_range(&mut page, queue, offsets.start, offsets.end - 1)?;
            for run in &mut page.runs[before..] {
                run.tag = Tag(run.deliveries.first.offset.0.wrapping_sub(lease.shift));
            }
            if !is_whole {
                break;
            }
        }
        Ok(page.runs)
    }

    pub(super) fn stats(&self, destination: &Destination, now: Time) -> io::Result<Stats> {
        let Destination { inbox, meter, .. } = destination;
        let common = Stats {
            retrying: destination.details().retrying,
            delayed: destination.details().delayed,
            bytes: inbox.backlog_bytes(),
            oldest_age_ms: self.age_after(destination, 0, now)?,
            counters: meter.counters(),
            rates: meter.rates(now),
            ..Stats::default()
        };
        if let Some(queue) = destination.queue() {
            let consumers = self.consumers.of_queue(destination.log_id(), Id(0));
            let consumers = consumers.filter_map(|id| self.consumers.get(id)?.server()).count() as u32;
            let (ready, in_flight, blocked) = (destination.ready(), queue.in_flight, queue.blocked);
            return Ok(Stats { ready, in_flight, blocked, consumers, ..common });
        }
        let consumer = inbox.consumer.as_ref().filter(|consumer| consumer.is_receiving());
        let in_flight = inbox.backlog().min(consumer.map_or(0, |consumer| consumer.prefetch.into()));
        Ok(Stats { ready: inbox.backlog() - in_flight, in_flight, consumers: consumer.is_some().into(), ..common })
    }

    /// The age in milliseconds of the first message after the offset `after`.
    fn age_after(&self, destination: &Destination, after: u64, now: Time) -> io::Result<Option<u64>> {
        let first = destination.inbox.log.first(&self.messages.spans, after.saturating_add(1), u64::MAX)?;
        first.map(|first| Ok(now.0.saturating_sub(self.entered_at(destination, first)?.0))).transpose()
    }

    fn queue_info(&self, queue: &Destination, now: Time) -> io::Result<QueueInfo> {
        Ok(QueueInfo {
            name: queue.name.clone(),
            id: queue.id,
            settings: queue.queue().map(|queue| queue.settings.clone()).unwrap_or_default(),
            dead_letter_queue: queue.dead_letter_queue(),
            stats: self.stats(queue, now)?,
        })
    }

    pub(super) fn consumer_info(&self, id: Id, now: Time) -> Option<ConsumerInfo> {
        let consumer = self.consumers.get(id)?;
        Some(ConsumerInfo {
            id: self.id_base.apply(id),
            server: consumer.server().cloned(),
            prefetch: consumer.attachment.prefetch,
            in_flight: consumer.held,
            delivered: consumer.last_tag,
            stalled_ms: if consumer.held > 0 { now.0.saturating_sub(consumer.progress_at.0) } else { 0 },
        })
    }

    fn topic_log_info(&self, topic: &Destination, now: Time) -> io::Result<TopicLog> {
        Ok(TopicLog {
            id: topic.id,
            retention: topic.topic().map(|topic| topic.retention).unwrap_or_default(),
            first: Offset(topic.inbox.log.floor() + 1),
            end: Offset(topic.inbox.end()),
            stats: self.stats(topic, now)?,
        })
    }

    pub(super) fn cursor_info(
        &self,
        topic: &Destination,
        name: &Name,
        cursor: &Cursor,
        now: Time,
    ) -> io::Result<CursorInfo> {
        let (mut counters, mut rates) = (cursor.meter.counters(), cursor.meter.rates(now));
        let ready = cursor.lag(topic);
        counters.received = counters.acked.saturating_add(ready);
        rates.received_per_minute = topic.meter.rates(now).received_per_minute;
        let (oldest_age_ms, consumers) =
            (self.age_after(topic, cursor.position, now)?, cursor.consumer.is_some().into());
        Ok(CursorInfo {
            name: name.clone(),
            bookmark: Bookmark { log: topic.id, after: Offset(cursor.position) },
            missed: missed(topic, cursor.position),
            idle_ms: now.0.saturating_sub(cursor.last_seen.0),
            stats: Stats { ready, oldest_age_ms, consumers, counters, rates, ..Stats::default() },
        })
    }

    fn read(&self, key: u32, start: Start, mut page: MessagePage) -> Result<(Answer, Vec<PendingRun>), RequestError> {
        let (topic, after) = (self.registry.get(key), self.resolve_start(key, start)?);
        let end = Offset(topic.inbox.end());
        let is_whole = self.add_range(&mut page, topic, after + 1, end.0)?;
        let last = page.runs.last().filter(|_| !is_whole).map_or(end, |run| run.deliveries.last_offset());
        let next = Bookmark { log: topic.id, after: last };
        Ok((Answer::Read { next, missed: missed(topic, after), end }, page.runs))
    }

    fn peek(
        &self,
        key: u32,
        Offset(mut after): Offset,
        mut page: MessagePage,
    ) -> io::Result<(Answer, Vec<PendingRun>)> {
        let (queue, mut states) = (self.registry.get(key), Vec::new());
        let more = loop {
            let next = queue.inbox.log.first(&self.messages.spans, after.saturating_add(1), u64::MAX)?;
            let Some(Located { first, .. }) = next else { break false };
            if !self.add_range(&mut page, queue, first, first)? {
                break true;
            }
            states.push(match self.annotation(queue, first)?.as_deref() {
                _ if queue.queue().is_some_and(|queue| queue.leased.contains(&first)) => MessageState::InFlight,
                Some(annotation) if annotation.is_blocked() => MessageState::Blocked,
                annotation => match annotation.and_then(|annotation| annotation.retry_at) {
                    Some(at) => MessageState::Retrying { at: Deadline::elapsed(at).to_utc(self.stamp()) },
                    None => MessageState::Ready,
                },
            });
            after = first;
        };
        Ok((Answer::Peek { id: queue.id, states: Page { items: states, more } }, page.runs))
    }

    fn list_subscriptions(
        &self,
        grants: &Grants,
        of: &Address,
        after: Option<&(Id, Name)>,
        limit: u32,
    ) -> Result<Page<Subscription>, RequestError> {
        let namespace = grants.namespace();
        let mut found = match of {
            Address::Topic(topic) => {
                let from = after.map_or(Id(0), |after| after.0);
                self.topics.subscriptions(namespace, topic, from, capped(limit) + 2, |key| {
                    is_visible(grants, self.registry.get(key))
                })
            }
            Address::Broadcast => Vec::new(),
            Address::Inbox(name) => {
                self.subscriptions_of(self.registry.client_key_of(namespace, name).ok_or(ErrorCode::NotRegistered)?)
            }
            Address::Queue(name) => self.subscriptions_of(self.queue_key(namespace, name)?),
        };
        let order = |(key, filter, _): &(u32, &str, &Subscribed)| (self.registry.get(*key).id, filter.to_string());
        found.retain(|item| after.is_none_or(|(id, filter)| order(item) > (*id, filter.to_string())));
        found.sort_by_cached_key(order);
        let subscriptions = found.into_iter().filter_map(|(key, filter, Subscribed { when_full, by })| {
            let (subscriber, filter) = (self.registry.get(key), Name::new(filter).ok()?);
            let suspended = by.as_ref().is_some_and(|by| self.access.is_suspended(by, subscriber, &filter));
            Some(Ok(Subscription {
                subscriber: subscriber.address(),
                subscriber_id: subscriber.id,
                filter,
                when_full: *when_full,
                suspended,
            }))
        });
        Ok(page_of(subscriptions, limit)?)
    }

    fn subscriptions_of(&self, key: u32) -> Vec<(u32, &str, &Subscribed)> {
        let Some(config) = &self.registry.get(key).config else { return Vec::new() };
        let topics =
            config.topics.iter().filter_map(|(id, subscribed)| Some((key, &*self.topics.get(*id)?.name, subscribed)));
        topics.chain(config.filters.iter().map(|(filter, subscribed)| (key, &**filter, subscribed))).collect()
    }

    fn list_scheduled(
        &self,
        grants: &Grants,
        to: Option<&Address>,
        start: Option<(u64, u64)>,
        mut page: MessagePage,
    ) -> Result<(Answer, Vec<PendingRun>), RequestError> {
        let namespace = grants.namespace();
        let only = to.map(|to| self.schedule_of(namespace, to)).transpose()?;
        let (mut from, last) = only.map_or(([0; 2], [u64::MAX; 2]), |only| ([only, 0], [only, u64::MAX]));
        from = from.max(start.map_or(from, <[u64; 2]>::from));
        let (mut items, mut skipped) = (Vec::new(), 0);
        let next = loop {
            let Some((row @ [schedule, id], due)) = self.messages.schedule.first(from, last)? else { break None };
            let timer = self.messages.timers.get(delay_key(row, *due))?;
            let Some(Timer::Delay(delayed)) = timer.as_deref() else {
                return Err(inconsistent("a scheduled message has no timer").into());
            };
            let to = match delayed.to {
                DelayedTo::Log(log) => {
                    let owner = self.owner_of(log).map(|key| self.registry.get(key));
                    owner.filter(|owner| is_visible(grants, owner)).map(Destination::address)
                }
                to if to.namespace() != Some(namespace) => None,
                DelayedTo::Subscribers { .. } | DelayedTo::LastValue { .. } => {
                    let run = self.messages.runs.get(delayed.span.run)?;
                    Some(run.topic().cloned().map_or(Address::Broadcast, Address::Topic))
                }
            };
            // A destination that was deleted may still be losing its messages.
            let Some(to) = to.filter(|to| may_read(grants, to)) else {
                let Some(following) = schedule.checked_add(1) else { break None };
                (from, skipped) = ([following, 0], skipped + 1);
                if skipped == SKIPPED_PER_PAGE_MAX {
                    break Some(from.into());
                }
                continue;
            };
            let history = delayed.history.clone();
            if !self.add_to_page(&mut page, Located { first: 0, span: delayed.span }, history.is_some(), history)? {
                break Some((schedule, id));
            }
            items.push(Scheduled { id: self.id_base.apply(Id(id)), to, due: due.0.to_utc(self.stamp()) });
            from = [schedule, id.saturating_add(1)];
        };
        Ok((Answer::Scheduled { items, next }, page.runs))
    }
}

/// Number of offsets after `position` that a topic's limits have removed.
fn missed(topic: &Destination, position: u64) -> u64 {
    topic.topic().map_or(0, |topic| topic.trimmed.saturating_sub(position))
}
