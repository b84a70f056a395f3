//! Schedules.

use restante_proto::security::ownership::ObjectOwner;
use std::collections::BTreeMap;

use restante_proto::job::declaration::ReleaseName;
use restante_proto::job::schedule::{self, MissedPolicy, OverlapPolicy, ScheduleInfo, Timing};
use restante_proto::messaging::sharing::{Address, Recipients};
use restante_proto::request::command::{Headers, MESSAGE_GROUP, MESSAGE_KEY, decode_content};
use restante_proto::{Timestamp, limits};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::inbox::{by_name, first_header};
use super::payload::{Shown, given_bytes};
use super::{Destination, SendRequest, present, within};
use crate::v1::headers::Trace;
use crate::v1::problem::Problem;
use crate::v1::query::INTEGER_MAX;

/// What a schedule sends, and when. Give either `cron` or `every_ms`. The payload and the headers may have 12 KiB.
#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[cfg_attr(test, schema(examples(json!({"cron": "0 3 * * *", "zone": "Europe/Paris", "to": {"queue": "jobs"}, "payload": "report"}))))]
#[serde(deny_unknown_fields)]
pub struct ScheduleRequest {
    /// A cron expression: five fields from the minute to the day of the week, or six with the second first.
    #[cfg_attr(test, schema(max_length = 255))]
    pub cron: Option<String>,
    /// The time zone of `cron`: a name from the IANA database. Defaults to `UTC`.
    #[cfg_attr(test, schema(max_length = 255))]
    pub zone: Option<String>,
    /// An interval in milliseconds. The schedule is due at its multiples since the Unix epoch.
    #[cfg_attr(test, schema(minimum = 1000, maximum = 316_224_000_000_u64))]
    pub every_ms: Option<u64>,
    /// A queue or a topic.
    pub to: Destination,
    /// A text payload. The default is an empty one.
    pub payload: Option<String>,
    /// A JSON payload, stored as it is written here. The content type defaults to `application/json`.
    #[serde(default, deserialize_with = "present")]
    #[cfg_attr(test, schema(value_type = Value, required = false))]
    pub payload_json: Option<Box<RawValue>>,
    /// A binary payload, in base64.
    #[cfg_attr(test, schema(format = Byte))]
    pub payload_base64: Option<String>,
    /// The payload's media type. Stored as the `content-type` header.
    #[cfg_attr(test, schema(max_length = 255))]
    pub content_type: Option<String>,
    /// Further headers. Each message also gets `schedule-name` and `schedule-time`.
    pub headers: Option<BTreeMap<String, String>>,
    /// The key of each message.
    pub key: Option<String>,
    /// The group of each message.
    pub group: Option<String>,
    /// The priority of each message. Defaults to 0.
    #[cfg_attr(test, schema(minimum = 0, maximum = 3))]
    pub priority: Option<u64>,
    /// The time to live of each message, in milliseconds.
    #[cfg_attr(test, schema(minimum = 1))]
    pub ttl_ms: Option<u64>,
    /// What happens to missed occurrences. Defaults to `latest`.
    pub missed: Option<MissedPolicy>,
    /// An occurrence that is later than this many milliseconds is missed. Defaults to a minute.
    #[cfg_attr(test, schema(minimum = 1000))]
    pub missed_after_ms: Option<u64>,
    /// What happens while the previous job has not ended. Defaults to `allow`.
    pub overlap: Option<OverlapPolicy>,
}

