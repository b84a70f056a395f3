//! Jobs and their dependencies.

use restante_proto::Name;
use restante_proto::job::dependencies::{self, JobRef, WaitProgress};
use restante_proto::job::search::JobDetails;
use restante_proto::job::{JobInfo, JobState};
use restante_proto::monitoring::explanation::{Cause, WaitReason};
use serde::Serialize;
use serde_json::value::RawValue;

use super::payload::Shown;

/// What a queue knows of one job. Its details are the task, the payload, the history and the relations to other jobs.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Job {
    /// The job's id.
    pub id: u64,
    /// Where it is, or how it ended.
    pub state: JobState,
    /// Whether it has left the queue.
    pub ended: bool,
    /// Number of attempts that have failed.
    pub attempts: u32,
    /// Why the last delivery failed, if known. An ended job has the first 256 bytes, and the dead-letter queue all of it.
    pub error: Option<String>,
    /// What a consumer last reported, until the job ends.
    pub progress: Option<String>,
    /// When a delayed or retrying job becomes ready, in RFC 3339.
    #[cfg_attr(test, schema(format = DateTime))]
    pub due: Option<String>,
    /// The id of the consumer that holds the job while it is in flight.
    pub consumer: Option<u64>,
    /// When it ended, in RFC 3339, unless it is forgotten.
    #[cfg_attr(test, schema(format = DateTime))]
    pub ended_at: Option<String>,
    /// The exact result, if there is one and it is valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub result: Option<String>,
    /// The result again as a JSON value, if it is valid JSON with at most 64 levels.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schema(value_type = Value, required = false))]
    pub result_json: Option<Box<RawValue>>,
    /// The result in base64, if it is not valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub result_base64: Option<String>,
    /// The queue that it was sent to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub queue: Option<String>,
    /// The value of its `task` header.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub task: Option<String>,
    /// The first 64 KiB of its payload, if they are valid UTF-8. A listing and the record of an ended job have 1 KiB.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub payload: Option<String>,
    /// The payload again as a JSON value, if it is complete and valid JSON with at most 64 levels.
    #[cfg_attr(test, schema(value_type = Value, required = false))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub payload_json: Option<Box<RawValue>>,
    /// The start of its payload in base64, if that is not valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub payload_base64: Option<String>,
    /// The size of the whole payload, in bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub payload_bytes: Option<u32>,
    /// Whether some of the payload is left out. All of it is, unless the caller has sent the job or may consume the queue.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub payload_truncated: Option<bool>,
    /// When it was sent, in RFC 3339.
    #[cfg_attr(test, schema(format = DateTime))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sent_at: Option<String>,
    /// The worker of its last attempt.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub worker: Option<String>,
    /// Its last 10 failed attempts from the oldest, and then the running or acked one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub history: Option<Vec<Attempt>>,
    /// How far its dependencies have come, if it has any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub wait: Option<WaitProgress>,
    /// The first 100 jobs that depend on it, as far as the caller may use their queues.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dependents: Option<Vec<JobRef>>,
    /// The debounced job for which it was cancelled.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replaced_by: Option<u64>,
    /// Why it waits, if it does.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<WaitReason>,
    /// The exact condition behind `reason`, or whether it is running or stopping.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cause: Option<Cause>,
    /// Its priority. This and the next three are missing if its queue has only a record of the job.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub priority: Option<u8>,
    /// The first 256 bytes of its group.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
    /// The first 256 bytes of its ordering key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// The hash of its unique key in hexadecimal, while it holds or waits for that key. The cluster does not store the key itself.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unique_key: Option<String>,
    /// Until when it can be retried, in RFC 3339, if it is cancelled and its queue keeps it.
    #[cfg_attr(test, schema(format = DateTime))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retry_until: Option<String>,
    /// How many other jobs a cancel would end too, or a retry would bring back if it is cancelled. It counts up to 1000, in the queues
    /// that the caller may use. Missing if there are none, and in a listing.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub affected: Option<u32>,
}

impl From<JobInfo> for Job {
    fn from(job: JobInfo) -> Self {
        let Shown { text, json, base64 } = job.result.map(|result| Shown::new(&result, true)).unwrap_or_default();
        Self {
            id: job.id.0,
            state: job.state,
            ended: job.state.has_ended(),
            attempts: job.attempts,
            error: job.error,
            progress: job.progress,
            due: job.due.map(|at| at.to_string()),
            consumer: job.consumer.map(|consumer| consumer.0),
            ended_at: job.ended_at.map(|at| at.to_string()),
            result: text,
            result_json: json,
            result_base64: base64,
            queue: None,
            task: None,
            payload: None,
            payload_json: None,
            payload_base64: None,
            payload_bytes: None,
            payload_truncated: None,
            sent_at: None,
            worker: None,
            history: None,
            wait: None,
            dependents: None,
            replaced_by: None,
            reason: None,
            cause: None,
            priority: None,
            group: None,
            key: None,
            unique_key: None,
            retry_until: None,
            affected: None,
        }
    }
}

