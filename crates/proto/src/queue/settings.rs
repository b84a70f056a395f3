//! The settings of a queue, each of which is declared once.
//!
//! [`with_queue_settings`](crate::with_queue_settings) is the table. The struct, the changes, their checks and their encodings
//! follow from it here. So do the Rust client's builder, the body and the schema of `/v1`, the CLI's flags, Python's keywords,
//! and the model's and the simulator's translations, in their own crates.

use serde::{Deserialize, Serialize};

use crate::limits;
use crate::messaging::sharing::Overflow;
use crate::queue::{RateLimit, RetryPolicy, RetrySetting, check_lease, check_positive};
use crate::types::{ErrorCode, Name};

/// Calls the macro `$consumer` with the table of queue settings. The retry policy lies between its two groups.
///
/// A row has the description, the variant of [`QueueSetting`] with its type, the field of [`QueueSettings`], the [`Kind`], the
/// default, the name in the clients' options, and the CLI's flag with its help. The description appears in the OpenAPI document,
/// so it has no links.
///
/// The order is the encoding. Append a new row, end it with `added` and the field attribute of the unpublished release, give it the
/// default of its type, and list its variant in [`Release::of_variant`](crate::Release::of_variant).
#[macro_export]
macro_rules! with_queue_settings {
    ($consumer:path $(, $argument:tt)?) => {
        $consumer! {
            $($argument)?
            [
                /// How long a lease lasts unless the consumer asks for another duration: at most 12 hours, and 30 s by default.
                /// A running lease gets a new value at its next extension.
                LeaseMs(u64) lease_ms: Lease = limits::LEASE_MS_DEFAULT, lease,
                    ["lease" "How long a worker holds a message unless it extends the lease, as `restante work` does [initially: 30s]"];
                /// How long a consumer keeps its leases after its server has failed: 10 s by default. If its own connection
                /// closes, a short fixed limit applies too.
                GraceMs(u64) grace_ms: Delay = limits::GRACE_MS_DEFAULT, grace,
                    ["grace" "How long a worker keeps its leases after its server has failed [initially: 10s]"];
            ]
            [
                /// A message expires this long after it entered the queue, or earlier if its own TTL says so. Unset by default.
                TtlMs(Option<u64>) ttl_ms: Duration = None, ttl,
                    ["ttl" "Discard a message this long after it entered the queue, or `none` [initially: none]"];
                /// Maximum number of messages, including leased and delayed ones. If unset, the cluster's quota applies.
                MaxMessages(Option<u64>) max_messages: Messages = None, max_messages,
                    ["max-messages" "Maximum number of messages, or `default` for the cluster's inbox quota"];
                /// Maximum size of the messages in bytes. Each counts 256 bytes more than its content. If unset, the cluster's
                /// quota applies.
                MaxBytes(Option<u64>) max_bytes: Bytes = None, max_bytes,
                    ["max-bytes" "Maximum size of the messages, e.g. 10GiB, or `default` for the cluster's inbox quota"];
                /// What happens when the queue is full. By default it rejects the message. Leased messages are never dropped.
                Overflow(Overflow) overflow: Overflow = Overflow::Reject, overflow,
                    ["overflow" "What to do when a message arrives at a full queue [initially: reject]"];
                /// A paused queue accepts messages but leases none. Existing leases continue.
                Paused(bool) paused: Switch = false, paused, [];
                /// Limits how fast messages are leased, across all consumers. Redeliveries count too. Unset by default.
                RateLimit(Option<RateLimit>) rate_limit: Rate = None, rate_limit,
                    ["rate-limit" "Start at most this many jobs per period, across all workers, e.g. 50/s or 10/5min, or `none` [initially: none]"];
                /// Maximum number of messages that are leased at once, across all consumers. Running leases continue if it is
                /// lowered. Unset by default.
                ConcurrencyLimit(Option<u64>) concurrency_limit: Count = None, concurrency_limit,
                    ["concurrency-limit" "Lease at most this many jobs at a time, across all workers, or `none` [initially: none]"];
                /// How long the queue keeps how a job ended, and its result. If unset, as by default, it keeps nothing and
                /// deletes what it has kept.
                ResultTtlMs(Option<u64>) result_ttl_ms: Duration = None, result_ttl,
                    ["keep-results" "Keep each job's result, and how it ended, for this long, e.g. 1h. `none` deletes them [initially: none]"];
                /// The queue leases nothing while its results have this many bytes. Each job counts 64 bytes more than its
                /// result and its error. If unset, the cluster's quota for inboxes applies.
                MaxResultBytes(Option<u64>) max_result_bytes: Bytes = None, max_result_bytes,
                    ["max-result-bytes" "Start no jobs while the kept results have this size, e.g. 1GiB, or `default` for the cluster's inbox quota"];
                /// A job that workers have declined, because they do not know its task or its arguments, is dead-lettered once no
                /// worker has been able to take it for this long. If unset, that is one day.
                DeclineTimeoutMs(Option<u64>) decline_timeout_ms: Duration = None, decline_timeout,
                    ["decline-timeout" "Dead-letter a job that no worker has been able to take for this long, or `none` for the default [initially: 1d]"]
                    added "crate::release::v0_3";
                /// Maximum number of jobs of one group that are ready or leased at once. The others count as blocked. Jobs without a
                /// group are not limited. Unset by default.
                GroupConcurrencyLimit(Option<u64>) group_concurrency_limit: Count = None, group_concurrency_limit,
                    ["group-concurrency-limit" "Lease at most this many jobs of one group at a time, or `none` [initially: none]"]
                    added "crate::release::v0_3";
                /// Whether a user who may neither consume nor manage the queue sees only the jobs that it has sent, and their results.
                /// It is on in a new queue, and off in one from release 0.2.
                PrivateJobs(bool) private_jobs: Switch = false, private_jobs,
                    ["private-jobs" "Show a user who may only send just its own jobs and results: `true` or `false` [initially: true]"]
                    added "crate::release::v0_3";
                /// The task that workers run for a message without the header `task`, such as a reading from a topic. It is called
                /// with the message's payload and topic. Unset by default.
                DefaultTask(Option<Name>) default_task: Task = None, default_task,
                    ["default-task" "Run this task for messages that name none, with their payload and topic, or `none` [initially: none]"]
                    added "crate::release::v0_4";
                /// Whether each user has unique keys of its own, so that the calls of different users are never merged. Off by default.
                /// Jobs that were sent before a change keep their keys.
                UniquePerUser(bool) unique_per_user: Switch = false, unique_per_user,
                    ["unique-per-user" "Never merge the unique jobs of different users: `true` or `false` [initially: false]"]
                    added "crate::release::v0_4";
                /// Whether the queue deletes its oldest results when they reach `max_result_bytes`, instead of leasing nothing. It keeps
                /// each for at least a second, for the callers that wait for it, and for as long as another job needs it. Off by default.
                DropOldestResults(bool) drop_oldest_results: Switch = false, drop_oldest_results,
                    ["drop-oldest-results" "Delete the oldest results when they reach their limit, instead of starting no jobs: `true` or `false` [initially: false]"]
                    added "crate::release::v0_4";
                /// An attempt that has run for this long fails, and its worker is told to stop it. The job is retried once the worker
                /// has confirmed that, or its lease has ended. It also applies to the attempts that are running. Unset by default.
                JobTimeoutMs(Option<u64>) job_timeout_ms: Duration = None, job_timeout,
                    ["job-timeout" "Fail an attempt that runs for longer than this, or `none` [initially: none]"]
                    added "crate::release::v0_4";
                /// How long the queue keeps a cancelled job, so that it can be retried. If unset, that is one hour.
                CancelledTtlMs(Option<u64>) cancelled_ttl_ms: Duration = None, cancelled_ttl,
                    ["keep-cancelled" "Keep a cancelled job for this long, so that it can be retried, or `none` for the default [initially: 1h]"]
                    added "crate::release::v0_4";
            ]
        }
    };
}

