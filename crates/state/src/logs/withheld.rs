//! Keeps a queue from leasing the expired messages that unfinished work is yet to remove.

use std::io;

use super::work::Logs;
use crate::entry::work::Work;
use crate::index::timers::TimerKind;

impl Logs<'_> {
    /// Whether the queue at `key` must stop leasing at `offset`, because it has expired messages that are yet to be
    /// removed. The next entry then reviews the queue again.
    pub(crate) fn withholds(&mut self, key: u32, offset: u64) -> io::Result<bool> {
        if !self.is_behind || !self.catalog.rules().withholds_removed_messages() {
            return Ok(false);
        }
        if !self.exceeds_max_age(key)? && !self.awaits_expiry(key, offset)? {
            return Ok(false);
        }
        self.report_stop_in(Work::Leasing, key, offset);
        self.review_in_next_entry(key).map(|()| true)
    }

    pub(super) fn exceeds_max_age(&mut self, key: u32) -> io::Result<bool> {
        if self.catalog.queue(key)?.settings.ttl_ms.is_none() {
            return Ok(false);
        }
        let Some(oldest) = self.oldest_unleased(key)? else { return Ok(false) };
        Ok(self.age_deadlines(key, &oldest)?.iter().flatten().any(|(_, at)| *at <= self.catalog.time))
    }

    pub(super) fn is_expiry_overdue(&self) -> bool {
        self.is_behind
            && self.catalog.rules().withholds_removed_messages()
            && self.index.timers.first_due(TimerKind::Expiry, self.catalog.stamp()).is_some()
    }

    fn awaits_expiry(&self, key: u32, offset: u64) -> io::Result<bool> {
        if !self.is_expiry_overdue() {
            return Ok(false);
        }
        let found = self.message_at(key, offset)?;
        let deadline = self.index.run_of(&found)?.expiry_of(found.span);
        Ok(deadline.is_some_and(|deadline| deadline.remaining_ms(self.catalog.stamp()) <= 0))
    }
}
