//! The message state: everything whose size grows with the backlog.
//!
//! It is kept in tables, so its memory use depends only on what changed since the last checkpoint.

use std::io;

use bytes::Bytes;
use restante_proto::MessageId;
use restante_proto::request::query::Counters;
use restante_proto::routing::headers;
use restante_proto::storage::records::Change;
use serde::{Deserialize, Serialize};

use super::annotations::{Annotation, ChainEnd, LateJob};
use super::delays::Due;
use super::jobs::{JobTables, JobsRecord};
use super::keys::{Keys, KeysRecord};
use super::letters::Head;
use super::log::{Located, Log, Span, Spans};
use super::ranks::Ranks;
use super::ready::ReadyRange;
use super::records::{Kind, content_key};
use super::remembered::RequestResult;
use super::results::{EndOrder, EndedJobs};
use super::run_store::RunStore;
use super::runs::{DueReceipt, Run, TopicExtras};
use super::store::{SharedStore, inconsistent};
use super::summaries::Summaries;
use super::table::{CHANGED_ROW_BYTES, Row, Summary, Table};
use super::tiered::Tiered;
use super::timers::{TimerCounts, TimerKey, Timers};

/// An acked message that an inbox retains. Its key is the inbox's log and the message's offset.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RetainedMessage {
    pub span: Span,
    /// When the message was acked, or became a last value.
    pub since: restante_proto::Time,
    /// When the message is evicted; `None` if there is no time limit.
    pub until: Option<restante_proto::Time>,
}

impl Row for RetainedMessage {
    const KIND: Kind = Kind::Retained;
}

/// Totals that would otherwise need a scan of the tables.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Counts {
    /// Pending messages, counted once per inbox or queue.
    pub backlog: u64,
    pub backlog_bytes: u64,
    /// Distinct pending, retained and delayed messages.
    pub messages: u64,
    /// Size of the contents of all runs.
    pub content_bytes: u64,
    /// Messages with an outstanding delivery receipt.
    pub tracked: u64,
    /// The sums over all inboxes and queues, including deleted ones.
    pub counters: Counters,
}

/// The checkpoint record that describes the tables.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct IndexRecord {
    pub counts: Counts,
    pub timer_counts: TimerCounts,
    pub runs: Summary,
    pub spans: Summary,
    pub retained: Summary,
    pub timers: Summary,
    pub annotations: Summary,
    pub chains: Summary,
    pub ranks: Summary,
    pub ready: Summary,
    pub due: Summary,
    pub requests: Summary,
    pub late: Summary,
    pub ended: Summary,
    pub end_order: Summary,
    pub tiered: Summary,
    pub keys: KeysRecord,
    #[serde(default, with = "restante_proto::release::v0_3")]
    pub jobs: JobsRecord,
}

impl IndexRecord {
    pub fn summaries(&self) -> [Summary; 14] {
        [
            self.runs,
            self.spans,
            self.retained,
            self.timers,
            self.annotations,
            self.chains,
            self.ranks,
            self.ready,
            self.due,
            self.requests,
            self.late,
            self.ended,
            self.end_order,
            self.tiered,
        ]
    }
}

/// The tables of the message state.
#[derive(Debug, Default)]
pub(crate) struct Index {
    pub runs: RunStore,
    pub extras: TopicExtras,
    pub spans: Spans,
    pub retained: Table<2, RetainedMessage>,
    pub timers: Timers,
    pub annotations: Table<2, Annotation>,
    pub chains: Table<3, ChainEnd>,
    pub ranks: Ranks,
    pub ready: Table<3, ReadyRange>,
    pub due: Table<2, Due>,
    pub keys: Keys,
    pub requests: Table<2, RequestResult>,
    /// The log, the id and the offset of each late job.
    pub late: Table<3, LateJob>,
    pub ended: Table<3, EndedJobs>,
    pub end_order: Table<2, EndOrder>,
    pub tiered: Tiered,
    pub jobs: JobTables,
    pub store: SharedStore,
    pub counts: Counts,
    /// The size of the errors, results and tiered runs in the rows that have changed since the last flush began, and in those that it
    /// has taken. The tables count only a fixed size for each row.
    pub changed_text_bytes: u64,
    taken_text_bytes: u64,
    /// Number of spans in the tails of logs.
    pub tail_spans: u64,
    /// Receipts that the current command has yet to issue.
    pub due_receipts: Vec<DueReceipt>,
    /// The runs of which the current entry has released a message, and which may have become sparse.
    pub thinned_runs: Vec<MessageId>,
    /// Holds the row that is being hashed.
    pub scratch: Vec<u8>,
}

impl Index {
    /// Opens the tables of a checkpoint at log index `applied`.
    pub fn open(store: &SharedStore, record: &IndexRecord, applied: u64) -> io::Result<Self> {
        let mut messages = Self::described(store, record, applied);
        messages.timers.load_first()?;
        Ok(messages)
    }

