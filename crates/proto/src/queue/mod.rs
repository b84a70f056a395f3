//! Queue settings, leases, and the ways in which a consumer settles a delivery.
//!
//! A queue leases each message to one consumer at a time. A consumer's leases are numbered by [`Tag`], so an ack or a
//! nack names one delivery of a message, and not the message itself.

pub mod controls;
pub mod settings;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

pub use self::settings::{QueueSetting, QueueSettings};
use crate::limits;
use crate::messaging::sharing::Address;
use crate::routing::Rerouted;
use crate::time::Timestamp;
use crate::types::{ErrorCode, MessageId, Name, Tag};

/// What happens to a message after a failed attempt. An attempt fails by a nack for a retry, or because a consumer that
/// held no other message had started it and then died or let its lease expire.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RetryPolicy {
    /// The message is dead-lettered when this many attempts have failed. `None` retries without limit. With 1, a queue never
    /// starts a job twice: one that was running when its worker died or stopped is dead-lettered too.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u64>))]
    pub max_attempts: Option<u32>,
    /// The delay after the first failed attempt, in milliseconds. It doubles with each further one.
    pub backoff_ms: u64,
    /// The longest delay that the backoff reaches, in milliseconds.
    pub max_backoff_ms: u64,
    /// Each delay is shortened by a pseudo-random part of up to this many percent, so that messages that fail together
    /// do not return together.
    #[cfg_attr(feature = "openapi", schema(maximum = 100))]
    pub jitter_percent: u8,
    /// The chosen dead-letter queue, or `None` for the default one. It is created if it is missing when needed.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub dead_letter_queue: Option<Name>,
}

impl RetryPolicy {
    /// The default of inboxes and of automatically created dead-letter queues: no limit on attempts.
    pub const UNLIMITED: Self = Self {
        max_attempts: None,
        backoff_ms: limits::BACKOFF_MS_DEFAULT,
        max_backoff_ms: limits::MAX_BACKOFF_MS_DEFAULT,
        jitter_percent: limits::JITTER_PERCENT_DEFAULT,
        dead_letter_queue: None,
    };

    /// The delay after the failure of attempt number `attempt` of a message, counting from 1, in milliseconds. The jitter
    /// is a hash of the two, so every server computes the same.
    pub fn backoff_after(&self, message: MessageId, attempt: u32) -> u64 {
        let full =
            self.backoff_ms.saturating_mul(2u64.saturating_pow(attempt.saturating_sub(1))).min(self.max_backoff_ms);
        let fraction = xxh3_64_with_seed(&message.0.to_le_bytes(), attempt.into()) >> 32;
        full - ((u128::from(full) * u128::from(self.jitter_percent.min(100)) * u128::from(fraction) / 100) >> 32) as u64
    }

    /// Whether a message is dead-lettered after this many failed attempts.
    pub fn is_exhausted(&self, attempts: u32) -> bool {
        self.max_attempts.is_some_and(|max| attempts >= max)
    }

    /// Applies a change.
    ///
    /// # Errors
    /// [`ErrorCode::InvalidSetting`] if the value is out of range.
    pub fn set(&mut self, setting: RetrySetting) -> Result<(), ErrorCode> {
        match setting {
            RetrySetting::MaxAttempts(Some(0)) => return Err(invalid("max_attempts must be at least 1")),
            RetrySetting::MaxAttempts(max) => self.max_attempts = max,
            RetrySetting::BackoffMs(millis) => self.backoff_ms = millis,
            RetrySetting::MaxBackoffMs(millis) => self.max_backoff_ms = millis,
            RetrySetting::JitterPercent(percent @ 0..=100) => self.jitter_percent = percent,
            RetrySetting::JitterPercent(percent) => {
                return Err(invalid(&format!("jitter_percent must be between 0 and 100, not {percent}")));
            }
            RetrySetting::DeadLetterQueue(queue) => self.dead_letter_queue = queue,
        }
        Ok(())
    }
}

