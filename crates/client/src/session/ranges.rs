//! A set of offsets stored as ranges.

use std::collections::BTreeMap;

/// Inclusive ranges that neither overlap nor touch, as a map from start to end.
#[derive(Debug, Clone, Default)]
pub(super) struct Ranges(BTreeMap<u64, u64>);

impl Ranges {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn contains(&self, offset: u64) -> bool {
        self.0.range(..=offset).next_back().is_some_and(|(_, end)| *end >= offset)
    }

    /// Adds `low..=high`, merging it with overlapping and adjacent ranges.
    pub(super) fn insert(&mut self, mut low: u64, mut high: u64) {
        while let Some((&start, &end)) = self.0.range(..=high.saturating_add(1)).next_back() {
            if end.saturating_add(1) < low {
                break;
            }
            low = low.min(start);
            high = high.max(end);
            self.0.remove(&start);
        }
        self.0.insert(low, high);
    }

    /// Removes `low..=high`, splitting the ranges that reach beyond it.
    pub(super) fn remove(&mut self, low: u64, high: u64) {
        while let Some((&start, &end)) = self.0.range(..=high).next_back().filter(|(_, end)| **end >= low) {
            if start < low {
                self.0.insert(start, low - 1);
            } else {
                self.0.remove(&start);
            }
            if end > high {
                self.0.insert(high + 1, end);
            }
        }
    }

    /// The ranges in ascending order.
    pub(super) fn iter(&self) -> impl Iterator<Item = (u64, u64)> {
        self.0.iter().map(|(&low, &high)| (low, high))
    }

    /// Removes all offsets up to and including `offset`.
    pub(super) fn remove_up_to(&mut self, offset: u64) {
        while let Some((&start, &end)) = self.0.first_key_value() {
            if start > offset {
                break;
            }
            self.0.remove(&start);
            if end > offset {
                self.0.insert(offset + 1, end);
            }
        }
    }

    /// Removes the range that begins at `start`, if any, and returns its end.
    pub(super) fn take_at(&mut self, start: u64) -> Option<u64> {
        self.0.remove(&start)
    }

    /// Removes and returns the lowest `count` ranges.
    pub(super) fn take(&mut self, count: usize) -> Vec<(u64, u64)> {
        let mut taken = Vec::with_capacity(count.min(self.0.len()));
        while taken.len() < count {
            let Some(range) = self.0.pop_first() else { break };
            taken.push(range);
        }
        taken
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn ranges_match_a_set_model(steps in prop::collection::vec((0..4, 1u64..60, 0u64..6), 0..60)) {
            let mut ranges = Ranges::default();
            let mut set = BTreeSet::new();
            for (step, low, length) in steps {
                if step < 2 {
                    ranges.insert(low, low + length);
                    set.extend(low..=low + length);
                } else if step == 2 {
                    ranges.remove(low, low + length);
                    set.retain(|offset| !(low..=low + length).contains(offset));
                } else {
                    ranges.remove_up_to(low);
                    set = set.split_off(&(low + 1));
                }
                let stored: Vec<(u64, u64)> = ranges.0.iter().map(|(&a, &b)| (a, b)).collect();
                prop_assert!(stored.windows(2).all(|w| w[0].1 + 1 < w[1].0), "ranges touch: {stored:?}");
                let elements: BTreeSet<u64> = stored.iter().flat_map(|&(a, b)| a..=b).collect();
                prop_assert_eq!(&elements, &set);
            }
        }
    }
}
