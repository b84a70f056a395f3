//! Which message waits at which position of an inbox.
//!
//! Most inboxes are a queue: what waits stands close together, behind everything that was acknowledged. So it is kept in a row, with
//! a hole for each position that was cleared out of turn. A message that waits for long while others come, expire or are
//! acknowledged behind it would keep their holes for as long; where they become too many, those before them are kept apart.

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};

/// No message: the position was cleared.
const HOLE: u32 = u32::MAX;
/// So many holes are no matter.
const FEW: usize = 64;
/// The row has at most so many places for each message in it.
const SPARSE: usize = 4;
/// What is cleared at once leaves a gap of at most so many places in the row. A longer one would be passed again each
/// time that somebody repeats his acknowledgement, or looks for what is behind it.
const LONG: usize = 4 * FEW;

/// See the module. Positions are counted from 1, and each is given once.
#[derive(Debug, Default)]
pub(super) struct Slots {
    /// The row begins after this position. If it has anything, then with a message.
    base: u64,
    row: VecDeque<u32>,
    /// Messages in the row.
    in_row: usize,
    /// Only where there is or was a hole.
    gaps: Option<Box<Gaps>>,
}

#[derive(Debug, Default)]
struct Gaps {
    /// The messages that were left behind, all of them before the row.
    behind: BTreeMap<u64, u32>,
    /// How many messages wait up to a position: whoever reads asks for one after the other. There are two, since
    /// somebody else may follow what comes at the other end, with millions between them.
    counted: Cell<[Counted; 2]>,
}

#[derive(Debug, Default, Clone, Copy)]
struct Counted {
    up_to: u64,
    messages: u64,
}

impl Slots {
    /// None, after a position.
    pub fn after(position: u64) -> Self {
        Self { base: position, ..Self::default() }
    }

    /// The last position that was given.
    pub fn end(&self) -> u64 {
        self.base + self.row.len() as u64
    }

    /// Nothing waits up to here, and something does at the next position, if there is one.
    pub fn floor(&self) -> u64 {
        let behind = self.gaps.as_ref().and_then(|gaps| gaps.behind.first_key_value());
        behind.map_or(self.base, |(first, _)| first - 1)
    }

    /// How many messages wait.
    pub fn len(&self) -> u64 {
        (self.gaps.as_ref().map_or(0, |gaps| gaps.behind.len()) + self.in_row) as u64
    }

    /// Puts a message at the next position.
    pub fn push(&mut self, message: u32) {
        debug_assert!(message != HOLE);
        self.row.push_back(message);
        self.in_row += 1;
    }

    /// Gives all positions up to `end` to nobody.
    pub fn skip_to(&mut self, end: u64) {
        let holes = end.saturating_sub(self.end());
        if self.in_row == 0 {
            self.base = self.end() + holes;
        } else if holes <= FEW as u64 {
            self.gaps.get_or_insert_default();
            self.row.resize(self.row.len() + holes as usize, HOLE);
        } else {
            self.leave_behind(self.row.len());
            self.base = end;
        }
    }

    /// The message that waits at a position.
    pub fn get(&self, position: u64) -> Option<u32> {
        match position.checked_sub(self.base + 1) {
            Some(place) => self.row.get(usize::try_from(place).ok()?).copied().filter(|slot| *slot != HOLE),
            None => self.gaps.as_ref()?.behind.get(&position).copied(),
        }
    }

    /// The messages from a position on, with theirs, ascending.
    pub fn from(&self, position: u64) -> impl Iterator<Item = (u64, u32)> {
        let behind = self.gaps.iter().flat_map(move |gaps| gaps.behind.range(position..));
        let behind = behind.map(|(position, message)| (*position, *message));
        let first = self.place(position);
        let row = self.row.range(first..).enumerate().filter(|(_, slot)| **slot != HOLE);
        behind.chain(row.map(move |(at, message)| (self.base + 1 + (first + at) as u64, *message)))
    }

    /// How many messages wait up to a position, that one included. What was counted before is not counted again.
    pub fn count_up_to(&self, position: u64) -> u64 {
        let position = position.min(self.end());
        // Who asks for a part asks for what is before it last, which is mostly nothing: the count of the rest is to stay.
        if position <= self.floor() {
            return 0;
        }
        let Some(gaps) = self.gaps.as_ref().filter(|_| self.len() < self.end() - self.floor()) else {
            return position.saturating_sub(self.base);
        };
        let mut counted = gaps.counted.get();
        let floor = self.floor();
        let [first, other] = counted.map(|counted| position.abs_diff(counted.up_to.max(floor)));
        let nearer = &mut counted[usize::from(other < first)];
        let Counted { up_to, messages } = *nearer;
        let messages = if position < up_to {
            messages - self.count_between(gaps, position, up_to)
        } else {
            messages + self.count_between(gaps, up_to, position)
        };
        *nearer = Counted { up_to: position, messages };
        gaps.counted.set(counted);
        messages
    }

    /// Those behind `after`, up to `to`.
    fn count_between(&self, gaps: &Gaps, after: u64, to: u64) -> u64 {
        if after >= to {
            return 0;
        }
        let behind = gaps.behind.range(after + 1..=to).count();
        let row = self.row.range(self.place(after + 1)..self.place(to + 1));
        (behind + row.filter(|slot| **slot != HOLE).count()) as u64
    }

