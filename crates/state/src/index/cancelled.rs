//! The rows of the cancelled jobs that queues keep for a retry.

use restante_proto::security::auth::Actor;
use restante_proto::{MessageId, Time, Timestamp};
use serde::{Deserialize, Serialize};

use super::annotations::{Annotation, Labels};
use super::deadline::Deadline;
use super::log::{LogId, Span};

/// One of the two rows of a cancelled job. The first number of the row key is the log of its queue.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum CancelledRow {
    /// The job. Its row key continues with 0 and the job's id.
    Job(Box<CancelledJob>),
    /// The time of the cancel. Its row key continues with the job's running number and id, so these rows are ordered by age.
    Order(Time),
}

/// What it takes to send a cancelled job again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CancelledJob {
    pub span: Span,
    pub labels: Labels,
    /// Its history and its failed attempts. `failed_in` is the log index of the cancel.
    pub annotation: Annotation,
    /// The earliest time at which it may run after a retry: the end of its delay, or of a lease whose consumer cannot confirm a stop.
    pub due: Option<Deadline>,
    /// Its sender, if it had not entered the queue yet. After a retry, it still needs that sender's permission to do so.
    pub sender: Option<Actor>,
    /// Whether it comes back with a dependency that is retried. One that was cancelled by its own id does not.
    pub follows_dependency: bool,
    /// The time of the cancel, on both clocks.
    pub at: (Time, Timestamp),
    /// Its running number in its queue, from 1 on.
    pub number: u64,
}

/// The row key of a [`CancelledRow::Job`].
pub(crate) fn cancelled_key(log: LogId, id: MessageId) -> [u64; 3] {
    [log.0, 0, id.0]
}
