//! Receiving from a queue, and the acks and nacks of single deliveries.

use std::fmt;
use std::str::FromStr;

use bytes::Bytes;
use restante_proto::messaging::consumer::ConsumerLabel;
use restante_proto::queue::{LeaseStatus, Nack, Settlement, build_id};
use restante_proto::{ConsumerId, Id, Tag, limits};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

#[cfg(test)]
use super::PartSchema;
use super::payload::given_bytes;
use super::{Message, SendRequest, name, present, within};
use crate::v1::problem::Problem;

/// One lease. Its token is a string because its two numbers do not fit one JSON number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Lease {
    pub consumer: ConsumerId,
    pub tag: Tag,
}

impl fmt::Display for Lease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}-{:x}", self.consumer.0, self.tag.0)
    }
}

impl FromStr for Lease {
    type Err = Problem;

    fn from_str(text: &str) -> Result<Self, Problem> {
        let number = |text: &str, digits_max| {
            let is_hex = text.len() <= digits_max && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
            u64::from_str_radix(text, 16).ok().filter(|_| is_hex)
        };
        // A command with the tag 0 or `u64::MAX` would be malformed.
        let parts = text.split_once('-').filter(|(_, tag)| !tag.starts_with('0'));
        let lease = parts
            .and_then(|(consumer, tag)| Some(Self { consumer: Id(number(consumer, 16)?), tag: Tag(number(tag, 15)?) }));
        lease.ok_or_else(|| Problem::invalid("invalid lease token; pass the `lease` of a received message unchanged"))
    }
}

/// The token of a lease.
#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[cfg_attr(test, schema(value_type = String, pattern = "^[0-9a-f]{1,16}-[1-9a-f][0-9a-f]{0,14}$"))]
pub struct LeaseToken(pub String);

/// A request to lease messages.
#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema), schema(examples(json!({"max_messages": 10}))))]
#[serde(deny_unknown_fields)]
pub struct ReceiveRequest {
    /// Maximum number of messages. Defaults to 1. A response holds at most 1 MiB of payloads, or a single message.
    #[cfg_attr(test, schema(minimum = 1, maximum = 1000))]
    pub max_messages: Option<u64>,
    /// The duration of the leases in milliseconds. Defaults to the queue's.
    #[cfg_attr(test, schema(minimum = 1, maximum = 43_200_000))]
    pub lease_ms: Option<u64>,
    /// The worker's name in listings. Requests with the same `name`, `host` and `pid` count as one worker.
    #[cfg_attr(test, schema(pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255))]
    pub name: Option<String>,
    /// The host name of the worker's machine. Defaults to the address that the request comes from.
    #[cfg_attr(test, schema(pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255))]
    pub host: Option<String>,
    /// The id of the worker's process.
    #[cfg_attr(test, schema(minimum = 0, maximum = 2_147_483_647))]
    pub pid: Option<u64>,
}

impl ReceiveRequest {
    /// Validates what the worker says about itself. `remote` is its address, with or without a port.
    pub fn label(&self, remote: &str) -> Result<ConsumerLabel, Problem> {
        let text =
            |field, text: &Option<String>| text.as_deref().map(|it| name(field, it).map(|_| it.to_owned())).transpose();
        Ok(ConsumerLabel {
            name: text("name", &self.name)?,
            host: text("host", &self.host)?.or_else(|| host_of(remote)),
            pid: within("pid", self.pid, 0..=i32::MAX as u64)?.map(|pid| pid as u32),
        })
    }

    /// Validates the request. Returns the number of messages and the duration of the leases.
    pub fn limits(&self) -> Result<(usize, Option<u64>), Problem> {
        let max_messages = within("max_messages", self.max_messages, 1..=limits::HTTP_INBOX_MESSAGES_MAX as u64)?;
        Ok((max_messages.unwrap_or(1) as usize, within("lease_ms", self.lease_ms, 1..=limits::LEASE_MS_MAX)?))
    }
}

