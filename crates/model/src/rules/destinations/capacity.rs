//! The limits of destinations, and the quotas of the cluster.

use std::collections::BTreeSet;
use std::ops::Add;

use restante_proto::limits::quota::ClusterQuota;
use restante_proto::messaging::sharing::Overflow;
use restante_proto::{ErrorCode, Id, Offset, RegistrationId, Time, limits};

use crate::state::{Rest, ensure, invalid, later};
use crate::{Destination, IdempotencyKey, Message, Model, Removal, Role, Work};

/// A number of messages, and their size in bytes including their overhead.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Load {
    pub messages: u64,
    pub bytes: u64,
}

impl Load {
    pub fn of(message: &Message) -> Self {
        Self { messages: 1, bytes: message.cost() }
    }

    pub fn receipts(count: u64) -> Self {
        Self { messages: count, bytes: count * limits::MESSAGE_OVERHEAD_BYTES }
    }

    pub fn fits(self, limit: Self) -> bool {
        self.messages <= limit.messages && self.bytes <= limit.bytes
    }
}

impl Add for Load {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self { messages: self.messages + other.messages, bytes: self.bytes + other.bytes }
    }
}

/// Checks a limit that may be unset, but not 0.
pub(crate) fn positive(limit: Option<u64>) -> Result<Option<u64>, ErrorCode> {
    ensure(limit != Some(0), invalid("a limit must be at least 1")).map(|()| limit)
}

/// The longer of two TTLs, where `None` is no limit.
pub(crate) fn longer(a: Option<u64>, b: Option<u64>) -> Option<u64> {
    a.zip(b).map(|(a, b)| a.max(b))
}

impl Destination {
    pub(in crate::rules) fn drops_oldest(&self) -> bool {
        self.role == Role::Topic
            || [self.queue.settings.overflow, self.inbox.settings.overflow].contains(&Overflow::DropOldest)
    }

    /// The offset of the oldest message that is not leased, and when it entered.
    pub(in crate::rules) fn oldest(&self) -> Option<(Offset, Time)> {
        self.messages.iter().find(|(_, it)| !it.is_leased()).map(|(offset, it)| (*offset, it.entered_at))
    }

    /// The messages that expire next by age, each with its deadline: the oldest unleased one that keeps its TTL from before a
    /// policy shortened it, and the oldest one with the current TTL.
    pub(in crate::rules) fn age_deadlines(&self) -> Vec<(Offset, Time)> {
        let max_age_ms = self.queue.settings.ttl_ms.or(self.topic.retention.max_age_ms);
        let (up_to, own_ms, _) = self.queue.spared.unwrap_or_default();
        let parts =
            [(Offset(0)..=up_to, longer(own_ms, max_age_ms)), (Offset(up_to.0 + 1)..=Offset(u64::MAX), max_age_ms)];
        let deadlines = parts.into_iter().filter_map(|(offsets, age_ms)| {
            let age_ms = age_ms?;
            let (offset, first) = self.messages.range(offsets).find(|(_, it)| !it.is_leased())?;
            Some((*offset, later(first.entered_at, age_ms)))
        });
        deadlines.collect()
    }

    /// What it counts against the replay allowance.
    pub(in crate::rules) fn replayed_bytes(&self) -> u64 {
        self.messages.values().filter(|stored| stored.is_replayed).map(|stored| stored.message.cost()).sum()
    }

    pub(crate) fn retained_bytes(&self) -> u64 {
        self.inbox.retained.values().map(|kept| kept.message.cost()).sum()
    }
}

impl Model {
    /// The limits on messages and bytes that a destination has of its own.
    fn own_limits(&self, id: Id) -> (Option<u64>, Option<u64>) {
        let Destination { role, inbox, queue, topic, .. } = &self.destinations[&id];
        match role {
            Role::Queue => (queue.settings.max_messages, queue.settings.max_bytes),
            Role::Topic => (topic.retention.max_messages, topic.retention.max_bytes),
            _ => (None, inbox.settings.max_bytes),
        }
    }

    pub(crate) fn limit(&self, id: Id) -> Load {
        let (messages, bytes) = self.own_limits(id);
        Load {
            messages: messages.unwrap_or(self.quotas.inbox_messages),
            bytes: bytes.unwrap_or(self.quotas.inbox_bytes),
        }
    }

    /// The capacity that is reserved for delayed messages, waiting dead letters and delivery receipts.
    fn reserved(&self, id: Id) -> Load {
        let receipts = Load::receipts(self.destinations[&id].inbox.receipt_slots);
        let waiting = self.scheduled_for(id).map(|it| &it.stored).chain(self.held_letters(id));
        waiting.fold(receipts, |sum, stored| sum + Load::of(&stored.message))
    }

    pub(crate) fn used(&self, id: Id) -> Load {
        let charged = self.destinations[&id].messages.values().filter(|stored| !stored.is_replayed);
        charged.fold(self.reserved(id), |sum, stored| sum + Load::of(&stored.message))
    }