impl ScheduleRequest {
    /// Validates the schedule, except for the meaning of its expression and its zone.
    pub fn schedule(self) -> Result<schedule::Schedule, Problem> {
        let intervals = limits::SCHEDULE_INTERVAL_MS_MIN..=limits::SCHEDULE_INTERVAL_MS_MAX;
        let timing = match (self.cron, self.zone, within("every_ms", self.every_ms, intervals)?) {
            (Some(expression), zone, None) => {
                Timing::Cron { expression, zone: zone.unwrap_or_else(|| "UTC".to_owned()) }
            }
            (None, None, Some(every_ms)) => Timing::Interval { every_ms },
            (None, _, None) => return Err(Problem::invalid_field("cron", "is required, or `every_ms`")),
            (_, _, Some(_)) => return Err(Problem::invalid_field("every_ms", "excludes `cron` and `zone`; use one")),
        };
        let recipients = self.to.recipients()?;
        let to = match &recipients {
            Recipients::Queue(queue) => Address::Queue(queue.clone()),
            Recipients::Topic(topic) => Address::Topic(topic.clone()),
            _ => return Err(Problem::invalid_field("to", r#"must be {"queue": NAME} or {"topic": NAME}"#)),
        };
        let Self { payload_json, content_type, headers, key, group, priority, ttl_ms, .. } = self;
        let message =
            SendRequest { payload_json, content_type, headers, key, group, priority, ttl_ms, ..SendRequest::default() };
        let payload = given_bytes("payload", &self.payload, &message.payload_json, &self.payload_base64)?;
        let encoded = message.encode(recipients, &payload.unwrap_or_default(), &Trace::default(), Headers::new())?;
        let (headers, payload) = decode_content(&encoded.content).map_err(Problem::invalid)?;
        let missed_after_ms = within("missed_after_ms", self.missed_after_ms, 1000..=INTEGER_MAX)?;
        Ok(schedule::Schedule {
            headers,
            priority: encoded.options.priority,
            ttl_ms,
            missed: self.missed.unwrap_or_default(),
            missed_after_ms: missed_after_ms.unwrap_or(limits::MISSED_AFTER_MS_DEFAULT),
            overlap: self.overlap.unwrap_or_default(),
            ..schedule::Schedule::new(timing, to, payload)
        })
    }
}

/// A schedule. A listing has no payloads and headers, and neither does a caller who may only monitor the destination.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Schedule {
    /// The schedule's name.
    pub name: String,
    /// Its cron expression, unless it has an interval.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cron: Option<String>,
    /// The time zone of `cron`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// Its interval in milliseconds, unless it has a cron expression.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub every_ms: Option<u64>,
    /// The queue or the topic.
    pub to: Destination,
    /// The exact payload, if it is valid UTF-8 and not empty.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub payload: Option<String>,
    /// The payload again as a JSON value, if the content type is JSON.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schema(value_type = Value, required = false))]
    pub payload_json: Option<Box<RawValue>>,
    /// The payload in base64, if it is not valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub payload_base64: Option<String>,
    /// The headers of each message.
    pub headers: BTreeMap<String, String>,
    /// The key of each message, which is the value of its `message-key` header.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// The group of each message, which is the value of its `message-group` header.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
    /// The priority of each message.
    pub priority: u8,
    /// The time to live of each message, in milliseconds.
    pub ttl_ms: Option<u64>,
    /// What happens to missed occurrences.
    pub missed: MissedPolicy,
    /// An occurrence that is later than this many milliseconds is missed.
    pub missed_after_ms: u64,
    /// What happens while the previous job has not ended.
    pub overlap: OverlapPolicy,
    /// What it has done so far.
    pub status: ScheduleStatus,
    /// The users who have created, repeated or edited it.
    pub owners: Vec<ObjectOwner>,
    /// The next occurrences in RFC 3339: five, or in a listing one. Empty if it is paused.
    pub next: Vec<String>,
    /// Where `cron` means something else in other schedulers, and how to write it unambiguously.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// What a schedule has done so far.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct ScheduleStatus {
    /// A paused schedule has no occurrences, so it misses none.
    pub paused: bool,
    /// Every occurrence up to this instant was sent or left out, in RFC 3339.
    #[cfg_attr(test, schema(format = DateTime))]
    pub handled_up_to: String,
    /// The instant for which it sent its last message, in RFC 3339.
    #[cfg_attr(test, schema(format = DateTime))]
    pub last_at: Option<String>,
    /// The id of that message.
    pub last_message_id: Option<u64>,
    /// Number of messages that it has sent.
    pub sent: u64,
    /// Number of missed occurrences that were left out.
    pub missed: u64,
    /// Number of occurrences that were left out because the previous job had not ended.
    pub overlapped: u64,
    /// Why the occurrence that is due could not be sent. It is tried again with a backoff.
    pub blocked: Option<Problem>,
    /// The release that last declared it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub declared_by: Option<ReleaseName>,
    /// Set while it is paused because this release no longer declares it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub omitted_by: Option<ReleaseName>,
}

impl From<ScheduleInfo> for Schedule {
    fn from(ScheduleInfo { name, schedule, status, next, owners }: ScheduleInfo) -> Self {
        let warnings = schedule.timing.warnings();
        let (cron, zone, every_ms) = match schedule.timing {
            Timing::Cron { expression, zone } => (Some(expression), Some(zone), None),
            Timing::Interval { every_ms } => (None, None, Some(every_ms)),
        };
        let Shown { text, json, base64 } = Shown::payload(&schedule.headers, &schedule.payload);
        Self {
            name: name.to_string(),
            cron,
            zone,
            every_ms,
            to: (&schedule.to).into(),
            payload: text.filter(|text| !text.is_empty()),
            payload_json: json,
            payload_base64: base64,
            key: first_header(&schedule.headers, MESSAGE_KEY),
            group: first_header(&schedule.headers, MESSAGE_GROUP),
            headers: by_name(schedule.headers),
            priority: schedule.priority,
            ttl_ms: schedule.ttl_ms,
            missed: schedule.missed,
            missed_after_ms: schedule.missed_after_ms,
            overlap: schedule.overlap,
            status: ScheduleStatus {
                paused: status.paused,
                handled_up_to: status.handled_up_to.to_string(),
                last_at: status.last.map(|(at, _)| at.to_string()),
                last_message_id: status.last.map(|(_, id)| id.0),
                sent: status.sent,
                missed: status.missed,
                overlapped: status.overlapped,
                blocked: status.blocked.map(Problem::from),
                declared_by: status.declared_by,
                omitted_by: status.omitted_by,
            },
            owners,
            next: next.iter().map(Timestamp::to_string).collect(),
            warnings,
        }
    }
}

/// A page of schedules.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Schedules {
    /// The schedules, in name order.
    pub schedules: Vec<Schedule>,
    /// Whether another page follows.
    pub more: bool,
}

