//! What destinations and namespaces hold and send, and the limits on that.

use restante_proto::messaging::sharing::{InboxSettings, Overflow};
use restante_proto::monitoring::history::{Sample, Subject};
use restante_proto::security::access::NamespaceInfo;
use restante_proto::{ErrorCode, Id, NamespaceId};

use super::activity::{Event, SampleKey, sum, unchanged};
use crate::catalog::destination::{Destination, Role, counted_bytes};
use crate::catalog::objects::Catalog;

/// The limits of one log.
#[derive(Clone, Copy)]
pub(crate) struct Limits {
    pub max_messages: u64,
    pub max_bytes: u64,
    pub overflow: Overflow,
}

impl Limits {
    /// Whether a log that holds `slots` messages with `used` bytes lacks capacity for another of `bytes` bytes.
    fn are_exceeded(self, slots: u64, used: u64, bytes: u64) -> bool {
        slots >= self.max_messages || counted_bytes(slots + 1, used.saturating_add(bytes)) > self.max_bytes
    }
}

impl Catalog {
    /// See [`crate::StateMachine::namespace_info`].
    pub(crate) fn namespace_info(&self, id: NamespaceId) -> Option<NamespaceInfo> {
        let namespace = self.access.namespaces.get(&id)?;
        let names = self.destinations.names(id);
        Some(NamespaceInfo {
            name: namespace.record.name.clone(),
            quotas: namespace.record.quotas,
            stored_bytes: self.accounts.namespace(id).used(None),
            clients: names.client_count(),
            queues: names.queue_count(),
            topics: self.topics.count_in(id),
            crosses_topics: namespace.record.crosses_topics,
            unroutable: namespace.record.unroutable,
            users: namespace.users.len() as u64,
        })
    }

    /// Counts messages that were accepted from the sender at `key`.
    #[inline]
    pub(crate) fn count_sent(&mut self, key: u32, messages: u64) {
        let sender = self.destinations.get_mut(key);
        sender.observed.sends.get_or_insert_default().receive(self.time, messages);
        self.activity.count(sender, Event::Sent, messages);
    }

    /// Counts messages that were published to a topic without a log, if that topic exists.
    pub(crate) fn count_published(&mut self, namespace: NamespaceId, topic: &str, messages: u64) {
        let Some(id) = self.topics.id_of(namespace, topic) else { return };
        let Some(topic) = self.topics.get_mut(id) else { return };
        topic.observed.sends.get_or_insert_default().receive(self.time, messages);
        Event::Passed.add_to(self.activity.sample(id, Role::Topic, &mut topic.observed, || 0), messages);
    }

    /// See [`crate::StateMachine::open_sample`].
    pub(crate) fn open_sample(
        &self,
        namespace: NamespaceId,
        subject: &Subject,
    ) -> Result<(SampleKey, Sample), ErrorCode> {
        let activity = &self.activity;
        let of = |key: u32, kind: fn(Id) -> SampleKey| {
            let Destination { id, role, observed, meter, .. } = self.destinations.get(key);
            (kind(*id), activity.find(*id, *role, observed).unwrap_or_else(|| unchanged(meter.held())))
        };
        Ok(match subject {
            Subject::Cluster => (SampleKey::Cluster, sum(activity.namespaces.values())),
            Subject::Namespace => {
                (SampleKey::Namespace(namespace), activity.namespaces.get(&namespace).copied().unwrap_or_default())
            }
            Subject::Queue(name) => of(self.queue_key(namespace, name)?, SampleKey::Queue),
            Subject::Client(name) => {
                of(self.destinations.client_key_of(namespace, name).ok_or(ErrorCode::NotRegistered)?, SampleKey::Client)
            }
            Subject::Topic(name) => match self.destinations.topic_key(namespace, name) {
                Some(key) => of(key, SampleKey::Topic),
                None => {
                    let id = self.topics.id_of(namespace, name).ok_or(ErrorCode::NoSuchTopic)?;
                    let sample = self.topics.get(id).and_then(|topic| activity.find(id, Role::Topic, &topic.observed));
                    (SampleKey::Topic(id), sample.unwrap_or_default())
                }
            },
        })
    }

    /// The limits of a log: its own, or else the cluster's quotas.
    pub(crate) fn limits(&self, key: u32) -> Limits {
        self.limits_or(key, self.quotas.inbox_messages, self.quotas.inbox_bytes)
    }

    /// The limits to which a log that drops its oldest messages shrinks. A quota only keeps it from growing.
    fn shrinking_limits(&self, key: u32) -> Limits {
        if self.rules().drops_for_quotas() { self.limits(key) } else { self.limits_or(key, u64::MAX, u64::MAX) }
    }

