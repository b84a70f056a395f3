//! The offsets that a queue can lease, for one [`Lane`].
//!
//! The set is stored as ranges. Its last range, the **tail**, is kept with the queue. So a queue without keys,
//! priorities or retries has one range, whose start is a cursor that all consumers share, and no rows at all.

use std::io;
use std::ops::Range;

use restante_proto::limits::PRIORITY_MAX;
use serde::{Deserialize, Serialize};

use super::records::Kind;
use super::store::inconsistent;
use super::table::{Row, Table};

/// A part of a queue's ready messages that is leased in offset order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Lane {
    /// The messages of one priority that have no group.
    Plain(u8),
    /// The messages of one priority and group. A queue can have any number of groups, so they have no tail, and a row for
    /// each message.
    Group(u8, u64),
    /// The messages with which consumers have repeatedly died.
    Suspects,
    /// The messages of one priority that the same builds have declined, by the number that the queue has given that
    /// combination. Like a group, it has a row for each message.
    Declined(u32),
}

/// Number of lanes that have a tail.
pub(crate) const TAILS: usize = PRIORITY_MAX as usize + 2;
/// The highest [`message_group`](restante_proto::request::command::message_group).
pub(crate) const GROUP_MAX: u64 = (1 << 60) - 1;

impl Lane {
    /// Its part of a row key, which is also the index of its tail.
    pub fn number(self) -> u64 {
        match self {
            Self::Plain(priority) => priority.into(),
            Self::Suspects => TAILS as u64 - 1,
            Self::Declined(number) => TAILS as u64 + u64::from(number),
            Self::Group(priority, group) => (u64::from(priority) + 1) << 60 | group,
        }
    }
}

/// The first offset of a range. Its row key is the log, the lane and the range's last offset.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReadyRange(pub u64);

impl Row for ReadyRange {
    const KIND: Kind = Kind::Ready;
}

/// The ranges of all queues, except for their tails.
pub(crate) type ReadyRanges = Table<3, ReadyRange>;

/// The part of a set that is not in the table.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReadyTail {
    /// Number of ranges in the table. They all lie below `tail`, even if that is empty.
    rows: u64,
    tail: Range<u64>,
}

impl ReadyTail {
    /// Number of offsets in the tail.
    pub fn len(&self) -> u64 {
        self.tail.end.saturating_sub(self.tail.start)
    }
}

/// One set: its tail, the table, and the log and lane with which its row keys start.
pub(crate) struct ReadySet<'a> {
    pub own: &'a mut ReadyTail,
    pub table: &'a mut ReadyRanges,
    pub prefix: [u64; 2],
}

impl ReadySet<'_> {
    /// Adds offsets that are not in the set.
    pub fn insert(&mut self, offsets: Range<u64>) {
        if offsets.start == self.own.tail.end {
            self.own.tail.end = offsets.end;
        } else if offsets.end > self.own.tail.end {
            let earlier = std::mem::replace(&mut self.own.tail, offsets);
            self.insert_row(earlier);
        } else {
            self.insert_row(offsets);
        }
    }

    /// The lowest range.
    pub fn first(&mut self) -> io::Result<Option<Range<u64>>> {
        if self.own.rows == 0 {
            return Ok(Some(self.own.tail.clone()).filter(|tail| !tail.is_empty()));
        }
        match self.table.first_in(self.key(0), self.key(u64::MAX))? {
            Some(([.., last], ReadyRange(first))) if first <= last && last < u64::MAX => Ok(Some(first..last + 1)),
            _ => Err(missing()),
        }
    }

    /// Removes offsets that are all in the set.
    pub fn remove(&mut self, mut offsets: Range<u64>) -> io::Result<()> {
        while !offsets.is_empty() {
            let tail = self.own.tail.clone();
            if offsets.start >= tail.start {
                if offsets.end > tail.end {
                    return Err(missing());
                }
                self.insert_row(tail.start..offsets.start);
                self.own.tail.start = offsets.end;
                break;
            }
            let contains = |_, range: &ReadyRange| range.0 <= offsets.start;
            let found = self.table.first_with(self.key(offsets.start), self.key(u64::MAX), contains)?;
            let found = found.map(|(key, range)| (key, range.0)).filter(|(_, first)| *first <= offsets.start);
            let (key, first) = found.ok_or_else(missing)?;
            let end = key[2].saturating_add(1);
            self.table.remove(key)?;
            self.own.rows = self.own.rows.saturating_sub(1);
            self.insert_row(first..offsets.start);
            self.insert_row(offsets.end..end);
            offsets.start = end;
        }
        Ok(())
    }

    fn insert_row(&mut self, offsets: Range<u64>) {
        if !offsets.is_empty() {
            self.table.insert(self.key(offsets.end - 1), ReadyRange(offsets.start));
            self.own.rows = self.own.rows.saturating_add(1);
        }
    }

    fn key(&self, last: u64) -> [u64; 3] {
        [self.prefix[0], self.prefix[1], last]
    }
}

fn missing() -> io::Error {
    inconsistent("a ready message is missing from its queue's index")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn behaves_like_a_set_of_offsets(steps in prop::collection::vec((1..30u64, 1..6u64), 0..60)) {
            let mut own = ReadyTail::default();
            let mut table = ReadyRanges::default();
            let mut model = BTreeSet::new();
            let mut set = ReadySet { own: &mut own, table: &mut table, prefix: [7, 0] };
            for (start, count) in steps {
                let is_present = model.contains(&start);
                let count = (start..start + count).take_while(|offset| model.contains(offset) == is_present).count();
                let offsets = start..start + count as u64;
                if is_present {
                    set.remove(offsets.clone()).unwrap();
                    model.retain(|offset| !offsets.contains(offset));
                } else {
                    set.insert(offsets.clone());
                    model.extend(offsets);
                }
                let first = set.first().unwrap();
                assert_eq!(first.as_ref().map(|range| range.start), model.first().copied());
                assert!(first.into_iter().flatten().all(|offset| model.contains(&offset)));
            }
        }
    }
}
