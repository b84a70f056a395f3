//! The fields of a message that make its job unique, or relate it to other jobs.

use restante_proto::job::dependencies::{JobRef, OnFailure, Unique, UniqueMode, Wait};
use restante_proto::messaging::idempotency::key_hash;
use restante_proto::{Id, limits};
use serde::Deserialize;

use super::{name, within};
use crate::v1::problem::Problem;
use crate::v1::query::{INTEGER_MAX, Query, QueryError};

/// By default, a debounced job waits for at most this many quiet periods, or this many milliseconds if that is longer.
const MAX_WAIT_PERIODS: u64 = 10;
const MAX_WAIT_MS_MIN: u64 = 60_000;

fn hash(field: &str, key: &str) -> Result<u128, Problem> {
    if key.is_empty() {
        return Err(Problem::invalid_field(field, "must not be empty"));
    }
    Ok(key_hash(key.as_bytes()))
}

/// A key under which a queue has one job at a time. A further send is merged into that job.
#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct UniqueRequest {
    /// The key, of any length. Only its hash is stored.
    #[cfg_attr(test, schema(min_length = 1))]
    key: String,
    /// When the key is free again. Defaults to `started`.
    until: Option<UniqueUntil>,
}

/// Whether a unique key is free once its job has started, or only once it has ended.
#[derive(Debug, Clone, Copy, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum UniqueUntil {
    Started,
    Ended,
}

impl UniqueRequest {
    pub(super) fn from_query(query: &Query) -> Result<Option<Self>, QueryError> {
        let until = query.choice("unique_until", &["started", "ended"])?;
        let until = until.map(|word| if word == "ended" { UniqueUntil::Ended } else { UniqueUntil::Started });
        match query.exact_text("unique")? {
            None if until.is_some() => Err(QueryError::Missing("unique")),
            key => Ok(key.map(|key| Self { key: key.to_owned(), until })),
        }
    }

    pub(super) fn unique(&self) -> Result<Unique, Problem> {
        let mode = match self.until {
            None | Some(UniqueUntil::Started) => UniqueMode::UntilStarted,
            Some(UniqueUntil::Ended) => UniqueMode::UntilEnded,
        };
        Ok(Unique { key: hash("unique.key", &self.key)?, mode })
    }
}

/// A key under which a new job replaces one that has not started. The message's `delay_ms` is the quiet period.
#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct DebounceRequest {
    /// The key, of any length. Only its hash is stored.
    #[cfg_attr(test, schema(min_length = 1))]
    key: String,
    /// The job is due at the latest this many milliseconds after the first one of its series was sent. At least `delay_ms`.
    /// Defaults to ten times that, or a minute if that is longer.
    #[cfg_attr(test, schema(minimum = 1))]
    max_wait_ms: Option<u64>,
}

impl DebounceRequest {
    pub(super) fn from_query(query: &Query) -> Result<Option<Self>, QueryError> {
        match (query.exact_text("debounce")?, query.integer("max_wait_ms")?) {
            (None, Some(_)) => Err(QueryError::Missing("debounce")),
            (key, max_wait_ms) => Ok(key.map(|key| Self { key: key.to_owned(), max_wait_ms })),
        }
    }

    pub(super) fn unique(&self, delay_ms: u64) -> Result<Unique, Problem> {
        let max_wait_ms = self.max_wait_ms.unwrap_or(delay_ms.saturating_mul(MAX_WAIT_PERIODS).max(MAX_WAIT_MS_MIN));
        Ok(Unique { key: hash("debounce.key", &self.key)?, mode: UniqueMode::Debounce { max_wait_ms } })
    }
}

/// An existing job.
#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct JobRefRequest {
    /// The queue that it was sent to.
    #[cfg_attr(test, schema(pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255))]
    queue: String,
    /// The `message_id` of its publish ack.
    id: u64,
}

impl JobRefRequest {
    /// Validates it. An error calls the queue's name `field`.
    pub(super) fn job(&self, field: &str) -> Result<JobRef, Problem> {
        Ok(JobRef { queue: name(field, &self.queue)?, id: Id(self.id) })
    }
}

/// The jobs that a job waits for. It enters its queue once all of them are sent and acked.
#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct WaitRequest {
    /// Different jobs that exist, and that the caller may read. They get the first positions.
    #[serde(default)]
    #[cfg_attr(test, schema(max_items = 1000))]
    depends_on: Vec<JobRefRequest>,
    /// Number of further dependencies, each of which will be sent with `awaited_by`. Defaults to 0.
    #[cfg_attr(test, schema(minimum = 0, maximum = 1_000_000))]
    expects: Option<u64>,
    /// The job fails if expected dependencies are missing and none has arrived for this many milliseconds. Defaults to 5 minutes.
    #[cfg_attr(test, schema(minimum = 1))]
    timeout_ms: Option<u64>,
    /// What the failure of a dependency does. Defaults to `wait`.
    on_failure: Option<OnFailure>,
    /// Whether the job is acked without a worker, instead of becoming ready. A barrier cannot be delayed.
    is_barrier: Option<bool>,
}

impl WaitRequest {
    pub(super) fn wait(&self) -> Result<Wait, Problem> {
        let named = self.depends_on.iter().enumerate();
        let named = named.map(|(index, job)| job.job("queue").map_err(|it| it.in_element("wait.depends_on", index)));
        let timeout_ms = within("wait.timeout_ms", self.timeout_ms, 1..=INTEGER_MAX)?;
        Ok(Wait {
            depends_on: named.collect::<Result<_, _>>()?,
            expects: within("wait.expects", self.expects, 0..=limits::EXPECTED_JOBS_MAX.into())?.unwrap_or(0) as u32,
            timeout_ms: timeout_ms.unwrap_or(limits::EXPECT_TIMEOUT_MS_DEFAULT),
            on_failure: self.on_failure.unwrap_or_default(),
            is_barrier: self.is_barrier.unwrap_or(false),
        })
    }
}
