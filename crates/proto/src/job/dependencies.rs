//! Unique jobs, and jobs that wait for others.
//!
//! A **waiting** job names **dependencies** that exist, and can expect a number of further ones, each of which is sent
//! [`JobTarget::awaited_by`] it. It enters its queue once all of them are there and acked. Chains, groups and chords are built
//! from that.
//!
//! An ack can name the job's **continuation** in its [result](JobRef::to_continuation). The job's dependents then wait for that, and
//! its unique key is held until that has ended.

use std::collections::BTreeSet;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::JobState;
use crate::limits;
use crate::messaging::sharing::SendOptions;
use crate::types::{MessageId, Name};

/// A job in a queue of the caller's namespace.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct JobRef {
    /// The queue that the job was sent to.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub queue: Name,
    /// The job's id.
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub id: MessageId,
}

/// Marks a job's result as a reference to its continuation. The task clients never encode a return value with a leading
/// space, so a task cannot produce this prefix by accident.
const CONTINUATION_PREFIX: &str = " {\"continued_as\":";

impl JobRef {
    /// The result with which a job is acked in order to continue with this one: a space, and then
    /// `{"continued_as":{"queue":QUEUE,"id":ID}}`.
    pub fn to_continuation(&self) -> Bytes {
        let queue = serde_json_wasm::to_string(self.queue.as_str()).expect("a string is valid JSON");
        format!("{CONTINUATION_PREFIX}{{\"queue\":{queue},\"id\":{}}}}}", self.id.0).into()
    }

    /// The inverse of [`Self::to_continuation`], or `None` for any other result.
    #[inline]
    pub fn from_continuation(result: &[u8]) -> Option<Self> {
        #[derive(Deserialize)]
        #[serde(deny_unknown_fields)]
        struct Pointer {
            queue: String,
            id: u64,
        }
        let pointer = result.strip_prefix(CONTINUATION_PREFIX.as_bytes())?.strip_suffix(b"}")?;
        let Pointer { queue, id } = serde_json_wasm::from_slice(pointer).ok()?;
        Some(Self { queue: Name::new(&queue).ok()?, id: crate::Id(id) })
    }
}

/// The queue of a new job, and how that job relates to others.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobTarget {
    /// The queue's name.
    pub queue: Name,
    /// Merges the job with another that has the same key. Excludes `wait` and `awaited_by`.
    pub unique: Option<Unique>,
    /// Makes the job wait for others. Its delay and its TTL count from the end of that wait, unless it has a delivery instant.
    pub wait: Option<Wait>,
    /// A waiting job that [expects](Wait::expects) this one as its next dependency. The caller must have sent that job, or have
    /// `manage` on its queue.
    pub awaited_by: Option<JobRef>,
}

impl JobTarget {
    /// A job for `queue` that has no relation yet.
    pub fn new(queue: Name) -> Self {
        Self { queue, unique: None, wait: None, awaited_by: None }
    }

    /// The existing jobs that it waits for.
    pub fn depends_on(&self) -> &[JobRef] {
        self.wait.as_ref().map_or(&[], |wait| &wait.depends_on)
    }

    /// An upper bound on the encoded size, in bytes.
    pub fn bytes(&self) -> usize {
        let others = self.depends_on().iter().chain(&self.awaited_by).map(|job| job.queue.len() + 12);
        self.queue.len() + 64 + others.sum::<usize>()
    }

    /// Checks the fields against each other, and against the options of the send.
    ///
    /// # Errors
    /// What is wrong with them.
    pub fn check(&self, options: &SendOptions) -> Result<(), &'static str> {
        let is_delayed = options.delay_ms > 0 || options.deliver_at.is_some();
        Err(match (&self.unique, &self.wait) {
            _ if options.receipt => "a unique or dependent job cannot have a delivery receipt; read its result instead",
            (Some(_), wait) if wait.is_some() || self.awaited_by.is_some() => {
                "a unique job cannot wait for others or be awaited; send it alone, and depend on the id in its publish ack"
            }
            (Some(Unique { mode: UniqueMode::Debounce { max_wait_ms }, .. }), _)
                if options.deliver_at.is_some() || *max_wait_ms < options.delay_ms.max(1) =>
            {
                "a debounced job needs a maximum wait that is at least its delay, and cannot have a delivery instant"
            }
            (_, Some(wait)) if wait.depends_on.len() > limits::DEPENDS_ON_MAX => {
                "a job can name at most 1,000 dependencies; let it expect the others, and send those as awaited by it"
            }
            (_, Some(wait)) if BTreeSet::from_iter(&wait.depends_on).len() < wait.depends_on.len() => {
                "a job names one dependency twice"
            }
            (_, Some(wait)) if wait.expects > limits::EXPECTED_JOBS_MAX => "a job can expect at most a million others",
            (_, Some(wait)) if wait.timeout_ms == 0 => "the timeout for expected jobs must be at least 1 ms",
            (_, Some(wait)) if wait.is_barrier && is_delayed => {
                "a barrier cannot be delayed; delay the job that follows it"
            }
            _ => return Ok(()),
        })
    }
}

/// A key under which a queue has one job at a time. Retries and redrives are never merged.
///
/// A merge gives the existing job the higher priority of the two, and if it is delayed the earlier due time. All users share a queue's
/// keys, unless it has [`unique_per_user`](crate::queue::QueueSettings::unique_per_user).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unique {
    /// The [hash](crate::messaging::idempotency::key_hash) of the key.
    pub key: u128,
    /// What happens if the last job with this key is still in the queue.
    pub mode: UniqueMode,
}

