//! Builders for the settings of queues, inboxes and retained topics.

use std::time::Duration;

use crate::error::Error;
use crate::message::millis_rounded_up as millis;
use restante_proto::messaging::retention::Retention;
use restante_proto::messaging::sharing::Overflow;
use restante_proto::queue::{QueueSetting, RateLimit, RetrySetting};
use restante_proto::{BadName, Name};

/// Settings for [`Queue::create`](crate::Queue::create) and [`Queue::update`](crate::Queue::update). Those that are not
/// mentioned keep their default or current value. Durations are rounded up to milliseconds.
///
/// ```
/// # use std::time::Duration;
/// use restante_client::{QueueOptions, RateLimit};
///
/// let options = QueueOptions::new().lease(Duration::from_secs(60)).max_attempts(3).max_messages(1_000_000);
/// let five_per_second = QueueOptions::new().rate_limit(RateLimit::new(5, 1000));
/// let without_ttl = QueueOptions::new().ttl(None);
/// ```
#[derive(Debug, Clone, Default)]
#[must_use]
pub struct QueueOptions {
    changes: Vec<QueueSetting>,
    retry: RetryOptions,
}

/// Defines a method for each setting, with the argument that suits its kind.
macro_rules! setters {
    ($([$($doc:literal)*] $variant:ident $field:ident $kind:ident $option:ident;)*) => {
        $(setters!($kind [$($doc)*] $variant $option);)*
    };
    (Lease $($row:tt)*) => { setters!($($row)* (duration: Duration) millis(duration)); };
    (Delay $($row:tt)*) => { setters!(Lease $($row)*); };
    (Duration $($row:tt)*) => { setters!($($row)* (duration: impl Into<Option<Duration>>) duration.into().map(millis)); };
    (Overflow $($row:tt)*) => { setters!($($row)* (overflow: Overflow) overflow); };
    (Switch $($row:tt)*) => { setters!($($row)* (is_on: bool) is_on); };
    (Rate $($row:tt)*) => { setters!($($row)* (limit: impl Into<Option<RateLimit>>) limit.into()); };
    (Task $($row:tt)*) => { setters!($($row)* (task: impl Into<Option<restante_proto::Name>>) task.into()); };
    ($limit:ident $($row:tt)*) => { setters!($($row)* (limit: impl Into<Option<u64>>) limit.into()); };
    ([$($doc:literal)*] $variant:ident $option:ident ($($argument:tt)*) $value:expr) => {
        $(#[doc = $doc])*
        pub fn $option(self, $($argument)*) -> Self {
            self.with(QueueSetting::$variant($value))
        }
    };
}

impl QueueOptions {
    /// Changes nothing.
    pub fn new() -> Self {
        Self::default()
    }

    fn with(mut self, change: QueueSetting) -> Self {
        self.changes.push(change);
        self
    }

    restante_proto::with_queue_setting_names!(setters);

    /// See [`RetryOptions::max_attempts`]. Default: 5.
    pub fn max_attempts(self, attempts: impl Into<Option<u32>>) -> Self {
        Self { retry: self.retry.max_attempts(attempts), ..self }
    }

    /// See [`RetryOptions::backoff`].
    pub fn backoff(self, first: Duration) -> Self {
        Self { retry: self.retry.backoff(first), ..self }
    }

    /// See [`RetryOptions::max_backoff`].
    pub fn max_backoff(self, longest: Duration) -> Self {
        Self { retry: self.retry.max_backoff(longest), ..self }
    }

    /// See [`RetryOptions::jitter_percent`].
    pub fn jitter_percent(self, percent: u8) -> Self {
        Self { retry: self.retry.jitter_percent(percent), ..self }
    }

    /// See [`RetryOptions::dead_letter_queue`]. Default: the queue's name followed by `.dlq`.
    pub fn dead_letter_queue<'a>(self, queue: impl Into<Option<&'a str>>) -> Self {
        Self { retry: self.retry.dead_letter_queue(queue), ..self }
    }

    pub(super) fn into_changes(mut self) -> Result<Vec<QueueSetting>, Error> {
        self.changes.extend(self.retry.into_changes()?.into_iter().map(QueueSetting::Retry));
        Ok(self.changes)
    }
}

impl From<Vec<QueueSetting>> for QueueOptions {
    fn from(changes: Vec<QueueSetting>) -> Self {
        Self { changes, ..Self::default() }
    }
}

