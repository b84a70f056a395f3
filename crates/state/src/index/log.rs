//! Logs: sequences of offsets that refer to messages.
//!
//! Offsets are contiguous and start at 1. Messages are appended at the end and may be removed in any order. The index
//! has one [`Span`] per run, so appending or acking a run costs the same as one message. A span of one small message may
//! carry it [inline](super::inline).
//!
//! Spans are rows of one table for all logs. A log first keeps new spans in a queue of its own, its **tail**, because
//! most are removed in order before the next checkpoint.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::ops::{Deref, Range};

use restante_proto::MessageId;
use restante_proto::limits::PREFETCH_MAX;
use restante_proto::storage::records::Change;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use super::inline::{Inline, InlineRecord};
use super::records::{self, Kind};
use super::store::inconsistent;
use super::table::{CHANGED_ROW_BYTES, Row, Summary, Table, hash_row};

/// Maximum number of spans that one count reads. It covers any consumer's prefetch window.
const COUNTED_SPANS_MAX: u32 = 2 * PREFETCH_MAX;
/// The size of the removal of one span in a flush, in bytes.
const PASSED_ROW_BYTES: u64 = 32;

/// Identifies a log. It is the id of the creating command without the cluster's id base, so a restore keeps it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct LogId(pub u64);

/// Consecutive messages of one run.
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
    /// A session or a bridge has claimed it from a queue, and it keeps its TTL.
    Claimed,
    /// A last value that a new subscription starts with. It counts only against the replay allowance.
    Replayed,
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

/// A span in a log. Its key is the log and the span's last offset, so that removing messages from the front leaves the key
/// unchanged.
#[derive(Debug, Clone)]
pub(crate) struct SpanRow {
    pub span: Span,
    pub inline: Option<Inline>,
}

impl Row for SpanRow {
    const KIND: Kind = Kind::Span;
}

impl Serialize for SpanRow {
    fn serialize<S: Serializer>(&self, output: S) -> Result<S::Ok, S::Error> {
        (self.span, self.inline.as_ref().map(|inline| inline.to_record(self.span.run))).serialize(output)
    }
}

impl<'de> Deserialize<'de> for SpanRow {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        let (span, record) = <(Span, Option<InlineRecord<'de>>)>::deserialize(input)?;
        let inline = record.map(|record| {
            let inline = Inline::from_record(span.run, record).filter(|_| span == Span::single(span.run));
            inline.ok_or_else(|| de::Error::custom("an inline message is invalid"))
        });
        Ok(Self { span, inline: inline.transpose()? })
    }
}

/// A span and its first offset.
#[derive(Debug, Clone)]
pub(crate) struct Located {
    pub first: u64,
    pub span: Span,
    /// The span's only message, if that has no run. Use [`Index::run_of`](super::Index::run_of) to read either.
    pub inline: Option<Inline>,
}

impl Located {
    /// Messages of an ordinary run.
    pub fn new(first: u64, span: Span) -> Self {
        Self { first, span, inline: None }
    }

    pub fn count(&self) -> u64 {
        u64::from(self.span.count)
    }

    pub fn last(&self) -> u64 {
        self.first + self.count() - 1
    }

    pub fn offsets(&self) -> Range<u64> {
        self.first..self.first + self.count()
    }

    /// The first message alone.
    pub fn head(self) -> Self {
        Self { span: self.span.slice(0, 1), ..self }
    }

    /// The part within `from..=to`, if any.
    pub fn clamp(self, from: u64, to: u64) -> Option<Self> {
        let first = self.first.max(from);
        let last = self.last().min(to);
        (first <= last).then(|| Self { first, span: self.span.slice(first - self.first, last - first + 1), ..self })
    }

    /// The parts before and after `part`, which lies within it.
    fn around(&self, part: &Range<u64>) -> [Option<Self>; 2] {
        [(0, part.start - 1), (part.end, u64::MAX)].map(|(from, to)| Self::new(self.first, self.span).clamp(from, to))
    }

    fn into_row(self, log: LogId) -> ([u64; 2], SpanRow) {
        ([log.0, self.last()], SpanRow { span: self.span, inline: self.inline })
    }
}

