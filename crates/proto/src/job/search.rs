//! Searches the jobs of a queue, and changes many at once.
//!
//! A search returns the delayed and waiting jobs, the queued ones and the dead letters, each from the oldest, then the ended ones
//! from the newest, and finally the cancelled ones that are kept for a retry. It leaves out what was sent or dead-lettered after it began. A job that changes its state meanwhile can be
//! missed or seen twice.

use std::fmt;
use std::str::FromStr;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::dependencies::{JobRef, WaitProgress};
use super::{JobInfo, JobState};
use crate::limits;
use crate::monitoring::explanation::{Cause, WaitReason};
use crate::release::v0_4;
use crate::time::Timestamp;
use crate::types::{ErrorCode, MessageId, Name};

/// Conditions that a job must all meet. The default matches every job.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobFilter {
    /// The states, or none for all. [`JobState::DeadLettered`] stands for the jobs that the dead-letter queue still has.
    pub states: Vec<JobState>,
    /// The task.
    pub task: Option<Name>,
    /// The earliest [time](JobDetails::time).
    pub since: Option<Timestamp>,
    /// The time that the job's must precede.
    pub until: Option<Timestamp>,
    /// Text in the last error, or its [`error_kind`]. Case is ignored.
    pub error: Option<String>,
    /// Text in the payload, ignoring case. An ended job has only its first [`limits::ARGUMENTS_BYTES_MAX`].
    pub text: Option<String>,
    /// The group. Like the four conditions below, it matches no job that its queue has only a record of.
    #[serde(default, with = "v0_4")]
    pub group: Option<String>,
    /// The ordering key.
    #[serde(default, with = "v0_4")]
    pub key: Option<String>,
    /// The hash of the unique key, as [`JobDetails::unique_key`] has it.
    #[serde(default, with = "v0_4")]
    pub unique_key: Option<u128>,
    /// The priority.
    #[serde(default, with = "v0_4")]
    pub priority: Option<u8>,
    /// The reason for which the job waits.
    #[serde(default, with = "v0_4")]
    pub reason: Option<WaitReason>,
}

impl JobFilter {
    /// Checks the conditions.
    ///
    /// # Errors
    /// [`ErrorCode::InvalidSetting`] with the condition that is wrong.
    pub fn check(&self) -> Result<(), ErrorCode> {
        let is_bad = |text: &Option<String>| {
            text.as_ref().is_some_and(|text| !(1..=limits::SHORT_ERROR_BYTES).contains(&text.len()))
        };
        let reason = match (self.since, self.until) {
            (Some(since), Some(until)) if since >= until => "the filter's `since` must be before its `until`",
            _ if self.states.contains(&JobState::Forgotten) => "the filter's `state` cannot be `forgotten`",
            _ if self.states.len() > JobState::ALL.len() => {
                "the filter's `state` has more values than there are states"
            }
            _ if is_bad(&self.error) => "the filter's `error` must have 1 to 256 bytes",
            _ if is_bad(&self.text) => "the filter's `text` must have 1 to 256 bytes",
            _ if is_bad(&self.group) => "the filter's `group` must have 1 to 256 bytes",
            _ if is_bad(&self.key) => "the filter's `key` must have 1 to 256 bytes",
            _ => return Ok(()),
        };
        Err(ErrorCode::InvalidSetting(reason.into()))
    }

    /// Whether it admits jobs in this state.
    pub fn has_state(&self, state: JobState) -> bool {
        self.states.is_empty() || self.states.contains(&state)
    }