    #[inline]
    fn limits_or(&self, key: u32, default_messages: u64, default_bytes: u64) -> Limits {
        let destination = self.destinations.get(key);
        let (max_messages, max_bytes, overflow) = match (destination.queue(), destination.topic()) {
            (Some(queue), _) => (queue.settings.max_messages, queue.settings.max_bytes, queue.settings.overflow),
            (_, Some(topic)) => (topic.retention.max_messages, topic.retention.max_bytes, Overflow::DropOldest),
            _ => {
                let settings = self.inbox_settings(key);
                (None, settings.max_bytes, settings.overflow)
            }
        };
        Limits {
            max_messages: max_messages.unwrap_or(default_messages),
            max_bytes: max_bytes.unwrap_or(default_bytes),
            overflow,
        }
    }

    /// The quotas on what a retained topic keeps on disk. A limit of its own takes the place of the quota of the same kind.
    pub(crate) fn topic_quota(&self, topic: &Destination) -> Limits {
        let own = topic.topic().map(|topic| topic.retention).unwrap_or_default();
        Limits {
            max_messages: own.max_messages.map_or(self.quotas.inbox_messages, |_| u64::MAX),
            max_bytes: own.max_bytes.map_or(self.quotas.inbox_bytes, |_| u64::MAX),
            overflow: Overflow::Reject,
        }
    }

    /// Whether a quota keeps the retained topic at `key` from taking a message of `bytes` bytes plus `extra_slots` slots.
    pub(crate) fn is_topic_full(&self, key: u32, bytes: u64, extra_slots: u64) -> bool {
        let topic = self.destinations.get(key);
        !self.rules().drops_for_quotas()
            && self.topic_quota(topic).are_exceeded(
                topic.inbox.used_slots() + extra_slots,
                topic.inbox.used_bytes(),
                bytes,
            )
    }

    /// Whether a log that drops its oldest messages must shrink to take a message of `bytes` bytes plus `extra_slots` slots.
    pub(crate) fn must_shrink(&self, key: u32, bytes: u64, extra_slots: u64) -> bool {
        let inbox = &self.destinations.get(key).inbox;
        self.shrinking_limits(key).are_exceeded(inbox.used_slots() + extra_slots, inbox.used_bytes(), bytes)
    }

    /// Whether a log lacks capacity for a message of `bytes` bytes plus `extra_slots` slots.
    pub(crate) fn lacks_capacity(&self, key: u32, bytes: u64, extra_slots: u64) -> bool {
        let inbox = &self.destinations.get(key).inbox;
        self.limits(key).are_exceeded(inbox.used_slots() + extra_slots, inbox.used_bytes(), bytes)
    }

    /// Whether the log's policy is drop-oldest and dropping all pending messages would free enough capacity. An inbox
    /// drops nothing while it has replayed last values: those could be the oldest, and free no capacity.
    pub(crate) fn can_free_capacity(&self, key: u32, bytes: u64, extra_slots: u64) -> bool {
        let limits = self.limits(key);
        let usage = &self.destinations.get(key).inbox.usage;
        limits.overflow == Overflow::DropOldest
            && usage.replayed == 0
            && !limits.are_exceeded(usage.reserved + extra_slots, usage.reserved_bytes, bytes)
    }

    /// Whether a log cannot take the message and `extra_slots` slots, even by dropping older ones.
    pub(crate) fn is_full(&self, key: u32, bytes: u64, extra_slots: u64) -> bool {
        self.is_at_quota(key, bytes, extra_slots) || self.refuses_by_length(key, (1 + extra_slots, bytes))
    }

    /// Whether the destination at `key` is a queue that the cluster's quota lets take a message and `extra_slots` slots, although a
    /// limit of its own may not.
    pub(crate) fn keeps_beyond_limits(&self, key: u32, bytes: u64, extra_slots: u64) -> bool {
        let Destination { role, inbox, .. } = self.destinations.get(key);
        let mut limits = self.limits(key);
        limits.max_messages = limits.max_messages.max(self.quotas.inbox_messages);
        limits.max_bytes = limits.max_bytes.max(self.quotas.inbox_bytes);
        *role == Role::Queue && !limits.are_exceeded(inbox.used_slots() + extra_slots, inbox.used_bytes(), bytes)
    }

    /// The messages and the counted bytes that a queue holds, with the dead letters that exceed their own limits.
    pub(crate) fn charged_to(&self, queue: &Destination) -> (u64, u64) {
        let excess = self.dead_letters_of(queue).map_or((0, 0), |((count, size), allowed)| {
            (count.saturating_sub(allowed.max_messages), size.saturating_sub(allowed.max_bytes))
        });
        let slots = queue.inbox.used_slots();
        (slots.saturating_add(excess.0), counted_bytes(slots, queue.inbox.used_bytes()).saturating_add(excess.1))
    }

