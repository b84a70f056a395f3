//! The timer index: all work that waits for a deadline or for a later entry.
//!
//! Timers are rows of a table, ordered by kind and deadline. Only the first key of each kind and clock is kept in
//! memory, so an entry reads nothing unless a timer is due.
//!
//! In a cluster with several namespaces, the timer of a message has a second row, which is ordered by namespace first. An entry
//! that cannot fire all due timers uses those rows to give each namespace a turn.

use std::borrow::Cow;
use std::io;
use std::ops::Range;

use restante_proto::release::v0_3;
use restante_proto::{MessageId, Name, NamespaceId, Stamp, Time};
use serde::{Deserialize, Serialize};

use super::deadline::Deadline;
use super::delays::{Delayed, Due};
use super::keys::KeyId;
use super::log::LogId;
use super::records::Kind;
use super::store::inconsistent;
use super::table::{Row, Table};
use crate::entry::actor::Principal;

/// The kinds of timer. Each has its own order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TimerKind {
    Delay,
    Expiry,
    Retention,
    /// Work that an earlier entry has left. It is always due.
    Trim,
    Retry,
    Age,
    /// Filed under the time at which the keys were stored, so that a change of the window applies to all of them.
    IdempotencyKeys,
    Request,
    Queue,
    /// No client waits for it.
    Compaction,
}

const KINDS: [TimerKind; 10] = {
    use TimerKind::{Age, Compaction, Delay, Expiry, IdempotencyKeys, Queue, Request, Retention, Retry, Trim};
    [Delay, Expiry, Retention, Trim, Retry, Age, IdempotencyKeys, Request, Queue, Compaction]
};

impl TimerKind {
    /// The number under which the timers of this kind in `namespace` are listed. No kind is that high.
    pub fn list_of(self, namespace: NamespaceId) -> u64 {
        (self as u64 + 1) << 32 | u64::from(namespace.0)
    }
}

/// Identifies a timer. Timers of one kind with equal deadlines fire in the order of their ids.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TimerKey {
    pub kind: TimerKind,
    pub deadline: Deadline,
    /// What the timer refers to, such as a log and an offset.
    pub ids: [u64; 2],
}

impl TimerKey {
    pub fn retry(at: Time, log: LogId, offset: u64) -> Self {
        Self { kind: TimerKind::Retry, deadline: Deadline::elapsed(at), ids: [log.0, offset] }
    }

    pub fn age(at: Time, log: LogId) -> Self {
        Self { kind: TimerKind::Age, deadline: Deadline::elapsed(at), ids: [log.0, 0] }
    }

    pub fn queue(at: Time, log: LogId) -> Self {
        Self { kind: TimerKind::Queue, deadline: Deadline::elapsed(at), ids: [log.0, 0] }
    }

    pub fn compaction(at: Time, run: MessageId) -> Self {
        Self { kind: TimerKind::Compaction, deadline: Deadline::elapsed(at), ids: [run.0, 0] }
    }

    /// The key of the timer that counts an idempotency key.
    pub fn keys(stored_at: Time, [sender, generation, ..]: KeyId) -> Self {
        Self { kind: TimerKind::IdempotencyKeys, deadline: Deadline::elapsed(stored_at), ids: [sender, generation] }
    }

    /// The key of a [`Timer::Trim`] that ends at the offset `to`.
    pub fn trim(log: LogId, to: u64) -> Self {
        Self { kind: TimerKind::Trim, deadline: Deadline::elapsed(Time(0)), ids: [log.0, to] }
    }

    /// The key of a [`Timer::Review`]. No offset is that high.
    pub fn review(log: LogId) -> Self {
        Self::trim(log, u64::MAX)
    }

    /// The key of a [`Timer::Cancel`].
    pub fn cancel(schedule: u64) -> Self {
        Self::trim(LogId(schedule), u64::MAX - 1)
    }

