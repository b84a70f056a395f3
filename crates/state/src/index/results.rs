//! The rows that record how jobs have ended, for the queues that keep results.
//!
//! Jobs with consecutive ids that end alike in one entry share a row, so a busy queue writes few. A second table lists a
//! queue's rows in the order of their age, so a queue needs one timer, and a changed TTL applies to all of them.

use bytes::Bytes;
use restante_proto::job::JobState;
use restante_proto::job::search::Attempt;
use restante_proto::limits::JOB_RECORD_COST_BYTES;
use restante_proto::{MessageId, Time, Timestamp};
use serde::{Deserialize, Serialize};

use super::log::LogId;
use super::records::Kind;
use super::summaries::JobSummary;
use super::table::Row;
use crate::entry::actor::Principal;

/// Jobs with consecutive ids that have ended at one time and in one way. See [`ended_key`] for its row key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EndedJobs {
    /// The number in the row key of its [`EndOrder`].
    pub order: u64,
    pub state: JobState,
    pub at: Timestamp,
    pub jobs: Vec<EndedJob>,
}

impl Row for EndedJobs {
    const KIND: Kind = Kind::Ended;
}

impl EndedJobs {
    /// What the jobs count against the limits, in bytes.
    pub fn counted_bytes(&self) -> u64 {
        self.jobs.iter().map(EndedJob::counted_bytes).sum()
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EndedJob {
    pub attempts: u32,
    pub error: Option<Box<str>>,
    pub result: Option<Bytes>,
    #[serde(default, with = "restante_proto::release::v0_3")]
    pub sender: Option<Principal>,
    #[serde(default, with = "restante_proto::release::v0_3")]
    pub replaced_by: Option<MessageId>,
    #[serde(default, with = "restante_proto::release::v0_3")]
    pub details: Option<Box<EndedDetails>>,
}

/// What a search shows of an ended job. Details have an allowance of their own, so they never stop a queue.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EndedDetails {
    pub summary: JobSummary,
    pub sent_at: Timestamp,
    pub history: Vec<Attempt>,
}

impl EndedJob {
    /// What its details count against the storage limits, in bytes.
    pub fn detail_bytes(&self) -> u64 {
        self.details.as_deref().map_or(0, |EndedDetails { summary, history, .. }| {
            let text = summary.task.as_ref().map_or(0, |task| task.len()) + summary.arguments.len();
            text as u64 + history.iter().map(Attempt::bytes).sum::<u64>()
        })
    }

    pub fn counted_bytes(&self) -> u64 {
        let error = self.error.as_deref().map_or(0, str::len);
        let result = self.result.as_ref().map_or(0, Bytes::len);
        JOB_RECORD_COST_BYTES + (error + result) as u64
    }
}

/// The row key of the ended jobs from `first` on. Ids descend, so a search from any id finds the row that can hold it.
///
/// The ids of the jobs that arrived in order never repeat in a queue. A [late](super::annotations::Late) job may have ended
/// there before, so it has a row of its own in a separate range.
pub(crate) fn ended_key(log: LogId, is_late: bool, first: MessageId) -> [u64; 3] {
    [log.0, is_late.into(), !first.0]
}

/// Names a row of ended jobs. Its row key is the log and a number that counts such rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EndOrder {
    pub is_late: bool,
    pub first: MessageId,
    pub ended_at: Time,
}

impl Row for EndOrder {
    const KIND: Kind = Kind::EndOrder;
    const ORDERED: bool = false;
}
