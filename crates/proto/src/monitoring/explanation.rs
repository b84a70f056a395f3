//! Why messages wait.
//!
//! Every message that a queue or an inbox holds has one [`Cause`], which follows from the conditions that the dispatcher checks.
//! A cause can lead to another job, such as the one that holds a key, so an [`Explanation`] follows it in [`Step`]s to its root.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::job::dependencies::JobRef;
use crate::queue::controls::PauseTarget;
use crate::request::query::ConsumerInfo;
use crate::time::Timestamp;
use crate::types::{MessageId, Name};

/// What to explain.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum WhySubject {
    /// All messages of a queue.
    Queue(Name),
    /// One job.
    Job(JobRef),
    /// All messages in the inbox of a client.
    Inbox(Name),
    /// The messages that a bridge has yet to forward, and what keeps it from forwarding.
    Bridge(Name),
}

/// The closed list of reasons for which a message waits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum WaitReason {
    /// No connected consumer can take it.
    NoConsumer,
    /// The consumers that could take it are busy.
    AllBusy,
    /// Its cluster, its queue, its task or its group is paused.
    Paused,
    /// Its queue is at its rate limit.
    Rate,
    /// An earlier job has its ordering key or its unique key.
    Key,
    /// Its group is at its concurrency limit.
    Group,
    /// It depends on other jobs.
    Dependency,
    /// It waits for its next attempt.
    Retry,
    /// It is a dead letter whose target queue cannot take it.
    FullTarget,
    /// Its queue is at its limit on concurrency or on results.
    Limit,
    /// It was sent with a delay, and is not due yet.
    Delay,
    /// A bridge has yet to forward it.
    Bridge,
}

impl WaitReason {
    /// Every reason.
    pub const ALL: [Self; 12] = [
        Self::NoConsumer,
        Self::AllBusy,
        Self::Paused,
        Self::Rate,
        Self::Key,
        Self::Group,
        Self::Dependency,
        Self::Retry,
        Self::FullTarget,
        Self::Limit,
        Self::Delay,
        Self::Bridge,
    ];

    /// The reason's name in the CLI and in JSON.
    pub fn name(self) -> &'static str {
        match self {
            Self::NoConsumer => "no_consumer",
            Self::AllBusy => "all_busy",
            Self::Paused => "paused",
            Self::Rate => "rate",
            Self::Key => "key",
            Self::Group => "group",
            Self::Dependency => "dependency",
            Self::Retry => "retry",
            Self::FullTarget => "full_target",
            Self::Limit => "limit",
            Self::Delay => "delay",
            Self::Bridge => "bridge",
        }
    }
}

impl fmt::Display for WaitReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

impl FromStr for WaitReason {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        let found = Self::ALL.into_iter().find(|reason| reason.name() == name);
        found.ok_or_else(|| format!("{name} is not a reason; choose one of {}", Self::ALL.map(Self::name).join(", ")))
    }
}

/// The exact condition behind a reason, or else the state of a job that does not wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = WaitCause))]
#[serde(rename_all = "snake_case")]
pub enum Cause {
    /// No consumer is connected, and none that polls holds a lease.
    NoConsumer,
    /// Every connected worker has declined the job, because it does not know the task or the arguments.
    Declined,
    /// No consumer that may take the message has room for it.
    AllBusy,
    /// The job is leased to a worker that has not started it yet.
    Prefetched,
    /// Workers have repeatedly died with the job, so it waits for an idle one.
    Isolation,
    /// The cluster was restored with `--paused`.
    ClusterPaused,
    /// The queue is paused, by its setting or for a time.
    QueuePaused,
    /// The job's task or group is paused.
    JobsPaused,
    /// The message is due, but its sender has lost the permission to send it.
    Suspended,
    /// The queue is applying a purge, a pause or a changed group limit to its messages, and then continues by itself.
    Updating,
    /// The queue is at its rate limit.
    RateLimit,
    /// An earlier message has the same ordering key.
    OrderingKey,
    /// An earlier job with the same unique key has not ended.
    UniqueKey,
    /// The job's group is at its concurrency limit.
    GroupLimit,
    /// A job that it depends on has not succeeded yet.
    Dependency,
    /// It expects dependencies that have not been sent yet.
    UnsentDependencies,
    /// It has failed or was postponed, and waits for its next attempt.
    Backoff,
    /// It is a dead letter whose target queue is full, or is forbidden to its route.
    FullTarget,
    /// The queue is at its concurrency limit.
    ConcurrencyLimit,
    /// The queue's results have reached their limit.
    ResultsLimit,
    /// It is not due yet.
    Delay,
    /// It does not wait: a consumer has it.
    Running,
    /// It does not wait: its worker was told to stop it, and has not confirmed that yet.
    Stopping,
    /// It does not wait: it is in the dead-letter queue.
    DeadLettered,
    /// It does not wait: it was cancelled, and can still be retried.
    Cancelled,
    /// It does not wait: it has ended.
    Ended,
    /// It is in a queue that the caller may not monitor.
    Hidden,
    /// It is in the source of a bridge, or in a queue that only bridges take messages from.
    Bridge,
}

