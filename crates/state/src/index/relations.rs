//! The rows of unique jobs and of dependencies. Other jobs have none.

use bytes::Bytes;
use restante_proto::job::JobState;
use restante_proto::job::dependencies::{OnFailure, WaitProgress};
use restante_proto::limits::RELATION_COST_BYTES;
use restante_proto::release::v0_4;
use restante_proto::{MessageId, Name, Stamp, Time};
use serde::{Deserialize, Serialize};

use super::deadline::Deadline;
use super::log::LogId;
use crate::entry::actor::Principal;

/// The log of a job's queue, and its id.
pub(crate) type JobKey = [u64; 2];

/// A job that is unique, has dependencies or is one. Its row key is a [`JobKey`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Node {
    pub sender: Option<Principal>,
    pub task: Option<Name>,
    pub ended: Option<JobState>,
    /// Whether its dead-letter queue has it.
    pub is_dead_letter: bool,
    /// Number of its [`Dependent`]s. While it has any, it keeps its result.
    pub dependents: u64,
    /// The size of its [`KeptResult`].
    pub result_bytes: Option<u32>,
    /// The key that it was sent with, until it ends and cannot return under that key.
    pub unique: Option<u128>,
    pub waiter: Option<Waiter>,
    /// Set if it must not overlap with the other jobs of its key.
    #[serde(default, with = "v0_4")]
    pub exclusion: Option<Exclusion>,
    /// Whether this is a debounced job whose sender may consume the queue. A worker enqueues on behalf of the
    /// application, so other senders may replace such a job unless the queue has `private_jobs`.
    #[serde(default, with = "v0_4")]
    pub is_from_worker: bool,
    /// Whether this debounced job was sent as the continuation of a job that has dependencies, dependents or a unique
    /// key. A later call must not replace it, because the other job's ack will refer to it by id.
    #[serde(default, with = "v0_4")]
    pub is_awaited: bool,
    /// The number in the row key of its [`InLine`], while it has one.
    #[serde(default, with = "v0_4")]
    pub position: Option<u64>,
    /// The job that this job's ack has named as its continuation.
    #[serde(default, with = "v0_4")]
    pub continuation: Option<Continuation>,
    /// A job that has named this job as its [`Continuation`].
    #[serde(default, with = "v0_4")]
    pub continues: Option<JobKey>,
    /// If this job is part of a flow that a task has returned, the user who sent that task's job. That user may read
    /// and cancel this job too.
    #[serde(default, with = "v0_4")]
    pub requester: Option<Principal>,
}

/// Why the jobs of a unique key run one at a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Exclusion {
    UntilEnded,
    Debounced,
}

/// The continuation of an acked job, with a copy of its last known state. The acked job is stored as a [`Dependent`] of
/// the continuation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Continuation {
    pub job: JobKey,
    pub verdict: Verdict,
    pub is_over: bool,
}

/// What a job with dependencies has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Waiter {
    pub progress: WaitProgress,
    pub phase: Phase,
    pub timeout_ms: u64,
    /// When it fails, unless another expected dependency arrives.
    pub timeout_at: Time,
    /// Its delivery instant. Below feature level 4, also the end of its delay.
    pub not_before: Option<Deadline>,
    /// Number of its first [`DependsOn`] rows that are removed.
    pub removed: u32,
    /// When it expires even if it still waits.
    pub expires_at: Option<Deadline>,
    /// The delay and the TTL that start when it stops waiting, or 0.
    #[serde(default, with = "v0_4")]
    pub delay_ms: u64,
    #[serde(default, with = "v0_4")]
    pub ttl_ms: u64,
}