    /// Creates tables with the totals and checksums in `record`, without reading from `store`.
    pub fn described(store: &SharedStore, record: &IndexRecord, applied: u64) -> Self {
        Self {
            runs: RunStore::open(Table::open(store.clone(), record.runs), applied),
            extras: TopicExtras::default(),
            spans: Spans::open(Table::open(store.clone(), record.spans)),
            retained: Table::open(store.clone(), record.retained),
            timers: Timers::new(Table::open(store.clone(), record.timers), record.timer_counts),
            annotations: Table::open(store.clone(), record.annotations),
            chains: Table::open(store.clone(), record.chains),
            ranks: Table::open(store.clone(), record.ranks),
            ready: Table::open(store.clone(), record.ready),
            due: Table::open(store.clone(), record.due),
            keys: Keys::open(store.clone(), record.keys),
            requests: Table::open(store.clone(), record.requests),
            late: Table::open(store.clone(), record.late),
            ended: Table::open(store.clone(), record.ended),
            end_order: Table::open(store.clone(), record.end_order),
            tiered: Table::open(store.clone(), record.tiered),
            jobs: JobTables::open(store, record.jobs),
            store: store.clone(),
            counts: record.counts,
            changed_text_bytes: 0,
            taken_text_bytes: 0,
            tail_spans: 0,
            due_receipts: Vec::new(),
            thinned_runs: Vec::new(),
            scratch: Vec::new(),
        }
    }

    /// Stores a run. Its `contents` are copied unless they are part of `entry`.
    pub fn insert(&mut self, id: MessageId, mut run: Run, entry: &Bytes, contents: &[u8]) {
        self.counts.messages += run.live_messages();
        self.counts.content_bytes += contents.len() as u64;
        self.counts.tracked += u64::from(run.wants_receipt());
        self.summarize(id, &mut run, contents);
        if run.has_head() {
            let head = Bytes::copy_from_slice(headers::head(contents));
            self.changed_text_bytes += head.len() as u64;
            self.jobs.heads.insert([id.0], Head(head));
        }
        self.runs.insert(id, run, entry, contents);
    }

    /// Stores the summaries of a new run, if it has jobs.
    pub fn summarize(&mut self, id: MessageId, run: &mut Run, contents: &[u8]) {
        let Some(origin) = run.origin else { return };
        let sizes = (0..run.sizes.len()).map(|index| run.sizes.get(index));
        for (row, number) in Summaries::of(origin, sizes, contents).into_iter().zip(0..) {
            run.has_summaries = true;
            self.changed_text_bytes += row.bytes();
            self.jobs.summaries.insert([id.0, number], row);
        }
    }

    /// Returns a function that reads all contents of the run `id`. `apply` calls it only within a budget.
    pub fn contents_reader(&self, id: MessageId, run: &Run) -> impl FnOnce() -> io::Result<Bytes> + use<> {
        let bytes = run.sizes.total() as usize;
        let id = run.contents_id(id);
        let cached = self.runs.contents(id, 0..bytes);
        let store = self.store.clone();
        move || match cached {
            Some(contents) => Ok(contents),
            None if bytes == 0 => Ok(Bytes::new()),
            None => store.get(&content_key(id))?.ok_or_else(|| inconsistent("the contents of a run are missing")),
        }
    }

    /// Calls `change` to add or remove equally many copies of each message in `span`, and removes the run if none is left.
    pub fn update<T>(&mut self, span: Span, change: impl FnOnce(&mut Run) -> io::Result<T>) -> io::Result<T> {
        let id = span.run;
        let run = self.runs.get_mut(id)?;
        let before = run.live_messages();
        let copies_of = |run: &Run| i64::from(run.pending) + i64::from(run.retained);
        let copies_before = copies_of(run);
        let changed = change(run)?;
        let added = (copies_of(run) - copies_before) / i64::from(span.count.max(1));
        let indexes = run.indexes(span)?;
        if let Some(survivors) = &mut run.survivors
            && survivors.change(indexes, added)?
            && self.thinned_runs.last() != Some(&id)
        {
            self.thinned_runs.push(id);
        }
        self.counts.messages = (self.counts.messages + run.live_messages()).saturating_sub(before);
        if run.live_messages() == 0 {
            let bytes = run.sizes.total();
            let compact_at = run.survivors.as_ref().and_then(|it| it.compact_at);
            compact_at.map(|at| self.timers.remove(TimerKey::compaction(at, id))).transpose()?;
            (0..run.summary_rows()).try_for_each(|row| self.jobs.summaries.remove([id.0, row]).map(drop))?;
            run.has_head().then(|| self.jobs.heads.remove([id.0])).transpose()?;
            self.runs.remove(id)?;
            self.counts.content_bytes = self.counts.content_bytes.saturating_sub(bytes);
        }
        Ok(changed)
    }

    /// Calls [`Log::remove_first`] and keeps count of the spans in tails.
    #[inline]
    pub fn remove_first(&mut self, log: &mut Log, from: u64, to: u64) -> io::Result<Option<Located>> {
        let before = log.tail_len();
        let removed = log.remove_first(&mut self.spans, from, to);
        self.tail_spans -= before - log.tail_len();
        if let Ok(Some(removed)) = &removed {
            self.ranks.set_present(log.id(), removed, false)?;
        }
        removed
    }

