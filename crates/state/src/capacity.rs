//! Capacity checks and the drop-oldest overflow policy, for inboxes, queues and retained topics.

use std::io;

use super::StateMachine;
use super::apply::EffectSink;
use super::receipts::ReleaseReason;
use restante_proto::limits::MESSAGE_OVERHEAD_BYTES;
use restante_proto::sharing::{InboxSettings, Overflow};

/// After an entry has dropped this many messages, each further send drops only enough to keep its inbox from growing.
/// An inbox whose limit was lowered thus shrinks over several entries.
const DROPPED_PER_ENTRY_MAX: usize = 16_384;

/// What `messages` messages with `bytes` bytes of content count against a byte limit.
pub(super) fn counted_bytes(messages: u64, bytes: u64) -> u64 {
    messages.saturating_mul(MESSAGE_OVERHEAD_BYTES).saturating_add(bytes)
}

/// The limits of one log.
#[derive(Clone, Copy)]
pub(super) struct Limits {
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

impl StateMachine {
    pub(super) fn limits(&self, key: u32) -> Limits {
        let destination = self.registry.get(key);
        let (max_messages, max_bytes, overflow) = match (destination.queue(), destination.topic()) {
            (Some(queue), _) => (queue.settings.max_messages, queue.settings.max_bytes, queue.settings.overflow),
            (_, Some(topic)) => (topic.retention.max_messages, topic.retention.max_bytes, Overflow::DropOldest),
            _ => {
                let settings = self.inbox_settings(key);
                (None, settings.max_bytes, settings.overflow)
            }
        };
        Limits {
            max_messages: max_messages.unwrap_or(self.quotas.inbox_messages),
            max_bytes: max_bytes.unwrap_or(self.quotas.inbox_bytes),
            overflow,
        }
    }

    /// Whether a log lacks capacity for a message of `bytes` bytes plus `extra_slots` slots.
    pub(super) fn lacks_capacity(&self, key: u32, bytes: u64, extra_slots: u64) -> bool {
        let inbox = &self.registry.get(key).inbox;
        self.limits(key).are_exceeded(inbox.used_slots() + extra_slots, inbox.used_bytes(), bytes)
    }

    /// Whether the log's policy is drop-oldest and dropping all pending messages would free enough capacity.
    fn can_free_capacity(&self, key: u32, bytes: u64, extra_slots: u64) -> bool {
        let (limits, usage) = (self.limits(key), &self.registry.get(key).inbox.usage);
        limits.overflow == Overflow::DropOldest
            && !limits.are_exceeded(usage.reserved + extra_slots, usage.reserved_bytes, bytes)
    }

    /// Whether a log cannot take the message and `extra_slots` slots, even by dropping older ones.
    pub(super) fn is_full(&self, key: u32, bytes: u64, extra_slots: u64) -> bool {
        self.lacks_capacity(key, bytes, extra_slots) && !self.can_free_capacity(key, bytes, extra_slots)
    }

    /// A client's inbox settings, or the defaults.
    pub(super) fn inbox_settings(&self, key: u32) -> InboxSettings {
        self.registry.get(key).config.as_ref().map_or_else(InboxSettings::default, |config| config.settings)
    }

    /// Drops a log's oldest messages until the new one fits, if that is its policy and possible.
    pub(super) fn free_capacity(
        &mut self,
        key: u32,
        bytes: u64,
        extra_slots: u64,
        emit: EffectSink<'_>,
    ) -> io::Result<()> {
        // Dropping a message can append its receipt to the same inbox, so measure the inbox instead of counting.
        let used = |state: &Self, slots: u64, bytes: u64| {
            let inbox = &state.registry.get(key).inbox;
            let slots = inbox.used_slots() + slots;
            (slots, counted_bytes(slots, inbox.used_bytes().saturating_add(bytes)))
        };
        let mut before = None;
        while self.lacks_capacity(key, bytes, extra_slots) && self.can_free_capacity(key, bytes, extra_slots) {
            let (before, after) = (*before.get_or_insert(used(self, 0, 0)), used(self, 1 + extra_slots, bytes));
            let has_dropped_enough =
                self.entry.dropped >= DROPPED_PER_ENTRY_MAX && after.0 <= before.0 && after.1 <= before.1;
            let Some(oldest) = self.oldest_unleased(key)?.filter(|_| !has_dropped_enough) else { break };
            self.withdraw(key, oldest.first, ReleaseReason::Dropped, emit)?;
            self.entry.dropped += 1;
            self.issue_due_receipts(emit);
        }
        Ok(())
    }
}