/// The spans of all logs.
#[derive(Debug, Default)]
pub(crate) struct Spans {
    table: Table<2, SpanRow>,
    /// The ranges of stored inline messages that have left the fronts of their logs, by log and last offset.
    passed: BTreeMap<[u64; 2], Passed>,
    passed_rows: u64,
    /// The tails that the flush in preparation has taken.
    tails: Vec<(LogId, VecDeque<Located>)>,
}

/// Rows that are removed without being in memory. No read looks below the floor of a log, so none needs to skip them.
#[derive(Debug)]
struct Passed {
    first: u64,
    /// Whether the last flush has their removal.
    is_taken: bool,
}

impl Spans {
    pub fn open(table: Table<2, SpanRow>) -> Self {
        Self { table, ..Self::default() }
    }

    pub fn len(&self) -> u64 {
        self.table.len()
    }

    pub fn summary(&self) -> Summary {
        self.table.summary()
    }

    /// Approximate memory that a flush would free, in bytes.
    pub fn changed_bytes(&self) -> u64 {
        self.table.changed_bytes() + self.passed.len() as u64 * CHANGED_ROW_BYTES + self.passed_rows * PASSED_ROW_BYTES
    }

    /// Appends the changes since the last durable flush, with the tails that were [taken](Log::take_tail) for it.
    pub fn take_changes(&mut self, out: &mut Vec<Change>) -> Summary {
        self.tails.sort_unstable_by_key(|(log, _)| *log);
        let new = self.tails.drain(..).flat_map(|(log, tail)| tail.into_iter().map(move |it| it.into_row(log)));
        let removed = self.passed.iter_mut().flat_map(|(&[log, last], passed)| {
            passed.is_taken = true;
            (passed.first..=last).map(move |offset| [log, offset])
        });
        let mut new = new.peekable();
        let mut removed = removed.peekable();
        let merged =
            std::iter::from_fn(|| match removed.next_if(|key| new.peek().is_none_or(|(other, _)| key < other)) {
                Some(key) => Some((key, None)),
                None => new.next().map(|(key, row)| (key, Some(row))),
            });
        self.table.take_changes_with(merged, out)
    }

    /// Drops what was last taken from memory.
    pub fn changes_durable(&mut self) {
        self.table.changes_durable();
        self.passed.retain(|_, passed| !passed.is_taken);
        self.passed_rows = self.passed.iter().map(|([_, last], passed)| last + 1 - passed.first).sum();
    }

    /// Removes the stored inline messages without timers at the offsets from `from` on, which must follow the log's floor,
    /// up to `to` or the first other span. Returns their number and the size of their contents.
    fn remove_inline(&mut self, log: LogId, from: u64, to: u64) -> io::Result<(u64, u64)> {
        let mut count = 0;
        let mut bytes = 0;
        self.table.discount_stored([log.0, from], [log.0, to], |[_, offset], value| {
            let record =
                records::decode_all::<(Span, Option<InlineRecord<'_>>)>(value).ok().and_then(|(_, record)| record);
            let len = record.and_then(|record| record.len_without_timer()).filter(|_| offset == from + count);
            len.inspect(|len| {
                count += 1;
                bytes += len;
            })
            .is_some()
        })?;
        if count > 0 {
            self.passed.insert([log.0, from + count - 1], Passed { first: from, is_taken: false });
            self.passed_rows += count;
        }
        Ok((count, bytes))
    }

    /// The first span that has an offset of at least `from`.
    fn locate(&self, log: LogId, from: u64) -> io::Result<Option<Located>> {
        let contains = |[_, last]: [u64; 2], row: &SpanRow| last - from < u64::from(row.span.count);
        let Some(([_, last], row)) = self.table.first_with([log.0, from], [log.0, u64::MAX], contains)? else {
            return Ok(None);
        };
        let SpanRow { span, inline } = row.into_owned();
        if span.count == 0 || last < u64::from(span.count) || last > u64::MAX / 2 {
            return Err(inconsistent("a span has invalid offsets"));
        }
        Ok(Some(Located { first: last + 1 - u64::from(span.count), span, inline }))
    }

    fn insert_located(&mut self, log: LogId, located: Located) {
        let (key, row) = located.into_row(log);
        self.table.insert(key, row);
    }

    /// Removes and returns the first consecutive messages of one run within `from..=to`, from a log that was deleted.
    pub fn remove_first(&mut self, log: LogId, from: u64, to: u64) -> io::Result<Option<Located>> {
        // A trim that began before the deletion may start below the floor.
        let passed = self.passed.range([log.0, from]..=[log.0, u64::MAX]).next_back();
        let from = passed.map_or(from, |([_, last], _)| last + 1);
        self.locate(log, from)?.map_or(Ok(None), |whole| self.remove_part(log, whole, from, to))
    }

    /// Removes and returns the part within `from..=to` of a span that is in the table.
    fn remove_part(&mut self, log: LogId, whole: Located, from: u64, to: u64) -> io::Result<Option<Located>> {
        let Some(removed) = whole.clone().clamp(from, to) else { return Ok(None) };
        let rest = whole.around(&removed.offsets());
        let (key, row) = whole.into_row(log);
        self.table.remove_known(key, &row)?;
        rest.into_iter().flatten().for_each(|part| self.insert_located(log, part));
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
            spans.insert_located(self.id, located);
        }
    }

