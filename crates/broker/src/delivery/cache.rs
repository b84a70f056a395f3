//! A cache of the runs that were recently read from the checkpoint.
//!
//! A run is read as a whole, but a consumer may take it a few messages at a time, and the recipients of a fan-out all
//! read the same one.

use bytes::Bytes;
use restante_proto::MessageId;
use rustc_hash::FxHashMap;

/// Estimated memory of a cached run besides its contents, in bytes.
const ENTRY_BYTES: usize = 128;

/// Holds two generations of runs, each of at most half the capacity. A run that is used moves to the newer one.
#[derive(Debug, Default)]
pub(super) struct RunCache {
    generation_bytes_max: usize,
    newer: FxHashMap<MessageId, Bytes>,
    /// Total size of the runs that were added to `newer`.
    newer_bytes: usize,
    older: FxHashMap<MessageId, Bytes>,
}

impl RunCache {
    pub fn new(capacity_bytes: usize) -> Self {
        Self { generation_bytes_max: capacity_bytes / 2, ..Self::default() }
    }

    pub fn get(&mut self, run: MessageId) -> Option<Bytes> {
        if let Some(contents) = self.newer.get(&run) {
            return Some(contents.clone());
        }
        let contents = self.older.remove(&run)?;
        self.insert(run, contents.clone());
        Some(contents)
    }

    /// Adds a run unless it is too large. `contents` must not be part of a larger buffer.
    pub fn insert(&mut self, run: MessageId, contents: Bytes) {
        let bytes = contents.len() + ENTRY_BYTES;
        if bytes > self.generation_bytes_max {
            return;
        }
        if self.newer_bytes + bytes > self.generation_bytes_max {
            self.evict_unused();
        }
        if self.newer.insert(run, contents).is_none() {
            self.newer_bytes += bytes;
        }
    }

    pub fn remove(&mut self, run: MessageId) {
        if let Some(contents) = self.newer.remove(&run) {
            self.newer_bytes -= contents.len() + ENTRY_BYTES;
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

    fn cached_bytes(cache: &RunCache) -> usize {
        cache.newer.values().chain(cache.older.values()).map(|contents| contents.len() + ENTRY_BYTES).sum()
    }

    #[test]
    fn cache_keeps_the_run_in_use_within_its_capacity_and_empties_when_idle() {
        let mut cache = RunCache::new(10_000);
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
