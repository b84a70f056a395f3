//! The timer index: all work that waits for a deadline or for a later entry.
//!
//! Timers are rows of a table, ordered by kind and deadline. Only the first key of each kind and clock is kept in
//! memory, so an entry reads nothing unless a timer is due.

use std::io;

use restante_proto::{Id, Stamp, Time};
use serde::{Deserialize, Serialize};

use super::deadline::Deadline;
use super::log::LogId;
use super::records::Kind;
use super::store::inconsistent;
use super::table::{Row, Table};

/// The kinds of timer. Each has its own order and its own limit of work per entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TimerKind {
    Delay,
    Expiry,
    Retention,
    Trim,
}

const KINDS: [TimerKind; 4] = [TimerKind::Delay, TimerKind::Expiry, TimerKind::Retention, TimerKind::Trim];

/// Identifies a timer. Timers of one kind with equal deadlines fire in the order of their ids.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct TimerKey {
    pub kind: TimerKind,
    pub deadline: Deadline,
    /// A message id and 0, or a log and an offset.
    pub ids: [u64; 2],
}

impl TimerKey {
    fn row(self) -> [u64; 4] {
        [self.kind as u64, self.deadline.0, self.ids[0], self.ids[1]]
    }
}

/// What a timer does.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Timer {
    /// Moves a delayed message into its inboxes.
    Delay { sender: LogId, to: Destination },
    /// Withdraws a message from these logs and offsets, where it is still pending.
    Expiry { slots: Vec<(LogId, u64)> },
    /// Evicts a retained message.
    Retention,
    /// Continues to remove a log's messages, from this offset up to the one in the key.
    Trim { from: u64 },
}

impl Row for Timer {
    const KIND: Kind = Kind::Timer;
}

/// The recipients of a delayed message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Destination {
    /// Named recipients, each with reserved capacity. Those that deregister are skipped.
    Clients(Vec<LogId>),
    /// The subscribers of the topic with this id at the due time.
    Topic(Id),
    /// All clients registered at the due time.
    Broadcast,
}

/// Number of timers of each kind.
pub(super) type TimerCounts = [u64; KINDS.len()];

#[derive(Debug, Default)]
pub(super) struct Timers {
    pub table: Table<4, Timer>,
    /// The first timer of each kind, in elapsed time and in UTC.
    first: [[Option<TimerKey>; 2]; KINDS.len()],
    counts: TimerCounts,
}

impl Timers {
    /// Wraps a stored table. Call [`Self::load_first`] before using it.
    pub fn new(table: Table<4, Timer>, counts: TimerCounts) -> Self {
        Self { table, counts, ..Self::default() }
    }

    /// Reads the first timer of each kind and clock.
    pub fn load_first(&mut self) -> io::Result<()> {
        for kind in KINDS {
            for deadline in Deadline::EARLIEST {
                self.find_first(TimerKey { kind, deadline, ids: [0; 2] })?;
            }
        }
        Ok(())
    }

    pub fn counts(&self) -> TimerCounts {
        self.counts
    }

    pub fn count(&self, kind: TimerKind) -> u64 {
        self.counts[kind as usize]
    }

    /// Adds a timer. Its key must be unused.
    pub fn insert(&mut self, key: TimerKey, timer: Timer) {
        self.table.insert(key.row(), timer);
        self.counts[key.kind as usize] = self.count(key.kind).saturating_add(1);
        let first = self.first_like(key);
        if first.is_none_or(|first| key.row() < first.row()) {
            *first = Some(key);
        }
    }

    pub fn remove(&mut self, key: TimerKey) -> io::Result<Option<Timer>> {
        if self.first_like(key).is_none_or(|first| key.row() < first.row()) {
            return Ok(None);
        }
        let Some(timer) = self.table.remove(key.row())? else { return Ok(None) };
        self.counts[key.kind as usize] = self.count(key.kind).saturating_sub(1);
        if *self.first_like(key) == Some(key) {
            self.find_first(key)?;
        }
        Ok(Some(timer))
    }

    /// Removes the first timer of a kind, if its deadline has passed.
    pub fn pop_due(&mut self, kind: TimerKind, now: Stamp) -> io::Result<Option<(TimerKey, Timer)>> {
        let first = self.first[kind as usize].into_iter().flatten();
        let first = first.min_by_key(|key| (key.deadline.remaining_ms(now), key.ids));
        let Some(key) = first.filter(|key| key.deadline.remaining_ms(now) <= 0) else { return Ok(None) };
        Ok(Some((key, self.remove(key)?.ok_or_else(|| inconsistent("a timer is missing"))?)))
    }

    /// The earliest deadline in elapsed time. `now` converts the deadlines that are in UTC.
    pub fn next_due(&self, now: Stamp) -> Option<Time> {
        self.first.iter().flatten().flatten().map(|key| key.deadline.to_elapsed(now)).min()
    }

    /// The first timer with the kind and clock of `key`.
    fn first_like(&mut self, key: TimerKey) -> &mut Option<TimerKey> {
        &mut self.first[key.kind as usize][usize::from(key.deadline.is_utc())]
    }

    /// Looks up the first timer with the kind and clock of `from`, given that none precedes `from`.
    fn find_first(&mut self, from: TimerKey) -> io::Result<()> {
        let to = TimerKey { deadline: from.deadline.plus_ms(u64::MAX), ids: [u64::MAX; 2], ..from };
        let found = self.table.first(from.row(), to.row())?;
        let found =
            found.map(|([_, deadline, a, b], _)| TimerKey { deadline: Deadline(deadline), ids: [a, b], ..from });
        *self.first_like(from) = found;
        Ok(())
    }
}