    /// Gives the tail to the flush that calls [`Spans::take_changes`] next.
    pub fn take_tail(&mut self, spans: &mut Spans) {
        let tail = std::mem::take(&mut self.tail);
        spans.tails.extend((!tail.is_empty()).then_some((self.id, tail)));
    }

    /// Adds the tail to a summary of the table, as if it were stored.
    pub fn summarize_tail(&self, summary: &mut Summary) {
        let mut scratch = Vec::new();
        for (key, row) in self.tail.iter().map(|located| located.clone().into_row(self.id)) {
            summary.rows += 1;
            summary.checksum = summary.checksum.wrapping_add(hash_row(Kind::Span, key, &row, &mut scratch));
        }
    }

    /// Appends messages and returns the offset of the first.
    pub fn append(&mut self, span: Span, inline: Option<Inline>) -> u64 {
        let first = self.end + 1;
        self.counters.end += u64::from(span.count);
        self.counters.len += u64::from(span.count);
        if self.tail.capacity() == 0 {
            // A quiet inbox holds one message at a time, and keeps this memory until the next checkpoint.
            self.tail.reserve_exact(1);
        }
        self.tail.push_back(Located { first, span, inline });
        first
    }

    /// The first consecutive messages of one run within `from..=to`.
    pub fn first(&self, spans: &Spans, from: u64, to: u64) -> io::Result<Option<Located>> {
        let from = from.max(self.floor + 1);
        let to = to.min(self.end);
        Ok(if from > to { None } else { self.locate(spans, from)?.and_then(|found| found.clamp(from, to)) })
    }

    /// The first span that has an offset of at least `from`, which is above the floor and not beyond the end.
    fn locate(&self, spans: &Spans, from: u64) -> io::Result<Option<Located>> {
        let found = match self.tail.front() {
            Some(front) if front.first <= from => {
                // Most spans hold one message, which puts the offset at this index.
                let guess = self.tail.get((from - front.first) as usize).filter(|guess| guess.first == from);
                guess.or_else(|| self.tail.get(self.tail.partition_point(|located| located.last() < from))).cloned()
            }
            front => spans.locate(self.id, from)?.or_else(|| front.cloned()),
        };
        // A lost record must never be taken for a gap.
        if found.as_ref().map_or(self.end + 1, |found| found.first) > from.max(self.last_removed + 1) {
            return Err(inconsistent("a span is missing"));
        }
        Ok(found)
    }

    /// Removes and returns what [`Self::first`] returns.
    #[inline]
    pub fn remove_first(&mut self, spans: &mut Spans, from: u64, to: u64) -> io::Result<Option<Located>> {
        let from = from.max(self.floor + 1);
        let removed = match self.tail.pop_front_if(|front| front.first == from && front.last() <= to) {
            Some(front) => Some(front),
            None => self.remove_within(spans, from, to.min(self.end))?,
        };
        removed.map(|removed| self.count_removed(spans, removed.offsets()).map(|()| removed)).transpose()
    }