    /// The key of a [`Timer::Sweep`]. A log has at most one of each kind.
    pub fn sweep(log: LogId, sweep: &Sweep) -> Self {
        let kind = match sweep {
            Sweep::Quotas { .. } => 0,
            Sweep::InboxSize => 1,
            Sweep::RetentionTime { .. } => 2,
            Sweep::Retries { .. } => 3,
            Sweep::DeletedKeys { .. } => 4,
            Sweep::RetryNow { .. } => 5,
            Sweep::DeletedResults { .. } => 6,
            Sweep::EndedFilters => 7,
            Sweep::DeletedLetters { .. } => 8,
            Sweep::DeletedParkedLetters => 9,
            Sweep::DeletedCancelledJobs => 10,
            Sweep::HeldCopies { .. } | Sweep::DeletedHeldCopies => 11,
        };
        Self::trim(log, u64::MAX / 2 + kind)
    }

    /// The order in which due timers fire, whatever their clocks.
    pub fn order(self, now: Stamp) -> (i64, [u64; 2]) {
        (self.deadline.remaining_ms(now), self.ids)
    }

    fn row(self) -> [u64; 4] {
        [self.kind as u64, self.deadline.0, self.ids[0], self.ids[1]]
    }

    /// The key of its [`Timer::Listed`].
    fn row_in(self, namespace: NamespaceId) -> [u64; 4] {
        [self.kind.list_of(namespace), self.deadline.0, self.ids[0], self.ids[1]]
    }
}

/// What a timer does.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Timer {
    /// Delivers a delayed message.
    Delay(Delayed),
    /// Withdraws a message from these logs and offsets, where it is still pending.
    Expiry {
        slots: Vec<(LogId, u64)>,
        #[serde(default, with = "v0_3")]
        listed_in: Option<NamespaceId>,
    },
    /// Evicts a retained message.
    Retention,
    /// Continues to remove a log's messages, from this offset up to the one in the key.
    Trim { from: u64 },
    /// Continues to purge a log, or to enforce its limits.
    Review,
    /// Continues to cancel the delayed messages of a deleted destination, with ids in `from..=to`.
    Cancel { from: u64, to: u64 },
    /// Continues to apply a changed setting.
    Sweep(Sweep),
    /// Ends the backoff of a message in a queue.
    Retry {
        priority: u8,
        #[serde(default, with = "v0_3")]
        listed_in: Option<NamespaceId>,
    },
    /// Checks the age of a log's oldest message.
    Age,
    /// Expires the idempotency keys that one sender has stored at one time. `checksum` is the wrapping sum of their hashes.
    IdempotencyKeys {
        count: u64,
        #[serde(with = "postcard::fixint::le")]
        checksum: u64,
    },
    /// Forgets the result of an operation.
    Request { owner: Principal },
    /// Reviews a queue, because its rate limit allows a lease, its suspects or declined jobs stop waiting, or a result expires.
    Queue,
    /// Lists another timer under its namespace. It never fires.
    Listed,
    /// Copies the survivors out of a sparse run.
    Compaction,
}

/// What a changed setting has yet to be applied to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Sweep {
    /// The destinations of the cluster, by role, namespace and name. Its timer belongs to no log.
    Quotas { role: u8, after: Option<(NamespaceId, Name)> },
    /// The messages beyond an inbox's limits.
    InboxSize,
    /// An inbox's acked messages from this offset on.
    RetentionTime { from: u64 },
    /// The messages that have failed, from this offset in a queue or from this message id in an inbox.
    Retries { from: u64 },
    /// A sender's deleted idempotency keys, from this generation and hash on.
    DeletedKeys { from: [u64; 3] },
    /// The messages of a queue within these offsets whose retry was brought forward.
    RetryNow { offsets: Range<u64> },
    /// The rows of ended jobs with these numbers, whose queue was deleted.
    DeletedResults { rows: Range<u64> },
    /// The filters that a client's ended sessions have left.
    EndedFilters,
    /// The waiting dead letters with these numbers, whose queue was deleted.
    DeletedLetters { numbers: Range<u64> },
    /// The parked dead letters of a queue that was deleted.
    DeletedParkedLetters,
    /// The cancelled jobs that a deleted queue has kept.
    DeletedCancelledJobs,
    /// The copies that are held for an inbox or a queue, from this running number on.
    HeldCopies { from: u64 },
    /// The copies that were held for an inbox or a queue that was deleted.
    DeletedHeldCopies,
}

impl Timer {
    /// The namespace under which it has a second row.
    pub fn listed_in(&self) -> Option<NamespaceId> {
        match self {
            Self::Delay(Delayed { listed_in, .. }) | Self::Expiry { listed_in, .. } | Self::Retry { listed_in, .. } => {
                *listed_in
            }
            _ => None,
        }
    }