impl Cause {
    /// The reason that this cause belongs to, or `None` if the message does not wait.
    pub fn reason(self) -> Option<WaitReason> {
        Some(match self {
            Self::NoConsumer | Self::Declined => WaitReason::NoConsumer,
            Self::AllBusy | Self::Prefetched | Self::Isolation => WaitReason::AllBusy,
            Self::ClusterPaused | Self::QueuePaused | Self::JobsPaused | Self::Suspended | Self::Updating => {
                WaitReason::Paused
            }
            Self::RateLimit => WaitReason::Rate,
            Self::OrderingKey | Self::UniqueKey => WaitReason::Key,
            Self::GroupLimit => WaitReason::Group,
            Self::Dependency | Self::UnsentDependencies => WaitReason::Dependency,
            Self::Backoff => WaitReason::Retry,
            Self::FullTarget => WaitReason::FullTarget,
            Self::ConcurrencyLimit | Self::ResultsLimit => WaitReason::Limit,
            Self::Delay => WaitReason::Delay,
            Self::Bridge => WaitReason::Bridge,
            Self::Running | Self::Stopping | Self::DeadLettered | Self::Cancelled | Self::Ended | Self::Hidden => {
                return None;
            }
        })
    }
}

/// Why the messages of a queue or an inbox wait, or why one job does.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Explanation {
    /// One item for each cause that some message has, including that of the running jobs. For a job, there is exactly one.
    pub waits: Vec<Wait>,
    /// Whether the queue has more blocked or delayed jobs than one request examines. The total is still exact, but the jobs that
    /// were not examined count for the most likely cause.
    pub is_estimate: bool,
}

/// The messages that have one cause.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = ExplainedWait))]
pub struct Wait {
    /// Their reason, or null if they do not wait.
    pub reason: Option<WaitReason>,
    /// Their number.
    pub messages: u64,
    /// The first step has their cause, with one of them as an example where that helps. Each further step explains what the one
    /// before it waits for, and the last is the root. The middle of a long chain is left out.
    pub steps: Vec<Step>,
    /// What ends the wait at its root, the best first. Empty if there is nothing to do.
    pub advice: Vec<Advice>,
}

/// One job or queue in the chain of a wait. It has only what the caller may see.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = WaitStep))]
pub struct Step {
    /// Why it waits, or its state.
    pub cause: Cause,
    /// The step in words: one sentence without a full stop.
    pub text: String,
    /// Its queue, or the client of its inbox. Null if it is hidden.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub queue: Option<Name>,
    /// The job's id.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u64>))]
    pub job: Option<MessageId>,
    /// The job's task.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub task: Option<Name>,
    /// The job's group.
    pub group: Option<String>,
    /// The job's ordering key.
    pub key: Option<String>,
    /// The consumer that holds the job.
    pub consumer: Option<ConsumerInfo>,
    /// How long that consumer has held it, in milliseconds.
    pub running_ms: Option<u64>,
    /// What the consumer last reported about it.
    pub progress: Option<String>,
    /// The start of the job's last error.
    pub error: Option<String>,
    /// When the delay, the backoff, the pause or the lease of a stopping job ends, in Unix milliseconds.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u64>))]
    pub due: Option<Timestamp>,
    /// The pauses that apply.
    pub pauses: Vec<PauseTarget>,
}

impl Step {
    /// A step that names no job.
    pub fn new(cause: Cause, queue: Option<Name>) -> Self {
        Self {
            cause,
            text: String::new(),
            queue,
            job: None,
            task: None,
            group: None,
            key: None,
            consumer: None,
            running_ms: None,
            progress: None,
            error: None,
            due: None,
            pauses: Vec::new(),
        }
    }
}

/// One thing that an operator can do.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Advice {
    /// What it achieves: one sentence without a full stop.
    pub text: String,
    /// The shell command that does it, if there is one. Words in capitals are to be replaced. No command discards a message.
    pub command: Option<String>,
}