impl From<JobDetails> for Job {
    fn from(job: JobDetails) -> Self {
        let is_truncated = job.arguments.len() < job.payload_bytes as usize;
        // A job has no time of its send if its payload is unknown too.
        let is_shown = job.sent_at.is_some() && !(is_truncated && job.arguments.is_empty());
        let payload = if is_shown { Shown::new(&job.arguments, !is_truncated) } else { Shown::default() };
        let history = Vec::from_iter(job.history.into_iter().map(|attempt| Attempt {
            worker: attempt.worker.map(|worker| worker.to_string()),
            started_at: attempt.started_at.to_string(),
            ended_at: attempt.ended_at.map(|at| at.to_string()),
            error: attempt.error,
        }));
        Self {
            task: job.task.map(|task| task.to_string()),
            payload: payload.text,
            payload_json: payload.json,
            payload_base64: payload.base64,
            payload_bytes: Some(job.payload_bytes),
            payload_truncated: Some(is_truncated),
            sent_at: job.sent_at.map(|at| at.to_string()),
            worker: history.last().and_then(|attempt| attempt.worker.clone()),
            history: Some(history),
            wait: job.wait,
            dependents: Some(job.dependents),
            replaced_by: job.replaced_by.map(|id| id.0),
            reason: job.cause.and_then(Cause::reason),
            cause: job.cause,
            priority: job.priority,
            group: job.group,
            key: job.key,
            unique_key: job.unique_key.map(|hash| format!("{hash:032x}")),
            retry_until: job.retry_until.map(|at| at.to_string()),
            affected: Some(job.affected).filter(|jobs| *jobs > 0),
            ..Self::from(job.info)
        }
    }
}

impl Job {
    /// Names the job's queue.
    pub fn in_queue(self, queue: &Name) -> Self {
        Self { queue: Some(queue.to_string()), ..self }
    }
}

/// One run of a job.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Attempt {
    /// Its worker, as the parts of `name@host:pid` that the consumer has given.
    pub worker: Option<String>,
    /// When the job was leased, in RFC 3339.
    #[cfg_attr(test, schema(format = DateTime))]
    pub started_at: String,
    /// When the lease ended, in RFC 3339, unless it is running.
    #[cfg_attr(test, schema(format = DateTime))]
    pub ended_at: Option<String>,
    /// The first 256 bytes of its error if it has failed, which are empty if the worker gave none.
    pub error: Option<String>,
}

/// The jobs with one id. There are several if a publish has reached several queues.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct FoundJobs {
    /// The first 500 queues that have the job, in name order.
    pub queues: Vec<String>,
    /// The job in the first of these queues: 1 to 8 of them, depending on its size.
    pub jobs: Vec<Job>,
    /// Whether `queues` has more entries than `jobs`.
    pub more: bool,
}

/// A page of the jobs that another waits for.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Dependencies {
    /// The dependencies, by position.
    pub dependencies: Vec<Dependency>,
    /// Whether another page follows.
    pub more: bool,
}

/// A job that another waits for.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Dependency {
    /// Its place among the dependencies, from 0.
    pub position: u32,
    /// Its queue, unless that was deleted.
    pub queue: Option<String>,
    /// Its id.
    pub id: u64,
    /// Its task, if it has one.
    pub task: Option<String>,
    /// Where it is, or how it ended.
    pub state: JobState,
    /// The first 256 bytes of its last error, unless it is acked.
    pub error: Option<String>,
    /// The exact result, if there is one and it is valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub result: Option<String>,
    /// The result again as a JSON value, if it is valid JSON with at most 64 levels.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schema(value_type = Value, required = false))]
    pub result_json: Option<Box<RawValue>>,
    /// The result in base64, if it is not valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub result_base64: Option<String>,
    /// How far its own dependencies have come, if it has any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub wait: Option<WaitProgress>,
}

impl From<dependencies::Dependency> for Dependency {
    fn from(job: dependencies::Dependency) -> Self {
        let Shown { text, json, base64 } = job.result.map(|result| Shown::new(&result, true)).unwrap_or_default();
        Self {
            position: job.position,
            queue: job.queue.map(|queue| queue.to_string()),
            id: job.id.0,
            task: job.task.map(|task| task.to_string()),
            state: job.state,
            error: job.error,
            result: text,
            result_json: json,
            result_base64: base64,
            wait: job.wait,
        }
    }
}

/// The result of running jobs now.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Readied {
    /// Number of jobs that no longer wait for their time.
    pub readied: u64,
}
