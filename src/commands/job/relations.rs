//! The flags of a send that make a job unique, or let it depend on others.

use std::time::Duration;

use clap::builder::NonEmptyStringValueParser;
use clap::{ArgGroup, Args, ValueEnum};
use restante_client::{Client, JobTarget, OnFailure, Unique, UniqueMode, Wait, default_max_wait};
use restante_proto::messaging::idempotency::key_hash;
use restante_proto::{Name, limits};

use super::id::JobId;
use crate::common::failure::Failure;
use crate::common::{settings, values};

#[derive(Debug, Default, PartialEq, Args)]
#[command(next_help_heading = "Unique and dependent jobs")]
#[command(group = ArgGroup::new("waits").args(["depends_on", "expects"]).multiple(true))]
#[command(group = ArgGroup::new("merges").args(["unique", "debounce"]).conflicts_with_all(["waits", "awaited_by", "lines"]))]
pub struct RelationArgs {
    /// Store nothing if the queue has a job with this key, and print the id of that job
    #[arg(long, value_name = "KEY", value_parser = NonEmptyStringValueParser::new())]
    unique: Option<String>,
    /// How long a job holds the key of --unique [default: started]
    #[arg(long, value_name = "EVENT", requires = "unique", conflicts_with_all = ["debounce", "waits", "awaited_by", "lines"])]
    unique_until: Option<Until>,
    /// Replace the last job with this key unless it has started, so that one runs after --delay without a further send
    #[arg(long, value_name = "KEY", value_parser = NonEmptyStringValueParser::new(), requires = "delay")]
    debounce: Option<String>,
    /// A debounced job is due at the latest this long after the first send [default: 10 times --delay, at least 1min]
    #[arg(long, value_name = "DURATION", value_parser = values::duration, requires = "debounce",
          conflicts_with_all = ["unique", "waits", "awaited_by", "lines"])]
    max_wait: Option<Duration>,
    /// Run the job only once this one is acked, in any queue; can be repeated
    #[arg(long, value_name = "ID")]
    depends_on: Vec<JobId>,
    /// Run the job only once this many others have been sent with --awaited-by, and are acked
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(..=i64::from(limits::EXPECTED_JOBS_MAX)))]
    expects: Option<u32>,
    /// Fail if expected jobs are missing, and none was sent for this long [default: 5min]
    #[arg(long, value_name = "DURATION", value_parser = settings::millis, requires = "expects", conflicts_with = "merges")]
    expect_timeout: Option<u64>,
    /// What the job does if a dependency fails [default: wait]
    #[arg(long, value_name = "POLICY", requires = "waits", conflicts_with = "merges")]
    on_failure: Option<Policy>,
    /// Ack the job without a worker once its dependencies allow
    #[arg(long, requires = "waits", conflicts_with = "merges")]
    barrier: bool,
    /// Make the job the next dependency of one that was sent with --expects
    #[arg(long, value_name = "ID")]
    awaited_by: Option<JobId>,
}

#[derive(Debug, Clone, Copy, PartialEq, ValueEnum)]
enum Until {
    /// Until it is leased: at most one such job waits to start
    Started,
    /// Until it has ended: at most one such job waits or runs
    Ended,
}

#[derive(Debug, Clone, Copy, PartialEq, ValueEnum)]
enum Policy {
    /// Wait for as long as the dependency can be retried from its dead-letter queue, and fail otherwise
    Wait,
    /// Fail at once
    Fail,
    /// Run once every dependency is acked or has failed
    Run,
}

impl RelationArgs {
    pub fn is_given(&self) -> bool {
        *self != Self::default()
    }

    /// The destination of a job for `queue` that is sent with `delay`.
    pub async fn target(&self, client: &Client, queue: Name, delay: Duration) -> Result<JobTarget, Failure> {
        let mut target = JobTarget { unique: self.unique(delay), ..JobTarget::new(queue) };
        let mut depends_on = Vec::new();
        for job in &self.depends_on {
            depends_on.push(job.resolve(client, None).await?);
        }
        target.wait = (self.expects.is_some() || !depends_on.is_empty()).then(|| Wait {
            depends_on,
            expects: self.expects.unwrap_or(0),
            timeout_ms: self.expect_timeout.unwrap_or(limits::EXPECT_TIMEOUT_MS_DEFAULT),
            on_failure: match self.on_failure {
                None | Some(Policy::Wait) => OnFailure::Wait,
                Some(Policy::Fail) => OnFailure::Fail,
                Some(Policy::Run) => OnFailure::Run,
            },
            is_barrier: self.barrier,
        });
        if let Some(job) = &self.awaited_by {
            target.awaited_by = Some(job.resolve(client, None).await?);
        }
        Ok(target)
    }

    fn unique(&self, delay: Duration) -> Option<Unique> {
        let max_wait_ms = self.max_wait.unwrap_or_else(|| default_max_wait(delay)).as_millis() as u64;
        let (key, mode) = match (&self.unique, self.unique_until) {
            (Some(key), Some(Until::Ended)) => (key, UniqueMode::UntilEnded),
            (Some(key), _) => (key, UniqueMode::UntilStarted),
            (None, _) => (self.debounce.as_ref()?, UniqueMode::Debounce { max_wait_ms }),
        };
        Some(Unique { key: key_hash(key.as_bytes()), mode })
    }
}