/// An address without its port, which changes with every connection.
fn host_of(remote: &str) -> Option<String> {
    let host = match remote.parse::<std::net::IpAddr>() {
        Ok(_) => remote,
        Err(_) => remote.rsplit_once(':').map_or(remote, |(host, _)| host).trim_matches(['[', ']']),
    };
    name("host", host).is_ok().then(|| host.to_owned())
}

/// A leased message.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct LeasedMessage {
    /// An opaque token that names this delivery in `/v1/leases`.
    pub lease: String,
    /// How long the lease lasts unless it is extended, in milliseconds.
    pub lease_ms: u64,
    #[serde(flatten)]
    pub message: Message,
}

/// The result of a receive.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct LeasedMessages {
    /// The leased messages. Empty if none was ready in time.
    pub messages: Vec<LeasedMessage>,
}

/// The results to send with the ack of one delivery.
#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema), schema(examples(json!({"send": []}))))]
#[serde(deny_unknown_fields)]
pub struct AckAndSendRequest {
    /// The sender of the results: a registered client. Defaults to the owner of the inbox.
    #[cfg_attr(test, schema(pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255))]
    pub from: Option<String>,
    /// Messages to send atomically with the ack. Together they may be as large as one message.
    #[serde(default)]
    #[cfg_attr(test, schema(value_type = Vec<PartSchema>, max_items = 32))]
    pub(crate) send: Vec<SendRequest>,
}

/// What to store or to send with the ack of a lease. A result and `send` exclude each other.
#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema), schema(examples(json!({"result_json": {"width": 640}}))))]
#[serde(deny_unknown_fields)]
pub struct AckLeaseRequest {
    /// The job's result as text, up to 256 KiB. A queue without `result_ttl_ms` discards it.
    pub result: Option<String>,
    /// The result as a JSON value, stored as it is written here.
    #[serde(default, deserialize_with = "present")]
    #[cfg_attr(test, schema(value_type = Value, required = false))]
    pub result_json: Option<Box<RawValue>>,
    /// A binary result, in base64.
    #[cfg_attr(test, schema(format = Byte))]
    pub result_base64: Option<String>,
    /// The sender of the messages in `send`: a registered client. Defaults to `anonymous`.
    #[cfg_attr(test, schema(pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255))]
    pub from: Option<String>,
    /// Messages to send atomically with the ack. Together they may be as large as one message.
    #[serde(default)]
    #[cfg_attr(test, schema(value_type = Vec<PartSchema>, max_items = 32))]
    pub(crate) send: Vec<SendRequest>,
}

impl AckLeaseRequest {
    /// Validates the result.
    pub fn settlement(&self) -> Result<Settlement, Problem> {
        ack_with(&self.result, &self.result_json, &self.result_base64)
    }
}

/// A lease to ack, and the result of its job.
#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct LeaseResult {
    /// The `lease` of the message.
    pub lease: LeaseToken,
    /// The job's result as text, up to 256 KiB. A queue without `result_ttl_ms` discards it.
    pub result: Option<String>,
    /// The result as a JSON value, stored as it is written here.
    #[serde(default, deserialize_with = "present")]
    #[cfg_attr(test, schema(value_type = Value, required = false))]
    pub result_json: Option<Box<RawValue>>,
    /// A binary result, in base64.
    #[cfg_attr(test, schema(format = Byte))]
    pub result_base64: Option<String>,
}

impl LeaseResult {
    /// Validates the lease and the result.
    pub fn settlement(&self) -> Result<(Lease, Settlement), Problem> {
        let lease = self.lease.0.parse().map_err(|problem: Problem| problem.at("lease"))?;
        Ok((lease, ack_with(&self.result, &self.result_json, &self.result_base64)?))
    }
}

