//! Inbox capacity checks and the drop-oldest overflow policy.

use std::io;

use super::StateMachine;
use super::apply::EffectSink;
use super::receipts::ReleaseReason;
use super::validate;
use restante_proto::sharing::{InboxSettings, Overflow};

impl StateMachine {
    /// Whether an inbox lacks capacity for a message of `bytes` bytes plus `extra_slots` slots.
    pub(super) fn lacks_capacity(&self, key: u32, bytes: u32, extra_slots: u64) -> bool {
        let inbox = &self.registry.get(key).inbox;
        validate::inbox_is_full(&self.quotas, inbox.used_slots() + extra_slots, inbox.used_bytes(), bytes)
    }

    /// Whether the inbox's policy is drop-oldest and dropping all pending messages would free enough capacity.
    fn can_free_capacity(&self, key: u32, bytes: u32, extra_slots: u64) -> bool {
        let inbox = &self.registry.get(key).inbox;
        self.inbox_settings(key).overflow == Overflow::DropOldest
            && !validate::inbox_is_full(
                &self.quotas,
                inbox.usage.reserved + extra_slots,
                inbox.usage.reserved_bytes,
                bytes,
            )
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
        while self.lacks_capacity(key, bytes, extra_slots)
            && self.withdraw(key, (0, u64::MAX), ReleaseReason::Dropped, emit)?
        {
            self.issue_due_receipts(emit);
        }
        Ok(())
    }
}