    /// Whether it matches a job whose error and arguments are not shortened yet.
    pub fn matches(&self, job: &JobDetails) -> bool {
        let has_error = |part: &str| {
            job.info
                .error
                .as_ref()
                .is_some_and(|error| contains_text(error.as_bytes(), part) || error_kind(error) == part)
        };
        self.has_state(job.info.state)
            && (self.task.is_none() || self.task == job.task)
            && (self.group.is_none() || self.group == job.group)
            && (self.key.is_none() || self.key == job.key)
            && (self.unique_key.is_none() || self.unique_key == job.unique_key)
            && (self.priority.is_none() || self.priority == job.priority)
            && (self.reason.is_none() || self.reason == job.cause.and_then(Cause::reason))
            && self.since.is_none_or(|since| job.time() >= since)
            && self.until.is_none_or(|until| job.time() < until)
            && self.error.as_deref().is_none_or(has_error)
            && self.text.as_ref().is_none_or(|part| contains_text(&job.arguments, part))
    }
}

/// Whether `bytes`, read as UTF-8, contain `text`. Case is ignored.
pub fn contains_text(bytes: &[u8], text: &str) -> bool {
    String::from_utf8_lossy(bytes).to_lowercase().contains(&text.to_lowercase())
}

/// What similar errors have in common: the start of the first line, with `#` for each later word that has a digit. A status code
/// stays, because it decides whether a retry can help.
pub fn error_kind(error: &str) -> String {
    let line = error[..error.floor_char_boundary(limits::SHORT_ERROR_BYTES)].lines().next().unwrap_or_default();
    let is_separator = |c: char| !c.is_alphanumeric() && c != '-' && c != '_';
    let mut kind = String::new();
    for part in line.split_inclusive(is_separator) {
        let word = part.trim_end_matches(is_separator);
        let before = kind.trim_end_matches(is_separator).to_ascii_lowercase();
        let is_status = word.len() == 3 && ["http", "status", "code", "error"].iter().any(|it| before.ends_with(it));
        kind += if !kind.is_empty() && !is_status && word.contains(|c: char| c.is_ascii_digit()) { "#" } else { word };
        kind += &part[word.len()..];
    }
    kind[..kind.floor_char_boundary(120)].to_owned()
}

/// One request of a search.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobSearch {
    /// The queue that the jobs were sent to.
    pub queue: Name,
    /// Which jobs to find.
    pub filter: JobFilter,
    /// `None` at first, and then [`JobPage::next`].
    pub from: Option<JobCursor>,
    /// Maximum number of jobs to return. With 0, the answer has counts instead.
    pub limit: u32,
}

/// Where a search continues, at any server. It is displayed and parsed as an opaque token.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobCursor {
    /// The log index at which the search began.
    pub as_of: u64,
    /// The part of the queue, and two numbers for the place within it.
    pub position: [u64; 3],
}

impl JobCursor {
    /// The start of another search among the jobs that existed at `as_of`.
    pub fn start(as_of: u64) -> Self {
        Self { as_of, position: [0; 3] }
    }
}

impl fmt::Display for JobCursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { as_of, position: [part, major, minor] } = self;
        write!(f, "{as_of:x}-{part:x}-{major:x}-{minor:x}")
    }
}

impl FromStr for JobCursor {
    type Err = ErrorCode;

    fn from_str(text: &str) -> Result<Self, ErrorCode> {
        let numbers: Option<Vec<u64>> = text.split('-').map(|part| u64::from_str_radix(part, 16).ok()).collect();
        match numbers.as_deref() {
            Some(&[as_of, part, major, minor]) => Ok(Self { as_of, position: [part, major, minor] }),
            _ => Err(ErrorCode::InvalidSetting("the cursor is invalid; pass the one from the previous page".into())),
        }
    }
}

/// Part of the result of a search. One request examines a bounded number of jobs, so a page can be empty and still have a next.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobPage {
    /// The matching jobs, [shortened](JobDetails::shorten).
    pub jobs: Vec<JobDetails>,
    /// For a limit of 0, the matching jobs of this page by task, state and error, in that order.
    pub counts: Vec<JobCount>,
    /// The log index at which the search began.
    pub as_of: u64,
    /// Where the next page starts, if there is one.
    pub next: Option<JobCursor>,
}

