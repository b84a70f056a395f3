//! The limits on the work of one entry, and the reports of work that spans entries.

use restante_proto::limits::{PREFETCH_MAX, RECEIPTS_RESENT_MAX};

/// How much work an entry does before it leaves the rest to later entries or to further commands.
///
/// The limits change what `apply` does, and are not stored. Every state machine that applies a cluster's log must have
/// the same ones, so only tests and simulations use others than the default.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WorkLimits {
    cap: u64,
    fanout: Option<u64>,
}

impl Default for WorkLimits {
    fn default() -> Self {
        Self { cap: u64::MAX, fanout: None }
    }
}

impl WorkLimits {
    /// Lowers an entry's budget to `items` rows, and each other step to as many items. What is atomic stays so.
    pub fn capped_at(items: u64) -> Self {
        Self { cap: items, ..Self::default() }
    }

    /// Gives an entry `units` for fan-out, and counts every unit of every message.
    #[must_use]
    pub fn with_fanout(self, units: u64) -> Self {
        Self { fanout: Some(units), ..self }
    }

    /// The budget of one step.
    pub fn budget(self) -> WorkBudget {
        WorkBudget::of(self.lower(WorkBudget::STEP))
    }

    pub(super) fn lower(self, limit: u64) -> u64 {
        self.cap.clamp(1, limit)
    }

    pub(super) fn fanout(self) -> Option<u64> {
        self.fanout
    }
}

/// Counts what one step examines, whether or not it returns or changes it.
///
/// A unit is one item that is examined in memory, such as a topic, a subscriber or a permission: about 0.25 µs. A step checks
/// [`Self::is_spent`] before each item, so it always makes progress, and exceeds its budget by at most one item.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WorkBudget {
    limit: u64,
    spent: u64,
}

impl WorkBudget {
    /// The units of one step, which take about 10 ms.
    pub const STEP: u64 = 32_768;
    /// The units that it takes to read, write or remove one stored row or object.
    pub const ROW: u64 = 16;

    /// The budget for finding the recipients of publishes that are relayed together. The log takes the rest, and shares its
    /// work among namespaces.
    pub fn for_relay() -> Self {
        Self::of(4 * Self::STEP)
    }

    pub(crate) fn of(limit: u64) -> Self {
        Self { limit, spent: 0 }
    }

    /// Counts `units` of work.
    pub fn spend(&mut self, units: u64) {
        self.spent = self.spent.saturating_add(units);
    }

    /// Whether the step must leave the remaining items to a later one.
    pub fn is_spent(&self) -> bool {
        self.spent >= self.limit
    }

    /// The units that have been counted.
    pub fn spent(&self) -> u64 {
        self.spent
    }

    /// The units that are left.
    pub fn left(&self) -> u64 {
        self.limit.saturating_sub(self.spent)
    }
}

/// The units that it takes to append a copy to a queue or a retained topic, or to drop one.
pub(crate) const COPY_UNITS: u64 = WorkBudget::ROW / 2;
/// The bytes of a result that count as one row when it is copied or removed.
pub(crate) const RESULT_BYTES_PER_ROW: u64 = 16 << 10;
/// Topics that one step of a replay examines.
pub(crate) const EXAMINED_PER_STEP_MAX: u64 = 4096;
/// Last values that one step of a replay copies.
pub(crate) const COPIED_PER_STEP_MAX: u64 = 512;

// The remaining limits are never lowered.

/// Work that one ack may do. It covers a full prefetch window, so a consumer's ack is never continued later.
pub(crate) const COMMAND_WORK_MAX: u64 = PREFETCH_MAX as u64;
/// After the settlements of one entry have covered this many ranges of leases, further `Settle` commands are rejected
/// with `Busy`, unless they name single tags. A range of a few bytes can cover all that a consumer holds and remembers.
pub(crate) const SETTLED_PER_ENTRY_MAX: u64 = 2 * PREFETCH_MAX as u64;
/// Leases that a queue grants in one entry.
pub(crate) const GRANTED_PER_ENTRY_MAX: u64 = PREFETCH_MAX as u64;
/// Receipts that one entry resends in total, since a tiny request can trigger thousands. A client that gets none asks
/// again.
pub(crate) const RESENT_PER_ENTRY_MAX: usize = 16 * RECEIPTS_RESENT_MAX;
/// Results of operations that one entry forgets. It exceeds the number that an entry can add.
pub(crate) const FORGOTTEN_PER_ENTRY_MAX: usize = 20_000;

