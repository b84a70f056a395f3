//! Rates, backlog and latency over the last hour.
//!
//! Elapsed time is divided into numbered **intervals** of [`INTERVAL_MS`]. A log entry belongs to the interval of its
//! stamp, so every server that applies it counts it in the same one. The history is not part of the replicated state:
//! servers keep it in memory, and ask each other for what they lack with a [`HistoryRequest`].

use serde::{Deserialize, Serialize};

use crate::Timestamp;
use crate::types::{Name, Origin, Time};

/// The length of an interval, in milliseconds.
pub const INTERVAL_MS: u64 = 10_000;
/// Number of intervals in a full history.
pub const POINTS_MAX: u32 = 360;
/// Maximum number of namespaces, of queues, of topics and of clients for which an interval has samples.
pub const SAMPLES_MAX: usize = 256;

/// The number of the interval that contains `time`.
pub fn interval_of(time: Time) -> u64 {
    time.0 / INTERVAL_MS
}

/// What a history describes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Subject {
    /// The inboxes and queues of all namespaces.
    Cluster,
    /// The inboxes and queues of the caller's namespace.
    Namespace,
    /// One queue.
    Queue(Name),
    /// One topic.
    Topic(Name),
    /// One client and its inbox.
    Client(Name),
}

/// The most recent intervals of one [`Subject`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    /// The length of an interval, in milliseconds.
    pub interval_ms: u64,
    /// When the last interval ended.
    pub end: Timestamp,
    /// One point per interval, oldest first.
    pub points: Vec<Point>,
}

/// One interval of a [`History`]. What is unknown is `None`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Point {
    /// What happened during the interval.
    pub counts: Option<Counts>,
    /// Number of messages that were held at its end.
    pub backlog: Option<u64>,
    /// The latency of publish acks on all servers. `None` too if the subject had no new messages.
    pub latency: Option<Latency>,
}

/// Numbers of messages in one interval. See [`crate::request::query::Counters`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counts {
    /// Accepted from producers, however many copies each message has.
    pub sent: u32,
    /// Came into inboxes and queues, or were published to a topic.
    pub received: u32,
    /// Acked.
    pub acked: u32,
    /// Moved to a dead-letter queue.
    pub dead_lettered: u32,
    /// Expired.
    pub expired: u32,
    /// Dropped or skipped because of a size limit.
    pub dropped: u32,
}

impl Counts {
    /// The sum of all counts.
    pub fn total(&self) -> u64 {
        let Self { sent, received, acked, dead_lettered, expired, dropped } = *self;
        [sent, received, acked, dead_lettered, expired, dropped].into_iter().map(u64::from).sum()
    }
}

/// Percentiles of a latency in microseconds, accurate to about 6%.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Latency {
    /// The median.
    pub p50_us: u64,
    /// The 99th percentile.
    pub p99_us: u64,
}

/// What happened to one subject in one interval.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sample {
    /// The numbers of messages.
    pub counts: Counts,
    /// Number of messages that were held at the start.
    pub backlog_before: u64,
    /// Number of messages in the backlog at the end.
    pub backlog: u64,
}

/// The samples of one kind of subject in one interval.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Samples {
    /// At most [`SAMPLES_MAX`] ids with their samples, in id order.
    pub by_id: Vec<(u64, Sample)>,
    /// Whether some were left out. If not, nothing happened to a subject that has no sample.
    pub is_truncated: bool,
}

/// Everything that is kept about one interval, except for latency.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Interval {
    /// The sum over all namespaces, unless nothing happened.
    pub cluster: Option<Sample>,
    /// The busiest namespaces.
    pub namespaces: Samples,
    /// The busiest queues.
    pub queues: Samples,
    /// The busiest topics.
    pub topics: Samples,
    /// The busiest clients.
    pub clients: Samples,
}

/// The latencies that one server measured in one interval.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LatencyRecord {
    /// The interval's number.
    pub interval: u64,
    /// The server that measured them.
    pub origin: Origin,
    /// The buckets that are not empty, with their numbers of messages. Bucket `8 * e + m` with `m < 8` starts at
    /// `2^e * (1 + m / 8)` microseconds.
    pub buckets: Vec<(u8, u64)>,
}

/// Asks another server for the parts of the history that the sender lacks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryRequest {
    /// The sender's applied index.
    pub applied: u64,
    /// The numbers of the intervals whose entries the sender has not all applied since it started.
    pub missing: Vec<u64>,
    /// The first interval whose latencies are wanted.
    pub latencies_from: u64,
}

/// The reply to a [`HistoryRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryReply {
    /// Those of the missing intervals that the receiver has, with their numbers.
    pub intervals: Vec<(u64, Interval)>,
    /// Whether it has more of them than one reply holds.
    pub more: bool,
    /// The latencies that it has measured or learned of.
    pub latencies: Vec<LatencyRecord>,
}