impl Default for RetryPolicy {
    fn default() -> Self {
        Self::UNLIMITED
    }
}

/// A change to one field of a [`RetryPolicy`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RetrySetting {
    /// Sets [`RetryPolicy::max_attempts`]. At least 1.
    MaxAttempts(Option<u32>),
    /// Sets [`RetryPolicy::backoff_ms`].
    BackoffMs(u64),
    /// Sets [`RetryPolicy::max_backoff_ms`].
    MaxBackoffMs(u64),
    /// Sets [`RetryPolicy::dead_letter_queue`]. The queue must exist, and must not lead back to this one.
    DeadLetterQueue(Option<Name>),
    /// Sets [`RetryPolicy::jitter_percent`]: 0 to 100.
    JitterPercent(u8),
}

/// Maximum number of bytes that [`default_dead_letter_queue`] keeps of a name that it shortens.
const KEPT_BYTES_MAX: usize = 200;

/// The name of the dead-letter queue of a queue (`NAME.dlq`) or of an inbox (`NAME.inbox.dlq`) that has not chosen
/// one. If that is too long, the end of `name` is replaced by a hash.
pub fn default_dead_letter_queue(name: &Name, is_inbox: bool) -> Name {
    let suffix = if is_inbox { ".inbox.dlq" } else { ".dlq" };
    Name::new(&format!("{name}{suffix}"))
        .or_else(|_| {
            let prefix = &name[..name.floor_char_boundary(KEPT_BYTES_MAX)];
            Name::new(&format!("{prefix}-{:016x}{suffix}", xxh3_64(name.as_bytes())))
        })
        .expect("a prefix of a name with a short ASCII suffix is a name")
}

/// The part of `origin` before the hash, if it has the form of a name that [`default_dead_letter_queue`] has shortened.
pub fn kept_prefix(origin: &str) -> Option<&str> {
    let (prefix, hash) = origin.rsplit_once('-')?;
    let is_hash = hash.len() == 16 && hash.bytes().all(|byte| byte.is_ascii_hexdigit());
    // A name is cut at a character boundary, and a character has up to 4 bytes.
    (is_hash && (KEPT_BYTES_MAX - 3..=KEPT_BYTES_MAX).contains(&prefix.len())).then_some(prefix)
}

/// A limit on the leases that a queue grants to all of its consumers together. It is a token bucket: in any period, the
/// queue grants at most `burst` leases more than `count` per `per_ms` allow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RateLimit {
    /// Number of leases in each period: 1 to a million.
    pub count: u32,
    /// The period in milliseconds: 1 ms to 31 days.
    pub per_ms: u64,
    /// Number of leases that a queue which was idle may grant at once: 1 to a million.
    pub burst: u32,
}

impl RateLimit {
    /// A limit whose burst is what it allows in 200 ms, and at least 1. An idle cluster looks at its timers only every
    /// 50 ms or more, so a smaller burst can keep a queue below its rate.
    pub fn new(count: u32, per_ms: u64) -> Self {
        let burst = (u64::from(count) * 200 / per_ms.max(1)).clamp(1, limits::RATE_COUNT_MAX.into());
        Self { count, per_ms, burst: burst as u32 }
    }

    /// Checks the ranges of the fields.
    ///
    /// # Errors
    /// [`ErrorCode::InvalidSetting`] with the field and its value.
    pub fn check(self) -> Result<Self, ErrorCode> {
        let count_max = u64::from(limits::RATE_COUNT_MAX);
        let fields = [
            ("count", self.count.into(), count_max),
            ("per_ms", self.per_ms, limits::RATE_PERIOD_MS_MAX),
            ("burst", self.burst.into(), count_max),
        ];
        match fields.into_iter().find(|(_, value, max)| !(1..=*max).contains(value)) {
            Some((field, value, max)) => {
                Err(invalid(&format!("the {field} of rate_limit must be between 1 and {max}, not {value}")))
            }
            None => Ok(self),
        }
    }
}

