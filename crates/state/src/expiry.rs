//! Message TTLs.
//!
//! Expiry uses stamped time and runs before an entry's commands, so every server expires a message at the same point in
//! the log. A consumer may already have received an expired message; its ack then has no effect, and the delivery
//! receipt reports the expiry.

use super::StateMachine;
use super::apply::EffectSink;
use super::deadline::{self, Deadline};
use super::effect::Effect;
use super::receipts::ReleaseReason;
use restante_proto::{MessageId, Offset, RegistrationId};

/// Approximate limit on the inbox slots that one entry expires. The next entry continues with the rest.
const EXPIRED_PER_ENTRY_MAX: usize = 65_536;

/// An entry in the expiry index.
#[derive(Debug, Default)]
pub(super) struct Expiring {
    pub key: u32,
    /// The inboxes and offsets that hold the message, plus up to as many stale ones. A reloaded state has no stale
    /// slots, so behaviour must not depend on this list's length.
    pub slots: Vec<(RegistrationId, u64)>,
}

impl StateMachine {
    /// Withdraws the messages whose TTL has elapsed.
    pub(super) fn expire(&mut self, emit: EffectSink<'_>) {
        let mut cleared = 0;
        let now = self.stamp();
        while cleared < EXPIRED_PER_ENTRY_MAX
            && let Some((_, Expiring { key, slots })) = deadline::pop_due(&mut self.expiring, now)
        {
            cleared += 1;
            for (registration, offset) in slots {
                cleared += usize::from(self.withdraw(registration, offset, key, ReleaseReason::Expired, emit));
            }
            self.settle_receipts(ReleaseReason::Expired, emit);
        }
    }

    /// Drops stale slots from a message's expiry entry. Otherwise one slow recipient of a fan-out would keep the slots
    /// of all the others in memory.
    pub(super) fn prune_expiry_slots(&mut self, expires_at: Deadline, id: MessageId) {
        let Some(Expiring { key, slots }) = self.expiring.get_mut(&(expires_at, id)) else { return };
        let (key, registry) = (*key, &self.registry);
        slots.retain(|(registration, offset)| {
            registry.find(*registration).is_some_and(|client| client.inbox.slot(*offset) == Some(key))
        });
        slots.shrink_to_fit();
    }

    /// Number of inboxes in which an expiring message is still pending.
    pub(super) fn expiry_slot_count(&self, expires_at: Deadline, id: MessageId) -> usize {
        let Some(Expiring { key, slots }) = self.expiring.get(&(expires_at, id)) else { return 0 };
        let is_pending = |(registration, offset): &&(RegistrationId, u64)| {
            let client = self.registry.find(*registration);
            client.is_some_and(|client| client.inbox.slot(*offset) == Some(*key))
        };
        slots.iter().filter(is_pending).count()
    }

    /// Removes an unacked message from an inbox. Returns whether it was still pending there.
    pub(super) fn withdraw(
        &mut self,
        registration: RegistrationId,
        offset: u64,
        key: u32,
        reason: ReleaseReason,
        emit: EffectSink<'_>,
    ) -> bool {
        let Some(owner) = self.registry.key(registration) else { return false };
        let client = self.registry.get_mut(owner);
        if client.inbox.slot(offset) != Some(key) {
            return false;
        }
        let (messages, changes, ack_gaps, released_copies) =
            (&mut self.messages, &mut self.changes, &mut self.ack_gaps, &mut self.released);
        let (backlog, backlog_bytes) = (&mut self.backlog, &mut self.backlog_bytes);
        let (ack_floor, at) = (client.inbox.ack_floor(), Offset(offset));
        client.inbox.ack(ack_floor, &[(at, at)], ack_gaps, |_, message| {
            let released = messages.release(message);
            changes.message_removed(released);
            released_copies.push(released);
            *backlog -= 1;
            *backlog_bytes -= u64::from(released.bytes);
            released.bytes
        });
        changes.ack_gaps.extend(ack_gaps.drain(..).map(|offset| (registration, offset)));
        self.touch_client(owner);
        emit(Effect::Withdrawn { registration, offset: at, dropped: reason == ReleaseReason::Dropped });
        true
    }
}
