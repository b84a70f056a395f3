//! Stores, expires and deletes idempotency keys, and charges them to their senders.

use std::io;

use restante_proto::limits::IDEMPOTENCY_KEY_COST_BYTES;
use restante_proto::{SendAck, Stamp, Time};

use super::work::Logs;
use crate::entry::budget::Task;
use crate::entry::work::Work;
use crate::index::keys::{KeyId, KeyedSend};
use crate::index::log::LogId;
use crate::index::store::inconsistent;
use crate::index::timers::{Timer, TimerKey, TimerKind};

impl Logs<'_> {
    /// The id of a key of the sender at `sender`. `hash` covers the destination and the key.
    pub(crate) fn key_id(&self, sender: u32, hash: u128) -> KeyId {
        let sender = self.catalog.destinations.get(sender);
        [sender.log_id().0, sender.details().key_generation, (hash >> 64) as u64, hash as u64]
    }

    /// The number of keys that one sender may hold.
    pub(crate) fn key_limit(&self) -> u64 {
        (self.catalog.quotas.inbox_bytes / IDEMPOTENCY_KEY_COST_BYTES).max(1)
    }

    /// How many more keys the sender at `sender` may store.
    pub(crate) fn keys_left(&self, sender: u32) -> u64 {
        self.key_limit().saturating_sub(self.catalog.destinations.get(sender).details().idempotency_keys)
    }

    /// Stores a key that is new.
    pub(crate) fn store_key(&mut self, sender: u32, id: KeyId, digest: u64, ack: SendAck) -> io::Result<()> {
        let send = KeyedSend { stored_at: self.catalog.time, digest, outcome: ack.outcome, message: ack.message };
        self.index.keys.insert(id, send);
        let details = self.catalog.destination_mut(sender).details_mut();
        details.idempotency_keys = details.idempotency_keys.saturating_add(1);
        let timer = TimerKey::keys(send.stored_at, id);
        let hash = send.hash(id, &mut self.index.scratch);
        match self.index.timers.get_mut(timer)? {
            Some(Timer::IdempotencyKeys { count, checksum }) => {
                *count = count.saturating_add(1);
                *checksum = checksum.wrapping_add(hash);
            }
            _ => self.index.timers.insert(timer, Timer::IdempotencyKeys { count: 1, checksum: hash }),
        }
        Ok(())
    }

    /// Expires the keys whose window has passed. The keys of one millisecond expire together.
    pub(crate) fn expire_keys(&mut self) -> io::Result<()> {
        let Some(mut up_to) = self.catalog.time.0.checked_sub(self.catalog.quotas.idempotency_window_ms) else {
            return Ok(());
        };
        let cutoff = Stamp { elapsed: Time(up_to), ..self.catalog.stamp() };
        loop {
            let due = Stamp { elapsed: Time(up_to), ..cutoff };
            let Some((timer, Timer::IdempotencyKeys { count, .. })) =
                self.index.timers.pop_due(TimerKind::IdempotencyKeys, due)?
            else {
                break;
            };
            let stored_at = timer.deadline.to_elapsed(due);
            let [sender, generation] = timer.ids;
            self.index.keys.expire(stored_at, count);
            if let Some(key) = self.catalog.owner_of(LogId(sender))
                && self.catalog.destinations.get(key).details().key_generation == generation
            {
                let details = self.catalog.destination_mut(key).details_mut();
                details.idempotency_keys = details.idempotency_keys.saturating_sub(count);
            }
            self.budget.spend(Task::ExpireKeys, 1);
            if !self.budget.allows(Task::ExpireKeys) {
                up_to = stored_at.0;
            }
        }
        if let Some(left) = self.index.timers.first_due(TimerKind::IdempotencyKeys, cutoff) {
            self.report_stop(Work::Keys, 0, (left.deadline.0.into(), 0, 0));
        }
        Ok(())
    }

    /// Removes the first key from `from` on that the sender with the log `from[0]` has lost to a deletion. Returns its id.
    pub(super) fn remove_deleted_key(&mut self, from: KeyId) -> io::Result<Option<KeyId>> {
        let sender = self.catalog.owner_of(LogId(from[0])).map(|key| self.catalog.destinations.get(key));
        let Some(generation) = sender.map_or(Some(u64::MAX), |it| it.details().key_generation.checked_sub(1)) else {
            return Ok(None);
        };
        let Some((id, send)) = self.index.keys.first(from, [from[0], generation, u64::MAX, u64::MAX])? else {
            return Ok(None);
        };
        self.index.keys.remove(id);
        let timer = TimerKey::keys(send.stored_at, id);
        let hash = send.hash(id, &mut self.index.scratch);
        let Some(Timer::IdempotencyKeys { count, checksum }) = self.index.timers.get_mut(timer)? else {
            return Err(inconsistent("an idempotency key has no timer"));
        };
        *count = count.saturating_sub(1);
        *checksum = checksum.wrapping_sub(hash);
        if *count == 0 {
            self.index.timers.remove(timer)?;
        }
        Ok(Some(id))
    }
}
