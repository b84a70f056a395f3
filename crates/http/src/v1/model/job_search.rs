//! Searches of jobs, bulk actions, and the statistics of tasks.

use restante_proto::job::JobState;
use restante_proto::job::search::{JobAction, JobCount, JobCursor, JobFilter};
use restante_proto::job::statistics::{self, DURATION_BOUNDS_MS, TaskStats};
use restante_proto::monitoring::explanation::WaitReason;
use restante_proto::{Id, MessageId, Timestamp, limits};
use serde::{Deserialize, Serialize};

use super::{Job, name, within};
use crate::v1::problem::Problem;
use crate::v1::query::Query;

/// Conditions that a job must all meet. Without any, it matches every job.
#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct JobFilterRequest {
    /// The states, except `forgotten`. Defaults to all.
    #[serde(default)]
    states: Vec<JobState>,
    /// The task.
    #[cfg_attr(test, schema(pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255))]
    task: Option<String>,
    /// The earliest time at which the job has ended, or else was sent, in RFC 3339.
    #[cfg_attr(test, schema(format = DateTime))]
    since: Option<String>,
    /// The time that the job's must precede, in RFC 3339.
    #[cfg_attr(test, schema(format = DateTime))]
    until: Option<String>,
    /// Text in the last error, ignoring case, or the `error` of a count.
    #[cfg_attr(test, schema(min_length = 1, max_length = 256))]
    error: Option<String>,
    /// Text in the payload, ignoring case.
    #[cfg_attr(test, schema(min_length = 1, max_length = 256))]
    text: Option<String>,
    /// The group. Like `key`, `unique_key` and `priority`, it matches no job that the queue has only a record of.
    #[cfg_attr(test, schema(min_length = 1, max_length = 256))]
    group: Option<String>,
    /// The ordering key.
    #[cfg_attr(test, schema(min_length = 1, max_length = 256))]
    key: Option<String>,
    /// The `unique_key` of a job, which is a hash.
    #[cfg_attr(test, schema(pattern = "^[0-9a-f]{32}$"))]
    unique_key: Option<String>,
    /// The priority.
    #[cfg_attr(test, schema(minimum = 0, maximum = 3))]
    priority: Option<u64>,
    /// The reason for which the job waits.
    reason: Option<WaitReason>,
}

impl JobFilterRequest {
    pub(in crate::v1) fn from_query(query: &Query) -> Result<Self, Problem> {
        let known = || JobState::ALL.into_iter().filter(|state| *state != JobState::Forgotten);
        let state = |word: &str| {
            known().find(|state| state.name() == word).ok_or_else(|| {
                let names = Vec::from_iter(known().map(JobState::name)).join(", ");
                Problem::invalid_field("state", format!("cannot be `{word}`; use some of {names}, separated by commas"))
            })
        };
        let text = |name| query.exact_text(name).map(|text| text.map(str::to_owned));
        let reason = query.choice("reason", &WaitReason::ALL.map(WaitReason::name))?;
        Ok(Self {
            states: query.text("state")?.iter().flat_map(|it| it.split(',')).map(state).collect::<Result<_, _>>()?,
            task: text("task")?,
            since: text("since")?,
            until: text("until")?,
            error: text("error")?,
            text: text("text")?,
            group: text("group")?,
            key: text("key")?,
            unique_key: text("unique_key")?,
            priority: query.integer("priority")?,
            reason: WaitReason::ALL.into_iter().find(|known| Some(known.name()) == reason),
        })
    }

