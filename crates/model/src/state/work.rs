//! Work that spans entries: what a state machine reports about it, and what the model remembers.

use std::collections::BTreeSet;
use std::ops::{Range, RangeInclusive};

use restante_proto::messaging::sharing::Address;
use restante_proto::{Id, MessageId, Name, NamespaceId, Offset};

macro_rules! work {
    ($($(#[$doc:meta])+ $name:ident,)+) => {
        /// The kinds of work that can span entries, each with the parts of its [`Position`]. Unused parts are 0.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Work {
            $($(#[$doc])+ $name,)+
        }

        impl Work {
            /// All kinds, in order.
            pub const ALL: &[Self] = &[$(Self::$name),+];
        }
    };
}

work! {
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
    /// Removes data that the model does not have.
    Cleanup,
    /// Passes the verdicts of jobs to their dependents: the number of steps that the entry has taken within its budget.
    Dependents,
    /// Applies the concurrency limit of groups, and pauses: 0 and an offset in the first pass. In the second: 1, an offset, and `u64::MAX`
    /// minus the number of blocked jobs.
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
    /// Moves the ready messages of a queue into the buffers of its bridges: offset.
    Forwarding,
    /// Releases or ends the copies that are held for an inbox or a queue: their running number. It is reported as resumed whenever it
    /// starts.
    HeldCopies,
    /// Discards the copies that were held for a deleted inbox or queue: their running number.
    DeletedHeldCopies,
}

/// A place in the order of some [`Work`]: a time in milliseconds or 0, and two numbers that break ties.
pub type Position = (i128, u64, u64);

/// Where a state machine has stopped or resumed some work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WorkReport {
    /// The part of the entry: 0 for its timers, `n` for its `n`th applied command, and `u32::MAX` for its end.
    pub step: u32,
    /// The kind of work.
    pub work: Work,
    /// The id of the destination without the cluster's base, or 0 for work on the whole cluster. A timer that fires in the
    /// turn of a namespace is reported as resumed, with that namespace here.
    pub log: u64,
    /// What is left starts here.
    pub position: Position,
}

/// What a state machine reports about one entry.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WorkReports {
    /// The work that it has left.
    pub stopped: Vec<WorkReport>,
    /// The work that it has resumed, in order.
    pub resumed: Vec<WorkReport>,
}

/// What is left of some work that no deadline describes.
#[derive(Debug, Clone)]
pub(crate) enum Rest {
    /// All that is due when the work resumes.
    All,
    /// The offsets or messages from this one on.
    From(u64),
    Offsets(Range<Offset>),
    /// The destinations after this one. The first number counts the roles that are done.
    After(usize, Option<(NamespaceId, Name)>),
    Cancellation(Cancellation),
}

/// The delayed messages that end with a destination or a topic.
#[derive(Debug, Clone)]
pub(crate) struct Cancellation {
    pub namespace: NamespaceId,
    pub to: Address,
    /// The log of an inbox or a queue.
    pub log: Option<u64>,
    pub ids: RangeInclusive<MessageId>,
    /// The exchange that holds the messages. `to` then has no meaning.
    pub exchange: Option<restante_proto::Id>,
}

/// The work of the entry that is being applied.
#[derive(Debug, Clone, Default)]
pub(crate) struct EntryWork {
    pub reports: WorkReports,
    /// See [`WorkReport::step`].
    pub step: u32,
    /// The id of the current command.
    pub command: Id,
    /// Whether the entry began with unfinished work, or has stopped some.
    pub is_behind: bool,
    /// Whether the entry has done any work that a limit could have stopped.
    pub has_progressed: bool,
    /// See [`Work::Deletion`].
    pub deleted: u64,
    /// The namespace of the current command.
    pub namespace: Option<NamespaceId>,
    /// The items that have each taken at least a row of the budget, by kind and by the namespace of their command.
    pub items: BTreeSet<(Work, Option<NamespaceId>, u64, Position)>,
    /// The turns that have routed messages with the steps in which they did, or `None` for a replay.
    pub senders: BTreeSet<((NamespaceId, bool), Option<u32>)>,
    /// The number of commands in the entry.
    pub commands: u64,
    /// The number of messages, keys, results and relations at its start, and of the jobs that its bulk actions name.
    pub stored: u64,
    /// The first rule that the reports have broken.
    pub broken_rule: Option<&'static str>,
}