/// The number of jobs with one task, state and kind of error.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct JobCount {
    /// Their task, if they have one.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub task: Option<Name>,
    /// Their state.
    pub state: JobState,
    /// The start of their last error, with `#` for each word that has a digit. As a filter, it matches them.
    pub error: Option<String>,
    /// Their number.
    pub jobs: u64,
}

/// A job with what an operator wants to know about it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobDetails {
    /// Its state, last error and result.
    pub info: JobInfo,
    /// The value of its [task header](crate::request::command::TASK).
    pub task: Option<Name>,
    /// The start of its payload.
    pub arguments: Bytes,
    /// The size of the whole payload, in bytes.
    pub payload_bytes: u32,
    /// When it was sent, unless it has ended and its queue had no room for its details.
    pub sent_at: Option<Timestamp>,
    /// Its last [`limits::ATTEMPTS_KEPT_MAX`] failed attempts from the oldest, and then the running or acked one.
    pub history: Vec<Attempt>,
    /// Its dependencies, if it has any.
    pub wait: Option<WaitProgress>,
    /// The first [`limits::DEPENDENTS_SHOWN_MAX`] jobs that depend on it, as far as the caller may use their queues.
    pub dependents: Vec<JobRef>,
    /// The debounced job for which it was cancelled.
    pub replaced_by: Option<MessageId>,
    /// Why it waits, or whether it is running or stopping. `None` if it has ended.
    #[serde(default, with = "v0_4")]
    pub cause: Option<Cause>,
    /// Its priority. This and the next three are `None` if its queue has only a record of the job.
    #[serde(default, with = "v0_4")]
    pub priority: Option<u8>,
    /// The first [`limits::SHORT_ERROR_BYTES`] of its group.
    #[serde(default, with = "v0_4")]
    pub group: Option<String>,
    /// The first [`limits::SHORT_ERROR_BYTES`] of its ordering key.
    #[serde(default, with = "v0_4")]
    pub key: Option<String>,
    /// The hash of its unique key, while it holds or waits for that key. The cluster never sees the key itself.
    #[serde(default, with = "v0_4")]
    pub unique_key: Option<u128>,
    /// Until when it can be retried, if it is cancelled and its queue keeps it.
    #[serde(default, with = "v0_4")]
    pub retry_until: Option<Timestamp>,
    /// How many other jobs a cancel of this job would cancel too, or a retry would bring back if it is cancelled. It counts the
    /// dependents in the queues that the caller may use, up to [`limits::DEPENDENTS_COUNTED_MAX`]. 0 in a listing.
    #[serde(default, with = "v0_4")]
    pub affected: u32,
}

impl JobDetails {
    /// A job of which nothing more is known.
    pub fn new(info: JobInfo) -> Self {
        Self {
            info,
            task: None,
            arguments: Bytes::new(),
            payload_bytes: 0,
            sent_at: None,
            history: Vec::new(),
            wait: None,
            dependents: Vec::new(),
            replaced_by: None,
            cause: None,
            priority: None,
            group: None,
            key: None,
            unique_key: None,
            retry_until: None,
            affected: 0,
        }
    }

    /// When the job ended, or else when it was sent.
    pub fn time(&self) -> Timestamp {
        self.info.ended_at.or(self.sent_at).unwrap_or_default()
    }

    /// Reduces it to what a listing has: no result, a short error, and [`limits::ARGUMENTS_BYTES_MAX`] of the payload.
    pub fn shorten(&mut self) {
        self.info.result = None;
        self.info
            .error
            .iter_mut()
            .for_each(|error| error.truncate(error.floor_char_boundary(limits::SHORT_ERROR_BYTES)));
        self.arguments = Bytes::copy_from_slice(start_of(&self.arguments, limits::ARGUMENTS_BYTES_MAX));
    }

