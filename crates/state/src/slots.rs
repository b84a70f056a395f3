//! Maps an inbox's offsets to pending messages.
//!
//! Messages normally sit in a dense deque, with a gap for each offset cleared out of order. When gaps dominate, the
//! messages before them move to a sparse map, so one old message cannot pin unbounded memory.

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};

/// Marks a cleared offset.
const GAP: u32 = u32::MAX;
/// Number of gaps that never triggers compaction.
const GAPS_TOLERATED: usize = 64;
/// Maximum ratio of dense slots to messages.
const SLOTS_PER_MESSAGE_MAX: usize = 4;
/// Longest run of gaps that one clear may leave in the deque. A longer run would be rescanned by every repeated ack.
const GAP_RUN_MAX: usize = 4 * GAPS_TOLERATED;

/// The pending messages of an inbox. Offsets start at 1 and are never reused.
#[derive(Debug, Default)]
pub(super) struct Slots {
    /// The offset before the first dense slot, which is never a gap.
    base: u64,
    dense: VecDeque<u32>,
    /// Number of messages in `dense`.
    dense_len: usize,
    /// Allocated when the first gap appears.
    gaps: Option<Box<Gaps>>,
}

#[derive(Debug, Default)]
struct Gaps {
    /// Messages at offsets up to `base`.
    sparse: BTreeMap<u64, u32>,
    /// Cached prefix counts. There are two, because a consumer and a peek at the tail can be millions of offsets apart.
    counted: Cell<[Counted; 2]>,
}

#[derive(Debug, Default, Clone, Copy)]
struct Counted {
    up_to: u64,
    messages: u64,
}

impl Slots {
    /// An empty map whose next offset is `offset + 1`.
    pub fn after(offset: u64) -> Self {
        Self { base: offset, ..Self::default() }
    }

    /// The last assigned offset.
    pub fn end(&self) -> u64 {
        self.base + self.dense.len() as u64
    }

    /// The highest offset up to which nothing is pending.
    pub fn ack_floor(&self) -> u64 {
        let behind = self.gaps.as_ref().and_then(|gaps| gaps.sparse.first_key_value());
        behind.map_or(self.base, |(first, _)| first - 1)
    }

    /// Number of pending messages.
    pub fn len(&self) -> u64 {
        (self.gaps.as_ref().map_or(0, |gaps| gaps.sparse.len()) + self.dense_len) as u64
    }

    /// Appends a message at the next offset.
    pub fn push(&mut self, message: u32) {
        debug_assert!(message != GAP);
        self.dense.push_back(message);
        self.dense_len += 1;
    }

    /// Skips all offsets up to `end`.
    pub fn skip_to(&mut self, end: u64) {
        let ack_gaps = end.saturating_sub(self.end());
        if self.dense_len == 0 {
            self.base = self.end() + ack_gaps;
        } else if ack_gaps <= GAPS_TOLERATED as u64 {
            self.gaps.get_or_insert_default();
            self.dense.resize(self.dense.len() + ack_gaps as usize, GAP);
        } else {
            self.move_to_sparse(self.dense.len());
            self.base = end;
        }
    }

    /// The pending message at `offset`.
    pub fn get(&self, offset: u64) -> Option<u32> {
        match offset.checked_sub(self.base + 1) {
            Some(index) => self.dense.get(usize::try_from(index).ok()?).copied().filter(|slot| *slot != GAP),
            None => self.gaps.as_ref()?.sparse.get(&offset).copied(),
        }
    }

    /// The pending messages from `offset`, in order.
    pub fn from(&self, offset: u64) -> impl Iterator<Item = (u64, u32)> {
        let behind = self.gaps.iter().flat_map(move |gaps| gaps.sparse.range(offset..));
        let behind = behind.map(|(offset, message)| (*offset, *message));
        let first = self.dense_index(offset);
        let row = self.dense.range(first..).enumerate().filter(|(_, slot)| **slot != GAP);
        behind.chain(row.map(move |(at, message)| (self.base + 1 + (first + at) as u64, *message)))
    }

