//! Flags for the settings that inboxes, queues and topics share.

use std::time::Duration;

use clap::{Args, ValueEnum};
use restante_proto::Name;
use restante_proto::messaging::sharing::{Overflow, WhenFull};
use restante_proto::queue::{RateLimit, RetryPolicy, RetrySetting};

use crate::common::output::{counted, exact_duration, human_size, print_stderr};
use crate::common::values::{self, Size};

/// The value of a flag that either sets a setting or removes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Optional<T>(pub Option<T>);

/// Parses `text`, unless it is the word that removes the setting.
fn optional<T>(text: &str, unset: &str, parse: impl FnOnce(&str) -> Result<T, String>) -> Result<Optional<T>, String> {
    if text == unset {
        return Ok(Optional(None));
    }
    parse(text).map(|value| Optional(Some(value))).map_err(|error| format!("{error}; or use `{unset}`"))
}

fn number<T: std::str::FromStr>(text: &str) -> Result<T, String> {
    text.parse().map_err(|_| "expected a number".to_owned())
}

/// Parses a size, or `default`.
pub fn size_or_default(text: &str) -> Result<Optional<u64>, String> {
    optional(text, "default", |text| Ok(text.parse::<Size>()?.0))
}

/// Parses a size, or `none`.
pub fn size_or_none(text: &str) -> Result<Optional<u64>, String> {
    optional(text, "none", |text| Ok(text.parse::<Size>()?.0))
}

/// Parses a number, or `default`.
pub fn number_or_default(text: &str) -> Result<Optional<u64>, String> {
    optional(text, "default", number)
}

/// Parses a number, or `none`.
pub fn number_or_none<T: std::str::FromStr>(text: &str) -> Result<Optional<T>, String> {
    optional(text, "none", number)
}

/// Parses a duration into milliseconds, or `none`.
pub fn millis_or_none(text: &str) -> Result<Optional<u64>, String> {
    optional(text, "none", millis)
}

/// Parses a duration, or `never`.
pub fn duration_or_never(text: &str) -> Result<Optional<Duration>, String> {
    optional(text, "never", values::duration)
}

/// Parses a non-zero duration into milliseconds, rounded up.
pub fn millis(text: &str) -> Result<u64, String> {
    Ok(u64::try_from(values::duration(text)?.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX))
}

/// Like [`millis`], but accepts zero, with or without a unit.
pub fn millis_or_zero(text: &str) -> Result<u64, String> {
    if humantime::parse_duration(text) == Ok(Duration::ZERO) { Ok(0) } else { millis(text) }
}

/// Parses a number of leases per period, such as `50/s` or `10/5min`, or `none`. The limit has the default burst.
pub fn rate_or_none(text: &str) -> Result<Optional<RateLimit>, String> {
    optional(text, "none", |text| {
        let wrong = || "expected COUNT/PERIOD, such as 50/s, 1000/h or 10/5min".to_owned();
        let (count, period) = text.split_once('/').ok_or_else(wrong)?;
        let one = if period.starts_with(char::is_alphabetic) { "1" } else { "" };
        let per_ms = millis(&format!("{one}{period}")).map_err(|_| wrong())?;
        RateLimit::new(count.parse().map_err(|_| wrong())?, per_ms).check().map_err(|error| error.to_string())
    })
}

/// Formats a rate limit as its flag accepts it.
pub fn rate_text(limit: RateLimit) -> String {
    let period = exact_duration(limit.per_ms);
    let unit = period.strip_prefix('1').filter(|unit| unit.starts_with(char::is_alphabetic));
    format!("{}/{}", limit.count, unit.unwrap_or(&period))
}

fn percent(text: &str) -> Result<u8, &'static str> {
    let number = text.strip_suffix('%').unwrap_or(text).parse().ok();
    number.filter(|number| *number <= 100).ok_or("expected a percentage from 0 to 100")
}

