//! Schedules: messages that the cluster sends by a cron expression or at an interval.
//!
//! The state machine knows neither cron nor time zones. The leader computes the occurrences that are due and logs them in
//! a [`ScheduleStep`], which applies only at the revision that it was computed from. So each occurrence is sent once
//! through failovers, and servers with different zone data cannot diverge.

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::job::declaration::ReleaseName;
use crate::limits;
use crate::messaging::sharing::Address;
use crate::request::command::{Headers, MESSAGE_KEY, encode_content};
use crate::time::Timestamp;
use crate::types::{ErrorCode, Id, MessageId, Name, NameKind};

/// Header that names the schedule that sent a message.
pub const SCHEDULE_NAME: &str = "schedule-name";
/// Header that holds the instant for which a schedule sent a message, in RFC 3339.
pub const SCHEDULE_TIME: &str = "schedule-time";

/// When a schedule is due.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Timing {
    /// Whenever the local time in a zone matches an expression.
    Cron {
        /// Five fields from the minute to the day of the week, or six with the second first.
        expression: String,
        /// A name from the IANA database, such as `Europe/Paris` or `UTC`.
        zone: String,
    },
    /// At every multiple of a duration since the Unix epoch, so an hourly schedule is due on the hour.
    Interval {
        /// The duration in milliseconds; at least [`limits::SCHEDULE_INTERVAL_MS_MIN`].
        every_ms: u64,
    },
}

/// What happens to the occurrences that are later than [`Schedule::missed_after_ms`], because the cluster was down or the
/// schedule was blocked.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum MissedPolicy {
    /// The latest of them is sent.
    #[default]
    Latest,
    /// All are sent, oldest first.
    All,
    /// None is sent.
    Skip,
}

/// What happens to an occurrence while the schedule's previous job has not ended.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum OverlapPolicy {
    /// It is sent, and may run at the same time.
    #[default]
    Allow,
    /// It is sent, and runs afterwards. The jobs share a key, which is `schedule:NAME` unless the message has one.
    Wait,
    /// It is not sent. Only for a queue.
    Skip,
}

/// What a schedule sends, and when.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Schedule {
    /// When it is due.
    pub timing: Timing,
    /// A queue or a topic.
    pub to: Address,
    /// The headers of each message, which also gets [`SCHEDULE_NAME`] and [`SCHEDULE_TIME`].
    pub headers: Headers,
    /// The payload of each message. With the headers, at most [`limits::SCHEDULE_CONTENT_BYTES_MAX`].
    pub payload: Bytes,
    /// The priority of each message.
    pub priority: u8,
    /// The TTL of each message in milliseconds, counted from when it is sent.
    pub ttl_ms: Option<u64>,
    /// What happens to missed occurrences.
    pub missed: MissedPolicy,
    /// An occurrence that is later than this many milliseconds is missed. At least 1000.
    pub missed_after_ms: u64,
    /// What happens while the previous job has not ended.
    pub overlap: OverlapPolicy,
}

impl Schedule {
    /// A schedule with no headers and the default policies.
    pub fn new(timing: Timing, to: Address, payload: impl Into<Bytes>) -> Self {
        Self {
            timing,
            to,
            headers: Headers::new(),
            payload: payload.into(),
            priority: 0,
            ttl_ms: None,
            missed: MissedPolicy::default(),
            missed_after_ms: limits::MISSED_AFTER_MS_DEFAULT,
            overlap: OverlapPolicy::default(),
        }
    }

    /// The size of its headers and payload, in bytes. Each header counts 8 bytes more than its name and value.
    pub fn content_bytes(&self) -> usize {
        self.payload.len() + self.headers.iter().map(|(name, value)| name.len() + value.len() + 8).sum::<usize>()
    }