    /// An upper bound on the encoded size once it is shortened, in bytes.
    pub fn listed_bytes(&self) -> usize {
        let labels: usize = self.group.iter().chain(&self.key).map(String::len).sum();
        1024 + labels + self.arguments.len() + self.history.iter().map(Attempt::bytes).sum::<u64>() as usize
    }
}

/// At most the first `max_bytes` of a payload. It does not end within a character if the payload is text.
pub fn start_of(payload: &[u8], max_bytes: usize) -> &[u8] {
    if payload.len() <= max_bytes {
        return payload;
    }
    match std::str::from_utf8(&payload[..max_bytes]) {
        Err(error) if error.error_len().is_none() => &payload[..error.valid_up_to()],
        _ => &payload[..max_bytes],
    }
}

/// One run of a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attempt {
    /// The [short label](crate::messaging::consumer::ConsumerLabel::short) of its consumer.
    pub worker: Option<Name>,
    /// When the job was leased. A worker that prefetches starts it slightly later.
    pub started_at: Timestamp,
    /// When the lease ended, unless it is running.
    pub ended_at: Option<Timestamp>,
    /// The first [`limits::SHORT_ERROR_BYTES`] of its error if it has failed, which are empty if the worker gave none.
    pub error: Option<String>,
}

impl Attempt {
    /// What it counts against the storage limits, in bytes.
    pub fn bytes(&self) -> u64 {
        (24 + self.worker.as_ref().map_or(0, |name| name.len()) + self.error.as_ref().map_or(0, String::len)) as u64
    }
}

/// What to do with jobs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum JobAction {
    /// Returns a dead letter to its queue with new attempts, or ends the backoff of a retrying job. It also brings back a cancelled
    /// job that its queue still keeps, together with the cancelled jobs that depend on it.
    Retry,
    /// Cancels a job that has not ended, even a running one.
    Cancel,
    /// Removes a dead letter, a cancelled job that is kept for a retry, or a job that is neither running nor ended. It leaves no record.
    Delete,
    /// Ends the wait of a delayed or a retrying job.
    RunNow,
    /// Ends the attempt of a running job, and keeps the job. Its worker is told to stop, and can no longer extend the lease. The job is
    /// ready again once the worker has confirmed the stop, or the lease has ended. It counts no failed attempt.
    Requeue,
}

impl JobAction {
    /// Whether it can change a job in this state.
    pub fn applies_to(self, state: JobState) -> bool {
        self.states().contains(&state) || (state == JobState::Cancelled && matches!(self, Self::Retry | Self::Delete))
    }

    /// The states of the jobs that a bulk action changes if its filter names none. Cancelled jobs must be asked for.
    pub fn states(self) -> &'static [JobState] {
        use JobState::{Blocked, DeadLettered, Delayed, InFlight, Ready, Retrying, Waiting};
        match self {
            Self::Retry => &[Retrying, DeadLettered],
            Self::Cancel => &[Delayed, Waiting, Ready, Blocked, InFlight, Retrying],
            Self::Delete => &[Delayed, Waiting, Ready, Blocked, Retrying, DeadLettered],
            Self::RunNow => &[Delayed, Retrying],
            Self::Requeue => &[InFlight],
        }
    }
}

/// One step of a bulk action. It skips the jobs that it cannot change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobChange {
    /// The queue that the jobs were sent to.
    pub queue: Name,
    /// What to do with them.
    pub action: JobAction,
    /// Their ids: at most [`limits::QUERY_RESULTS_MAX`].
    pub jobs: Vec<MessageId>,
    /// The states that they must still be in, or none for all.
    pub states: Vec<JobState>,
    /// [`JobPage::as_of`], which makes the step safe to repeat. It skips the jobs that were sent or dead-lettered later, and does
    /// not end a backoff that began later.
    pub as_of: Option<u64>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kind_of_error_keeps_status_codes_but_no_ids() {
        assert_eq!(
            error_kind("S3Error: HTTP 503 for order 402 (a1-b2)\ntraceback"),
            "S3Error: HTTP 503 for order # (#)"
        );
    }
}
