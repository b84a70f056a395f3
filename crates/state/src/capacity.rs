//! Inbox capacity checks and the drop-oldest overflow policy.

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

impl StateMachine {
    /// The byte limit of an inbox.
    pub(super) fn max_bytes(&self, key: u32) -> u64 {
        self.inbox_settings(key).max_bytes.unwrap_or(self.quotas.inbox_bytes)
    }

    /// Whether an inbox that holds `slots` messages with `used` bytes lacks capacity for another of `bytes` bytes.
    fn exceeds_limits(&self, key: u32, slots: u64, used: u64, bytes: u32) -> bool {
        slots >= self.quotas.inbox_messages
            || counted_bytes(slots + 1, used.saturating_add(bytes.into())) > self.max_bytes(key)
    }

    /// Whether an inbox lacks capacity for a message of `bytes` bytes plus `extra_slots` slots.
    pub(super) fn lacks_capacity(&self, key: u32, bytes: u32, extra_slots: u64) -> bool {
        let inbox = &self.registry.get(key).inbox;
        self.exceeds_limits(key, inbox.used_slots() + extra_slots, inbox.used_bytes(), bytes)
    }

    /// Whether the inbox's policy is drop-oldest and dropping all pending messages would free enough capacity.
    fn can_free_capacity(&self, key: u32, bytes: u32, extra_slots: u64) -> bool {
        let usage = &self.registry.get(key).inbox.usage;
        self.inbox_settings(key).overflow == Overflow::DropOldest
            && !self.exceeds_limits(key, usage.reserved + extra_slots, usage.reserved_bytes, bytes)
    }

    /// Whether an inbox cannot take the message even by dropping older ones. The sender's own inbox also needs a slot
    /// for the receipt.
    pub(super) fn is_full(&self, key: u32, bytes: u32, receipt_to: Option<u32>) -> bool {
        let more = u64::from(receipt_to == Some(key));
        self.lacks_capacity(key, bytes, more) && !self.can_free_capacity(key, bytes, more)
    }

    /// A client's inbox settings, or the defaults.
    pub(super) fn inbox_settings(&self, key: u32) -> InboxSettings {
        self.registry.get(key).config.as_ref().map_or_else(InboxSettings::default, |config| config.settings)
    }

    /// Frees capacity for a message in every recipient's inbox, plus a receipt slot in that of `receipt_to`. The caller
    /// has checked that this is possible.
    pub(super) fn free_capacity_for_recipients(
        &mut self,
        bytes: u32,
        receipt_to: Option<u32>,
        emit: EffectSink<'_>,
    ) -> io::Result<()> {
        for index in 0..self.recipients.len() {
            let (_, key) = self.recipients[index];
            self.free_capacity(key, bytes, u64::from(receipt_to == Some(key)), emit)?;
        }
        Ok(())
    }

    /// Drops an inbox's oldest pending messages until the new one fits.
    pub(super) fn free_capacity(
        &mut self,
        key: u32,
        bytes: u32,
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
        while self.lacks_capacity(key, bytes, extra_slots) {
            let (before, after) = (*before.get_or_insert(used(self, 0, 0)), used(self, 1 + extra_slots, bytes.into()));
            let has_dropped_enough =
                self.entry_dropped >= DROPPED_PER_ENTRY_MAX && after.0 <= before.0 && after.1 <= before.1;
            if has_dropped_enough || !self.withdraw(key, (0, u64::MAX), ReleaseReason::Dropped, emit)? {
                break;
            }
            self.entry_dropped += 1;
            self.issue_due_receipts(emit);
        }
        Ok(())
    }
}