/// The ack that stores the result in one of these fields, if there is one.
pub(super) fn ack_with(
    text: &Option<String>,
    json: &Option<Box<RawValue>>,
    base64: &Option<String>,
) -> Result<Settlement, Problem> {
    let Some(result) = given_bytes("result", text, json, base64)? else { return Ok(Settlement::Ack) };
    check_size("result", result.len(), limits::JOB_RESULT_BYTES_MAX)?;
    Ok(Settlement::Complete(Bytes::from(result.into_owned())))
}

fn check_size(field: &str, bytes: usize, max: usize) -> Result<(), Problem> {
    if bytes > max {
        return Err(Problem::too_large(format!("the {field} has {bytes} bytes; the limit is {max}")).at(field));
    }
    Ok(())
}

/// A job's progress.
#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema), schema(examples(json!({"progress": "17 of 40 pages"}))))]
#[serde(deny_unknown_fields)]
pub struct ProgressRequest {
    /// Any text, up to 256 bytes.
    pub progress: String,
}

impl ProgressRequest {
    /// Validates the progress.
    pub fn settlement(self) -> Result<Settlement, Problem> {
        check_size("progress", self.progress.len(), limits::PROGRESS_BYTES_MAX)?;
        Ok(Settlement::Progress(self.progress))
    }
}

/// The result of an ack, a nack, an extension or a commit.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Settled {
    /// What became of the delivery.
    pub status: LeaseStatus,
    /// With `send`: the id of the first message. The others have the following ids, one for each destination. Missing if
    /// the delivery was acked before.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub message_id: Option<u64>,
    /// With `send`: the number of copies that inboxes and queues received. Missing if the delivery was acked before.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub inboxes: Option<u32>,
    /// With `send`: the number of subscribers that were skipped because they were full.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub full: Option<u32>,
    /// True if this request sent nothing, because an earlier one had acked the delivery.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub duplicate: Option<bool>,
}

impl From<LeaseStatus> for Settled {
    fn from(status: LeaseStatus) -> Self {
        Self { status, message_id: None, inboxes: None, full: None, duplicate: None }
    }
}

/// Leases to ack: 1 to 1000 in both lists together.
#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema), schema(examples(json!({"leases": ["9c41e07b0000-1"]}))))]
#[serde(deny_unknown_fields)]
pub struct AckLeasesRequest {
    /// The `lease` of each message that has no result.
    #[serde(default)]
    #[cfg_attr(test, schema(max_items = 1000))]
    pub leases: Vec<LeaseToken>,
    /// The leases that have a result.
    #[serde(default)]
    #[cfg_attr(test, schema(max_items = 1000))]
    pub results: Vec<LeaseResult>,
}

/// The result of acking several leases.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct AckedLeases {
    /// Number of the given leases that are acked, by this request or an earlier one.
    pub acked: usize,
    /// The status of each lease, first those of `leases` and then those of `results`. `backpressure` means that the
    /// lease continues because there is no room for its result, so ack it again later. Any other than that and `acked`
    /// means that the lease was stale.
    pub statuses: Vec<LeaseStatus>,
}

/// What to do with a message that was not processed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum NackAction {
    /// Make it available again at once, without counting the attempt.
    Release,
    /// Make it available again after `delay_ms`, without counting the attempt.
    Postpone,
    /// Count the attempt. The message is delivered again, or dead-lettered if that was its last attempt.
    Retry,
    /// Count the attempt, and dead-letter the message now.
    DeadLetter,
    /// Leave a job that this worker cannot run to one that can, without counting the attempt. Only the consumer of a queue's
    /// WebSocket is spared the job afterwards. For any other, the message is postponed.
    Decline,
}