    pub fn kind(&self) -> Option<TimerKind> {
        Some(match self {
            Self::Listed => return None,
            Self::Delay(_) => TimerKind::Delay,
            Self::Expiry { .. } => TimerKind::Expiry,
            Self::Retention => TimerKind::Retention,
            Self::Trim { .. } | Self::Review | Self::Sweep(_) | Self::Cancel { .. } => TimerKind::Trim,
            Self::Retry { .. } => TimerKind::Retry,
            Self::Age => TimerKind::Age,
            Self::IdempotencyKeys { .. } => TimerKind::IdempotencyKeys,
            Self::Request { .. } => TimerKind::Request,
            Self::Queue => TimerKind::Queue,
            Self::Compaction => TimerKind::Compaction,
        })
    }
}

impl Row for Timer {
    const KIND: Kind = Kind::Timer;
}

/// Number of timers of each kind, except for [`TimerKind::Compaction`].
pub(crate) type TimerCounts = [u64; TimerKind::Compaction as usize];

#[derive(Debug, Default)]
pub(crate) struct Timers {
    pub table: Table<4, Timer>,
    /// The first timer of each kind, in elapsed time and in UTC.
    first: [[Option<TimerKey>; 2]; KINDS.len()],
    counts: TimerCounts,
    /// Whether the cluster is paused. The catalog stores that.
    pub is_paused: bool,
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

