//! The index of the messages that retained topics keep in the object store.
//!
//! Only the offsets, sizes and times of those messages stay on the servers, in a few bytes each. That is all that limits,
//! cursors and seeks by time depend on, so they treat a tiered message like any other and never wait for the store.

use std::collections::VecDeque;
use std::io;

use restante_proto::messaging::retention::TieredObject;
use restante_proto::{Time, Timestamp};
use serde::{Deserialize, Serialize};

use super::log::LogId;
use super::records::Kind;
use super::store::inconsistent;
use super::table::{Row, Table};

/// A row takes no further run once it has this many runs or messages. Every trim rewrites a row.
const ROW_RUNS_MAX: usize = 64;
const ROW_MESSAGES_MAX: usize = 1024;

/// The messages of one run at consecutive offsets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TieredRun {
    pub first: u64,
    /// When they entered the log, by elapsed time and by UTC.
    pub entered_at: Time,
    pub visible_since: Timestamp,
    /// What each counts against limits without its fixed overhead, in bytes. Never empty.
    pub sizes: Vec<u32>,
}

impl TieredRun {
    pub fn count(&self) -> u64 {
        self.sizes.len() as u64
    }

    pub fn last(&self) -> u64 {
        self.first + self.count() - 1
    }

    pub fn bytes(&self) -> u64 {
        self.sizes.iter().copied().map(u64::from).sum()
    }
}

/// Consecutive runs of one object. Its key is the log and the last offset.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TieredRow {
    pub object: TieredObject,
    /// Number of messages that the log has ever tiered, up to the end of this row.
    total: u64,
    entered_at: Time,
    visible_since: Timestamp,
    runs: VecDeque<StoredRun>,
}

/// A [`TieredRun`] as differences from its row, which encode in fewer bytes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct StoredRun {
    /// The row's last offset minus the run's.
    before_end: u64,
    entered_ms: i64,
    visible_ms: i64,
    sizes: Vec<u32>,
}

impl Row for TieredRow {
    const KIND: Kind = Kind::Tiered;
}

impl TieredRow {
    /// Number of messages.
    pub fn count(&self) -> u64 {
        self.runs.iter().map(|run| run.sizes.len() as u64).sum()
    }

    /// The runs that have an offset of at least `from`, given the row's last offset. The first may start before `from`.
    pub fn runs_from(&self, end: u64, from: u64) -> impl Iterator<Item = io::Result<TieredRun>> {
        let wanted = self.runs.iter().skip_while(move |run| end.saturating_sub(run.before_end) < from);
        wanted.map(move |StoredRun { before_end, entered_ms, visible_ms, sizes }| {
            let last = end.checked_sub(*before_end).filter(|last| (from..=u64::MAX / 2).contains(last));
            let before = last.and_then(|last| last.checked_sub(sizes.len() as u64)).filter(|_| !sizes.is_empty());
            Ok(TieredRun {
                first: before.ok_or_else(|| inconsistent("a tiered run has invalid offsets"))? + 1,
                entered_at: Time(self.entered_at.0.wrapping_add_signed(*entered_ms)),
                visible_since: Timestamp(self.visible_since.0.wrapping_add_signed(*visible_ms)),
                sizes: sizes.clone(),
            })
        })
    }
}

/// The rows of all topics.
pub(crate) type Tiered = Table<2, TieredRow>;

pub(crate) fn missing_row() -> io::Error {
    inconsistent("a tiered message is missing from the index")
}

impl Tiered {
    /// Adds the runs of one object to a log that has tiered `total` messages before them.
    pub fn append(&mut self, log: LogId, object: TieredObject, mut total: u64, runs: Vec<TieredRun>) {
        let mut rest = runs.into_iter().peekable();
        while let Some(&TieredRun { entered_at, visible_since, .. }) = rest.peek() {
            let mut taken = Vec::new();
            let mut messages = 0;
            while let Some(run) = rest.next_if(|_| taken.len() < ROW_RUNS_MAX && messages < ROW_MESSAGES_MAX) {
                messages += run.sizes.len();
                taken.push(run);
            }
            let end = taken.last().map_or(0, TieredRun::last);
            let stored = taken.into_iter().map(|run| StoredRun {
                before_end: end - run.last(),
                entered_ms: run.entered_at.0.wrapping_sub(entered_at.0).cast_signed(),
                visible_ms: run.visible_since.0.wrapping_sub(visible_since.0).cast_signed(),
                sizes: run.sizes,
            });
            total = total.wrapping_add(messages as u64);
            self.insert([log.0, end], TieredRow { object, total, entered_at, visible_since, runs: stored.collect() });
        }
    }

    /// The first run that has an offset of at least `from`. It may start before `from`.
    pub fn run_at(&self, log: LogId, from: u64) -> io::Result<Option<TieredRun>> {
        let Some(([_, end], row)) = self.first([log.0, from], [log.0, u64::MAX])? else { return Ok(None) };
        row.runs_from(end, from).next().ok_or_else(missing_row)?.map(Some)
    }

    /// Removes the first `count` messages of a log, which must be part of its first run. That starts at `first`.
    pub fn remove_first(&mut self, log: LogId, first: u64, count: u64) -> io::Result<()> {
        let (key, _) = self.first([log.0, first], [log.0, u64::MAX])?.ok_or_else(missing_row)?;
        let runs = &mut self.get_mut(key)?.ok_or_else(missing_row)?.runs;
        match runs.front_mut() {
            Some(run) if (count as usize) < run.sizes.len() => drop(run.sizes.drain(..count as usize)),
            _ => drop(runs.pop_front()),
        }
        if runs.is_empty() { self.remove(key).map(drop) } else { Ok(()) }
    }

    /// Number of messages after `offset` in a log that has ever tiered `total`.
    pub fn count_after(&self, log: LogId, offset: u64, total: u64) -> io::Result<u64> {
        let from = offset.saturating_add(1);
        let Some(([_, end], row)) = self.first([log.0, from], [log.0, u64::MAX])? else { return Ok(0) };
        row.runs_from(end, from).try_fold(total.wrapping_sub(row.total), |count, run| {
            run.map(|run| count.wrapping_add(run.last() + 1 - run.first.max(from)))
        })
    }
}
