//! The WAL's in-memory index: the location of every entry, and a cache of recent ones.

use std::collections::VecDeque;

use super::WalEntry;

/// The location of an entry's record on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Location {
    /// The segment's number.
    pub segment: u64,
    /// Byte offset within the segment.
    pub offset: u64,
    /// The record's length in bytes.
    pub bytes: u32,
}

/// The index range of the durable log. An empty log has `base == next == floor`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Bounds {
    /// Entries below this index are purged.
    pub floor: u64,
    /// Index of the first entry.
    pub base: u64,
    /// One past the index of the last entry.
    pub next: u64,
}

impl Bounds {
    /// Adds the entry `index`.
    pub fn push(&mut self, index: u64) {
        if self.base == self.next {
            self.base = index;
        }
        self.next = index + 1;
    }

    /// Removes the entries from `next` on.
    pub fn truncate(&mut self, next: u64) {
        self.next = self.next.min(next);
        self.normalize_empty();
    }

    /// Removes the entries below `floor`.
    pub fn purge_below(&mut self, floor: u64) {
        self.floor = self.floor.max(floor);
        self.base = self.base.max(self.floor);
        self.normalize_empty();
    }

    fn normalize_empty(&mut self) {
        if self.next <= self.base {
            self.base = self.floor;
            self.next = self.floor;
        }
    }
}

#[derive(Debug)]
struct Slot {
    /// Distinguishes this entry from truncated ones with the same index.
    ticket: u64,
    /// `None` until the entry is durable. Until then it cannot be evicted.
    location: Option<Location>,
    entry: Option<WalEntry>,
}

/// Where an entry can be read from.
#[derive(Debug, Clone)]
pub enum Lookup {
    /// The cached entry.
    Memory(WalEntry),
    /// The entry's location on disk.
    Disk(Location),
}

/// All live entries, including those not yet durable.
#[derive(Debug, Default)]
pub struct Index {
    /// Entries below are purged.
    floor: u64,
    /// Index of `slots[0]`, if there is one.
    base: u64,
    slots: VecDeque<Slot>,
    /// Entries below this index have been evicted.
    cached_from: u64,
    cached_bytes: u64,
    tickets: u64,
}

impl Index {
    /// Returns the index below which entries are purged.
    pub fn floor(&self) -> u64 {
        self.floor
    }

    /// Returns the bounds. They describe the disk only if no writes are pending.
    pub fn bounds(&self) -> Bounds {
        Bounds { floor: self.floor, base: self.first().unwrap_or(self.floor), next: self.next() }
    }

    /// Returns the index of the first entry.
    pub fn first(&self) -> Option<u64> {
        (!self.slots.is_empty()).then_some(self.base)
    }

    /// Returns one past the last index, or the floor if the log is empty.
    pub fn next(&self) -> u64 {
        if self.slots.is_empty() { self.floor } else { self.base + self.slots.len() as u64 }
    }

    /// Returns whether `index` can be appended. An empty log accepts any unpurged index.
    pub fn accepts(&self, index: u64) -> bool {
        if self.slots.is_empty() { index >= self.floor } else { index == self.next() }
    }

    /// Adds an entry read from disk.
    pub fn push_durable(&mut self, index: u64, location: Location, entry: WalEntry) {
        if self.slots.is_empty() {
            self.cached_from = index;
        }
        self.cached_bytes += cache_cost(&entry);
        self.push(index, Slot { ticket: 0, location: Some(location), entry: Some(entry) });
    }

    /// Adds an entry that is not yet durable and returns its ticket.
    pub fn push_pending(&mut self, entry: WalEntry) -> u64 {
        self.tickets += 1;
        if self.slots.is_empty() {
            self.cached_from = entry.index;
        }
        self.cached_bytes += cache_cost(&entry);
        self.push(entry.index, Slot { ticket: self.tickets, location: None, entry: Some(entry) });
        self.tickets
    }

    fn push(&mut self, index: u64, slot: Slot) {
        assert!(self.accepts(index), "the caller checked the index");
        if self.slots.is_empty() {
            self.base = index;
        }
        self.slots.push_back(slot);
    }

    /// Records an entry's location, unless it has been truncated since `ticket` was issued.
    pub fn mark_durable(&mut self, index: u64, ticket: u64, location: Location) {
        if let Some(slot) = index.checked_sub(self.base).and_then(|i| self.slots.get_mut(i as usize))
            && slot.ticket == ticket
        {
            slot.location = Some(location);
        }
    }

    /// Evicts the oldest durable entries until at most `limit` bytes are cached.
    pub fn evict(&mut self, limit: u64) {
        self.evict_below(u64::MAX, limit);
    }