    pub(in crate::rules) fn has_capacity(&self, id: Id, more: Load) -> bool {
        (self.used(id) + more).fits(self.limit(id))
    }

    pub(in crate::rules) fn can_free_capacity(&self, id: Id, more: Load) -> bool {
        self.destinations[&id].drops_oldest()
            && self.destinations[&id].replayed_bytes() == 0
            && (self.reserved(id) + more).fits(self.limit(id))
    }

    /// Whether a destination that drops its oldest messages must shrink to take `more`. A quota only keeps it from growing.
    fn must_shrink(&self, id: Id, more: Load) -> bool {
        let (messages, bytes) = self.own_limits(id);
        let own = Load { messages: messages.unwrap_or(u64::MAX), bytes: bytes.unwrap_or(u64::MAX) };
        !(self.used(id) + more).fits(if self.is_before_0_5() { self.limit(id) } else { own })
    }

    pub(super) fn has_excess(&self, id: Id) -> bool {
        self.destinations[&id].drops_oldest() && self.must_shrink(id, Load::default())
    }

    /// Whether a quota keeps a retained topic from taking `more`. It counts only what is on disk, and a limit of the topic's own
    /// takes the place of the quota of the same kind.
    pub(in crate::rules) fn is_topic_full(&self, id: Id, more: Load) -> bool {
        let local = self.destinations[&id].messages.values().filter(|stored| !stored.is_tiered);
        let used = local.fold(more, |sum, stored| sum + Load::of(&stored.message));
        let (messages, bytes) = self.own_limits(id);
        !self.is_before_0_5()
            && ((messages.is_none() && used.messages > self.quotas.inbox_messages)
                || (bytes.is_none() && used.bytes > self.quotas.inbox_bytes))
    }

    /// The dead letters that count against a queue, and the queue that holds them.
    fn dead_letters_of(&self, id: Id) -> Option<(Load, &Destination)> {
        let holder =
            self.destinations.get(&self.id_base.apply(Id(self.destinations.get(&id)?.queue.dead_letters_in?)))?;
        let own = holder.messages.values().filter(|stored| stored.charged_to == Some(self.log_of(id)));
        Some((own.fold(Load::default(), |sum, stored| sum + Load::of(&stored.message)), holder))
    }

    pub(crate) fn dead_letter_percent(&self, id: Id) -> u64 {
        self.dead_letters_of(id).filter(|(_, holder)| !holder.drops_oldest()).map_or(0, |(used, holder)| {
            let limit = self.limit(holder.id);
            (used.messages * 100 / limit.messages.max(1)).max(used.bytes * 100 / limit.bytes.max(1))
        })
    }

    pub(in crate::rules) fn is_full(&self, id: Id, more: Load) -> bool {
        self.is_at_quota(id, more) || self.is_too_long(id, more)
    }

    /// Here the headers of the new messages count against a length limit too.
    pub(in crate::rules) fn is_too_long(&self, id: Id, more: Load) -> bool {
        self.refuses(id, more.messages, more.bytes.saturating_sub(more.messages * limits::MESSAGE_OVERHEAD_BYTES))
    }

    /// Whether a destination is a queue that the cluster's quota lets take `more`, although a limit of its own may not.
    pub(in crate::rules) fn keeps(&self, id: Id, more: Load) -> bool {
        let Load { messages, bytes } = self.limit(id);
        let limit =
            Load { messages: messages.max(self.quotas.inbox_messages), bytes: bytes.max(self.quotas.inbox_bytes) };
        self.destinations[&id].role == Role::Queue && (self.used(id) + more).fits(limit)
    }

    /// The dead letters of a queue that exceed the limits of the queue that holds them.
    pub(in crate::rules) fn excess_dead_letters(&self, id: Id) -> Load {
        self.dead_letters_of(id).map_or(Load::default(), |(used, holder)| {
            let limit = self.limit(holder.id);
            Load {
                messages: used.messages.saturating_sub(limit.messages),
                bytes: used.bytes.saturating_sub(limit.bytes),
            }
        })
    }

    /// The dead letters beyond the limits of their own queue count too.
    pub(in crate::rules) fn is_at_quota(&self, id: Id, more: Load) -> bool {
        self.is_full_itself(id, more + self.excess_dead_letters(id))
    }

    pub(in crate::rules) fn is_full_itself(&self, id: Id, more: Load) -> bool {
        !self.has_capacity(id, more) && !self.can_free_capacity(id, more)
    }

    /// What `more` frees at least, by displacing the oldest message.
    pub(in crate::rules) fn evicted_bytes(&self, id: Id, more: Load) -> u64 {
        let oldest = self.destinations[&id]
            .oldest()
            .filter(|_| !self.has_capacity(id, more) && self.can_free_capacity(id, more));
        let oldest = oldest.map(|(offset, _)| &self.destinations[&id].messages[&offset]);
        oldest.filter(|stored| !stored.is_tiered).map_or(0, |stored| stored.message.cost())
    }