/// Checks the duration of a lease, in milliseconds.
///
/// # Errors
/// [`ErrorCode::InvalidSetting`] unless it is between 1 and [`limits::LEASE_MS_MAX`].
pub fn check_lease(millis: u64) -> Result<u64, ErrorCode> {
    match millis {
        1..=limits::LEASE_MS_MAX => Ok(millis),
        _ => Err(invalid(&format!("a lease must last between 1 ms and 12 hours, not {millis} ms"))),
    }
}

pub(crate) fn check_positive(setting: &str, value: Option<u64>) -> Result<Option<u64>, ErrorCode> {
    if value == Some(0) { Err(invalid(&format!("{setting} must be at least 1, or unset"))) } else { Ok(value) }
}

fn invalid(reason: &str) -> ErrorCode {
    ErrorCode::InvalidSetting(reason.to_owned())
}

/// A consumer's report that it has not processed a message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Nack {
    /// Makes the message available again at once, without counting the attempt.
    Release,
    /// Counts the attempt. The message is dead-lettered if that was its last one, and is otherwise delivered again.
    Retry {
        /// The delay in milliseconds, which replaces the backoff. `None` uses the backoff.
        delay_ms: Option<u64>,
        /// Why the attempt failed. Truncated to [`limits::ERROR_BYTES_MAX`]; see there.
        error: Option<String>,
    },
    /// Counts the attempt and dead-letters the message now.
    DeadLetter {
        /// Why the message cannot be processed. Truncated to [`limits::ERROR_BYTES_MAX`].
        reason: String,
    },
    /// Like [`Self::Release`], but the message is delivered again only after a delay. It keeps blocking its key.
    Postpone {
        /// The delay in milliseconds.
        delay_ms: u64,
    },
    /// Like [`Self::Retry`], with a limit on attempts that replaces that of the retry policy for this message.
    RetryUpTo {
        /// The message is dead-lettered when this many attempts have failed.
        max_attempts: u32,
        /// The delay in milliseconds, which replaces the backoff. `None` uses the backoff.
        delay_ms: Option<u64>,
        /// Why the attempt failed.
        error: Option<String>,
    },
    /// Leaves a job that this consumer cannot run to one that can. It counts no attempt and costs no rate. The queue
    /// dead-letters the job once no consumer has been able to take it for [`QueueSettings::decline_timeout_ms`].
    ///
    /// For a consumer that polls, and in an inbox, it postpones the message instead.
    Decline {
        /// Identifies the consumer's code; see [`build_id`]. No consumer that has named the same build is given the job again.
        /// `None` stands for this consumer alone.
        build: Option<u64>,
        /// What the consumer lacks, such as the task. Truncated to [`limits::SHORT_ERROR_BYTES`].
        reason: String,
    },
}

/// The number that stands for a **build** in [`Nack::Decline`]. Workers have the same build if they can run the same jobs.
pub fn build_id(build: &str) -> u64 {
    xxh3_64(build.as_bytes())
}

impl Nack {
    /// The text of the error, if it has one.
    pub fn error(&self) -> Option<&str> {
        match self {
            Self::Retry { error, .. } | Self::RetryUpTo { error, .. } => error.as_deref(),
            Self::DeadLetter { reason } | Self::Decline { reason, .. } => Some(reason),
            Self::Release | Self::Postpone { .. } => None,
        }
    }

    /// Shortens the text of the error to at most `max_bytes`.
    pub fn truncate_error(&mut self, max_bytes: usize) {
        if let Self::Retry { error: Some(text), .. }
        | Self::RetryUpTo { error: Some(text), .. }
        | Self::DeadLetter { reason: text }
        | Self::Decline { reason: text, .. } = self
        {
            text.truncate(text.floor_char_boundary(max_bytes));
        }
    }
}