    /// Calls [`Log::remove_inline`], and releases the messages.
    pub fn remove_inline(&mut self, log: &mut Log, to: u64) -> io::Result<(u64, u64)> {
        let before = log.tail_len();
        let (messages, bytes) = log.remove_inline(&mut self.spans, to)?;
        self.tail_spans -= before - log.tail_len();
        self.counts.messages = self.counts.messages.saturating_sub(messages);
        self.counts.content_bytes = self.counts.content_bytes.saturating_sub(bytes);
        Ok((messages, bytes))
    }

    /// Calls [`Log::take_tail`] and keeps count of the spans in tails.
    pub fn take_tail(&mut self, log: &mut Log) {
        self.tail_spans -= log.tail_len();
        log.take_tail(&mut self.spans);
    }

    /// Calls [`Log::store_tail`] and keeps count of the spans in tails.
    pub fn store_tail(&mut self, log: &mut Log) {
        self.tail_spans -= log.tail_len();
        log.store_tail(&mut self.spans);
    }

    /// Number of rows in all tables.
    pub fn rows(&self) -> u64 {
        [
            self.runs.len(),
            self.spans.len(),
            self.tail_spans,
            self.retained.len(),
            self.timers.table.len(),
            self.annotations.len(),
            self.chains.len(),
            self.ranks.len(),
            self.ready.len(),
            self.due.len(),
            self.keys.record().count,
            self.requests.len(),
            self.late.len(),
            self.ended.len(),
            self.end_order.len(),
            self.tiered.len(),
            self.jobs.len(),
        ]
        .into_iter()
        .sum()
    }

    /// Approximate memory that a flush would free, in bytes.
    pub fn unflushed_bytes(&self) -> u64 {
        self.runs.unflushed_bytes()
            + self.spans.changed_bytes()
            + self.tail_spans * CHANGED_ROW_BYTES
            + self.retained.changed_bytes()
            + self.timers.table.changed_bytes()
            + self.annotations.changed_bytes()
            + self.chains.changed_bytes()
            + self.ranks.changed_bytes()
            + self.ready.changed_bytes()
            + self.due.changed_bytes()
            + self.keys.changed_bytes()
            + self.requests.changed_bytes()
            + self.late.changed_bytes()
            + self.ended.changed_bytes()
            + self.end_order.changed_bytes()
            + self.tiered.changed_bytes()
            + self.jobs.changed_bytes()
            + self.changed_text_bytes
            + self.taken_text_bytes
    }

    /// The record that a flush would write now, except for the tails of logs.
    pub fn record(&self) -> IndexRecord {
        IndexRecord {
            counts: self.counts,
            timer_counts: self.timers.counts(),
            runs: self.runs.summary(),
            spans: self.spans.summary(),
            retained: self.retained.summary(),
            timers: self.timers.table.summary(),
            annotations: self.annotations.summary(),
            chains: self.chains.summary(),
            ranks: self.ranks.summary(),
            ready: self.ready.summary(),
            due: self.due.summary(),
            keys: self.keys.record(),
            requests: self.requests.summary(),
            late: self.late.summary(),
            ended: self.ended.summary(),
            end_order: self.end_order.summary(),
            tiered: self.tiered.summary(),
            jobs: self.jobs.summary(),
        }
    }

    /// Appends the changes since the last durable flush, and returns the record to write with them.
    pub fn take_changes(&mut self, applied: u64, out: &mut Vec<Change>) -> IndexRecord {
        self.taken_text_bytes += std::mem::take(&mut self.changed_text_bytes);
        IndexRecord {
            counts: self.counts,
            timer_counts: self.timers.counts(),
            runs: self.runs.take_changes(applied, out),
            spans: self.spans.take_changes(out),
            retained: self.retained.take_changes(out),
            timers: self.timers.table.take_changes(out),
            annotations: self.annotations.take_changes(out),
            chains: self.chains.take_changes(out),
            ranks: self.ranks.take_changes(out),
            ready: self.ready.take_changes(out),
            due: self.due.take_changes(out),
            keys: self.keys.take_changes(out),
            requests: self.requests.take_changes(out),
            late: self.late.take_changes(out),
            ended: self.ended.take_changes(out),
            end_order: self.end_order.take_changes(out),
            tiered: self.tiered.take_changes(out),
            jobs: self.jobs.take_changes(out),
        }
    }

    /// Drops what was last taken from memory.
    pub fn changes_durable(&mut self) {
        self.taken_text_bytes = 0;
        self.runs.changes_durable();
        self.spans.changes_durable();
        self.retained.changes_durable();
        self.timers.table.changes_durable();
        self.annotations.changes_durable();
        self.chains.changes_durable();
        self.ranks.changes_durable();
        self.ready.changes_durable();
        self.due.changes_durable();
        self.keys.changes_durable();
        self.requests.changes_durable();
        self.late.changes_durable();
        self.ended.changes_durable();
        self.end_order.changes_durable();
        self.tiered.changes_durable();
        self.jobs.changes_durable();
    }
}
