//! Logs: sequences of offsets that refer to messages.
//!
//! Offsets are contiguous and start at 1. Messages are appended at the end and may be removed in any order. The index
//! has one [`Span`] per run, so appending or acking a run costs the same as one message.
//!
//! Spans are rows of one table for all logs. A log first keeps new spans in a queue of its own, its **tail**, because
//! most are removed in order before the next checkpoint.

use std::collections::VecDeque;
use std::io;
use std::ops::{Deref, Range};

use restante_proto::MessageId;
use restante_proto::limits::PREFETCH_MAX;
use serde::{Deserialize, Serialize};

use super::records::Kind;
use super::store::inconsistent;
use super::table::{Row, Summary, Table, hash_row};

/// Maximum number of spans that one count reads. It covers any consumer's prefetch window.
const COUNTED_SPANS_MAX: u32 = 2 * PREFETCH_MAX;

/// Identifies a log. It is the id of the creating command without the cluster's id base, so a restore keeps it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct LogId(pub u64);

/// Messages of one run at consecutive offsets. Its key is the log and the last of those offsets, so that removing
/// messages from the front leaves the key unchanged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Span {
    /// The id of the run's first message.
    pub run: MessageId,
    /// Number of messages in the run before this span.
    pub skip: u16,
    pub count: u16,
    pub copy: CopyKind,
}

/// How a copy of a message came to be in its log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum CopyKind {
    /// It was sent or published to this inbox or queue. Only such copies count in a delivery receipt.
    Sent,
    /// A topic retains it.
    Retained,
    /// It was dead-lettered or redriven, which ends the message's own TTL.
    Moved,
    /// A session has claimed it from a queue, and it keeps its TTL.
    Claimed,
}

impl Row for Span {
    const KIND: Kind = Kind::Span;
}

impl Span {
    /// The only message of `run`.
    pub fn single(run: MessageId) -> Self {
        Self { run, skip: 0, count: 1, copy: CopyKind::Sent }
    }

    /// The id of its first message.
    pub fn first_message(self) -> MessageId {
        restante_proto::Id(self.run.0.saturating_add(self.skip.into()))
    }

    /// The `count` messages after the first `skip`.
    pub fn slice(self, skip: u64, count: u64) -> Self {
        Self { skip: self.skip.saturating_add(skip as u16), count: count as u16, ..self }
    }
}

/// A span and its first offset.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Located {
    pub first: u64,
    pub span: Span,
}

impl Located {
    pub fn count(self) -> u64 {
        u64::from(self.span.count)
    }

    pub fn last(self) -> u64 {
        self.first + self.count() - 1
    }

    pub fn offsets(self) -> Range<u64> {
        self.first..self.first + self.count()
    }

    /// The first message alone.
    pub fn head(self) -> Self {
        Self { first: self.first, span: self.span.slice(0, 1) }
    }

    /// The part within `from..=to`, if any.
    pub fn clamp(self, from: u64, to: u64) -> Option<Self> {
        let (first, last) = (self.first.max(from), self.last().min(to));
        (first <= last).then(|| Self { first, span: self.span.slice(first - self.first, last - first + 1) })
    }
}

/// The spans of all logs.
pub(crate) type Spans = Table<2, Span>;

impl Spans {
    /// The first span that has an offset of at least `from`.
    fn locate(&self, log: LogId, from: u64) -> io::Result<Option<Located>> {
        let contains = |[_, last]: [u64; 2], span: &Span| last - from < u64::from(span.count);
        let Some(([_, last], span)) = self.first_with([log.0, from], [log.0, u64::MAX], contains)? else {
            return Ok(None);
        };
        if span.count == 0 || last < u64::from(span.count) || last > u64::MAX / 2 {
            return Err(inconsistent("a span has invalid offsets"));
        }
        Ok(Some(Located { first: last + 1 - u64::from(span.count), span: *span }))
    }

    /// Removes and returns the first consecutive messages of one run within `from..=to`.
    pub fn remove_first(&mut self, log: LogId, from: u64, to: u64) -> io::Result<Option<Located>> {
        let Some(whole) = self.locate(log, from)? else { return Ok(None) };
        let Some(removed) = whole.clamp(from, to) else { return Ok(None) };
        let key = [log.0, whole.last()];
        match whole.clamp(removed.last() + 1, u64::MAX) {
            Some(after) => *self.get_mut(key)?.ok_or_else(|| inconsistent("a span is missing"))? = after.span,
            None => drop(self.remove(key)?),
        }
        if let Some(before) = whole.clamp(0, removed.first - 1) {
            self.insert([log.0, before.last()], before.span);
        }
        Ok(Some(removed))
    }
}