/// Settings for [`Client::set_inbox_retry`](crate::Client::set_inbox_retry). Those that are not mentioned keep their
/// current value. Durations are rounded up to milliseconds.
#[derive(Debug, Clone, Default)]
#[must_use]
pub struct RetryOptions {
    changes: Vec<Result<RetrySetting, BadName>>,
}

impl RetryOptions {
    /// Changes nothing.
    pub fn new() -> Self {
        Self::default()
    }

    fn with(mut self, change: Result<RetrySetting, BadName>) -> Self {
        self.changes.push(change);
        self
    }

    /// A message is dead-lettered when this many attempts have failed. `None`, the default for an inbox, retries without
    /// limit.
    pub fn max_attempts(self, attempts: impl Into<Option<u32>>) -> Self {
        self.with(Ok(RetrySetting::MaxAttempts(attempts.into())))
    }

    /// The delay after the first failed attempt, which doubles with each further one. The delay of a `retry_after`
    /// replaces it. [`Self::max_backoff`] limits this delay too, so set both for more than 5 minutes. Default: 1 s.
    pub fn backoff(self, first: Duration) -> Self {
        self.with(Ok(RetrySetting::BackoffMs(millis(first))))
    }

    /// The longest delay that the backoff reaches. It does not limit a `retry_after`. Default: 5 minutes.
    pub fn max_backoff(self, longest: Duration) -> Self {
        self.with(Ok(RetrySetting::MaxBackoffMs(millis(longest))))
    }

    /// Shortens each backoff by a pseudo-random part of up to this many percent, so that messages that fail together do not
    /// return together: 0 to 100. Default: 25.
    pub fn jitter_percent(self, percent: u8) -> Self {
        self.with(Ok(RetrySetting::JitterPercent(percent)))
    }

    /// An existing queue that takes the messages that have used up their attempts. `None` chooses the default, which is created
    /// when it is first needed: for an inbox, the client's name followed by `.inbox.dlq`.
    pub fn dead_letter_queue<'a>(self, queue: impl Into<Option<&'a str>>) -> Self {
        self.with(queue.into().map(Name::new).transpose().map(RetrySetting::DeadLetterQueue))
    }

    pub(super) fn into_changes(self) -> Result<Vec<RetrySetting>, Error> {
        Ok(self.changes.into_iter().collect::<Result<_, _>>()?)
    }
}

impl From<Vec<RetrySetting>> for RetryOptions {
    fn from(changes: Vec<RetrySetting>) -> Self {
        Self { changes: changes.into_iter().map(Ok).collect() }
    }
}

/// The limits for [`Topic::retain`](crate::Topic::retain). The oldest messages are removed first. Without a size limit,
/// a topic that reaches the cluster's quota for inboxes moves messages to the object store, or else rejects publishes.
///
/// ```
/// # use std::time::Duration;
/// use restante_client::RetentionOptions;
///
/// let one_week = RetentionOptions::new().max_age(Duration::from_secs(7 * 24 * 3600));
/// let latest_values = RetentionOptions::new().last_per_key();
/// ```
#[derive(Debug, Clone, Copy, Default)]
#[must_use]
pub struct RetentionOptions(Retention);

impl RetentionOptions {
    /// Keeps every message, up to the cluster's quota.
    pub fn new() -> Self {
        Self::default()
    }

    /// Removes a message this long after it was published, rounded up to milliseconds.
    pub fn max_age(self, age: Duration) -> Self {
        Self(Retention { max_age_ms: Some(millis(age)), ..self.0 })
    }

    /// Keeps at most this many messages.
    pub fn max_messages(self, messages: u64) -> Self {
        Self(Retention { max_messages: Some(messages), ..self.0 })
    }

    /// Keeps at most this many bytes. Each message counts 256 bytes more than its content.
    pub fn max_bytes(self, bytes: u64) -> Self {
        Self(Retention { max_bytes: Some(bytes), ..self.0 })
    }

    /// Keeps only the last message of each [key](crate::Message::key). Messages without a key are all kept.
    pub fn last_per_key(self) -> Self {
        Self(Retention { last_per_key: true, ..self.0 })
    }
}

impl From<RetentionOptions> for Retention {
    fn from(options: RetentionOptions) -> Self {
        options.0
    }
}