/// A nack.
#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema), schema(examples(json!({"action": "retry", "reason": "timeout"}))))]
#[serde(deny_unknown_fields)]
pub struct NackRequest {
    /// What to do with the message. Defaults to `retry`.
    pub action: Option<NackAction>,
    /// The delay in milliseconds. Required for `postpone`. For `retry` it replaces the backoff.
    pub delay_ms: Option<u64>,
    /// Why the attempt failed. A queue stores the first 8 KiB with the message, and an inbox the first 256 bytes. A
    /// release or a postponement stores none.
    pub reason: Option<String>,
    /// For `retry`: the number of failed attempts after which the message is dead-lettered, in place of the retry policy's.
    #[cfg_attr(test, schema(minimum = 1, maximum = 2_147_483_647))]
    pub max_attempts: Option<u64>,
    /// For `decline`: identifies the worker's code. No consumer that has named the same build gets the job again. Without it,
    /// that holds only for this consumer.
    #[cfg_attr(test, schema(pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255))]
    pub build: Option<String>,
}

impl NackRequest {
    /// Validates the nack.
    pub fn nack(&self) -> Result<Nack, Problem> {
        let action = self.action.unwrap_or(NackAction::Retry);
        let error = self.reason.clone();
        let reason = || self.reason.clone().unwrap_or_else(|| "the consumer gave no reason".to_owned());
        if self.max_attempts.is_some() && action != NackAction::Retry {
            return Err(Problem::invalid_field("max_attempts", "is only allowed with `retry`"));
        }
        if self.build.is_some() && action != NackAction::Decline {
            return Err(Problem::invalid_field("build", "is only allowed with `decline`"));
        }
        match (action, self.delay_ms) {
            (NackAction::Retry, delay_ms) => {
                Ok(match within("max_attempts", self.max_attempts, 1..=i32::MAX as u64)? {
                    Some(max) => Nack::RetryUpTo { max_attempts: max as u32, delay_ms, error },
                    None => Nack::Retry { delay_ms, error },
                })
            }
            (NackAction::Decline, None) => {
                let build = self.build.as_deref().map(|it| name("build", it).map(|_| build_id(it))).transpose()?;
                Ok(Nack::Decline { build, reason: reason() })
            }
            (NackAction::Release, None) => Ok(Nack::Release),
            (NackAction::Postpone, Some(delay_ms)) => Ok(Nack::Postpone { delay_ms }),
            (NackAction::Postpone, None) => Err(Problem::invalid_field("delay_ms", "is required to postpone")),
            (NackAction::DeadLetter, None) => Ok(Nack::DeadLetter { reason: reason() }),
            (_, Some(_)) => Err(Problem::invalid_field("delay_ms", "is only allowed with `retry` and `postpone`")),
        }
    }
}

/// A request to extend a lease.
#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema), schema(examples(json!({"lease_ms": 60000}))))]
#[serde(deny_unknown_fields)]
pub struct ExtendRequest {
    /// The new deadline, in milliseconds from now. Defaults to the duration with which the message was received.
    #[cfg_attr(test, schema(minimum = 1, maximum = 43_200_000))]
    pub lease_ms: Option<u64>,
}

impl ExtendRequest {
    /// Validates the duration.
    pub fn lease_ms(&self) -> Result<Option<u64>, Problem> {
        within("lease_ms", self.lease_ms, 1..=limits::LEASE_MS_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_host_has_no_port() {
        for (remote, host) in [("10.0.0.1:80", "10.0.0.1"), ("[::1]:80", "::1"), ("::1", "::1"), ("web:80", "web")] {
            assert_eq!(host_of(remote).as_deref(), Some(host));
        }
        assert_eq!(host_of(""), None);
    }

    #[test]
    fn lease_token_round_trips() {
        let lease = Lease { consumer: Id(u64::MAX), tag: Tag(1000) };
        assert_eq!(lease.to_string().parse(), Ok(lease));
        for invalid in ["", "1", "1-", "-1", "1-0", "1-01", "+1-1", "A-1", "1-1-1", "1-ffffffffffffffff"] {
            assert!(invalid.parse::<Lease>().is_err(), "{invalid}");
        }
    }
}