/// The counters of one log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LogCounters {
    id: LogId,
    /// All offsets up to this one are removed, and the next one is not.
    floor: u64,
    /// The highest removed offset. There are no gaps above it, so counting there needs no reads.
    last_removed: u64,
    end: u64,
    len: u64,
}

impl LogCounters {
    /// The counters of an empty log.
    pub fn new(id: LogId) -> Self {
        Self { id, ..Self::default() }
    }

    pub fn id(&self) -> LogId {
        self.id
    }

    /// The highest offset up to which all messages are removed.
    pub fn floor(&self) -> u64 {
        self.floor
    }

    /// The last assigned offset.
    pub fn end(&self) -> u64 {
        self.end
    }

    /// Number of messages.
    pub fn len(&self) -> u64 {
        self.len
    }

    /// Number of messages after `offset`, unless there may be gaps on both sides of it.
    pub fn known_count_after(&self, offset: u64) -> Option<u64> {
        if offset <= self.floor {
            return Some(self.len);
        }
        (offset >= self.last_removed).then(|| self.end.saturating_sub(offset))
    }

    /// Whether the counters are consistent with each other.
    pub fn is_valid(&self) -> bool {
        self.floor <= self.last_removed
            && self.last_removed <= self.end
            && self.end <= u64::MAX / 4
            && (self.end - self.last_removed..=self.end - self.floor).contains(&self.len)
    }
}

/// A log. It dereferences to its counters.
#[derive(Debug, Default)]
pub(crate) struct Log {
    counters: LogCounters,
    /// The last spans, without gaps up to the end. They are not in the table.
    tail: VecDeque<Located>,
}

impl Deref for Log {
    type Target = LogCounters;

    fn deref(&self) -> &LogCounters {
        &self.counters
    }
}

impl Log {
    /// The log whose spans are all in the table.
    pub fn new(counters: LogCounters) -> Self {
        Self { counters, tail: VecDeque::new() }
    }

    /// Number of spans in the tail.
    pub fn tail_len(&self) -> u64 {
        self.tail.len() as u64
    }

    /// Moves the tail to the table.
    pub fn store_tail(&mut self, spans: &mut Spans) {
        for located in std::mem::take(&mut self.tail) {
            spans.insert([self.id.0, located.last()], located.span);
        }
    }

    /// Adds the tail to a summary of the table, as if it were stored.
    pub fn summarize_tail(&self, summary: &mut Summary) {
        for located in &self.tail {
            summary.rows += 1;
            summary.checksum = summary.checksum.wrapping_add(hash_row(&[self.id.0, located.last()], &located.span));
        }
    }

    /// Appends messages and returns the offset of the first.
    pub fn append(&mut self, span: Span) -> u64 {
        let first = self.end + 1;
        self.counters.end += u64::from(span.count);
        self.counters.len += u64::from(span.count);
        self.tail.push_back(Located { first, span });
        first
    }

    /// The first consecutive messages of one run within `from..=to`.
    pub fn first(&self, spans: &Spans, from: u64, to: u64) -> io::Result<Option<Located>> {
        let (from, to) = (from.max(self.floor + 1), to.min(self.end));
        if from > to {
            return Ok(None);
        }
        let found = match self.tail.front() {
            Some(front) if front.first <= from => {
                // Most spans hold one message, which puts the offset at this index.
                let guess = self.tail.get((from - front.first) as usize).filter(|guess| guess.first == from);
                guess.or_else(|| self.tail.get(self.tail.partition_point(|located| located.last() < from))).copied()
            }
            front => spans.locate(self.id, from)?.or(front.copied()),
        };
        // A lost record must never be taken for a gap.
        if found.map_or(self.end + 1, |found| found.first) > from.max(self.last_removed + 1) {
            return Err(inconsistent("a span is missing"));
        }
        Ok(found.and_then(|found| found.clamp(from, to)))
    }

