//! Jobs that are unique, wait for others or are waited for.

use bytes::Bytes;
use restante_proto::job::JobState;
use restante_proto::job::dependencies::{OnFailure, Wait, WaitProgress};
use restante_proto::{Id, MessageId, Name, Stamp, Time, limits};

use crate::{Deadline, Destination, Model, Owner, WaitEnd};

/// The id of a job's queue without the cluster's base, and the job's own id. A restore changes neither.
pub type JobKey = (u64, MessageId);

/// What is kept of a job while it has a unique key, dependencies or dependents. It can outlast the job and its queue.
#[derive(Debug, Clone, Default)]
pub struct Node {
    /// Who sent it, if that is known.
    pub sender: Option<Owner>,
    /// Its task.
    pub task: Option<Name>,
    /// How it has ended.
    pub ended: Option<JobState>,
    /// Whether its dead-letter queue has it.
    pub is_dead_letter: bool,
    /// Its result, while it has dependents.
    pub result: Option<Bytes>,
    /// Its unique key, until it ends.
    pub unique: Option<u128>,
    /// Its dependencies, until nobody can read them.
    pub waiter: Option<Waiter>,
}

/// The dependencies of a job.
#[derive(Debug, Clone)]
pub struct Waiter {
    /// What its send asked for.
    pub wait: Wait,
    /// Those that were sent, by position, each with the verdict that has reached this job.
    pub dependencies: Vec<(JobKey, Verdict)>,
    /// How many of the first ones it no longer keeps.
    pub removed: usize,
    /// When it fails if it still expects more.
    pub timeout_at: Time,
    /// The end of its own delay.
    pub not_before: Option<Deadline>,
    /// How its dependencies have ended its wait.
    pub end: Option<WaitEnd>,
}

/// What a job means for its dependents.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// It has not ended.
    Pending,
    /// It was acked.
    Acked,
    /// It is a dead letter that can be retried, or waits for one.
    Retryable,
    /// It has ended in this state, and will never be acked.
    Failed(JobState),
}

impl Waiter {
    /// How far its dependencies have come.
    pub fn progress(&self) -> WaitProgress {
        let Wait { ref depends_on, expects, on_failure, is_barrier, .. } = self.wait;
        let count = |verdict| self.dependencies.iter().filter(|(_, it)| *it == verdict).count() as u32;
        let total = depends_on.len() as u32 + expects;
        let sent = self.dependencies.len() as u32;
        let acked = count(Verdict::Acked);
        WaitProgress { total, sent, acked, failed: sent - acked - count(Verdict::Pending), on_failure, is_barrier }
    }

    /// Whether some of its dependencies are yet to be sent.
    pub fn expects_more(&self) -> bool {
        self.progress().sent < self.progress().total
    }

    /// The earlier of its timeout and the end of its TTL, as far as it has those.
    pub(crate) fn next_check(&self, expires: Option<Deadline>, now: Stamp) -> Option<Deadline> {
        let timeout = self.expects_more().then_some(Deadline::Elapsed(self.timeout_at));
        timeout.into_iter().chain(expires).min_by_key(|deadline| deadline.remaining_ms(now))
    }

    pub(crate) fn kept(&self) -> impl Iterator<Item = JobKey> {
        self.dependencies[self.removed..].iter().map(|(job, _)| *job)
    }
}

impl Node {
    /// Its dependencies, while it waits for them.
    pub fn waiting(&self) -> Option<&Waiter> {
        self.waiter.as_ref().filter(|waiter| waiter.end.is_none() && self.ended.is_none())
    }

    /// What it means for its dependents now.
    pub fn verdict(&self) -> Verdict {
        let is_held_up = |it: &Waiter| it.wait.on_failure == OnFailure::Wait && it.progress().failed > 0;
        let may_run = self.waiter.as_ref().is_none_or(|it| it.end == Some(WaitEnd::Complete));
        match self.ended {
            None if self.waiting().is_some_and(is_held_up) => Verdict::Retryable,
            None => Verdict::Pending,
            Some(JobState::Acked) => Verdict::Acked,
            Some(_) if self.is_dead_letter && may_run => Verdict::Retryable,
            Some(state) => Verdict::Failed(state),
        }
    }

    /// One for itself, and one for each dependency that it keeps.
    pub(crate) fn rows(&self) -> u64 {
        1 + self.waiter.iter().flat_map(Waiter::kept).count() as u64
    }

    /// What its queue is charged for it, in bytes.
    pub fn cost(&self) -> u64 {
        self.rows() * limits::RELATION_COST_BYTES + self.result.as_ref().map_or(0, Bytes::len) as u64
    }
}

impl Model {
    /// The key of a job in [`Self::nodes`].
    pub fn job_key(&self, queue: Id, job: MessageId) -> JobKey {
        (self.id_base.strip(queue).0, job)
    }

    /// The queue of a job, unless that was deleted.
    pub fn queue_of(&self, (log, _): JobKey) -> Option<&Destination> {
        self.destinations.get(&self.id_base.apply(Id(log)))
    }

    /// The jobs that keep this one as a dependency, oldest first.
    pub fn dependents(&self, job: JobKey) -> Vec<JobKey> {
        let mut all = self.nodes.keys_where(|node| node.waiter.iter().flat_map(Waiter::kept).any(|it| it == job));
        all.sort_by_key(|(_, id)| *id);
        all
    }

    pub(crate) fn nodes_in(&self, queue: Id) -> impl Iterator<Item = &Node> {
        self.nodes.range(self.job_key(queue, Id(0))..=self.job_key(queue, Id(u64::MAX))).map(|(_, node)| node)
    }
}