    /// Number of pending messages up to and including `offset`, counted from the nearest cached result.
    pub fn count_up_to(&self, offset: u64) -> u64 {
        let offset = offset.min(self.end());
        // Range counts usually start at the ack floor. Return early so that they do not displace a cached count.
        if offset <= self.ack_floor() {
            return 0;
        }
        let Some(gaps) = self.gaps.as_ref().filter(|_| self.len() < self.end() - self.ack_floor()) else {
            return offset.saturating_sub(self.base);
        };
        let mut counted = gaps.counted.get();
        let ack_floor = self.ack_floor();
        let [first, other] = counted.map(|counted| offset.abs_diff(counted.up_to.max(ack_floor)));
        let nearer = &mut counted[usize::from(other < first)];
        let Counted { up_to, messages } = *nearer;
        let messages = if offset < up_to {
            messages - self.count_between(gaps, offset, up_to)
        } else {
            messages + self.count_between(gaps, up_to, offset)
        };
        *nearer = Counted { up_to: offset, messages };
        gaps.counted.set(counted);
        messages
    }

    /// Number of pending messages in `after + 1..=to`.
    fn count_between(&self, gaps: &Gaps, after: u64, to: u64) -> u64 {
        if after >= to {
            return 0;
        }
        let behind = gaps.sparse.range(after + 1..=to).count();
        let row = self.dense.range(self.dense_index(after + 1)..self.dense_index(to + 1));
        (behind + row.filter(|slot| **slot != GAP).count()) as u64
    }

    /// Clears the offsets `from..=to` and calls `cleared` for each message removed.
    pub fn clear(&mut self, from: u64, to: u64, mut cleared: impl FnMut(u64, u32)) {
        let indexes = self.dense_index(from)..self.dense_index(to.saturating_add(1));
        if indexes.start > 0 && !indexes.is_empty() {
            self.gaps.get_or_insert_default();
        }
        let is_long = indexes.start > 0 && indexes.len() > GAP_RUN_MAX;
        let Self { base, dense: row, dense_len: in_row, gaps } = self;
        let mut counted = gaps.as_ref().map(|gaps| gaps.counted.get()).unwrap_or_default();
        let mut clear = |offset: u64, message: u32| {
            for counted in &mut counted {
                counted.messages -= u64::from(offset <= counted.up_to);
            }
            cleared(offset, message);
        };
        if let Some(gaps) = gaps
            && from <= to.min(*base)
        {
            gaps.sparse.extract_if(from..=to, |_, _| true).for_each(|(offset, message)| clear(offset, message));
        }
        for index in indexes {
            let message = std::mem::replace(&mut row[index], GAP);
            if message != GAP {
                *in_row -= 1;
                clear(*base + 1 + index as u64, message);
            }
        }
        if let Some(gaps) = gaps {
            gaps.counted.set(counted);
        }
        self.trim();
        if is_long {
            self.move_to_sparse(self.dense_index(to.saturating_add(1)));
        }
        if self.dense.len() > self.dense_len * SLOTS_PER_MESSAGE_MAX + GAPS_TOLERATED {
            let ack_gaps = self.dense.len() - self.dense_len;
            let mut passed = 0;
            let sparse = self.dense.iter().take_while(|slot| {
                passed += usize::from(**slot == GAP);
                passed <= ack_gaps / 2
            });
            let sparse = sparse.count();
            self.move_to_sparse(sparse);
        }
        if self.dense.capacity() > 4096 && self.dense.len() < self.dense.capacity() / 8 {
            self.dense.shrink_to(self.dense.len() * 2);
        }
    }

    /// Moves the leading dense slots into the sparse map.
    fn move_to_sparse(&mut self, indexes: usize) {
        let behind = &mut self.gaps.get_or_insert_default().sparse;
        for message in self.dense.drain(..indexes) {
            self.base += 1;
            if message != GAP {
                self.dense_len -= 1;
                behind.insert(self.base, message);
            }
        }
        self.trim();
    }

    /// Drops leading gaps.
    fn trim(&mut self) {
        while self.dense.front() == Some(&GAP) {
            self.dense.pop_front();
            self.base += 1;
        }
    }