    /// Removes and returns what [`Self::first`] returns.
    pub fn remove_first(&mut self, spans: &mut Spans, from: u64, to: u64) -> io::Result<Option<Located>> {
        let Some(removed) = self.first(spans, from, to)? else { return Ok(None) };
        // A tail has no gaps, so its spans before the removed messages move to the table.
        while let Some(before) = self.tail.pop_front_if(|front| front.first < removed.first) {
            spans.insert([self.id.0, before.last()], before.span);
        }
        match self.tail.pop_front_if(|front| front.first == removed.first) {
            Some(whole) => {
                whole.clamp(removed.last() + 1, u64::MAX).into_iter().for_each(|rest| self.tail.push_front(rest))
            }
            None => drop(spans.remove_first(self.id, removed.first, removed.last())?),
        }
        let counters = &mut self.counters;
        counters.len =
            counters.len.checked_sub(removed.count()).ok_or_else(|| inconsistent("a log has too many spans"))?;
        counters.last_removed = counters.last_removed.max(removed.last());
        if removed.first == counters.floor + 1 {
            counters.floor = removed.last();
            if self.floor < self.last_removed {
                self.counters.floor = self.first(spans, 0, self.end)?.map_or(self.end, |next| next.first - 1);
            }
        }
        Ok(Some(removed))
    }

    /// Number of messages up to and including `offset`. It is a lower bound if gaps are both above `offset` and below
    /// it, and more than [`COUNTED_SPANS_MAX`] spans precede it.
    pub fn count_up_to(&self, spans: &Spans, offset: u64) -> io::Result<u64> {
        if offset >= self.last_removed {
            return Ok(self.len.saturating_sub(self.end.saturating_sub(offset)));
        }
        let (mut count, mut from) = (0, 0);
        for _ in 0..COUNTED_SPANS_MAX {
            let Some(found) = self.first(spans, from, offset)? else { break };
            (count, from) = (count + found.count(), found.last() + 1);
        }
        Ok(count)
    }

    /// The offset of the `n`-th message, counting from 1, or the end if there are no more than `n`.
    pub fn nth_offset(&self, spans: &Spans, n: u64) -> io::Result<u64> {
        if n >= self.len {
            return Ok(self.end);
        }
        let (mut left, mut passed) = (n, self.floor);
        while passed < self.last_removed
            && left > 0
            && let Some(found) = self.first(spans, passed + 1, self.end)?
        {
            let taken = found.count().min(left);
            (left, passed) = (left - taken, found.first + taken - 1);
        }
        Ok(passed + left)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;
    use restante_proto::Id;

    use super::*;

    /// The offset and id of each message in `found`.
    fn expand(found: Located) -> impl Iterator<Item = (u64, u64)> {
        (found.first..=found.last()).zip(found.span.run.0 + u64::from(found.span.skip)..)
    }

    proptest! {
           #[test]
           fn behaves_like_a_map_of_offsets(steps in prop::collection::vec((any::<bool>(), 0..40u64, 1..9u16), 0..40)) {
               let (mut log, mut spans, mut map) = (Log::new(LogCounters::new(LogId(7))), Spans::default(), BTreeMap::new());
               for (step, (append, from, count)) in (0..).zip(steps) {
                   if append {
                       let span = Span { count, ..Span::single(Id(step * 100)) };
                       map.extend(expand(Located { first: log.append(span), span }));
    if from % 4 == 0 { log.store_tail(&mut spans); }
                   } else {
                       let to = from + u64::from(count) - 1;
                       while let Some(removed) = log.remove_first(&mut spans, from, to).unwrap() {
                           expand(removed).for_each(|(offset, id)| assert_eq!(map.remove(&offset), Some(id)));
                       }
                       assert_eq!(map.range(from..=to).count(), 0);
                   }
                   assert!(log.is_valid());
                   assert_eq!(log.len(), map.len() as u64);
                   assert_eq!(log.floor(), map.keys().next().map_or(log.end(), |first| first - 1));
                   for offset in 0..log.end() + 2 {
                       let first = log.first(&spans, offset, u64::MAX).unwrap().and_then(|found| expand(found).next());
                       assert_eq!(first, map.range(offset..).next().map(|(offset, id)| (*offset, *id)));
                       assert_eq!(log.count_up_to(&spans, offset).unwrap(), map.range(..=offset).count() as u64);
                   }
                   for (n, offset) in (1..log.len()).zip(map.keys()) {
                       assert_eq!(log.nth_offset(&spans, n).unwrap(), *offset);
                   }
               }
           }
       }

    #[test]
    fn lost_span_is_an_error_and_not_a_gap() {
        let (mut log, mut spans) = (Log::new(LogCounters::new(LogId(7))), Spans::default());
        for run in 1..=3 {
            log.append(Span::single(Id(run)));
        }
        log.store_tail(&mut spans);
        spans.remove([7, 2]).unwrap();
        assert!(log.first(&spans, 2, 3).is_err());
        assert!(log.remove_first(&mut spans, 2, 2).is_err());
    }
}
