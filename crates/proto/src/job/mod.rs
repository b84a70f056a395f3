//! Jobs: the messages of a queue, followed by id from their publish ack to their end.
//!
//! A **job id** is the [`MessageId`] in the publish ack. It names a job together with a queue, because a publish can
//! reach several queues. A queue with [`result_ttl_ms`](crate::queue::QueueSettings::result_ttl_ms) keeps how each job
//! ended, and its result.

mod cron_dialects;
pub mod declaration;
pub mod dependencies;
pub mod headers;
pub mod schedule;
pub mod search;
pub mod statistics;

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::time::Timestamp;
use crate::types::{ConsumerId, MessageId};

/// Where a job is, or how it ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum JobState {
    /// It was sent with a delay, and is not due yet.
    Delayed,
    /// It waits for a consumer.
    Ready,
    /// It waits for an earlier job with the same key, for the concurrency limit of its group, or because its task or group is paused.
    Blocked,
    /// It is leased to a consumer.
    InFlight,
    /// It has failed or was postponed, and waits for its next delivery.
    Retrying,
    /// A consumer has completed it.
    Acked,
    /// It has failed permanently, and was moved to the dead-letter queue.
    DeadLettered,
    /// It was cancelled.
    Cancelled,
    /// Its TTL has ended.
    Expired,
    /// The queue does not have it, and has no record of its end: the queue keeps no results, the record has expired, the
    /// job was dropped, purged or redriven, or the id is that of another queue's job.
    Forgotten,
    /// It waits for the jobs that it depends on.
    Waiting,
    /// A bridge has taken it to another cluster. Its result does not return.
    Forwarded,
}

impl JobState {
    /// All states, in the order of a job's life.
    pub const ALL: [Self; 12] = [
        Self::Waiting,
        Self::Delayed,
        Self::Blocked,
        Self::Ready,
        Self::InFlight,
        Self::Retrying,
        Self::Acked,
        Self::DeadLettered,
        Self::Cancelled,
        Self::Expired,
        Self::Forwarded,
        Self::Forgotten,
    ];

    /// Whether the job has left its queue. Only a redrive brings it back.
    pub fn has_ended(self) -> bool {
        !matches!(self, Self::Waiting | Self::Delayed | Self::Ready | Self::Blocked | Self::InFlight | Self::Retrying)
    }

    /// The state's name in the CLI and in JSON.
    pub fn name(self) -> &'static str {
        match self {
            Self::Delayed => "delayed",
            Self::Ready => "ready",
            Self::Blocked => "blocked",
            Self::InFlight => "in_flight",
            Self::Retrying => "retrying",
            Self::Acked => "acked",
            Self::DeadLettered => "dead_lettered",
            Self::Cancelled => "cancelled",
            Self::Expired => "expired",
            Self::Forgotten => "forgotten",
            Self::Waiting => "waiting",
            Self::Forwarded => "forwarded",
        }
    }
}

impl fmt::Display for JobState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

/// What a queue knows of one job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobInfo {
    /// The job's id.
    pub id: MessageId,
    /// Where it is, or how it ended.
    pub state: JobState,
    /// Number of attempts that have failed.
    pub attempts: u32,
    /// Why the last delivery failed, if known. The record of an ended job has only the first
    /// [`SHORT_ERROR_BYTES`](crate::limits::SHORT_ERROR_BYTES), but the dead-letter queue has all of it.
    pub error: Option<String>,
    /// What a consumer last reported, until the job ends.
    pub progress: Option<String>,
    /// When a delayed or retrying job becomes ready.
    pub due: Option<Timestamp>,
    /// The consumer that holds the job while it is in flight.
    pub consumer: Option<ConsumerId>,
    /// When it ended, unless it is forgotten.
    pub ended_at: Option<Timestamp>,
    /// What its consumer stored with the ack.
    pub result: Option<Bytes>,
}

impl JobInfo {
    /// A job of which nothing is known but its state.
    pub fn new(id: MessageId, state: JobState) -> Self {
        Self {
            id,
            state,
            attempts: 0,
            error: None,
            progress: None,
            due: None,
            consumer: None,
            ended_at: None,
            result: None,
        }
    }
}
