//! Counts the copies of each message of a run.
//!
//! A run's contents are one record, so one dead letter would keep all payloads of its run on disk. A run therefore counts the copies
//! of each of its messages. A message with a copy is a **survivor**. Once the others take half of the contents, the run is **sparse**,
//! and is **compacted**: the survivors' contents are stored as a new record, and the others get a size of 0. Ids and spans stay as
//! they are.

use std::io;
use std::ops::Range;

use restante_proto::Time;
use serde::{Deserialize, Serialize};

use super::store::inconsistent;

/// Consecutive messages with the same number of copies. They end before the index `end`, and start where the previous ones end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Stretch {
    end: u16,
    copies: u32,
}

/// What a run of several messages needs in order to be compacted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Survivors {
    /// The pending and retained copies of its messages. Neighbours differ in their number.
    stretches: Vec<Stretch>,
    /// How often it was compacted. Each time removes a message, so it is less than their number.
    pub compactions: u16,
    /// The deadline of its timer, while it is sparse.
    pub compact_at: Option<Time>,
}

impl Survivors {
    /// For a new run of `messages` messages with `copies` copies each.
    pub fn new(messages: u16, copies: u32) -> Self {
        Self { stretches: vec![Stretch { end: messages, copies }], compactions: 0, compact_at: None }
    }

    /// Adds `change` to the copies of each message in `indexes`. Returns whether one of them has none left.
    pub fn change(&mut self, indexes: Range<usize>, change: i64) -> io::Result<bool> {
        let first = self.split_at(indexes.start as u16);
        let end = self.split_at(indexes.end as u16);
        let mut has_released = false;
        for stretch in &mut self.stretches[first..end] {
            let copies = u32::try_from(i64::from(stretch.copies) + change);
            stretch.copies = copies.map_err(|_| inconsistent("a message has more copies than its run counts"))?;
            has_released |= stretch.copies == 0;
        }
        self.stretches.dedup_by(|next, previous| {
            let is_equal = next.copies == previous.copies;
            previous.end = if is_equal { next.end } else { previous.end };
            is_equal
        });
        Ok(has_released)
    }

    /// Makes a stretch start at the index `at`, and returns its position.
    fn split_at(&mut self, at: u16) -> usize {
        let position = self.stretches.partition_point(|stretch| stretch.end <= at);
        let start = self.stretches[..position].last().map_or(0, |previous| previous.end);
        let Some(&split) = self.stretches.get(position).filter(|_| start < at) else { return position };
        self.stretches.insert(position, Stretch { end: at, ..split });
        position + 1
    }

    /// The indexes of all messages in ranges, each with its number of copies.
    fn counts(&self) -> impl Iterator<Item = (Range<usize>, u32)> {
        let starts = std::iter::once(0).chain(self.stretches.iter().map(|stretch| stretch.end));
        starts.zip(&self.stretches).map(|(start, stretch)| (start.into()..stretch.end.into(), stretch.copies))
    }

    /// The indexes of the survivors.
    pub fn indexes(&self) -> impl Iterator<Item = Range<usize>> {
        self.counts().filter(|(_, copies)| *copies > 0).map(|(indexes, _)| indexes)
    }

    /// Whether it describes a run of `messages` messages that has `copies` copies in all.
    pub fn is_valid(&self, messages: usize, copies: u64) -> bool {
        self.counts().all(|(indexes, _)| !indexes.is_empty())
            && self.stretches.last().is_some_and(|last| usize::from(last.end) == messages)
            && self.counts().map(|(indexes, each)| indexes.len() as u64 * u64::from(each)).sum::<u64>() == copies
            && usize::from(self.compactions) < messages
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_survives_until_its_last_copy_is_released() {
        let mut survivors = Survivors::new(10, 1);
        assert!(!survivors.change(4..5, 1).unwrap());
        assert!(survivors.change(0..8, -1).unwrap());
        assert_eq!(Vec::from_iter(survivors.indexes()), [4..5, 8..10]);
        assert!(survivors.is_valid(10, 3) && !survivors.is_valid(10, 4) && !survivors.is_valid(11, 3));
        assert!(survivors.change(4..5, -1).unwrap());
        assert_eq!(survivors.stretches.len(), 2, "equal neighbours are joined");
        assert!(survivors.change(7..9, -1).is_err());
    }
}