/// Says where an entry has stopped or resumed work. The reference model follows these reports, so it needs no knowledge
/// of what the work costs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WorkReport {
    /// The part of the entry: 0 for its timers, `n` for its `n`th applied command, and `u32::MAX` for its end.
    pub step: u32,
    /// The kind of work.
    pub work: Work,
    /// The log that the work is on, or 0 if it is on the whole cluster. A timer that fires in the turn of a namespace is
    /// reported as resumed, with that namespace here.
    pub log: u64,
    /// What is left starts here.
    pub position: Position,
}

/// A place in the order of some [`Work`]: a time in milliseconds or 0, and two numbers that break ties.
pub type Position = (i128, u64, u64);

/// The position after all others.
pub(crate) const END: Position = (i128::MAX, 0, 0);

/// The kinds of work that can span entries, each with the parts of its [`Position`]. Unused parts are 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Work {
    /// Delivers delayed messages: due time, message, log.
    Delays,
    /// Removes messages whose TTL has ended: deadline, message.
    Expiry,
    /// Evicts acked messages and last values: deadline, log, offset or message.
    Retention,
    /// Ends leases and grace periods: deadline, consumer.
    Leases,
    /// Ends backoffs: deadline, log, offset.
    Backoffs,
    /// Fires the timers of queues: deadline, log.
    QueueTimers,
    /// Checks the ages of logs: deadline, log.
    AgeChecks,
    /// Expires idempotency keys: the time at which they were stored.
    Keys,
    /// Ends sessions: deadline, log.
    Sessions,
    /// Removes a queue's records of ended jobs: the time at which they ended, `u64::MAX` minus the number that are left.
    Results,
    /// Purges a log: offset.
    Purge,
    /// Removes the replaced messages of a topic: offset.
    Compaction,
    /// Enforces a log's limits on age and size: offset.
    Limits,
    /// Resumes the three above, and leases messages.
    Review,
    /// Leases a queue's messages. It stops while expired ones are in the way: offset.
    Leasing,
    /// Drops messages for a send: offset.
    Overflow,
    /// Sends a message that has to be routed, which its sender then repeats: sequence, or the message of a schedule.
    Fanout,
    /// Applies the cluster's quotas. It stops before the log.
    Quotas,
    /// Shrinks an inbox: `u64::MAX` minus the number of acked messages that are left, or else `u64::MAX` and an offset.
    InboxSize,
    /// Applies an inbox's retention time: offset.
    RetentionTime,
    /// Applies a retry policy: the offset in a queue, or the message in an inbox.
    RetryPolicy,
    /// Ends all backoffs of a queue: offset, and the offset at which the work ends.
    RetryNow,
    /// Redrives a queue, or dead-letters its declined jobs: offset.
    Redrive,
    /// Replays last values. It stops before the message.
    Replay,
    /// Cancels the delayed messages of one destination: message. For a topic, that message also stands for the log.
    Cancellation,
    /// Cancels or resumes delayed messages for their senders: deadline, plus 2^63 if it is in UTC, message, log.
    DelayedSweep,
    /// Deletes objects of accounts, or last values: the number that the entry has deleted.
    Deletion,
    /// Releases the messages of a deleted log: offset.
    Release,
    /// Removes rows that no client can observe.
    Cleanup,
    /// Applies an ack of more than a prefetch window. Only its resumption is reported.
    Ack,
    /// Passes the changes of jobs on: the number of steps that the entry has taken within its budget.
    Dependents,
    /// Applies the concurrency limit of groups, and the pauses of tasks and groups: 0 and an offset in the first pass. In the second: 1, an offset, and `u64::MAX` minus
    /// the number of blocked jobs.
    Regrouping,
    /// Changes the jobs of a bulk action: their position in its list.
    JobChange,
    /// Routes the dead letters of a declared queue: their running number.
    Rerouting,
    /// Drops the messages beyond a declared queue's length limits: offset.
    Length,
    /// Discards the dead letters that a deleted queue could not route: their running number.
    DeletedLetters,
    /// Moves the parked dead letters that a queue can take, and those of its own whose targets are deleted: the number that
    /// the step has dealt with.
    ParkedLetters,
    /// Discards the parked dead letters of a deleted queue: the log of the next one's target, and its running number.
    DeletedParkedLetters,
    /// Discards the cancelled jobs that a queue no longer keeps, or that a deleted queue has left: their running number.
    CancelledJobs,
    /// Moves the ready messages of a queue into the buffers of its bridges: the offset of the next one.
    Forwarding,
    /// Releases or ends the copies that are held for an inbox or a queue: their running number. It is reported as resumed whenever it
    /// starts.
    HeldCopies,
    /// Discards the copies that were held for a deleted inbox or queue: their running number.
    DeletedHeldCopies,
}