    /// Whether a message of `bytes` bytes alone exceeds a log's byte limit.
    pub(crate) fn is_too_small(&self, key: u32, bytes: u64) -> bool {
        counted_bytes(1, bytes) > self.limits(key).max_bytes
    }

    /// Whether the quota of the queue at `key` keeps a dead letter waiting. One that `returns` there may use reserved capacity.
    /// Otherwise the dead letters of two queues in a retry loop could wait for each other.
    pub(crate) fn is_full_for_letter(&self, key: u32, bytes: u64, returns: bool) -> bool {
        let inbox = &self.destinations.get(key).inbox;
        self.is_at_quota(key, bytes, 0)
            && (!returns || self.limits(key).are_exceeded(inbox.backlog(), inbox.backlog_bytes(), bytes))
    }

    /// Like [`Self::is_full`], without the length limits of a declared queue.
    pub(crate) fn is_at_quota(&self, key: u32, bytes: u64, extra_slots: u64) -> bool {
        self.is_full_itself(key, bytes, extra_slots) || self.is_full_of_dead_letters(key, bytes, extra_slots)
    }

    /// Like [`Self::is_at_quota`], without its dead letters. A redrive must not be refused because of what it removes.
    pub(crate) fn is_full_itself(&self, key: u32, bytes: u64, extra_slots: u64) -> bool {
        self.lacks_capacity(key, bytes, extra_slots) && !self.can_free_capacity(key, bytes, extra_slots)
    }

    /// Whether a log takes the message and `extra_slots` slots without dropping anything.
    pub(crate) fn has_capacity(&self, key: u32, bytes: u64, extra_slots: u64) -> bool {
        !self.lacks_capacity(key, bytes, extra_slots)
            && !self.is_full_of_dead_letters(key, bytes, extra_slots)
            && !self.destinations.get(key).may_refuse((1 + extra_slots, bytes))
    }

    /// Whether a queue is full if the dead letters that exceed their own limits count against it. It drops no message for them.
    fn is_full_of_dead_letters(&self, key: u32, bytes: u64, extra_slots: u64) -> bool {
        let destination = self.destinations.get(key);
        let Some(((count, size), allowed)) = self.dead_letters_of(destination) else { return false };
        let mut limits = self.limits(key);
        let inbox = &destination.inbox;
        limits.max_messages = limits.max_messages.saturating_sub(count.saturating_sub(allowed.max_messages));
        limits.max_bytes = limits.max_bytes.saturating_sub(size.saturating_sub(allowed.max_bytes));
        match limits.overflow == Overflow::DropOldest {
            true => limits.are_exceeded(inbox.usage.reserved + extra_slots, inbox.usage.reserved_bytes, bytes),
            false => limits.are_exceeded(inbox.used_slots() + extra_slots, inbox.used_bytes(), bytes),
        }
    }

    /// The number and the counted bytes of a queue's dead letters, and the limits of the queue that holds them.
    fn dead_letters_of(&self, origin: &Destination) -> Option<((u64, u64), Limits)> {
        let key = self.owner_of(origin.queue()?.dead_letters_in?)?;
        Some((*self.destinations.get(key).queue()?.dead_letters_from.get(&origin.log_id())?, self.limits(key)))
    }

    /// How much of their limits a queue's dead letters take, in percent. It is 0 if the oldest are dropped.
    pub(crate) fn dead_letter_percent(&self, origin: &Destination) -> u64 {
        let percent = |used: u64, limit: u64| used.saturating_mul(100) / limit.max(1);
        let kept = self.dead_letters_of(origin).filter(|(_, limits)| limits.overflow != Overflow::DropOldest);
        kept.map_or(0, |((count, size), limits)| {
            percent(count, limits.max_messages).max(percent(size, limits.max_bytes))
        })
    }

    /// A client's inbox settings, or the defaults.
    pub(crate) fn inbox_settings(&self, key: u32) -> InboxSettings {
        self.destinations.get(key).config.as_ref().map_or_else(InboxSettings::default, |config| config.settings)
    }

    /// By how many messages and bytes a log that drops its oldest messages exceeds its own limits.
    pub(crate) fn excess(&self, key: u32) -> (u64, u64) {
        let limits = self.shrinking_limits(key);
        let destination = self.destinations.get(key);
        if limits.overflow != Overflow::DropOldest {
            return (0, 0);
        }
        let inbox = &destination.inbox;
        let tier = destination.tier();
        let slots = inbox.used_slots().saturating_add(tier.messages);
        let bytes = inbox.used_bytes().saturating_add(tier.bytes);
        (slots.saturating_sub(limits.max_messages), counted_bytes(slots, bytes).saturating_sub(limits.max_bytes))
    }
}
