//! Message TTLs.
//!
//! Expiry uses stamped time and runs before an entry's commands, so every server expires a message at the same point in
//! the log. A consumer may already have received an expired message; its ack then has no effect, and the delivery
//! receipt reports the expiry. A leased message is the exception: it expires when its lease ends without an ack.

use std::io;

use restante_proto::MessageId;

use super::StateMachine;
use super::apply::EffectSink;
use super::deadline::Deadline;
use super::log::LogId;
use super::receipts::ReleaseReason;
use super::timers::{Timer, TimerKey, TimerKind};

/// Approximate limit on the inbox slots that one entry expires. The next entry continues with the rest.
const EXPIRED_PER_ENTRY_MAX: usize = 16_384;

/// The key of a message's expiry timer.
pub(super) fn expiry_key(deadline: Deadline, message: MessageId) -> TimerKey {
    TimerKey { kind: TimerKind::Expiry, deadline, ids: [message.0, 0] }
}

impl StateMachine {
    /// Schedules the expiry of a message at these logs and offsets. Adds them to its expiry timer if it has one.
    pub(super) fn expire_later(
        &mut self,
        message: MessageId,
        deadline: Deadline,
        slots: Vec<(LogId, u64)>,
    ) -> io::Result<()> {
        let key = expiry_key(deadline, message);
        match self.messages.timers.get_mut(key)? {
            Some(Timer::Expiry { slots: earlier }) => {
                earlier.retain(|(log, _)| slots.iter().all(|(other, _)| log != other));
                earlier.extend(slots);
            }
            _ => self.messages.timers.insert(key, Timer::Expiry { slots }),
        }
        Ok(())
    }

    /// Schedules the expiry of one more copy of a message, which may be in the same log as an earlier one.
    pub(super) fn expire_copy_later(
        &mut self,
        message: MessageId,
        deadline: Deadline,
        slot: (LogId, u64),
    ) -> io::Result<()> {
        let key = expiry_key(deadline, message);
        match self.messages.timers.get_mut(key)? {
            Some(Timer::Expiry { slots }) => slots.push(slot),
            _ => self.messages.timers.insert(key, Timer::Expiry { slots: vec![slot] }),
        }
        Ok(())
    }

    /// Withdraws the messages whose TTL has elapsed.
    pub(super) fn expire(&mut self, emit: EffectSink<'_>) -> io::Result<()> {
        let mut work = 0;
        while work < EXPIRED_PER_ENTRY_MAX
            && let Some((_, Timer::Expiry { slots })) = self.messages.timers.pop_due(TimerKind::Expiry, self.stamp())?
        {
            work += 1 + slots.len();
            for (log, offset) in slots {
                if let Some(key) = self.owner_of(log) {
                    self.withdraw(key, offset, ReleaseReason::Expired, emit)?;
                }
            }
            self.issue_due_receipts(emit);
        }
        Ok(())
    }
}
