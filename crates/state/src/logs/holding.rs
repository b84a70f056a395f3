//! Stores the copies that are held for a route whose owners are [dormant](crate::catalog::Catalog::is_dormant).
//!
//! They are outside the log of their inbox or queue, so no one can read them, and they do not count against its limits. They count
//! against its owner's share of the storage, and of the quota of offline sessions. [`super::held`] releases them.

use std::io;

use super::work::Logs;
use crate::catalog::destination::counted_bytes;
use crate::index::held_copies::HeldCopy;
use crate::index::log::LogId;

impl Logs<'_> {
    /// Holds a copy for the destination at `key`. The caller has counted it in its run.
    pub(super) fn hold(&mut self, key: u32, copy: HeldCopy) -> io::Result<()> {
        let bytes = self.held_cost(&copy)?;
        self.catalog.holders.insert(self.catalog.destinations.get(key));
        let destination = self.catalog.destination_mut(key);
        let log = destination.log_id();
        let held = destination.details_mut().held.get_or_insert_default();
        self.index.changed_text_bytes += copy.route.bytes();
        self.index.jobs.held.insert([log.0, held.next], copy);
        held.next += 1;
        held.messages += 1;
        held.bytes += bytes;
        self.work.headroom = None;
        Ok(())
    }

    /// Undoes [`Self::hold`]. The caller must append or release the copy.
    pub(super) fn unhold(&mut self, key: u32, number: u64, copy: &HeldCopy) -> io::Result<()> {
        let bytes = self.held_cost(copy)?;
        let destination = self.catalog.destination_mut(key);
        self.index.jobs.held.remove([destination.log_id().0, number])?;
        let is_last = destination.details_mut().held.take_if(|held| {
            held.messages = held.messages.saturating_sub(1);
            held.bytes = held.bytes.saturating_sub(bytes);
            held.messages == 0
        });
        if is_last.is_some() {
            self.catalog.holders.remove(self.catalog.destinations.get(key));
        }
        Ok(())
    }

    /// The first copy from the running number `from` on that is held for `log`.
    pub(super) fn first_held(&self, log: LogId, from: u64) -> io::Result<Option<(u64, HeldCopy)>> {
        let found = self.index.jobs.held.first([log.0, from], [log.0, u64::MAX])?;
        Ok(found.map(|([_, number], copy)| (number, copy.into_owned())))
    }

    fn held_cost(&self, copy: &HeldCopy) -> io::Result<u64> {
        Ok(counted_bytes(1, self.index.content_bytes(copy.span)?) + copy.route.bytes())
    }
}