    /// Validates the conditions, and narrows the states to those that `action` changes. Errors put `prefix` before a field.
    pub fn filter(self, action: Option<JobAction>, prefix: &str) -> Result<JobFilter, Problem> {
        let instant = |field: &str, text: Option<String>| {
            let field = [prefix, field].concat();
            let parsed = text.as_deref().map(str::parse::<Timestamp>);
            parsed.transpose().map_err(|error| Problem::invalid(format!("`{field}`: {error}")).at(&field))
        };
        let priority = within(&[prefix, "priority"].concat(), self.priority, 0..=limits::PRIORITY_MAX.into())?;
        let mut filter = JobFilter {
            states: JobState::ALL.into_iter().filter(|state| self.states.contains(state)).collect(),
            task: self.task.map(|task| name(&[prefix, "task"].concat(), &task)).transpose()?,
            since: instant("since", self.since)?,
            until: instant("until", self.until)?,
            error: self.error,
            text: self.text,
            group: self.group,
            key: self.key,
            unique_key: self.unique_key.map(|hash| unique_key(&[prefix, "unique_key"].concat(), &hash)).transpose()?,
            priority: priority.map(|priority| priority as u8),
            reason: self.reason,
        };
        filter.check()?;
        let Some(action) = action else { return Ok(filter) };
        if filter.states.is_empty() {
            filter.states = action.states().to_vec();
        }
        filter.states.retain(|state| action.applies_to(*state));
        if filter.states.is_empty() {
            let possible = JobState::ALL.into_iter().filter(|state| action.applies_to(*state));
            let names = Vec::from_iter(possible.map(JobState::name)).join(", ");
            let rule = format!("changes only jobs in the states {names}, and the filter has none of them");
            return Err(Problem::invalid_field("action", rule));
        }
        Ok(filter)
    }
}

/// Parses the hash of a unique key in the field or the parameter `field`.
fn unique_key(field: &str, text: &str) -> Result<u128, Problem> {
    // `from_str_radix` alone would accept a sign, capitals and fewer digits, which the schema does not.
    let is_hash = text.len() == 32 && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    let hash = u128::from_str_radix(text, 16).ok().filter(|_| is_hash);
    hash.ok_or_else(|| {
        Problem::invalid_field(field, "must be the `unique_key` of a job: 32 lowercase hexadecimal digits")
    })
}

/// Parses the field or the parameter `cursor`.
pub fn job_cursor(text: Option<&str>) -> Result<Option<JobCursor>, Problem> {
    let invalid = || Problem::invalid_field("cursor", "must be the `start` or the `next` of an earlier response");
    // `parse` alone would accept signs, capitals and any number of leading zeros, which the schema does not.
    let is_number = |part: &str| part.len() <= 16 && part.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    text.map(|text| text.parse().ok().filter(|_| text.split('-').all(is_number)).ok_or_else(invalid)).transpose()
}

/// A page of a search. It can be short or empty, and still have a next.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Jobs {
    /// The matching jobs, with 1 KiB of their payloads, and without their results and dependents.
    pub jobs: Vec<Job>,
    /// The `cursor` of the next page, if there is one.
    pub next: Option<String>,
    /// The first `cursor` of a search or a bulk action among the jobs that existed when this search began.
    pub start: String,
}

/// The matching jobs in one part of a queue. Add up the pages.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct JobCounts {
    /// The sum of `counts`.
    pub total: u64,
    /// The numbers by task, state and kind of error, in that order.
    pub counts: Vec<JobCount>,
    /// The `cursor` of the next page, if there is one.
    pub next: Option<String>,
    /// The first `cursor` of a search or a bulk action among the jobs that existed when this count began.
    pub start: String,
}

/// One step of a bulk action. Give either `filter` or `jobs`.
#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[cfg_attr(test, schema(examples(json!({"action": "retry", "filter": {"task": "send_receipt"}}))))]
#[serde(deny_unknown_fields)]
pub struct JobActionRequest {
    /// What to do.
    pub action: JobAction,
    /// Selects the jobs by conditions.
    filter: Option<JobFilterRequest>,
    /// Selects the jobs by their ids. They are changed in this order.
    #[cfg_attr(test, schema(min_items = 1, max_items = 1000))]
    jobs: Option<Vec<u64>>,
    /// The `start` of a search or a count, and then the `next` of the previous step. It makes the request safe to repeat.
    #[cfg_attr(test, schema(pattern = "^[0-9a-f]{1,16}(-[0-9a-f]{1,16}){3}$"))]
    pub cursor: Option<String>,
}