    /// Removes the first messages up to `to` for as long as they are inline, have no timer and have no gaps. Returns their
    /// number and the size of their contents. It has the effect of [`Self::remove_first`] on each, for much less work.
    pub fn remove_inline(&mut self, spans: &mut Spans, to: u64) -> io::Result<(u64, u64)> {
        let from = self.floor + 1;
        let to = to.min(self.end);
        let is_stored = from <= to && self.tail.front().is_none_or(|front| front.first > from);
        let (mut count, mut bytes) = if is_stored { spans.remove_inline(self.id, from, to)? } else { (0, 0) };
        while let Some(Located { first, inline: Some(inline), .. }) = self.tail.front()
            && *first == from + count
            && *first <= to
            && inline.run.expires_at.is_none()
        {
            count += 1;
            bytes += u64::from(inline.len());
            self.tail.pop_front();
        }
        if count > 0 {
            self.count_removed(spans, from..from + count)?;
        }
        Ok((count, bytes))
    }

    fn count_removed(&mut self, spans: &Spans, offsets: Range<u64>) -> io::Result<()> {
        let counters = &mut self.counters;
        let last = offsets.end - 1;
        counters.len = counters
            .len
            .checked_sub(offsets.end - offsets.start)
            .ok_or_else(|| inconsistent("a log has too many spans"))?;
        counters.last_removed = counters.last_removed.max(last);
        if offsets.start == counters.floor + 1 {
            counters.floor = last;
            if self.floor < self.last_removed {
                self.counters.floor = self.first(spans, 0, self.end)?.map_or(self.end, |next| next.first - 1);
            }
        }
        Ok(())
    }

    /// The part of [`Self::remove_first`] for anything but the whole first span of the tail. It changes no counter.
    fn remove_within(&mut self, spans: &mut Spans, from: u64, to: u64) -> io::Result<Option<Located>> {
        let whole = if from > to { None } else { self.locate(spans, from)? };
        let Some(whole) = whole.filter(|whole| whole.first <= to) else { return Ok(None) };
        // A tail has no gaps, so its spans before the removed messages move to the table.
        while let Some(before) = self.tail.pop_front_if(|front| front.first < whole.first.max(from)) {
            spans.insert_located(self.id, before);
        }
        if self.tail.pop_front_if(|front| front.first == whole.first).is_none() {
            return spans.remove_part(self.id, whole, from, to);
        }
        let [_, rest] = whole.around(&(whole.first..to + 1));
        rest.into_iter().for_each(|rest| self.tail.push_front(rest));
        Ok(whole.clamp(from, to))
    }

    /// Number of messages up to and including `offset`. It is a lower bound if gaps are both above `offset` and below
    /// it, and more than [`COUNTED_SPANS_MAX`] spans precede it.
    pub fn count_up_to(&self, spans: &Spans, offset: u64) -> io::Result<u64> {
        if offset >= self.last_removed {
            return Ok(self.len.saturating_sub(self.end.saturating_sub(offset)));
        }
        let mut count = 0;
        let mut from = 0;
        for _ in 0..COUNTED_SPANS_MAX {
            let Some(found) = self.first(spans, from, offset)? else { break };
            count += found.count();
            from = found.last() + 1;
        }
        Ok(count)
    }

    /// The offset of the `n`-th message, counting from 1, or the end if there are no more than `n`.
    pub fn nth_offset(&self, spans: &Spans, n: u64) -> io::Result<u64> {
        if n >= self.len {
            return Ok(self.end);
        }
        let mut left = n;
        let mut passed = self.floor;
        while passed < self.last_removed
            && left > 0
            && let Some(found) = self.first(spans, passed + 1, self.end)?
        {
            let taken = found.count().min(left);
            left -= taken;
            passed = found.first + taken - 1;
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
               let mut log = Log::new(LogCounters::new(LogId(7)));
               let mut spans = Spans::default();
               let mut map = BTreeMap::new();
               for (step, (append, from, count)) in (0..).zip(steps) {
                   if append {
                       let span = Span { count, ..Span::single(Id(step * 100)) };
                       map.extend(expand(Located::new(log.append(span, None), span)));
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
        let mut log = Log::new(LogCounters::new(LogId(7)));
        let mut spans = Spans::default();
        for run in 1..=3 {
            log.append(Span::single(Id(run)), None);
        }
        log.store_tail(&mut spans);
        spans.table.remove([7, 2]).unwrap();
        assert!(log.first(&spans, 2, 3).is_err());
        assert!(log.remove_first(&mut spans, 2, 2).is_err());
    }
}