fn queue_or_default(text: &str) -> Result<Optional<Name>, String> {
    optional(text, "default", |text| Name::new(text).map_err(|error| error.to_string()))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum OverflowPolicy {
    /// Reject the new message and return an error to the sender
    Reject,
    /// Drop the oldest pending messages to free space
    DropOldest,
}

impl From<OverflowPolicy> for Overflow {
    fn from(policy: OverflowPolicy) -> Self {
        match policy {
            OverflowPolicy::Reject => Self::Reject,
            OverflowPolicy::DropOldest => Self::DropOldest,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum WhenFullPolicy {
    /// This subscriber misses the message, which is counted as skipped and reported to its reader
    Skip,
    /// The publish is rejected, and no subscriber gets it
    Reject,
}

impl From<WhenFullPolicy> for WhenFull {
    fn from(policy: WhenFullPolicy) -> Self {
        match policy {
            WhenFullPolicy::Skip => Self::Skip,
            WhenFullPolicy::Reject => Self::Reject,
        }
    }
}

/// Changes to the retry policy of a queue or an inbox.
#[derive(Debug, Args)]
pub struct RetryArgs {
    /// Dead-letter a message after this many failed attempts, or `none` [initially: 5 for a queue, none for an inbox]
    #[arg(long, value_name = "N", value_parser = number_or_none::<u32>)]
    max_attempts: Option<Optional<u32>>,
    /// Delay after the first failed attempt; it doubles with each further one, up to --max-backoff [initially: 1s]
    #[arg(long, value_name = "DURATION", value_parser = millis_or_zero)]
    backoff: Option<u64>,
    /// The longest delay between attempts, even if --backoff is longer [initially: 5min]
    #[arg(long, value_name = "DURATION", value_parser = millis_or_zero)]
    max_backoff: Option<u64>,
    /// Shorten each backoff by a random part of up to this percentage, to spread retries out [initially: 25]
    #[arg(long, value_name = "PERCENT", value_parser = percent)]
    jitter: Option<u8>,
    /// An existing queue for dead-lettered messages, or `default` for one that is created when needed
    #[arg(long, value_name = "QUEUE", value_parser = queue_or_default)]
    dead_letter_queue: Option<Optional<Name>>,
}

impl RetryArgs {
    /// The ids of these flags.
    pub const IDS: [&str; 5] = ["max_attempts", "backoff", "max_backoff", "jitter", "dead_letter_queue"];

    /// One change for each flag that was given.
    pub fn changes(&self) -> Vec<RetrySetting> {
        let changes = [
            self.max_attempts.map(|max| RetrySetting::MaxAttempts(max.0)),
            self.backoff.map(RetrySetting::BackoffMs),
            self.max_backoff.map(RetrySetting::MaxBackoffMs),
            self.jitter.map(RetrySetting::JitterPercent),
            self.dead_letter_queue.clone().map(|queue| RetrySetting::DeadLetterQueue(queue.0)),
        ];
        changes.into_iter().flatten().collect()
    }

    /// Warns if the resulting `policy` has a maximum that shortens `--backoff`, and the user may not know of it.
    pub fn warn_if_capped(&self, policy: &RetryPolicy) {
        if self.backoff.is_some() && self.max_backoff.is_none() && policy.backoff_ms > policy.max_backoff_ms {
            let longest = exact_duration(policy.max_backoff_ms);
            print_stderr(&format!(
                "warning: the maximum backoff shortens every delay to {longest}; raise --max-backoff"
            ));
        }
    }
}

/// Formats the retry policy of a queue or an inbox.
pub fn retry_text(policy: &RetryPolicy, dead_letter_queue: &Name) -> String {
    let attempts = policy.max_attempts.map_or("unlimited attempts".to_owned(), |max| counted(max.into(), "attempt"));
    let first = exact_duration(policy.backoff_ms);
    let longest = exact_duration(policy.max_backoff_ms);
    let jitter = policy.jitter_percent;
    format!(
        "{attempts}, backoff from {first} to {longest} with {jitter}% jitter, dead-letter queue {dead_letter_queue}"
    )
}

/// Formats the size limits of a queue or a retained topic.
pub fn limit_text(max_messages: Option<u64>, max_bytes: Option<u64>) -> String {
    let limits = [max_messages.map(|max| counted(max, "message")), max_bytes.map(human_size)];
    let limits: Vec<_> = limits.into_iter().flatten().collect();
    if limits.is_empty() { "the cluster's quota".to_owned() } else { limits.join(" or ") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_word_removes_a_setting() {
        assert_eq!(size_or_default("default"), Ok(Optional(None)));
        assert_eq!(size_or_default("1KiB"), Ok(Optional(Some(1024))));
        assert_eq!(number_or_none::<u32>("many"), Err("expected a number; or use `none`".to_owned()));
    }

    #[test]
    fn rates_are_printed_as_they_are_parsed() {
        for text in ["50/s", "1000/h", "10/5min", "1/100ms", "3/10s"] {
            assert_eq!(rate_or_none(text).unwrap().0.map(rate_text).as_deref(), Some(text));
        }
        assert_eq!(rate_or_none("50/s"), Ok(Optional(Some(RateLimit { count: 50, per_ms: 1000, burst: 10 }))));
        for bad in ["50", "0/s", "-1/s", "5/0s", "5/", "/s", "5/fortnight", "5/99d", "0.5/s"] {
            assert!(rate_or_none(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn only_an_explicit_zero_is_zero_milliseconds() {
        assert_eq!(["0", "0s", "10us", "2s"].map(millis_or_zero), [Ok(0), Ok(0), Ok(1), Ok(2000)]);
        assert!(millis("0s").is_err() && millis_or_zero("5").is_err());
    }
}