impl Waiter {
    /// The end of its TTL, or its timeout if that is earlier and it `expects_more`.
    pub fn next_check(&self, expects_more: bool, now: Stamp) -> Option<Deadline> {
        let timeout = expects_more.then(|| Deadline::elapsed(self.timeout_at));
        timeout.into_iter().chain(self.expires_at).min_by_key(|deadline| deadline.remaining_ms(now))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Phase {
    Waiting,
    Released,
    Failed,
}

/// What a job means for those that depend on it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Verdict {
    Pending,
    Acked,
    /// It is a dead letter that can be retried, or waits for one.
    Retryable,
    /// It has ended in this state, and will never be acked.
    Failed(JobState),
}

impl Verdict {
    pub fn is_failure(self) -> bool {
        matches!(self, Self::Retryable | Self::Failed(_))
    }
}

impl Node {
    /// Its wait, unless that is over.
    pub fn waiting(&self) -> Option<Waiter> {
        self.waiter.filter(|waiter| waiter.phase == Phase::Waiting && self.ended.is_none())
    }

    pub fn verdict(&self) -> Verdict {
        let is_held_up = |it: Waiter| it.progress.failed > 0 && it.progress.on_failure == OnFailure::Wait;
        match self.ended {
            None if self.waiting().is_some_and(is_held_up) => Verdict::Retryable,
            None => Verdict::Pending,
            Some(JobState::Acked) => self.continuation.map_or(Verdict::Acked, |it| it.verdict),
            Some(_) if self.is_dead_letter && self.waiter.is_none_or(|it| it.phase != Phase::Failed) => {
                Verdict::Retryable
            }
            Some(state) => Verdict::Failed(state),
        }
    }

    /// Whether this job and its continuation have both ended. Being dead-lettered counts as an end.
    pub fn is_over(&self) -> bool {
        self.ended.is_some() && self.continuation.is_none_or(|it| it.is_over)
    }

    /// Whether this job blocks the later jobs of its unique key. A debounced job stops blocking them once a job of its
    /// continuation is dead-lettered.
    pub fn is_active(&self) -> bool {
        let is_held_up = self.ended.is_some() && self.verdict() != Verdict::Pending;
        !(self.is_over() || is_held_up && self.exclusion == Some(Exclusion::Debounced))
    }

    /// Whether `user` owns this job: the user is its sender or its [`requester`](Self::requester).
    pub fn belongs_to(&self, user: Principal) -> bool {
        self.sender == Some(user) || self.requester == Some(user)
    }

    /// What it counts against the storage limits with its dependencies, in bytes.
    pub fn counted_bytes(&self) -> u64 {
        let dependencies = self.waiter.map_or(0, |waiter| waiter.progress.sent.saturating_sub(waiter.removed));
        let rows = 1 + u64::from(dependencies) + u64::from(self.continuation.is_some());
        RELATION_COST_BYTES * rows + self.result_bytes.map_or(0, u64::from)
    }
}

/// The result of a dependency. It is apart from the [`Node`], which is read for each dependent. Its row key is a [`JobKey`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeptResult(pub Bytes);

/// Names a dependency. Its row key is the [`JobKey`] of the waiting job and the position.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DependsOn(pub JobKey);

/// The reverse of a [`DependsOn`] or of a [`Continuation`]. Its row key is the [`JobKey`] of the dependency and the id of the waiting job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Dependent {
    pub log: LogId,
    /// What the progress of the waiting job counts for the dependency.
    pub counted: Verdict,
}

/// Marks a [`Node`] whose change is yet to be passed on to its dependents from this id on. Its row key is a [`JobKey`].
///
/// With the id [`DELETED_QUEUE`], it marks the nodes from this id on, whose queue was deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Mark(pub u64);

/// No job has this id.
pub(crate) const DELETED_QUEUE: u64 = 0;

/// The last job with a unique key, until it is over. A debounced one stays while it is a dead letter. Its row key is the log and the two halves of the key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct UniqueJob {
    pub id: MessageId,
    /// When the first of the jobs was sent that it has replaced, or else it itself.
    pub since: Time,
}

/// An entry in the FIFO wait list (the line) of a unique key. Its row key is that of the [`UniqueJob`], followed by a
/// sequence number of the queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct InLine {
    pub id: MessageId,
    /// The job that may enter its queue once this row is the first: that job itself, or its redriven continuation.
    pub admits: JobKey,
}