/// The message that a schedule has sent on request.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct ScheduleRun {
    /// The message's id. In a queue it is the id of the job.
    pub message_id: u64,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1::model::parse;

    #[test]
    fn schedule_has_one_timing_and_a_queue_or_a_topic() {
        let schedule = |json: &str| parse::<ScheduleRequest>(json).and_then(ScheduleRequest::schedule);
        let daily =
            schedule(r#"{"cron": "0 3 * * *", "to": {"queue": "jobs"}, "payload_json": [1], "group": "a"}"#).unwrap();
        assert_eq!((daily.timing.to_string().as_str(), &daily.payload[..]), ("0 3 * * * (UTC)", &b"[1]"[..]));
        assert_eq!(
            Vec::from_iter(daily.headers.iter().map(|(name, _)| name.as_str())),
            ["content-type", "message-group"]
        );
        for (json, field) in [
            (r#"{"to": {"queue": "jobs"}}"#, "cron"),
            (r#"{"to": {"queue": "jobs"}, "every_ms": 999}"#, "every_ms"),
            (r#"{"to": {"queue": "jobs"}, "every_ms": 1000, "zone": "UTC"}"#, "every_ms"),
            (r#"{"to": "bob", "every_ms": 1000}"#, "to"),
            (r#"{"to": {"topic": "a"}, "every_ms": 1000, "priority": 4}"#, "priority"),
        ] {
            assert_eq!(schedule(json).unwrap_err().field.as_deref(), Some(field), "{json}");
        }
    }
}