/// Calls the macro `$consumer` with each setting but the retry policy, as `[description] Variant field Kind option;`.
#[macro_export]
macro_rules! with_queue_setting_names {
    ($consumer:ident) => {
        $crate::with_queue_settings! { $crate::with_queue_setting_names, $consumer }
    };
    ($consumer:ident $([$(
        $(#[doc = $doc:literal])* $variant:ident($type:ty) $field:ident: $kind:ident = $default:expr, $option:ident,
        $flag:tt $(added $release:literal)?;
    )*])*) => {
        $consumer! { $($([$($doc)*] $variant $field $kind $option;)*)* }
    };
}

/// The values that a setting can have, with the variant of [`QueueSetting`] that sets it.
#[derive(Debug, Clone, Copy)]
pub enum Kind {
    /// Milliseconds, from 1 to [`limits::LEASE_MS_MAX`].
    Lease(fn(u64) -> QueueSetting),
    /// Any number of milliseconds.
    Delay(fn(u64) -> QueueSetting),
    /// At least 1 millisecond, or unset.
    Duration(fn(Option<u64>) -> QueueSetting),
    /// At least 1, or unset for no limit.
    Count(fn(Option<u64>) -> QueueSetting),
    /// At least 1 message, or unset for the cluster's quota.
    Messages(fn(Option<u64>) -> QueueSetting),
    /// At least 1 byte, or unset for the cluster's quota.
    Bytes(fn(Option<u64>) -> QueueSetting),
    /// A policy for a full queue.
    Overflow(fn(Overflow) -> QueueSetting),
    /// On or off.
    Switch(fn(bool) -> QueueSetting),
    /// A rate limit, or unset for none.
    Rate(fn(Option<RateLimit>) -> QueueSetting),
    /// The name of a task, or unset for none.
    Task(fn(Option<Name>) -> QueueSetting),
}

/// A row of the table, for code that treats all settings of a [`Kind`] alike.
#[derive(Debug, Clone, Copy)]
pub struct Declaration {
    /// The name of the field, which JSON has too.
    pub field: &'static str,
    /// The name in the clients' options, which has no unit.
    pub option: &'static str,
    /// The CLI's flag and its help, if it has one.
    pub flag: Option<(&'static str, &'static str)>,
    /// Its values.
    pub kind: Kind,
    /// What it does, in lines that each start with a space.
    pub description: &'static str,
}

/// A decoded name may be as long as a topic's, which that of a task may not.
fn check_task(task: Option<Name>) -> Result<Option<Name>, ErrorCode> {
    let checked = task.as_deref().map_or(Ok(()), Name::check);
    checked.map(|()| task).map_err(|bad| ErrorCode::InvalidSetting(format!("the default task is invalid: {bad}")))
}

/// Checks a value by the rule of its kind.
macro_rules! check {
    (Lease, $name:expr, $value:expr) => {
        check_lease($value)?
    };
    (Rate, $name:expr, $value:expr) => {
        $value.map(RateLimit::check).transpose()?
    };
    (Task, $name:expr, $value:expr) => {
        check_task($value)?
    };
    (Delay, $name:expr, $value:expr) => {
        $value
    };
    (Overflow, $name:expr, $value:expr) => {
        $value
    };
    (Switch, $name:expr, $value:expr) => {
        $value
    };
    ($limit:ident, $name:expr, $value:expr) => {
        check_positive($name, $value)?
    };
}

/// Defines the types. `retry Retry` marks the group that follows the retry policy.
macro_rules! define {
    ([$($first:tt)*] [$($second:tt)*]) => {
        define!(@ [$($first)*] retry Retry [$($second)*]);
    };
    (@ $($($retry:ident $Retry:ident)? [$(
        $(#[doc = $doc:literal])* $variant:ident($type:ty) $field:ident: $kind:ident = $default:expr, $option:ident,
        [$($flag:literal $help:literal)?] $(added $release:literal)?;
    )*])*) => {
        /// The settings of a queue. Durations are in milliseconds. A change applies to the messages that the queue already holds.
        #[derive(Debug, Clone, PartialEq, Eq)]
        #[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
        pub struct QueueSettings {$(
            $(/// Attempts, backoff and the dead-letter queue.
            pub $retry: RetryPolicy,)?
            $($(#[doc = $doc])* pub $field: $type,)*
        )*}

        /// A change to one field of the [`QueueSettings`].
        #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
        pub enum QueueSetting {$(
            $(/// Changes the retry policy, also for the messages that wait for the end of their backoff.
            $Retry(RetrySetting),)?
            $($(#[doc = $doc])* $variant($type),)*
        )*}

        /// All settings but the retry policy.
        pub const DECLARATIONS: &[Declaration] = &[$($(Declaration {
            field: stringify!($field),
            option: stringify!($option),
            flag: [$(Some(($flag, $help)),)? None][0],
            kind: Kind::$kind(QueueSetting::$variant),
            description: concat!($($doc),*),
        },)*)*];

        impl Default for QueueSettings {
            fn default() -> Self {
                let retry = RetryPolicy { max_attempts: Some(limits::MAX_ATTEMPTS_DEFAULT), ..RetryPolicy::UNLIMITED };
                Self { retry, $($($field: $default,)*)* }
            }
        }

        impl QueueSettings {
            /// The current value of the field that `setting` changes.
            pub fn value_of(&self, setting: &QueueSetting) -> QueueSetting {
                match setting {
                    QueueSetting::Retry(setting) => QueueSetting::Retry(match setting {
                        RetrySetting::MaxAttempts(_) => RetrySetting::MaxAttempts(self.retry.max_attempts),
                        RetrySetting::BackoffMs(_) => RetrySetting::BackoffMs(self.retry.backoff_ms),
                        RetrySetting::MaxBackoffMs(_) => RetrySetting::MaxBackoffMs(self.retry.max_backoff_ms),
                        RetrySetting::JitterPercent(_) => RetrySetting::JitterPercent(self.retry.jitter_percent),
                        RetrySetting::DeadLetterQueue(_) => RetrySetting::DeadLetterQueue(self.retry.dead_letter_queue.clone()),
                    }),
                    $($(QueueSetting::$variant(_) => QueueSetting::$variant(self.$field.to_owned()),)*)*
                }
            }

            /// Applies a change.
            ///
            /// # Errors
            /// [`ErrorCode::InvalidSetting`] if the value is out of range.
            pub fn set(&mut self, setting: QueueSetting) -> Result<(), ErrorCode> {
                match setting {
                    QueueSetting::Retry(setting) => self.retry.set(setting)?,
                    $($(QueueSetting::$variant(value) => self.$field = check!($kind, stringify!($field), value),)*)*
                }
                Ok(())
            }
        }

        impl QueueSetting {
            /// The name of the field of [`QueueSettings`] that this changes.
            pub fn field(&self) -> &'static str {
                match self {
                    Self::Retry(_) => "retry",
                    $($(Self::$variant(_) => stringify!($field),)*)*
                }
            }
        }

        /// The encoding of the settings, in which JSON has the fields of the retry policy beside the others.
        #[derive(Serialize, Deserialize)]
        struct Flat {$(
            $(#[doc = stringify!($retry)]
            max_attempts: Option<u32>,
            backoff_ms: u64,
            max_backoff_ms: u64,
            jitter_percent: u8,
            dead_letter_queue: Option<Name>,)?
            $($(#[serde(default, with = $release)])? $field: $type,)*
        )*}

        impl Serialize for QueueSettings {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                let Self { retry, $($($field,)*)* } = self.clone();
                let RetryPolicy { max_attempts, backoff_ms, max_backoff_ms, jitter_percent, dead_letter_queue } = retry;
                Flat { max_attempts, backoff_ms, max_backoff_ms, jitter_percent, dead_letter_queue, $($($field,)*)* }
                    .serialize(serializer)
            }
        }

        impl<'de> Deserialize<'de> for QueueSettings {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                let Flat { max_attempts, backoff_ms, max_backoff_ms, jitter_percent, dead_letter_queue, $($($field,)*)* } =
                    Flat::deserialize(deserializer)?;
                let retry = RetryPolicy { max_attempts, backoff_ms, max_backoff_ms, jitter_percent, dead_letter_queue };
                Ok(Self { retry, $($($field,)*)* })
            }
        }
    };
}

with_queue_settings!(define);

impl QueueSettings {
    /// [`Self::decline_timeout_ms`], or its default if it is unset.
    pub fn effective_decline_timeout_ms(&self) -> u64 {
        self.decline_timeout_ms.unwrap_or(limits::DECLINE_TIMEOUT_MS_DEFAULT)
    }

    /// [`Self::cancelled_ttl_ms`], or its default if it is unset.
    pub fn effective_cancelled_ttl_ms(&self) -> u64 {
        self.cancelled_ttl_ms.unwrap_or(limits::CANCELLED_TTL_MS_DEFAULT)
    }
}

impl QueueSetting {
    /// The change to the retry policy, if it is one.
    pub fn as_retry(&self) -> Option<&RetrySetting> {
        if let Self::Retry(change) = self { Some(change) } else { None }
    }

    /// The value that its field has in a new queue.
    pub fn initial(&self) -> Self {
        QueueSettings { private_jobs: true, ..QueueSettings::default() }.value_of(self)
    }

    /// Whether both change the same field.
    pub fn has_field_of(&self, other: &Self) -> bool {
        use std::mem::discriminant;
        discriminant(self) == discriminant(other)
            && self.as_retry().map(discriminant) == other.as_retry().map(discriminant)
    }
}
