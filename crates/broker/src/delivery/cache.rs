//! A cache for what was recently read of the runs in the checkpoint.
//!
//! A consumer may take a run a few messages at a time, and the recipients of a fan-out all read the same one.

use std::sync::Arc;

use bytes::Bytes;
use restante_proto::MessageId;
use restante_storage::PageChecksums;
use rustc_hash::FxHashMap;

/// Estimated memory of an entry besides its value, in bytes.
const ENTRY_BYTES: usize = 128;

/// What is cached for a run. It is cheap to clone.
pub(super) trait Cached: Clone {
    fn memory_bytes(&self) -> usize;
}

/// The contents of a run. They must not be part of a larger buffer.
impl Cached for Bytes {
    fn memory_bytes(&self) -> usize {
        self.len()
    }
}

impl Cached for Arc<PageChecksums> {
    fn memory_bytes(&self) -> usize {
        PageChecksums::memory_bytes(self)
    }
}

/// Holds two generations of runs, each of at most half the capacity. A run that is used moves to the newer one.
#[derive(Debug)]
pub(super) struct RunCache<T> {
    generation_bytes_max: usize,
    newer: FxHashMap<MessageId, T>,
    /// Total size of the runs that were added to `newer`.
    newer_bytes: usize,
    older: FxHashMap<MessageId, T>,
}

impl<T: Cached> RunCache<T> {
    pub fn new(capacity_bytes: usize) -> Self {
        let (newer, older) = Default::default();
        Self { generation_bytes_max: capacity_bytes / 2, newer, newer_bytes: 0, older }
    }

    pub fn get(&mut self, run: MessageId) -> Option<T> {
        if let Some(value) = self.newer.get(&run) {
            return Some(value.clone());
        }
        let value = self.older.remove(&run)?;
        self.insert(run, value.clone());
        Some(value)
    }

    /// Adds a run unless it is too large.
    pub fn insert(&mut self, run: MessageId, value: T) {
        let bytes = value.memory_bytes() + ENTRY_BYTES;
        if bytes > self.generation_bytes_max {
            return;
        }
        if self.newer_bytes + bytes > self.generation_bytes_max {
            self.evict_unused();
        }
        if self.newer.insert(run, value).is_none() {
            self.newer_bytes += bytes;
        }
    }

    pub fn remove(&mut self, run: MessageId) {
        if let Some(value) = self.newer.remove(&run) {
            self.newer_bytes -= value.memory_bytes() + ENTRY_BYTES;
        }
        self.older.remove(&run);
    }

    /// Evicts the runs that were not used since the previous eviction.
    pub fn evict_unused(&mut self) {
        self.older = std::mem::take(&mut self.newer);
        self.newer_bytes = 0;
    }
}

#[cfg(test)]
mod tests {
    use restante_proto::Id;

    use super::*;

    fn cached_bytes(cache: &RunCache<Bytes>) -> usize {
        cache.newer.values().chain(cache.older.values()).map(|contents| contents.len() + ENTRY_BYTES).sum()
    }

    #[test]
    fn cache_keeps_the_run_in_use_within_its_capacity_and_empties_when_idle() {
        let mut cache = RunCache::<Bytes>::new(10_000);
        cache.insert(Id(0), vec![0; 1000].into());
        for run in 1..100 {
            cache.insert(Id(run), vec![0; 1000].into());
            assert!(cache.get(Id(0)).is_some() && cached_bytes(&cache) <= 10_000, "run {run}");
        }
        cache.insert(Id(100), vec![0; 5000].into());
        assert_eq!(cache.get(Id(100)), None, "it exceeds a generation");
        (0..2).for_each(|_| cache.evict_unused());
        assert_eq!(cached_bytes(&cache), 0);
    }
}