    /// The dense index of `offset`, clamped to the deque's bounds.
    fn dense_index(&self, offset: u64) -> usize {
        offset.saturating_sub(self.base + 1).min(self.dense.len() as u64) as usize
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn gaps_behind_a_pending_message_are_compacted() {
        let mut slots = Slots::default();
        slots.push(7);
        for offset in 2..=1_000_000 {
            slots.push(1);
            if offset > 300 {
                slots.clear(offset - 299, offset - 299, |_, _| {});
            }
        }
        assert_eq!((slots.ack_floor(), slots.end(), slots.len()), (0, 1_000_000, 300));
        assert!(slots.dense.len() < 2000, "{}", slots.dense.len());
        assert_eq!(slots.get(1), Some(7));
    }

    #[test]
    fn long_gap_is_scanned_once() {
        let mut slots = Slots::default();
        (0..10_000).for_each(|_| slots.push(1));
        for _ in 0..2 {
            slots.clear(2, 6000, |_, _| {});
            assert_eq!((slots.dense.len(), slots.len(), slots.ack_floor()), (4000, 4001, 0));
            assert_eq!((slots.count_up_to(6001), slots.get(1), slots.from(2).next()), (2, Some(1), Some((6001, 1))));
        }
    }

    /// The sparse map is slower, so it must stay empty while there are few gaps.
    #[test]
    fn fifo_use_stays_dense() {
        let mut slots = Slots::default();
        for _ in 0..10_000 {
            slots.push(1);
        }
        for offset in (1..=10_000).step_by(3) {
            slots.clear(offset + 1, offset + 1, |_, _| {});
            slots.clear(offset, offset, |_, _| {});
        }
        assert!(slots.gaps.is_none_or(|gaps| gaps.sparse.is_empty()));
    }

    #[test]
    fn head_and_tail_counts_are_cached_separately() {
        let mut slots = Slots::default();
        (0..10_000).for_each(|_| slots.push(1));
        slots.clear(5, 5, |_, _| {});
        for step in 0..3 {
            assert_eq!(slots.count_up_to(9000 + step), 8999 + step);
            assert_eq!(slots.count_up_to(100 + step), 99 + step);
        }
        let counted = slots.gaps.expect("there is a gap").counted.get();
        assert_eq!(counted.map(|counted| counted.up_to), [9002, 102]);
    }

    #[derive(Debug, Clone)]
    enum Step {
        Push,
        Skip(u64),
        Clear(u64, u64),
        Count(u64),
    }

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        let step = prop_oneof![
            8 => Just(Step::Push),
            1 => (0..200u64).prop_map(Step::Skip),
            4 => (0..400u64, 0..20u64).prop_map(|(from, more)| Step::Clear(from, from + more)),
            1 => (0..400u64).prop_map(|from| Step::Clear(from, u64::MAX)),
            4 => (0..500u64).prop_map(Step::Count),
        ];
        prop::collection::vec(step, 0..600)
    }

    proptest! {
        #[test]
        fn slots_behave_like_a_map(steps in steps()) {
            let mut slots = Slots::default();
            let (mut existing, mut end) = (BTreeMap::new(), 0);
            for (step_index, step) in steps.into_iter().enumerate() {
                match step {
                    Step::Push => {
                        end += 1;
                        slots.push(step_index as u32);
                        existing.insert(end, step_index as u32);
                    }
                    Step::Skip(ack_gaps) => {
                        end += ack_gaps;
                        slots.skip_to(end);
                    }
                    Step::Clear(from, to) => {
                        let mut cleared = Vec::new();
                        slots.clear(from, to, |offset, message| cleared.push((offset, message)));
                        prop_assert_eq!(cleared, existing.extract_if(from..=to, |_, _| true).collect::<Vec<_>>());
                    }
                    Step::Count(to) => prop_assert_eq!(slots.count_up_to(to), existing.range(..=to).count() as u64),
                }
                prop_assert_eq!(slots.end(), end);
                prop_assert_eq!(slots.len(), existing.len() as u64);
                prop_assert_eq!(slots.ack_floor(), existing.first_key_value().map_or(end, |(first, _)| first - 1));
                prop_assert!(slots.dense.front() != Some(&GAP));
            }
            for from in [0, 1, 50, end / 2, end, end + 1] {
                let found: Vec<_> = slots.from(from).collect();
                prop_assert_eq!(found, existing.range(from..).map(|(p, m)| (*p, *m)).collect::<Vec<_>>());
                prop_assert_eq!(slots.get(from), existing.get(&from).copied());
            }
        }
    }
}