/// The jobs of a bulk action.
pub enum JobSelection {
    Matching(JobFilter),
    Ids(Vec<MessageId>),
}

impl JobActionRequest {
    /// Validates `filter` and `jobs`.
    pub fn selection(self) -> Result<JobSelection, Problem> {
        let max = limits::HTTP_BATCH_MAX;
        match (self.filter, self.jobs) {
            (Some(filter), None) => filter.filter(Some(self.action), "filter.").map(JobSelection::Matching),
            (None, Some(ids)) if (1..=max).contains(&ids.len()) => {
                Ok(JobSelection::Ids(ids.into_iter().map(Id).collect()))
            }
            (None, Some(_)) => Err(Problem::invalid_field("jobs", format!("must have 1 to {max} ids"))),
            (Some(_), Some(_)) => Err(Problem::invalid_field("jobs", "and `filter` exclude each other; use one")),
            (None, None) => Err(Problem::invalid_field("filter", "is required, or `jobs`; `{}` matches every job")),
        }
    }
}

/// The result of one step of a bulk action.
#[derive(Debug, Default, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct ChangedJobs {
    /// Number of jobs that were changed.
    pub changed: u64,
    /// Number of jobs that are unknown or in another state, that have failed for their dependencies, that are no longer kept, or whose queue is full.
    pub skipped: u64,
    /// The `cursor` of the next step, unless the action is complete.
    pub next: Option<String>,
}

/// The statistics of a queue's tasks.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Tasks {
    /// The inclusive upper bounds of the buckets of each histogram, in milliseconds. A last bucket has the longer durations.
    pub bucket_bounds_ms: Vec<u64>,
    /// The tasks, in name order.
    pub tasks: Vec<TaskStatistics>,
}

/// The statistics of one task, since its first attempt in the queue.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct TaskStatistics {
    /// The task. Null stands for all tasks after the first 200.
    pub task: Option<String>,
    /// Number of attempts that were acked.
    pub acked: u64,
    /// Number of attempts that have failed.
    pub failed: u64,
    /// Number of jobs that were dead-lettered.
    pub dead_lettered: u64,
    /// Number of attempts that were acked in the last 5 to 10 minutes.
    pub recent_acked: u64,
    /// Number of attempts that have failed in the last 5 to 10 minutes.
    pub recent_failed: u64,
    /// The times from entering the queue to the first attempt.
    pub waiting: Durations,
    /// The times from the lease of an attempt to its end.
    pub running: Durations,
}

/// A histogram of durations.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Durations {
    /// Their number.
    pub count: u64,
    /// Their sum in milliseconds.
    pub sum_ms: u64,
    /// Their mean in milliseconds, if there are any.
    pub mean_ms: Option<u64>,
    /// The number in each bucket. They are not cumulative.
    pub buckets: Vec<u64>,
}

impl From<Vec<TaskStats>> for Tasks {
    fn from(tasks: Vec<TaskStats>) -> Self {
        let histogram = |it: statistics::Durations| Durations {
            count: it.count(),
            sum_ms: it.sum_ms,
            mean_ms: it.mean_ms(),
            buckets: it.buckets.to_vec(),
        };
        let tasks = tasks.into_iter().map(|stats| TaskStatistics {
            task: stats.task.map(|task| task.to_string()),
            acked: stats.attempts.acked,
            failed: stats.attempts.failed,
            dead_lettered: stats.dead_lettered,
            recent_acked: stats.recent.iter().map(|period| period.acked).sum(),
            recent_failed: stats.recent.iter().map(|period| period.failed).sum(),
            waiting: histogram(stats.waiting),
            running: histogram(stats.running),
        });
        Self { bucket_bounds_ms: DURATION_BOUNDS_MS.to_vec(), tasks: tasks.collect() }
    }
}
