//! Queues: logs whose messages are leased to competing consumers.
//!
//! Each message in a queue's log is in exactly one state:
//!
//! | state | recorded in |
//! |---|---|
//! | ready | the ready set of its priority |
//! | leased | one of the consumers |
//! | blocked | its annotation, which links it to an earlier message with the same key |
//! | retrying | its annotation, and a timer |
//!
//! Nothing but the end of its lease removes a leased message. Otherwise the next message with its key could start while
//! the consumer is still working on it.

use std::io;
use std::ops::Range;

use super::work::Logs;
use crate::catalog::destination::Destination;
use crate::catalog::queues::not_a_queue;
use crate::index::log::Located;
use crate::index::ready::ReadySet;
use crate::index::store::inconsistent;

impl Logs<'_> {
    pub(super) fn ready_set(&mut self, key: u32, priority: u8) -> io::Result<ReadySet<'_>> {
        self.catalog.touch_destination(key);
        let destination = self.catalog.destinations.get_mut(key);
        let prefix = [destination.log_id().0, priority.into()];
        let queue = destination.details_mut().queue.as_mut().ok_or_else(not_a_queue)?;
        let own =
            queue.ready.get_mut(usize::from(priority)).ok_or_else(|| inconsistent("a priority is out of range"))?;
        Ok(ReadySet { own, table: &mut self.index.ready, prefix })
    }

    /// Lets a queue lease messages that are in no other state.
    pub(super) fn make_ready(&mut self, key: u32, priority: u8, offsets: Range<u64>) -> io::Result<()> {
        self.ready_set(key, priority)?.insert(offsets);
        self.review_later(key);
        Ok(())
    }

    /// Like [`crate::index::log::Log::first`], but skips leased messages.
    pub(crate) fn first_unleased(&self, key: u32, mut from: u64, to: u64) -> io::Result<Option<Located>> {
        let destination = self.catalog.destinations.get(key);
        while let Some(found) = destination.inbox.log.first(&self.index.spans, from, to)? {
            let offsets = found.offsets();
            match destination.queue().and_then(|queue| queue.leased.overlapping(&offsets).next()) {
                None => return Ok(Some(found)),
                Some(leased) if leased.start > found.first => return Ok(found.clamp(0, leased.start - 1)),
                Some(leased) => from = leased.end,
            }
        }
        Ok(None)
    }

    /// The oldest messages that are not leased. While an older one is leased, the log's floor stays below it, so the
    /// search resumes where the last one ended instead of passing over the removed messages again.
    pub(crate) fn oldest_unleased(&mut self, key: u32) -> io::Result<Option<Located>> {
        let from = self.catalog.destinations.get(key).queue().map_or(0, |queue| queue.unleased_from);
        let found = self.first_unleased(key, from, u64::MAX)?;
        let Destination { inbox, details, .. } = self.catalog.destinations.get_mut(key);
        if let Some(queue) = details.as_mut().and_then(|details| details.queue.as_mut()) {
            queue.unleased_from = found.as_ref().map_or(inbox.end() + 1, |found| found.first);
        }
        Ok(found)
    }

    /// Prepares the removal of the first messages of `found`, which are not leased, and returns those messages.
    ///
    /// Annotated messages of a queue are taken one at a time, because removing one can make the next one ready.
    pub(crate) fn unready(&mut self, key: u32, mut found: Located) -> io::Result<Located> {
        let destination = self.catalog.destinations.get(key);
        if destination.queue().is_none() {
            return Ok(found);
        }
        if found.first <= destination.details().annotated.last {
            found = found.head();
            let annotation = destination.annotation(self.index, found.first)?;
            if annotation.is_some_and(|annotation| annotation.is_blocked() || annotation.retry_at.is_some()) {
                return Ok(found);
            }
        }
        let priority = self.index.run_of(&found)?.priority();
        self.ready_set(key, priority)?.remove(found.offsets())?;
        Ok(found)
    }

    /// The message at an offset that must be pending.
    pub(crate) fn message_at(&self, key: u32, offset: u64) -> io::Result<Located> {
        let found = self.catalog.destinations.get(key).inbox.log.first(&self.index.spans, offset, offset)?;
        found.ok_or_else(|| inconsistent("a message is missing"))
    }
}