    pub fn get(&self, key: TimerKey) -> io::Result<Option<Cow<'_, Timer>>> {
        self.table.get(key.row())
    }

    pub fn get_mut(&mut self, key: TimerKey) -> io::Result<Option<&mut Timer>> {
        self.table.get_mut(key.row())
    }

    /// Adds a timer. Its key must be unused.
    pub fn insert(&mut self, key: TimerKey, timer: Timer) {
        if let Some(namespace) = timer.listed_in() {
            self.table.insert(key.row_in(namespace), Timer::Listed);
        }
        self.table.insert(key.row(), timer);
        self.counts.get_mut(key.kind as usize).into_iter().for_each(|count| *count = count.saturating_add(1));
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
        if let Some(namespace) = timer.listed_in() {
            self.table.remove(key.row_in(namespace))?;
        }
        self.counts.get_mut(key.kind as usize).into_iter().for_each(|count| *count = count.saturating_sub(1));
        if *self.first_like(key) == Some(key) {
            self.find_first(key)?;
        }
        Ok(Some(timer))
    }

    /// The first timer of a kind, if its deadline has passed.
    pub fn first_due(&self, kind: TimerKind, now: Stamp) -> Option<TimerKey> {
        self.earliest_due(self.first[kind as usize].into_iter().flatten(), now)
    }

    /// The namespaces under which timers of a kind are listed.
    pub fn namespaces_with(&mut self, kind: TimerKind) -> io::Result<Vec<NamespaceId>> {
        let mut from = kind.list_of(NamespaceId(0));
        let last = kind.list_of(NamespaceId(u32::MAX));
        let mut namespaces = Vec::new();
        while from <= last
            && let Some(([list, ..], _)) = self.table.first_in([from, 0, 0, 0], [last, u64::MAX, u64::MAX, u64::MAX])?
        {
            namespaces.push(NamespaceId(list as u32));
            from = list + 1;
        }
        Ok(namespaces)
    }

    /// Like [`Self::first_due`], among the timers that are listed under `namespace`.
    pub fn first_due_in(
        &mut self,
        kind: TimerKind,
        namespace: NamespaceId,
        now: Stamp,
    ) -> io::Result<Option<TimerKey>> {
        let list = kind.list_of(namespace);
        let mut first = Vec::new();
        for from in Deadline::EARLIEST {
            let found =
                self.table.first_in([list, from.0, 0, 0], [list, from.plus_ms(u64::MAX).0, u64::MAX, u64::MAX])?;
            first.extend(found.map(|([_, deadline, ids @ ..], _)| TimerKey {
                kind,
                deadline: Deadline(deadline),
                ids,
            }));
        }
        Ok(self.earliest_due(first, now))
    }

    fn earliest_due(&self, keys: impl IntoIterator<Item = TimerKey>, now: Stamp) -> Option<TimerKey> {
        let earliest = keys.into_iter().min_by_key(|key| key.order(now));
        earliest.filter(|key| key.deadline.remaining_ms(now) <= 0 && !self.holds(key.kind))
    }

    /// Whether the timers of a kind wait for the end of the cluster's pause.
    fn holds(&self, kind: TimerKind) -> bool {
        use TimerKind::{Age, Delay, Expiry, Queue, Retention};
        self.is_paused && matches!(kind, Delay | Expiry | Retention | Age | Queue)
    }

    /// Whether the deadline of a timer of a kind has passed, even if a pause holds it.
    pub fn has_passed(&self, kind: TimerKind, now: Stamp) -> bool {
        self.first[kind as usize].iter().flatten().any(|key| key.deadline.remaining_ms(now) <= 0)
    }

    /// Removes the first timer of a kind, if its deadline has passed.
    pub fn pop_due(&mut self, kind: TimerKind, now: Stamp) -> io::Result<Option<(TimerKey, Timer)>> {
        let Some(key) = self.first_due(kind, now) else { return Ok(None) };
        Ok(Some((key, self.remove(key)?.ok_or_else(|| inconsistent("a timer is missing"))?)))
    }

    /// Removes the first [`TimerKind::Trim`] timer of `log` or a later one, or else the first of all.
    pub fn pop_trim_from(&mut self, log: u64) -> io::Result<Option<(TimerKey, Timer)>> {
        let from = TimerKey::trim(LogId(log), 0);
        let Some(mut key) = *self.first_like(from) else { return Ok(None) };
        if key.ids < from.ids
            && let Some(([_, _, ids @ ..], _)) =
                self.table.first(from.row(), TimerKey::review(LogId(u64::MAX)).row())?
        {
            key = TimerKey { ids, ..from };
        }
        Ok(Some((key, self.remove(key)?.ok_or_else(|| inconsistent("a timer is missing"))?)))
    }

    /// The first log from `log` on that has a [`TimerKind::Trim`] timer.
    pub fn trimmed_log_from(&self, log: u64) -> io::Result<Option<LogId>> {
        let Some(TimerKey { ids: [first, _], .. }) = self.first[TimerKind::Trim as usize][0] else { return Ok(None) };
        let from = TimerKey::trim(LogId(log.max(first)), 0);
        let to = TimerKey::review(LogId(u64::MAX));
        Ok(self.table.first(from.row(), to.row())?.map(|([_, _, log, _], _)| LogId(log)))
    }

    /// When the next timer fires, on the cluster's monotonic clock. `now` converts UTC deadlines to that clock. Timers that
    /// continue unfinished work or compact a run are left out.
    pub fn next_due(&self, now: Stamp, idempotency_window_ms: u64) -> Option<Time> {
        let deadline = |key: &TimerKey| match key.kind {
            TimerKind::IdempotencyKeys => key.deadline.plus_ms(idempotency_window_ms),
            _ => key.deadline,
        };
        let is_running = |kind| !matches!(kind, TimerKind::Trim | TimerKind::Compaction) && !self.holds(kind);
        let running = self.first.iter().flatten().flatten().filter(|key| is_running(key.kind));
        running.map(|key| deadline(key).to_elapsed(now)).min()
    }

    /// When the next run is compacted.
    pub fn next_compaction(&self, now: Stamp) -> Option<Time> {
        self.first[TimerKind::Compaction as usize][0].map(|key| key.deadline.to_elapsed(now))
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

pub(crate) fn delay_key([schedule, message]: [u64; 2], Due(deadline): Due) -> TimerKey {
    TimerKey { kind: TimerKind::Delay, deadline, ids: [message, schedule] }
}

/// The key of a message's expiry timer.
pub(crate) fn expiry_key(deadline: Deadline, message: MessageId) -> TimerKey {
    TimerKey { kind: TimerKind::Expiry, deadline, ids: [message.0, 0] }
}

pub(crate) fn retention_key(until: Time, log: LogId, offset: u64) -> TimerKey {
    TimerKey { kind: TimerKind::Retention, deadline: Deadline::elapsed(until), ids: [log.0, offset] }
}
