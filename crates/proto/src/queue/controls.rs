//! What an operator can set on a queue during an incident: pauses of single tasks and groups, and mutes of problems.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::types::{ErrorCode, Name};

/// The jobs of a queue that a pause applies to.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum PauseTarget {
    /// The jobs of this task. The queue's default task stands for the jobs that name none.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    Task(Name),
    /// The jobs of this group.
    Group(String),
}

impl PauseTarget {
    /// Checks the name of the task or the group.
    ///
    /// # Errors
    /// [`ErrorCode::InvalidSetting`] unless it has 1 to 255 bytes and no control characters.
    pub fn check(&self) -> Result<(), ErrorCode> {
        Name::check(self.name()).map_err(|bad| ErrorCode::InvalidSetting(format!("the {} is an {bad}", self.kind())))
    }

    /// `task` or `group`.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Task(_) => "task",
            Self::Group(_) => "group",
        }
    }

    /// The name of the task or the group.
    pub fn name(&self) -> &str {
        match self {
            Self::Task(task) => task,
            Self::Group(group) => group,
        }
    }
}

/// Such as `task send_email` or `group acme`.
impl fmt::Display for PauseTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.kind(), self.name())
    }
}

/// A kind of problem that one queue can have. They are ordered from the worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum QueueProblem {
    /// The queue rejects new messages, because it is at a limit.
    QueueFull,
    /// The queue has missed messages, because it is full or a route to it is suspended.
    MessagesSkipped,
    /// A worker holds a job, and neither ends it nor reports progress.
    JobStuck,
    /// Messages are ready, and no consumer is connected.
    NoConsumer,
    /// Messages expire or are dropped, and no consumer is connected.
    MessagesExpired,
    /// Messages are ready, and the connected workers take none.
    WorkersBusy,
    /// The queue's results have reached their limit, so it leases nothing.
    ResultsFull,
    /// Jobs are delivered again and again without an ack.
    JobsFailing,
    /// A job that keeps failing blocks the later jobs with its ordering key.
    KeyBlocked,
    /// Workers do not know the task or the arguments of some jobs.
    JobsDeclined,
    /// Dead letters wait for a queue that is full or forbidden.
    DeadLettersWaiting,
    /// The queue's dead letters take at least half of their limit.
    DeadLettersHigh,
    /// The queue has dead letters that nothing consumes.
    DeadLetters,
    /// Workers have repeatedly died with some jobs.
    JobsSuspected,
}

impl QueueProblem {
    /// Every kind, in order.
    pub const ALL: [Self; 14] = [
        Self::QueueFull,
        Self::MessagesSkipped,
        Self::JobStuck,
        Self::NoConsumer,
        Self::MessagesExpired,
        Self::WorkersBusy,
        Self::ResultsFull,
        Self::JobsFailing,
        Self::KeyBlocked,
        Self::JobsDeclined,
        Self::DeadLettersWaiting,
        Self::DeadLettersHigh,
        Self::DeadLetters,
        Self::JobsSuspected,
    ];

    /// The [`code`](crate::monitoring::cluster::Problem::code) of such a problem.
    pub fn code(self) -> &'static str {
        match self {
            Self::QueueFull => "queue_full",
            Self::MessagesSkipped => "messages_skipped",
            Self::JobStuck => "job_stuck",
            Self::NoConsumer => "no_consumer",
            Self::MessagesExpired => "messages_expired",
            Self::WorkersBusy => "workers_busy",
            Self::ResultsFull => "results_full",
            Self::JobsFailing => "jobs_failing",
            Self::KeyBlocked => "key_blocked",
            Self::JobsDeclined => "jobs_declined",
            Self::DeadLettersWaiting => "dead_letters_waiting",
            Self::DeadLettersHigh => "dead_letters_high",
            Self::DeadLetters => "dead_letters",
            Self::JobsSuspected => "jobs_suspected",
        }
    }
}

impl fmt::Display for QueueProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.code())
    }
}

impl FromStr for QueueProblem {
    type Err = String;

    fn from_str(code: &str) -> Result<Self, String> {
        Self::ALL.into_iter().find(|problem| problem.code() == code).ok_or_else(|| {
            format!("{code} is not a problem of a queue; choose one of {}", Self::ALL.map(Self::code).join(", "))
        })
    }
}

/// A problem of a queue that an operator has muted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Mute {
    /// The kind of problem.
    pub problem: QueueProblem,
    /// The milliseconds until the mute ends, or null if it lasts until it is removed.
    pub remaining_ms: Option<u64>,
}

/// The error for a disconnect that would delete a queue together with its messages.
pub fn last_consumer_error() -> ErrorCode {
    let reason = "this is the last consumer of a queue that may be deleted with it, and the queue has messages; start another \
                  consumer first, or requeue the jobs that it holds";
    ErrorCode::InvalidSetting(reason.to_owned())
}