    /// Like [`Self::evict`], but only evicts entries below `index`.
    pub fn evict_below(&mut self, index: u64, limit: u64) {
        self.cached_from = self.cached_from.max(self.base);
        while self.cached_bytes > limit && self.cached_from < self.next().min(index) {
            let slot = &mut self.slots[(self.cached_from - self.base) as usize];
            if slot.location.is_none() {
                break;
            }
            self.cached_bytes -= slot.entry.take().as_ref().map_or(0, cache_cost);
            self.cached_from += 1;
        }
    }

    /// Returns the size of the cache in bytes.
    #[cfg(test)]
    pub fn cached_bytes(&self) -> u64 {
        self.cached_bytes
    }

    /// Removes the entries from `next` on.
    pub fn truncate(&mut self, next: u64) {
        while !self.slots.is_empty() && self.next() > next {
            self.pop_back();
        }
        // Replacement entries start out cached.
        self.cached_from = self.cached_from.min(self.next());
    }

    fn pop_back(&mut self) {
        if let Some(slot) = self.slots.pop_back() {
            self.cached_bytes -= slot.entry.as_ref().map_or(0, cache_cost);
        }
    }

    /// Removes the entries below `floor`.
    pub fn purge_below(&mut self, floor: u64) {
        self.floor = self.floor.max(floor);
        while !self.slots.is_empty() && self.base < self.floor {
            if let Some(slot) = self.slots.pop_front() {
                self.cached_bytes -= slot.entry.as_ref().map_or(0, cache_cost);
            }
            self.base += 1;
        }
    }

    /// Removes the entries that are not durable.
    pub fn discard_pending(&mut self) {
        while self.slots.back().is_some_and(|slot| slot.location.is_none()) {
            self.pop_back();
        }
    }

    /// Returns the oldest segment with a live entry, at most `current`.
    pub fn oldest_segment(&self, current: u64) -> u64 {
        self.slots.front().and_then(|slot| slot.location).map_or(current, |location| location.segment.min(current))
    }

    /// Returns the segment of the entry at `index`, if it is durable.
    pub fn segment_of(&self, index: u64) -> Option<u64> {
        Some(self.slots.get(usize::try_from(index.checked_sub(self.base)?).ok()?)?.location?.segment)
    }

    /// Returns the last entry in a segment before `segment`.
    pub fn last_before_segment(&self, segment: u64) -> Option<u64> {
        let count = self.slots.partition_point(|slot| slot.location.is_some_and(|at| at.segment < segment));
        Some(self.base + count.checked_sub(1)? as u64)
    }

    /// Looks up the entry at `index`.
    pub fn get(&self, index: u64) -> Option<Lookup> {
        let slot = self.slots.get(usize::try_from(index.checked_sub(self.base)?).ok()?)?;
        match (&slot.entry, slot.location) {
            (Some(entry), _) => Some(Lookup::Memory(entry.clone())),
            (None, Some(location)) => Some(Lookup::Disk(location)),
            (None, None) => unreachable!("an entry is in memory until it is on disk"),
        }
    }
}

fn cache_cost(entry: &WalEntry) -> u64 {
    // Include the slot and two `Bytes` handles, which dominate for small entries.
    (entry.head.len() + entry.body.len() + 128) as u64
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn entry(index: u64) -> WalEntry {
        WalEntry { index, head: Bytes::new(), body: Bytes::from(vec![index as u8; 72]) }
    }

    const LOCATION: Location = Location { segment: 3, offset: 512, bytes: 10 };

    #[test]
    fn replacement_entry_does_not_inherit_truncated_location() {
        let mut index = Index::default();
        let old = index.push_pending(entry(5));
        index.truncate(5);
        let new = index.push_pending(entry(5));
        index.mark_durable(5, old, LOCATION);
        index.evict(0);
        assert!(matches!(index.get(5), Some(Lookup::Memory(_))), "it is not on disk yet");
        index.mark_durable(5, new, LOCATION);
        index.evict(0);
        assert!(matches!(index.get(5), Some(Lookup::Disk(LOCATION))));
        assert_eq!(index.cached_bytes(), 0);
    }

    #[test]
    fn cache_evicts_only_durable_entries() {
        let mut index = Index::default();
        let tickets: Vec<u64> = (0..10).map(|i| index.push_pending(entry(i))).collect();
        for i in 0..7 {
            index.mark_durable(i, tickets[i as usize], LOCATION);
        }
        index.evict_below(4, 500);
        assert_eq!(index.cached_bytes(), 1200, "six are still needed");
        index.evict(500);
        assert_eq!(index.cached_bytes(), 600, "three are not on disk");
        index.purge_below(8);
        assert_eq!((index.first(), index.next(), index.cached_bytes()), (Some(8), 10, 400));
        index.discard_pending();
        assert_eq!((index.first(), index.next(), index.cached_bytes()), (None, 8, 0));
    }
}