    /// Drops the oldest messages until `more` fits, if that is the policy. Leased messages are never dropped. The work
    /// may stop once `more` no longer makes the destination grow, and ends there if only a quota is exceeded.
    pub(in crate::rules) fn free_capacity(&mut self, id: Id, more: Load) {
        let mut before = None;
        while self.can_free_capacity(id, more)
            && !self.has_capacity(id, more)
            && let Some((offset, _)) = self.destinations[&id].oldest()
        {
            let used = self.used(id);
            if (used + more).fits(*before.get_or_insert(used))
                && (!self.must_shrink(id, more) || self.stops_at(Work::Overflow, self.log_of(id), (0, offset.0, 0)))
            {
                return;
            }
            self.entry.work.has_progressed = true;
            self.withdraw(id, offset, Removal::Dropped);
        }
    }

    /// Continues a purge, and removes the messages of a queue or a topic that are replaced, too old or too many.
    pub(in crate::rules) fn enforce_limits(&mut self, id: Id) {
        let is_inbox = self.destinations[&id].is_inbox();
        if !(self.continue_purge(id) && (is_inbox || (self.compact(id) && self.remove_oldest(id)))) {
            self.leave(Work::Review, self.log_of(id), Some(Rest::All));
        }
        self.issue_receipts();
    }

    /// Returns whether the work is complete.
    fn remove_oldest(&mut self, id: Id) -> bool {
        let before = self.destinations[&id].clone();
        let max_age_ms = before.queue.settings.ttl_ms.or(before.topic.retention.max_age_ms);
        let mut next_check = before.age_check.filter(|_| max_age_ms.is_some());
        let mut is_complete = true;
        while let Some((oldest, _)) = self.destinations[&id].oldest() {
            let deadlines = self.destinations[&id].age_deadlines();
            let (offset, cause) = match deadlines.iter().find(|(_, at)| *at <= self.expiry_stamp().elapsed) {
                Some(&(offset, _)) if offset == oldest => (offset, Removal::Expired),
                _ if self.has_excess(id) => (oldest, Removal::Dropped),
                Some(&(offset, _)) => (offset, Removal::Expired),
                None => {
                    next_check = next_check.into_iter().chain(deadlines.iter().map(|(_, at)| *at)).min();
                    break;
                }
            };
            if !self.reaches_in(Work::Limits, id, offset.0) {
                is_complete = false;
                if before.messages[&offset].is_tiered {
                    next_check = before.age_check;
                }
                break;
            }
            self.trim(id, offset, cause);
        }
        self.destinations[&id].age_check = next_check;
        is_complete
    }

    /// Returns whether the work is complete.
    fn compact(&mut self, id: Id) -> bool {
        if !self.destinations[&id].topic.retention.last_per_key {
            return true;
        }
        let messages = self.destinations[&id].messages.clone();
        let mut later_keys = BTreeSet::new();
        for (offset, stored) in messages.iter().rev() {
            if stored.key.is_some()
                && !later_keys.insert(&stored.key)
                && self.reaches_in(Work::Compaction, id, offset.0)
            {
                self.remove(id, *offset, Removal::Replaced);
            }
        }
        self.stop_of(Work::Compaction, self.log_of(id)).is_none()
    }

    pub(crate) fn key_count(&self, sender: RegistrationId) -> u64 {
        let first = IdempotencyKey { sender, ..IdempotencyKey::default() };
        self.keys.range(first..).take_while(|(key, _)| key.sender == sender).count() as u64
    }

    pub(in crate::rules) fn update_quotas(&mut self, changes: Vec<ClusterQuota>) -> Result<(), ErrorCode> {
        use ClusterQuota::*;
        let mut quotas = self.quotas;
        for change in changes {
            match change {
                InboxBytes(bytes @ 1..) => quotas.inbox_bytes = bytes,
                InboxMessages(count) => quotas.inbox_messages = positive(count)?.unwrap_or(u64::MAX),
                StorageBytes(bytes) => quotas.storage_bytes = positive(bytes)?,
                OfflineSessionBytes(bytes @ 1..) => quotas.offline_session_bytes = bytes,
                OfflineBytes(bytes @ 1..) => quotas.offline_bytes = bytes,
                OfflineWhenFull(policy) => quotas.offline_when_full = policy,
                OfflineQos0(is_stored) => quotas.offline_qos0 = is_stored,
                Clients(count @ 1..) => quotas.clients = count,
                ProducersPerClient(count @ 1..) => quotas.producers_per_client = count,
                ProducerMaxInFlight(count @ 1..=limits::PRODUCER_IN_FLIGHT_MAX) => {
                    quotas.producer_max_in_flight = count
                }
                ProducerIdleMs(millis @ 1..) => quotas.producer_idle_ms = millis,
                IdempotencyWindowMs(millis @ 1..) => quotas.idempotency_window_ms = millis,
                _ => return Err(invalid("the quota is out of range")),
            }
        }
        self.set_quotas(quotas);
        Ok(())
    }
}
