//! The flags of `queue create` and `queue set`, and what a change of them drops.

use clap::Args;
use restante_client::{Client, Overflow};
use restante_proto::limits;
use restante_proto::query::QueueInfo;
use restante_proto::queue::{QueueSetting, QueueSettings, RateLimit};

use crate::common::confirm::{self, Loss};
use crate::common::failure::{Exit, Failure};
use crate::common::output::counted;
use crate::common::settings::{self, Optional, OverflowPolicy, RetryArgs};

#[derive(Debug, Args)]
pub struct SettingArgs {
    /// Start at most this many jobs per period, across all workers, e.g. 50/s or 10/5min, or `none` [initially: none]
    #[arg(long, value_name = "COUNT/PERIOD", value_parser = settings::rate_or_none)]
    rate_limit: Option<Optional<RateLimit>>,
    /// Number of jobs that may start at once after an idle time [default: what --rate-limit allows in 200ms, at least 1]
    #[arg(long, value_name = "N", requires = "rate_limit",
          value_parser = clap::value_parser!(u32).range(1..=i64::from(limits::RATE_COUNT_MAX)))]
    burst: Option<u32>,
    /// Lease at most this many jobs at a time, across all workers, or `none` [initially: none]
    #[arg(long, value_name = "N", value_parser = settings::number_or_none::<u64>)]
    concurrency_limit: Option<Optional<u64>>,
    /// Keep each job's result, and how it ended, for this long, e.g. 1h. `none` deletes them [initially: none]
    #[arg(long, value_name = "DURATION", value_parser = settings::millis_or_none)]
    keep_results: Option<Optional<u64>>,
    /// Start no jobs while the kept results have this size, e.g. 1GiB, or `default` for the cluster's inbox quota
    #[arg(long, value_name = "SIZE", value_parser = settings::size_or_default)]
    max_result_bytes: Option<Optional<u64>>,
    #[command(flatten)]
    retry: RetryArgs,
    /// How long a worker holds a message unless it extends the lease, as `restante work` does [initially: 30s]
    #[arg(long, value_name = "DURATION", value_parser = settings::millis)]
    lease: Option<u64>,
    /// How long a worker keeps its leases after its server has failed [initially: 10s]
    #[arg(long, value_name = "DURATION", value_parser = settings::millis_or_zero)]
    grace: Option<u64>,
    /// Discard a message this long after it entered the queue, or `none` [initially: none]
    #[arg(long, value_name = "DURATION", value_parser = settings::millis_or_none)]
    ttl: Option<Optional<u64>>,
    /// Maximum number of messages, or `default` for the cluster's inbox quota
    #[arg(long, value_name = "N", value_parser = settings::number_or_default)]
    max_messages: Option<Optional<u64>>,
    /// Maximum size of the messages, e.g. 10GiB, or `default` for the cluster's inbox quota
    #[arg(long, value_name = "SIZE", value_parser = settings::size_or_default)]
    max_bytes: Option<Optional<u64>>,
    /// What to do when a message arrives at a full queue [initially: reject]
    #[arg(long, value_name = "POLICY")]
    overflow: Option<OverflowPolicy>,
}

impl SettingArgs {
    /// Rejects flags that contradict each other.
    pub fn check(&self) -> Result<(), Failure> {
        match (self.rate_limit, self.burst) {
            (Some(Optional(None)), Some(_)) => {
                Err(Failure::new(Exit::Usage, "--burst cannot be used with --rate-limit none"))
            }
            _ => Ok(()),
        }
    }

    /// One change for each setting that was given.
    pub fn changes(&self) -> Vec<QueueSetting> {
        let with_burst = |limit: RateLimit| RateLimit { burst: self.burst.unwrap_or(limit.burst), ..limit };
        let own = [
            self.lease.map(QueueSetting::LeaseMs),
            self.grace.map(QueueSetting::GraceMs),
            self.ttl.map(|ttl| QueueSetting::TtlMs(ttl.0)),
            self.max_messages.map(|max| QueueSetting::MaxMessages(max.0)),
            self.max_bytes.map(|max| QueueSetting::MaxBytes(max.0)),
            self.overflow.map(|policy| QueueSetting::Overflow(policy.into())),
            self.rate_limit.map(|limit| QueueSetting::RateLimit(limit.0.map(with_burst))),
            self.concurrency_limit.map(|max| QueueSetting::ConcurrencyLimit(max.0)),
            self.keep_results.map(|ttl| QueueSetting::ResultTtlMs(ttl.0)),
            self.max_result_bytes.map(|max| QueueSetting::MaxResultBytes(max.0)),
        ];
        own.into_iter().flatten().chain(self.retry.changes().into_iter().map(QueueSetting::Retry)).collect()
    }

    /// `old` with these changes, or `None` if the cluster would reject one of them.
    pub fn applied_to(&self, old: &QueueSettings) -> Option<QueueSettings> {
        let mut new = old.clone();
        self.changes().into_iter().try_for_each(|change| new.set(change)).ok().map(|()| new)
    }

    /// What `queue` loses to a shorter TTL of messages or of results, or to a lower limit if it drops its oldest
    /// messages. The text follows "would".
    pub async fn effect(&self, client: &Client, queue: &QueueInfo) -> Option<String> {
        let (old, new, stats) = (&queue.settings, self.applied_to(&queue.settings)?, &queue.stats);
        let mut loss = Loss::default();
        if new.ttl_ms != old.ttl_ms && new.ttl_ms.is_some_and(|ttl| stats.oldest_age_ms >= Some(ttl)) {
            loss = Loss::up_to(stats.held() - stats.in_flight);
        }
        let limit_of = |settings: &QueueSettings| (settings.overflow, settings.max_messages, settings.max_bytes);
        if new.overflow == Overflow::DropOldest && limit_of(&new) != limit_of(old) {
            loss = loss.max(Loss::beyond(stats, confirm::limit(client, new.max_messages, new.max_bytes).await));
        }
        let is_shorter = queue.results > 0 && new.result_ttl_ms < old.result_ttl_ms;
        let precision = if new.result_ttl_ms.is_some() { "up to " } else { "" };
        let results = is_shorter.then(|| format!("{precision}{}", counted(queue.results, "result")));
        let dropped: Vec<String> = (!loss.is_nothing()).then(|| loss.to_string()).into_iter().chain(results).collect();
        (!dropped.is_empty()).then(|| format!("drop {}", dropped.join(" and ")))
    }
}
