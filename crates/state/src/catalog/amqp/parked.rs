//! The index of the queues whose dead letters wait, and of the targets that they wait for.
//!
//! A waiting dead letter has no timer. Whatever may end its wait **wakes** the queue, which is then examined at the end of the entry.

use std::collections::BTreeSet;

use super::declared::Declared;
use crate::index::log::LogId;

/// Derived from the [`Declared`] of each queue.
#[derive(Debug, Default)]
pub(crate) struct WaitingLetters {
    /// The queues that have dead letters to route.
    unrouted: BTreeSet<LogId>,
    /// The target and the source of each lane.
    lanes: BTreeSet<(LogId, LogId)>,
    /// The queues that the current entry has woken.
    woken: BTreeSet<LogId>,
    /// Whether the current entry has woken all of them.
    is_all_woken: bool,
}

impl WaitingLetters {
    /// Adds a queue from a checkpoint.
    pub fn insert(&mut self, source: LogId, declared: &Declared) {
        self.set_unrouted(source, declared.waiting_dead_letters > 0);
        self.lanes.extend(declared.parked.keys().map(|target| (*target, source)));
    }

    /// Removes a queue that is deleted.
    pub fn remove(&mut self, source: LogId, declared: &Declared) {
        self.set_unrouted(source, false);
        declared.parked.keys().for_each(|target| self.set_lane(*target, source, false));
    }

    pub fn set_unrouted(&mut self, source: LogId, has_any: bool) {
        if !has_any {
            self.unrouted.remove(&source);
        } else if self.unrouted.insert(source) {
            self.woken.insert(source);
        }
    }

    pub fn set_lane(&mut self, target: LogId, source: LogId, exists: bool) {
        _ = if exists { self.lanes.insert((target, source)) } else { self.lanes.remove(&(target, source)) };
    }

    /// The queues that have parked dead letters for `target`.
    pub fn sources_of(&self, target: LogId) -> impl Iterator<Item = LogId> {
        self.lanes.range((target, LogId(0))..=(target, LogId(u64::MAX))).map(|(_, source)| *source)
    }

    /// Notes that a destination has changed, and so may have room.
    #[inline]
    pub fn wake(&mut self, target: LogId) {
        if !self.lanes.is_empty() && self.sources_of(target).next().is_some() {
            self.woken.insert(target);
        }
    }

    /// Notes that `target` is deleted.
    pub fn wake_sources_of(&mut self, target: LogId) {
        let sources = Vec::from_iter(self.sources_of(target));
        self.woken.extend(sources);
    }

    /// Notes that a permission, the owners of a route or a quota of the cluster have changed.
    pub fn wake_all(&mut self) {
        self.is_all_woken = true;
    }

    /// Takes the queues that were woken since the last call.
    pub fn take_woken(&mut self) -> BTreeSet<LogId> {
        let mut woken = std::mem::take(&mut self.woken);
        if std::mem::take(&mut self.is_all_woken) {
            woken.extend(self.lanes.iter().map(|(target, _)| *target).chain(self.unrouted.iter().copied()));
        }
        woken
    }
}