    /// Checks everything but the meaning of a cron expression and its zone, which only a server can check.
    ///
    /// # Errors
    /// [`ErrorCode::InvalidSetting`] with the field and its value.
    pub fn check(&self) -> Result<(), ErrorCode> {
        let reason = match (&self.timing, &self.to) {
            (_, Address::Inbox(_) | Address::Broadcast) => {
                format!("a schedule sends to a queue or a topic, not to {}", self.to)
            }
            (_, Address::Topic(topic)) if let Err(bad) = NameKind::Topic.check(topic) => bad.to_string(),
            (_, Address::Topic(_)) if self.overlap == OverlapPolicy::Skip => {
                "overlap = skip needs a queue, because a topic does not know when a job has ended".to_owned()
            }
            (Timing::Cron { expression, zone }, _) if expression.len().max(zone.len()) > limits::CRON_BYTES_MAX => {
                format!("a cron expression and a time zone have at most {} bytes each", limits::CRON_BYTES_MAX)
            }
            (Timing::Interval { every_ms }, _)
                if !(limits::SCHEDULE_INTERVAL_MS_MIN..=limits::SCHEDULE_INTERVAL_MS_MAX).contains(every_ms) =>
            {
                format!("a schedule's interval must be between 1 second and 10 years, not {every_ms} ms")
            }
            _ if self.content_bytes() > limits::SCHEDULE_CONTENT_BYTES_MAX => format!(
                "a schedule's payload and headers have {} bytes, but the limit is {}",
                self.content_bytes(),
                limits::SCHEDULE_CONTENT_BYTES_MAX
            ),
            _ if self.headers.iter().any(|(name, _)| name == SCHEDULE_NAME || name == SCHEDULE_TIME) => {
                format!("the cluster sets the headers {SCHEDULE_NAME} and {SCHEDULE_TIME}; leave them out")
            }
            _ if self.priority > limits::PRIORITY_MAX => {
                format!("priority must be at most {}, not {}", limits::PRIORITY_MAX, self.priority)
            }
            _ if self.ttl_ms == Some(0) => "ttl_ms must be at least 1, or unset".to_owned(),
            _ if self.missed_after_ms < 1000 => {
                format!("missed_after_ms must be at least 1000, not {}", self.missed_after_ms)
            }
            _ => return Ok(()),
        };
        Err(ErrorCode::InvalidSetting(reason))
    }

    /// The content of the message that the schedule `name` sends for the instant `at`.
    pub fn content_at(&self, name: &str, at: Timestamp) -> Bytes {
        let mut headers = self.headers.clone();
        if self.overlap == OverlapPolicy::Wait && !headers.iter().any(|(name, _)| name == MESSAGE_KEY) {
            headers.push((MESSAGE_KEY.to_owned(), format!("schedule:{name}")));
        }
        headers.extend([(SCHEDULE_NAME.to_owned(), name.to_owned()), (SCHEDULE_TIME.to_owned(), at.to_string())]);
        encode_content(&headers, &self.payload)
    }
}

impl fmt::Display for Timing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Cron { ref expression, ref zone } => write!(f, "{expression} ({zone})"),
            Self::Interval { every_ms } => {
                let units = [(86_400_000, "d"), (3_600_000, "h"), (60_000, "m"), (1000, "s")];
                let (size, unit) = units.into_iter().find(|(size, _)| every_ms % size == 0).unwrap_or((1, "ms"));
                write!(f, "every {}{unit}", every_ms / size)
            }
        }
    }
}

/// What a schedule has done so far.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduleStatus {
    /// A paused schedule has no occurrences, so it misses none.
    pub paused: bool,
    /// Every occurrence up to this instant was sent or left out.
    pub handled_up_to: Timestamp,
    /// The instant and the id of the last message that it sent.
    pub last: Option<(Timestamp, MessageId)>,
    /// Number of messages that it has sent.
    pub sent: u64,
    /// Number of missed occurrences that were left out. A long outage of a cron schedule counts at most
    /// [`limits::MISSED_COUNTED_MAX`].
    pub missed: u64,
    /// Number of occurrences that were left out because the previous job had not ended.
    pub overlapped: u64,
    /// Why the occurrence that is due could not be sent. It is tried again with a backoff.
    pub blocked: Option<crate::SendRejection>,
    /// The release that last declared it.
    #[serde(default, with = "crate::release::v0_3")]
    pub declared_by: Option<ReleaseName>,
    /// Set while it is paused because this release no longer declares it.
    #[serde(default, with = "crate::release::v0_3")]
    pub omitted_by: Option<ReleaseName>,
}

/// A stored schedule.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduleInfo {
    /// The schedule's name, which is unique in its namespace.
    pub name: Name,
    /// Its definition. The headers and the payload are empty in a listing, and for a caller who may only monitor the
    /// destination.
    pub schedule: Schedule,
    /// What it has done so far.
    pub status: ScheduleStatus,
    /// The next occurrences, by the zone data of the answering server. Empty if it is paused.
    pub next: Vec<Timestamp>,
    /// The users who have created, repeated or edited it.
    #[serde(default, with = "crate::release::v0_4")]
    pub owners: Vec<crate::security::ownership::ObjectOwner>,
}

/// What the leader has found due in one schedule.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduleStep {
    /// The id of the command that created the schedule.
    pub schedule: Id,
    /// The revision from which the step was computed. Every step and every change raises it.
    pub revision: u64,
    /// Number of missed occurrences that are left out, and the last of them. They precede [`Self::occurrences`].
    pub missed: Option<(u64, Timestamp)>,
    /// The occurrences to send, ascending; at most [`limits::STEP_OCCURRENCES_MAX`].
    pub occurrences: Vec<Timestamp>,
    /// When the next step is due, or `None` if the schedule has no further occurrence. If that occurrence is due
    /// already, this is the current time, so that other schedules go first.
    pub next: Option<Timestamp>,
}