/// What a send does about the last job with its [`Unique`] key. A job counts as started once it is leased.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum UniqueMode {
    /// The send is merged into that job, unless it has started.
    UntilStarted,
    /// The send is merged into that job, unless it and its continuation have ended. The jobs of the key never overlap: one that is
    /// redriven, or that the running one sends as its next run, waits for its turn.
    UntilEnded,
    /// The new job replaces that one, unless it has started. The send's delay is the quiet period. Replacing the job of another
    /// user needs `manage` on the queue, unless that user is a worker and the jobs are not private. The jobs of the key run one at a time and in
    /// order, so a dead letter is not redriven once a newer job was sent.
    Debounce {
        /// The job is due at the latest this many milliseconds after the first one of its series was sent. After that it is no
        /// longer replaced, so that it keeps its place in a backlog.
        max_wait_ms: u64,
    },
}

/// What a job waits for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wait {
    /// Jobs that exist, and that the caller may read: at most [`limits::DEPENDS_ON_MAX`]. They get the first positions.
    pub depends_on: Vec<JobRef>,
    /// Number of further dependencies, which get their positions as they arrive: at most [`limits::EXPECTED_JOBS_MAX`].
    pub expects: u32,
    /// The job fails if expected dependencies are missing and none has arrived for this many milliseconds.
    pub timeout_ms: u64,
    /// What the failure of a dependency does.
    pub on_failure: OnFailure,
    /// A **barrier** needs no worker: it is acked instead of becoming ready. Its dependencies stay readable for as long as another
    /// job depends on it.
    pub is_barrier: bool,
}

impl Default for Wait {
    fn default() -> Self {
        let depends_on = Default::default();
        let expects = Default::default();
        let on_failure = Default::default();
        let is_barrier = Default::default();
        Self { depends_on, expects, timeout_ms: limits::EXPECT_TIMEOUT_MS_DEFAULT, on_failure, is_barrier }
    }
}

/// What a waiting job does when a dependency is dead-lettered, expired, cancelled or purged, or itself waits for a dead letter.
///
/// A waiting job that fails is dead-lettered, or cancelled if that dependency was. It cannot be retried.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum OnFailure {
    /// It waits for as long as the failed job can be retried from its dead-letter queue, and fails otherwise.
    #[default]
    Wait,
    /// It fails at once.
    Fail,
    /// It runs once every dependency is acked or has failed.
    Run,
}

/// How far the dependencies of a job have come.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct WaitProgress {
    /// Number of dependencies, including the expected ones.
    pub total: u32,
    /// How many of them have been sent.
    pub sent: u32,
    /// How many of them are acked.
    pub acked: u32,
    /// How many of them have failed, or wait for a dead letter.
    pub failed: u32,
    /// What a failure does.
    pub on_failure: OnFailure,
    /// Whether the job is acked without a worker.
    pub is_barrier: bool,
}

/// A job that another waits for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Dependency {
    /// Its place among the dependencies, from 0.
    pub position: u32,
    /// Its queue, unless that was deleted.
    pub queue: Option<Name>,
    /// Its id.
    pub id: MessageId,
    /// Its task, if it has one.
    pub task: Option<Name>,
    /// Where it is, or how it ended.
    pub state: JobState,
    /// The first [`limits::SHORT_ERROR_BYTES`] of its last error, unless it is acked.
    pub error: Option<String>,
    /// Its result, if the query asked for results.
    pub result: Option<Bytes>,
    /// Its own dependencies, if it has any.
    pub wait: Option<WaitProgress>,
}

/// Why a new job cannot have the relation to another that its [`JobTarget`] asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum BadRelation {
    /// The other job does not exist, has ended without a record, or is private.
    #[error("is unknown: check its queue and its id. A job that has ended is known only if its queue keeps results")]
    Missing,
    /// The other job waits for the job that would await the new one.
    #[error("would close a cycle: it is, or waits for, the job that would await the new one")]
    Cycle,
    /// The search for a cycle has reached [`limits::CYCLE_SEARCH_MAX`].
    #[error("has too many dependents to rule out a cycle; send the jobs that depend on it after those that it awaits")]
    TooManyDependents,
    /// The other job expects no further dependency.
    #[error("expects no further job: it has all of its dependencies, or has failed or timed out")]
    NotExpecting,
    /// Another user has sent the other job.
    #[error(
        "belongs to another user; replacing it or adding to it needs `manage` on its queue. To let senders replace the jobs of workers, turn off the queue's `private_jobs`; to keep users apart, turn on its `unique_per_user`"
    )]
    NotOwner,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn continuation_is_read_as_either_client_writes_it() {
        let job = JobRef { queue: Name::new("a\"\\é𝄞").unwrap(), id: crate::Id(7) };
        let escaped = br#" {"continued_as":{"queue":"a\"\\\u00e9\ud834\udd1e","id":7}}"#;
        assert_eq!(JobRef::from_continuation(escaped), Some(job.clone()));
        assert_eq!(JobRef::from_continuation(&job.to_continuation()), Some(job));
        for pointer in [
            "",
            "7",
            "{}",
            r#"{"queue":"a","id":18446744073709551616}"#,
            r#"{"queue":"\ud834","id":1}"#,
            &"[".repeat(100_000),
        ] {
            for result in
                [format!("{CONTINUATION_PREFIX}{pointer}}}"), format!("{CONTINUATION_PREFIX}{{\"x\":{pointer}}}}}")]
            {
                assert_eq!(JobRef::from_continuation(result.as_bytes()), None);
            }
        }
    }
}