/// A change to a queue consumer's limit of leases. The leases that it holds continue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrefetchChange {
    /// Numbers the consumer's changes, starting at 1. One that is not above the last is ignored, so a delayed copy cannot
    /// undo a later change.
    pub revision: u64,
    /// The new limit, capped at [`limits::PREFETCH_MAX`], or for AMQP at [`limits::BOUND_PREFETCH_MAX`]. With 0, the consumer is
    /// given nothing.
    pub prefetch: u32,
}

/// What a consumer does with a lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Settlement {
    /// Removes the message from the queue.
    Ack,
    /// Gives the message back.
    Nack(Nack),
    /// Moves the lease's deadline to a duration from now.
    Extend {
        /// The duration in milliseconds, capped at [`limits::LEASE_MS_MAX`], or `None` for that of a new lease.
        lease_ms: Option<u64>,
    },
    /// Acks one message and stores its result, of at most [`limits::JOB_RESULT_BYTES_MAX`]. A queue that keeps no results
    /// discards it. If the storage limits have no room for it, the status is [`LeaseStatus::Backpressure`].
    Complete(Bytes),
    /// Records the progress of one message, in at most [`limits::PROGRESS_BYTES_MAX`]. It also extends the lease, unless
    /// that ends later than a new one would.
    Progress(String),
    /// Gives back messages that the application has not seen. That counts neither an attempt nor a delivery.
    Return,
    /// Extends the lease, unless that ends later than a new one would. Servers use it during a slow transfer.
    Renew,
}

impl Settlement {
    /// An upper bound on the encoded size with its tags, in bytes.
    pub fn bytes(&self) -> usize {
        48 + match self {
            Self::Complete(result) => result.len(),
            Self::Progress(text) => text.len(),
            Self::Nack(nack) => nack.error().map_or(0, str::len),
            _ => 0,
        }
    }

    /// Whether `status` is what this settlement leads to. A retry finds the status that the first copy left.
    pub fn leads_to(&self, status: LeaseStatus) -> bool {
        use LeaseStatus::{Acked, DeadLettered, Leased, Released, Retrying};
        matches!(
            (self, status),
            (Self::Ack | Self::Complete(_), Acked)
                | (Self::Nack(Nack::Release | Nack::Postpone { .. }) | Self::Return, Released)
                // A dead letter that exceeds a share of the storage is retried instead.
                | (Self::Nack(Nack::Retry { .. } | Nack::RetryUpTo { .. } | Nack::DeadLetter { .. }), Retrying | DeadLettered)
                | (Self::Nack(Nack::Decline { .. }), Released | DeadLettered)
                | (Self::Extend { .. } | Self::Progress(_) | Self::Renew, Leased)
        )
    }
}

/// The consecutive tags from `first` to `last`, inclusive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tags {
    /// The first tag. At least 1.
    pub first: Tag,
    /// The last tag. At least `first`.
    pub last: Tag,
}

impl From<Tag> for Tags {
    fn from(tag: Tag) -> Self {
        Self { first: tag, last: tag }
    }
}

/// Whether a lease is running, or how it ended. A lease ends once, and its status never changes afterwards, except to
/// `Forgotten`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum LeaseStatus {
    /// The lease is running.
    #[error("the lease is running")]
    Leased,
    /// The consumer acked the message.
    #[error("the message was already acked")]
    Acked,
    /// The consumer released, postponed, declined or returned the message.
    #[error("the message was already released")]
    Released,
    /// The consumer nacked the message for a retry.
    #[error("the message was already nacked for a retry")]
    Retrying,
    /// The consumer's nack moved the message to the dead-letter queue.
    #[error("the message was already dead-lettered")]
    DeadLettered,
    /// The deadline passed, the consumer ended or was fenced, or the queue was deleted.
    #[error("the lease has expired, so the message may be with another consumer; extend leases before their deadline")]
    Expired,
    /// The cluster never granted this lease. That includes the leases of a cluster from before a restore.
    #[error("this cluster has not granted that lease; receive the message again")]
    NotGranted,
    /// The delivery has ended, but the cluster does not know how: too long ago, or in an inbox.
    #[error("the delivery has already ended, and the cluster no longer knows how")]
    Forgotten,
    /// The job was cancelled.
    #[error("the job was cancelled")]
    Cancelled,
    /// The lease is running, and the message is not acked, because the storage limits have no room for its result.
    #[error("the storage quota has no room for the result; extend the lease and complete the job again later")]
    Backpressure,
}