    /// Clears positions, both ends included, and shows the messages that waited there.
    pub fn clear(&mut self, from: u64, to: u64, mut cleared: impl FnMut(u64, u32)) {
        let places = self.place(from)..self.place(to.saturating_add(1));
        if places.start > 0 && !places.is_empty() {
            self.gaps.get_or_insert_default();
        }
        let is_long = places.start > 0 && places.len() > LONG;
        let Self { base, row, in_row, gaps } = self;
        let mut counted = gaps.as_ref().map(|gaps| gaps.counted.get()).unwrap_or_default();
        let mut clear = |position: u64, message: u32| {
            for counted in &mut counted {
                counted.messages -= u64::from(position <= counted.up_to);
            }
            cleared(position, message);
        };
        if let Some(gaps) = gaps
            && from <= to.min(*base)
        {
            gaps.behind.extract_if(from..=to, |_, _| true).for_each(|(position, message)| clear(position, message));
        }
        for place in places {
            let message = std::mem::replace(&mut row[place], HOLE);
            if message != HOLE {
                *in_row -= 1;
                clear(*base + 1 + place as u64, message);
            }
        }
        if let Some(gaps) = gaps {
            gaps.counted.set(counted);
        }
        self.trim();
        if is_long {
            self.leave_behind(self.place(to.saturating_add(1)));
        }
        if self.row.len() > self.in_row * SPARSE + FEW {
            let holes = self.row.len() - self.in_row;
            let mut passed = 0;
            let sparse = self.row.iter().take_while(|slot| {
                passed += usize::from(**slot == HOLE);
                passed <= holes / 2
            });
            let sparse = sparse.count();
            self.leave_behind(sparse);
        }
        if self.row.capacity() > 4096 && self.row.len() < self.row.capacity() / 8 {
            self.row.shrink_to(self.row.len() * 2);
        }
    }

    /// Takes the first places out of the row, and keeps their messages apart.
    fn leave_behind(&mut self, places: usize) {
        let behind = &mut self.gaps.get_or_insert_default().behind;
        for message in self.row.drain(..places) {
            self.base += 1;
            if message != HOLE {
                self.in_row -= 1;
                behind.insert(self.base, message);
            }
        }
        self.trim();
    }

    /// The row begins with a message.
    fn trim(&mut self) {
        while self.row.front() == Some(&HOLE) {
            self.row.pop_front();
            self.base += 1;
        }
    }

    /// The place in the row of a position, or the one that is nearest to it.
    fn place(&self, position: u64) -> usize {
        position.saturating_sub(self.base + 1).min(self.row.len() as u64) as usize
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn what_expires_behind_a_message_that_waits_leaves_nothing() {
        let mut slots = Slots::default();
        slots.push(7);
        for position in 2..=1_000_000 {
            slots.push(1);
            if position > 300 {
                slots.clear(position - 299, position - 299, |_, _| {});
            }
        }
        assert_eq!((slots.floor(), slots.end(), slots.len()), (0, 1_000_000, 300));
        assert!(slots.row.len() < 2000, "{}", slots.row.len());
        assert_eq!(slots.get(1), Some(7));
    }

    #[test]
    fn a_long_gap_is_passed_once() {
        let mut slots = Slots::default();
        (0..10_000).for_each(|_| slots.push(1));
        for _ in 0..2 {
            slots.clear(2, 6000, |_, _| {});
            assert_eq!((slots.row.len(), slots.len(), slots.floor()), (4000, 4001, 0));
            assert_eq!((slots.count_up_to(6001), slots.get(1), slots.from(2).next()), (2, Some(1), Some((6001, 1))));
        }
    }

    /// As long as the row is dense, nothing is kept apart: that costs more.
    #[test]
    fn a_queue_stays_in_its_row() {
        let mut slots = Slots::default();
        for _ in 0..10_000 {
            slots.push(1);
        }
        for position in (1..=10_000).step_by(3) {
            slots.clear(position + 1, position + 1, |_, _| {});
            slots.clear(position, position, |_, _| {});
        }
        assert!(slots.gaps.is_none_or(|gaps| gaps.behind.is_empty()));
    }

    #[test]
    fn who_reads_and_who_follows_what_comes_do_not_count_each_others_way() {
        let mut slots = Slots::default();
        (0..10_000).for_each(|_| slots.push(1));
        slots.clear(5, 5, |_, _| {});
        for step in 0..3 {
            assert_eq!(slots.count_up_to(9000 + step), 8999 + step);
            assert_eq!(slots.count_up_to(100 + step), 99 + step);
        }
        let counted = slots.gaps.expect("there is a hole").counted.get();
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
        fn they_are_a_map_from_positions_to_messages(steps in steps()) {
            let mut slots = Slots::default();
            let (mut known, mut end) = (BTreeMap::new(), 0);
            for (number, step) in steps.into_iter().enumerate() {
                match step {
                    Step::Push => {
                        end += 1;
                        slots.push(number as u32);
                        known.insert(end, number as u32);
                    }
                    Step::Skip(holes) => {
                        end += holes;
                        slots.skip_to(end);
                    }
                    Step::Clear(from, to) => {
                        let mut cleared = Vec::new();
                        slots.clear(from, to, |position, message| cleared.push((position, message)));
                        prop_assert_eq!(cleared, known.extract_if(from..=to, |_, _| true).collect::<Vec<_>>());
                    }
                    Step::Count(to) => prop_assert_eq!(slots.count_up_to(to), known.range(..=to).count() as u64),
                }
                prop_assert_eq!(slots.end(), end);
                prop_assert_eq!(slots.len(), known.len() as u64);
                prop_assert_eq!(slots.floor(), known.first_key_value().map_or(end, |(first, _)| first - 1));
                prop_assert!(slots.row.front() != Some(&HOLE));
            }
            for from in [0, 1, 50, end / 2, end, end + 1] {
                let found: Vec<_> = slots.from(from).collect();
                prop_assert_eq!(found, known.range(from..).map(|(p, m)| (*p, *m)).collect::<Vec<_>>());
                prop_assert_eq!(slots.get(from), known.get(&from).copied());
            }
        }
    }
}
