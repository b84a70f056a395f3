//! Annotations: what a log records about one of its messages, and the chains of messages with the same key.
//!
//! Only a message that has a key, a group or a history, or is late, is annotated, so other messages cost nothing here.
//!
//! The messages of one key form a doubly linked list in offset order. In a queue, only the first of them can be leased.
//! Every change is a constant number of lookups, so a blocked key costs other keys nothing, however long its chain is.

use std::io;

use restante_proto::queue::History;

use super::work::Logs;
use crate::index::annotations::{Annotated, Annotation, ChainEnd, KeyHash, KeyLink, Slot, chain_key};
use crate::index::log::Located;

impl Logs<'_> {
    /// Changes the errors in a message's history, and charges a queue for them.
    pub(super) fn change_errors(&mut self, key: u32, offset: u64, change: impl FnOnce(&mut History)) -> io::Result<()> {
        self.history_mut(key, offset)?;
        self.change_annotation(key, offset, |annotation| change(annotation.history.get_or_insert_default()))
    }

    /// Changes an annotation, and charges a queue for its errors and attempts.
    pub(super) fn change_annotation(
        &mut self,
        key: u32,
        offset: u64,
        change: impl FnOnce(&mut Annotation),
    ) -> io::Result<()> {
        let annotation = self.annotate(key, offset)?;
        let before = annotation.error_bytes();
        change(annotation);
        let after = self.annotate(key, offset)?.error_bytes();
        if let Some(queue) = &mut self.catalog.destination_mut(key).details_mut().queue {
            queue.error_bytes = queue.error_bytes.saturating_add(after).saturating_sub(before);
        }
        Ok(())
    }

    /// Returns a message's history, which is added if it has none.
    pub(super) fn history_mut(&mut self, key: u32, offset: u64) -> io::Result<&mut History> {
        let annotated = &mut self.catalog.destination_mut(key).details_mut().annotated;
        annotated.last_history = annotated.last_history.max(offset);
        Ok(self.annotate(key, offset)?.history.get_or_insert_default())
    }

    /// Adds a message that was just appended to the chain of its key. Returns the offset of its predecessor, or 0.
    pub(super) fn link(&mut self, key: u32, offset: u64, hash: KeyHash, priority: u8) -> io::Result<u64> {
        let log = self.catalog.destinations.get(key).log_id();
        let previous = match self.index.chains.get_mut(chain_key(log, hash))? {
            Some(ChainEnd(last)) => std::mem::replace(last, offset),
            None => {
                self.index.chains.insert(chain_key(log, hash), ChainEnd(offset));
                0
            }
        };
        if previous != 0 {
            self.index.link_mut(log, previous)?.next = offset;
        }
        let link = Some(KeyLink { hash, previous, next: 0, priority });
        if offset <= self.catalog.destinations.get(key).details().annotated.last {
            self.annotate(key, offset)?.link = link;
        } else {
            self.insert_annotation(key, offset, Annotation { link, ..Annotation::default() });
        }
        Ok(previous)
    }

    /// Removes the annotations of messages that have left their log. In a queue, that releases their keys and slots. Returns
    /// the number of missed messages that they were to report.
    #[inline]
    pub(super) fn remove_annotations(&mut self, key: u32, removed: &Located) -> io::Result<u64> {
        let destination = self.catalog.destinations.get(key);
        let log = destination.log_id();
        let last = removed.last().min(destination.details().annotated.last);
        let mut missed = 0u64;
        for offset in removed.first..=last {
            let Some(annotation) = self.index.remove_annotation(log, offset)? else { continue };
            missed = missed.saturating_add(annotation.history.as_ref().map_or(0, |history| history.missed));
            let details = self.catalog.destination_mut(key).details_mut();
            details.retrying = details.retrying.saturating_sub(annotation.retry_at.is_some().into());
            details.annotated.count = details.annotated.count.saturating_sub(1);
            if details.annotated.count == 0 {
                details.annotated = Annotated::default();
            }
            let Some(queue) = &mut details.queue else { continue };
            queue.error_bytes = queue.error_bytes.saturating_sub(annotation.error_bytes());
            if let Some((origin, bytes)) = annotation.charge
                && let Some((count @ 2.., size)) = queue.dead_letters_from.remove(&origin)
            {
                queue.dead_letters_from.insert(origin, (count - 1, size.saturating_sub(bytes)));
            }
            queue.blocked = queue.blocked.saturating_sub(annotation.slot.blocks().into());
            queue.paused_jobs = queue.paused_jobs.saturating_sub((annotation.slot == Slot::Paused).into());
            if annotation.slot == Slot::Held {
                self.pass_slot(key, annotation.group)?;
            }
            if let Some(KeyLink { previous, next, .. }) = annotation.link {
                let queue = self.catalog.queue_mut(key)?;
                queue.blocked = queue.blocked.saturating_sub((previous != 0 || next != 0).into());
                if previous == 0 && next != 0 {
                    let priority = self.index.link_mut(log, next)?.priority;
                    self.make_ready(key, priority, next..next + 1)?;
                }
            }
        }
        Ok(missed)
    }
}