/// What has happened to a message that is not on its first delivery, or that reports a gap.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    /// Number of earlier deliveries, wherever the message was then.
    pub deliveries: u32,
    /// Number of failed attempts since the message entered this queue or inbox.
    pub attempts: u32,
    /// Why the last of those attempts failed, if known.
    pub last_error: Option<String>,
    /// Set while the message is in a dead-letter queue.
    pub dead_letter: Option<DeadLetter>,
    /// Whether consumers have repeatedly died, or let the lease expire, while they worked on the message. A queue leases such a
    /// **suspect** only with other suspects, and a process with several consumers should run nothing else beside them.
    pub is_suspect: bool,
    /// Set once the message has been dead-lettered to an exchange.
    #[serde(default, with = "crate::release::v0_3")]
    pub rerouted: Option<Box<Rerouted>>,
    /// Whether the message is a last value that an operator has deleted. Only the buffer of a bridge gets such a copy.
    #[serde(default, with = "crate::release::v0_4")]
    pub is_cleared: bool,
    /// Number of publishes that this inbox or queue has missed just before or after the message, because it was past its limit or its
    /// route was suspended. Each missed message is counted in one delivery.
    #[serde(default, with = "crate::release::v0_5")]
    pub missed: u64,
}

impl History {
    /// Whether it reports a gap, and nothing has happened to the message itself.
    pub fn is_only_gap(&self) -> bool {
        self.missed > 0 && *self == Self { missed: self.missed, ..Self::default() }
    }

    /// An upper bound on the encoded size, in bytes.
    pub fn bytes(&self) -> usize {
        let dead_letter = self.dead_letter.as_ref();
        58 + self.last_error.as_ref().map_or(0, String::len)
            + self.rerouted.as_deref().map_or(0, Rerouted::bytes)
            + dead_letter.map_or(0, |dead| limits::NAME_BYTES_MAX + dead.error.as_ref().map_or(0, String::len))
    }
}

/// Where a dead-lettered message came from, and why.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeadLetter {
    /// The queue or inbox in which the message failed.
    pub origin: Address,
    /// Number of attempts that failed there.
    pub attempts: u32,
    /// Why the last attempt failed, if known.
    pub error: Option<String>,
    /// When the message was dead-lettered.
    pub at: Timestamp,
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::Id;

    #[test]
    fn backoff_doubles_up_to_its_maximum() {
        let policy = RetryPolicy { backoff_ms: 100, max_backoff_ms: 500, jitter_percent: 0, ..RetryPolicy::UNLIMITED };
        let delays = [1, 2, 3, 4, u32::MAX].map(|attempt| policy.backoff_after(Id(7), attempt));
        assert_eq!(delays, [100, 200, 400, 500, 500]);
    }

    #[test]
    fn jitter_spreads_messages_over_its_part_of_the_backoff() {
        let policy = RetryPolicy { backoff_ms: 100, jitter_percent: 25, ..RetryPolicy::UNLIMITED };
        let delays: BTreeSet<u64> = (0..1000).map(|id| policy.backoff_after(Id(id), 1)).collect();
        assert_eq!(delays, (76..=100).collect());
    }

    #[test]
    fn default_dead_letter_queue_of_a_long_name_is_another_name() {
        let name = Name::new(&"€".repeat(85)).unwrap();
        let first = default_dead_letter_queue(&name, false);
        assert!(first != name && first != default_dead_letter_queue(&first, false));
        assert_eq!(&*default_dead_letter_queue(&Name::new("jobs").unwrap(), false), "jobs.dlq");
    }
}
