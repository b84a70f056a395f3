//! Descriptions of destinations, consumers and cursors. Ages are as of the last entry, and rates are 0.

use restante_proto::messaging::retention::Bookmark;
use restante_proto::queue::controls::Mute;
use restante_proto::request::query::{
    ConsumerInfo, Counters, CursorInfo, InboxInfo, QueueInfo, QueueLimit, Stats, TopicDetails, TopicLog,
};
use restante_proto::wire::client::TopicInfo;
use restante_proto::{ConsumerId, ErrorCode, Name, NamespaceId, Offset};

use crate::{Cursor, Destination, Model, ModelConsumer, Role, Slot, Status, Stored};

impl Model {
    /// The statistics of an inbox, a queue or a retained topic.
    pub fn stats(&self, of: &Destination) -> Stats {
        let count = |condition: fn(&Stored) -> bool| of.messages.values().filter(|it| condition(it)).count() as u64;
        let scheduled = |is_retry| self.scheduled_for(of.id).filter(|it| it.is_retry() == is_retry).count() as u64;
        let mut stats = Stats {
            retrying: scheduled(true) + count(|stored| matches!(stored.status, Status::Retrying(_))),
            delayed: scheduled(false),
            suspended: self.held_for(of.id).count() as u64,
            bytes: of.content_bytes(),
            oldest_age_ms: self.age_after(of, Offset(0)),
            counters: of.counters,
            ..Stats::default()
        };
        if of.role == Role::Queue {
            stats.ready = of.ready().len() as u64;
            stats.in_flight = count(Stored::is_leased);
            stats.blocked = count(|stored| stored.status == Status::Waiting) - stats.ready;
            stats.consumers =
                self.subscribed(of.id).iter().filter(|id| self.consumers[*id].attachment.server.is_some()).count()
                    as u32;
        } else {
            let consumer = of.inbox.consumer.as_ref().filter(|consumer| consumer.is_receiving());
            stats.in_flight = consumer.map_or(0, |consumer| of.messages.count().min(consumer.prefetch.into()));
            stats.ready = of.messages.count() - stats.in_flight;
            stats.consumers = consumer.is_some().into();
        }
        stats
    }

    pub(super) fn age_after(&self, of: &Destination, after: Offset) -> Option<u64> {
        of.messages.iter().find(|(offset, _)| **offset > after).map(|(_, it)| self.now.elapsed.0 - it.entered_at.0)
    }

    pub(super) fn queue_info(&self, queue: &Destination) -> QueueInfo {
        let dead_letter_queue = self.dead_letter_queue(queue);
        QueueInfo {
            name: queue.name.clone(),
            id: queue.id,
            settings: queue.queue.settings.clone(),
            dead_letters: self.queue(queue.namespace, &dead_letter_queue).map_or(0, |it| it.messages.count()),
            dead_letter_queue,
            suspects: queue.suspects().len() as u64,
            declined: queue.declined().concat().len() as u64,
            declined_by_all: self.declined_by_all(queue).concat().len() as u64,
            dead_letter_percent: self.dead_letter_percent(queue.id),
            results: queue.queue.results().count() as u64,
            result_bytes: queue.queue.result_bytes(),
            limited_by: self.limited_by(queue),
            stats: self.stats(queue),
            pollers: Vec::new(),
            waiting: self.scheduled_for(queue.id).filter(|it| it.is_waiting).count() as u64,
            paused_for_ms: queue.queue.paused_until.0.checked_sub(self.now.elapsed.0).filter(|millis| *millis > 0),
            pauses: queue.queue.pauses.iter().cloned().collect(),
            paused_jobs: queue.messages.values().filter(|it| it.slot == Slot::Paused).count() as u64,
            mutes: self.mutes(queue),
            cancelled_jobs: self.cancelled_in(queue.id).count() as u64,
        }
    }

    /// The mutes of a queue that have not ended.
    fn mutes(&self, of: &Destination) -> Vec<Mute> {
        let now = self.now.elapsed;
        let running = of.queue.mutes.iter().filter(|(_, until)| until.is_none_or(|until| until > now));
        running.map(|(problem, until)| Mute { problem: *problem, remaining_ms: until.map(|it| it.0 - now.0) }).collect()
    }

    /// The limit that keeps a queue from leasing its ready messages, if there is one.
    pub fn limited_by(&self, queue: &Destination) -> Option<QueueLimit> {
        let (allowed, limit) = self.allowance(queue);
        (allowed == 0 && !queue.ready().is_empty()).then_some(limit)
    }

    pub(super) fn inbox_info(&self, client: &Destination) -> InboxInfo {
        InboxInfo {
            registration: client.id,
            settings: client.inbox.settings,
            retained: client.inbox.retained.count(),
            retry: client.inbox.retry.clone(),
            dead_letter_queue: self.dead_letter_queue(client),
            stats: self.stats(client),
        }
    }

    pub(super) fn topic_info(&self, namespace: NamespaceId, name: &Name) -> TopicInfo {
        let retained = self.find(namespace, Role::Topic, name).map(|log| log.messages.count());
        TopicInfo { name: name.clone(), subscribers: self.subscribers(namespace, name).count() as u64, retained }
    }

    pub(super) fn topic_details(&self, namespace: NamespaceId, name: &Name) -> Result<TopicDetails, ErrorCode> {
        self.topic_id(namespace, name)?;
        let log = self.find(namespace, Role::Topic, name).map(|log| TopicLog {
            id: log.id,
            retention: log.topic.retention,
            first: Offset(log.floor().0 + 1),
            end: log.end,
            stats: self.stats(log),
            tiered_messages: log.tiered().count() as u64,
            tiered_bytes: log.tiered().map(|(_, stored)| stored.message.bytes()).sum(),
        });
        Ok(TopicDetails { name: name.clone(), log })
    }

    pub(super) fn consumer_info(&self, id: ConsumerId) -> ConsumerInfo {
        let ModelConsumer { attachment, label, leases, last_tag, progress_at, bound, .. } = &self.consumers[&id];
        // A bound consumer that can take more may hold its messages on purpose.
        let is_idle = leases.is_empty() || (bound.is_some() && self.consumers[&id].credit() > 0);
        ConsumerInfo {
            id,
            label: label.clone(),
            server: attachment.server.clone(),
            prefetch: attachment.prefetch,
            in_flight: leases.count(),
            delivered: last_tag.0,
            stalled_ms: if is_idle { 0 } else { self.now.elapsed.0 - progress_at.0 },
        }
    }

    pub(super) fn cursor_info(&self, log: &Destination, name: &Name) -> Option<CursorInfo> {
        let &Cursor { position, acked, last_seen, ref consumer, .. } = log.topic.cursors.get(name)?;
        let ready = log.count_after(position);
        let counters = Counters { received: acked + ready, acked, ..Counters::default() };
        let oldest_age_ms = self.age_after(log, position);
        let consumers = consumer.is_some().into();
        Some(CursorInfo {
            name: name.clone(),
            bookmark: Bookmark { log: log.id, after: position },
            missed: log.topic.trimmed.0.saturating_sub(position.0),
            idle_ms: self.now.elapsed.0 - last_seen.0,
            stats: Stats { ready, oldest_age_ms, consumers, counters, ..Stats::default() },
        })
    }
}
