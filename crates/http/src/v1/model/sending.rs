//! Send requests and publish acks.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use restante_broker::{OutgoingMessage, Placement};
use restante_proto::command::{Headers, encode_content};
use restante_proto::limits;
use restante_proto::sharing::SendOptions;
use restante_proto::{Name, Timestamp};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{CONTENT_TYPE, Destination, name, not_null, objects, optional_integer};
use crate::v1::problem::Problem;
use crate::v1::query::INTEGER_MAX;

/// A message to send, with either `payload` or `payload_base64`.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(as = Message)]
#[serde(untagged)]
#[allow(dead_code, reason = "only describes the schema; requests are parsed as `SendRequest`")]
pub enum MessageSchema {
    /// A text payload.
    Text(TextMessage),
    /// A binary payload.
    Base64(Base64Message),
}

/// A message with a text payload.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[allow(dead_code, reason = "only describes the schema; requests are parsed as `SendRequest`")]
pub struct TextMessage {
    /// The sender's name.
    #[schema(min_length = 1, max_length = 255, pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", example = "alice")]
    from: String,
    /// The destination.
    to: Destination,
    /// The payload.
    #[schema(max_length = 1048576, example = "hello")]
    payload: String,
    /// The payload's media type, such as `text/markdown`. Stored as the `content-type` header.
    #[schema(max_length = 255)]
    content_type: Option<String>,
    /// Further headers, up to 16 KiB in total.
    headers: Option<BTreeMap<String, String>>,
    /// Time to live in milliseconds, counted from when the message enters the inboxes.
    #[schema(minimum = 1)]
    ttl_ms: Option<u64>,
    /// Delay in milliseconds before the message enters the inboxes.
    #[schema(minimum = 1)]
    delay_ms: Option<u64>,
    /// When the message enters the inboxes, in RFC 3339; at once if that has passed. Excludes `delay_ms`.
    #[schema(format = DateTime)]
    deliver_at: Option<String>,
}

/// A message with a binary payload.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[allow(dead_code, reason = "only describes the schema; requests are parsed as `SendRequest`")]
pub struct Base64Message {
    /// The sender's name.
    #[schema(min_length = 1, max_length = 255, pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", example = "alice")]
    from: String,
    /// The destination.
    to: Destination,
    /// The payload in base64.
    #[schema(format = Byte, max_length = 1398104, example = "aGVsbG8=")]
    payload_base64: String,
    /// The payload's media type, such as `image/png`. Stored as the `content-type` header.
    #[schema(max_length = 255)]
    content_type: Option<String>,
    /// Further headers, up to 16 KiB in total.
    headers: Option<BTreeMap<String, String>>,
    /// Time to live in milliseconds, counted from when the message enters the inboxes.
    #[schema(minimum = 1)]
    ttl_ms: Option<u64>,
    /// Delay in milliseconds before the message enters the inboxes.
    #[schema(minimum = 1)]
    delay_ms: Option<u64>,
    /// When the message enters the inboxes, in RFC 3339; at once if that has passed. Excludes `delay_ms`.
    #[schema(format = DateTime)]
    deliver_at: Option<String>,
}

/// A message without `from`, for a batch or a producer.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(as = Part)]
#[serde(untagged)]
#[allow(dead_code, reason = "only describes the schema; requests are parsed as `SendRequest`")]
pub enum PartSchema {
    /// A text payload.
    Text(TextPart),
    /// A binary payload.
    Base64(Base64Part),
}

/// A message with a text payload, for a batch or a producer.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[allow(dead_code, reason = "only describes the schema; requests are parsed as `SendRequest`")]
pub struct TextPart {
    /// The destination.
    to: Destination,
    /// The payload.
    #[schema(max_length = 1048576, example = "hello")]
    payload: String,
    /// The payload's media type. Stored as the `content-type` header.
    #[schema(max_length = 255)]
    content_type: Option<String>,
    /// Further headers, up to 16 KiB in total.
    headers: Option<BTreeMap<String, String>>,
    /// Time to live in milliseconds, counted from when the message enters the inboxes.
    #[schema(minimum = 1)]
    ttl_ms: Option<u64>,
    /// Delay in milliseconds before the message enters the inboxes.
    #[schema(minimum = 1)]
    delay_ms: Option<u64>,
    /// When the message enters the inboxes, in RFC 3339; at once if that has passed. Excludes `delay_ms`.
    #[schema(format = DateTime)]
    deliver_at: Option<String>,
}

/// A message with a binary payload, for a batch or a producer.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[allow(dead_code, reason = "only describes the schema; requests are parsed as `SendRequest`")]
pub struct Base64Part {
    /// The destination.
    to: Destination,
    /// The payload in base64.
    #[schema(format = Byte, max_length = 1398104, example = "aGVsbG8=")]
    payload_base64: String,
    /// The payload's media type. Stored as the `content-type` header.
    #[schema(max_length = 255)]
    content_type: Option<String>,
    /// Further headers, up to 16 KiB in total.
    headers: Option<BTreeMap<String, String>>,
    /// Time to live in milliseconds, counted from when the message enters the inboxes.
    #[schema(minimum = 1)]
    ttl_ms: Option<u64>,
    /// Delay in milliseconds before the message enters the inboxes.
    #[schema(minimum = 1)]
    delay_ms: Option<u64>,
    /// When the message enters the inboxes, in RFC 3339; at once if that has passed. Excludes `delay_ms`.
    #[schema(format = DateTime)]
    deliver_at: Option<String>,
}

/// A message as parsed. Each route checks the fields that it requires.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SendRequest {
    #[serde(default, deserialize_with = "not_null")]
    pub from: Option<String>,
    pub to: Destination,
    #[serde(default, deserialize_with = "not_null")]
    pub payload: Option<String>,
    #[serde(default, deserialize_with = "not_null")]
    pub payload_base64: Option<String>,
    pub content_type: Option<String>,
    pub headers: Option<BTreeMap<String, String>>,
    #[serde(default, deserialize_with = "optional_integer")]
    pub ttl_ms: Option<u64>,
    #[serde(default, deserialize_with = "optional_integer")]
    pub delay_ms: Option<u64>,
    pub deliver_at: Option<String>,
}

impl SendRequest {
    /// Returns the required sender.
    pub fn from(&self) -> Result<Name, Problem> {
        name("from", self.from.as_deref().ok_or_else(|| Problem::invalid("`from` is missing"))?)
    }

    /// Rejects `from`, for routes where the batch or the producer determines the sender.
    pub fn without_sender(&self) -> Result<(), Problem> {
        match self.from {
            None => Ok(()),
            Some(_) => Err(Problem::invalid(
                "`from` is not allowed here: the batch, producer or WebSocket determines the sender",
            )),
        }
    }

    /// Validates and encodes the message.
    pub fn outgoing(&self) -> Result<OutgoingMessage, Problem> {
        self.outgoing_with(Headers::new())
    }

    /// Like [`Self::outgoing`], with extra headers that replace any of the same name.
    pub fn outgoing_with(&self, more: Headers) -> Result<OutgoingMessage, Problem> {
        let to = self.to.recipients()?;
        for (field, value) in [("ttl_ms", self.ttl_ms), ("delay_ms", self.delay_ms)] {
            if value.is_some_and(|ms| !(1..=INTEGER_MAX).contains(&ms)) {
                return Err(Problem::invalid(format!("`{field}` must be between 1 and {INTEGER_MAX}")));
            }
        }
        let (ttl_ms, delay_ms) = (self.ttl_ms.unwrap_or(0), self.delay_ms.unwrap_or(0));
        let deliver_at = self.deliver_at.as_deref().map(str::parse::<Timestamp>).transpose();
        let deliver_at = deliver_at.map_err(|error| Problem::invalid(format!("`deliver_at`: {error}")))?;
        if delay_ms > 0 && deliver_at.is_some() {
            return Err(Problem::invalid("`delay_ms` and `deliver_at` exclude each other; use one"));
        }
        let options = SendOptions { receipt: false, ttl_ms, delay_ms, deliver_at, deadline: None };
        let payload = match (&self.payload, &self.payload_base64) {
            (Some(text), None) => Bytes::copy_from_slice(text.as_bytes()),
            (None, Some(base64)) => {
                let decoded = STANDARD.decode(base64);
                decoded
                    .map_err(|error| Problem::invalid(format!("`payload_base64` is not valid base64: {error}")))?
                    .into()
            }
            _ => return Err(Problem::invalid("exactly one of `payload` and `payload_base64` is required")),
        };
        let own = self.headers.iter().flatten().filter(|(name, _)| more.iter().all(|(known, _)| known != *name));
        let mut headers: Headers = own.map(|(name, value)| (name.clone(), value.clone())).collect();
        headers.extend(more);
        Ok(OutgoingMessage { to, options, content: content(self.content_type.as_deref(), headers, &payload)? })
    }
}

/// Encodes headers and payload, enforcing their size limits.
pub(crate) fn content(content_type: Option<&str>, mut headers: Headers, payload: &[u8]) -> Result<Bytes, Problem> {
    if content_type.is_some_and(|text| text.chars().count() > 255) {
        return Err(Problem::invalid("the content type is longer than 255 characters"));
    }
    if let Some(content_type) = content_type {
        headers.retain(|(name, _)| !name.eq_ignore_ascii_case(CONTENT_TYPE));
        headers.insert(0, (CONTENT_TYPE.to_owned(), content_type.to_owned()));
    }
    let too_large = |what: String| Problem::new(axum::http::StatusCode::PAYLOAD_TOO_LARGE, "too_large", what);
    if payload.len() > limits::PAYLOAD_BYTES_MAX {
        return Err(too_large(format!(
            "the payload has {} bytes; the limit is {}",
            payload.len(),
            limits::PAYLOAD_BYTES_MAX
        )));
    }
    let head = encode_content(&headers, &[]).len();
    if head > limits::HEADERS_BYTES_MAX {
        return Err(too_large(format!("the headers have {head} bytes; the limit is {}", limits::HEADERS_BYTES_MAX)));
    }
    Ok(encode_content(&headers, payload))
}

/// Confirms that a message is durable on a majority of servers.
#[derive(Debug, Serialize, ToSchema)]
pub struct PublishAck {
    /// Its offset in the recipient's inbox, if it was sent to one client.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub offset: Option<u64>,
    /// Number of inboxes that received it. 0 if it is delayed.
    pub inboxes: u32,
    /// For a topic or broadcast, the number of recipients skipped because their inbox was full.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub full: Option<u32>,
    /// When a delayed message is due, in RFC 3339.
    #[schema(format = DateTime)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deliver_at: Option<String>,
    /// The producer that the delivery receipt will name, if one was requested.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub producer: Option<u64>,
    /// The sequence that the delivery receipt will name, if one was requested.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sequence: Option<u64>,
}

impl From<Placement> for PublishAck {
    fn from(placement: Placement) -> Self {
        let empty = Self { offset: None, inboxes: 0, full: None, deliver_at: None, producer: None, sequence: None };
        match placement {
            Placement::At(offset) => Self { offset: Some(offset.0), inboxes: 1, ..empty },
            Placement::In { inboxes, full } => Self { inboxes, full: Some(full), ..empty },
            Placement::Delayed(time) => Self { deliver_at: Some(time.to_string()), ..empty },
        }
    }
}

/// Several messages from one sender, sent in order.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Batch {
    /// The sender's name.
    #[schema(min_length = 1, max_length = 255, pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", example = "alice")]
    pub from: String,
    /// The messages.
    #[serde(deserialize_with = "objects")]
    #[schema(value_type = Vec<PartSchema>, min_items = 1, max_items = 1000)]
    pub(crate) messages: Vec<SendRequest>,
}

/// The result of a batch.
#[derive(Debug, Serialize, ToSchema)]
pub struct BatchOutcome {
    /// Number of messages accepted.
    pub accepted: usize,
    /// The outcome of each message, in request order.
    pub outcomes: Vec<PartOutcome>,
}

/// The outcome of one message in a batch: the fields of a publish ack, or `problem`.
#[derive(Debug, Serialize, ToSchema)]
pub struct PartOutcome {
    /// Its offset in the recipient's inbox, if it was sent to one client.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub offset: Option<u64>,
    /// Number of inboxes that received it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub inboxes: Option<u32>,
    /// Number of recipients skipped because their inbox was full.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub full: Option<u32>,
    /// When a delayed message is due, in RFC 3339.
    #[schema(format = DateTime)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deliver_at: Option<String>,
    /// Why it was not accepted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<Problem>,
}

/// A request to open a producer.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct OpenProducerRequest {
    /// The sender's name.
    #[schema(min_length = 1, max_length = 255, pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", example = "alice")]
    pub client: String,
    /// A hexadecimal id that makes retries idempotent: it returns the same producer while that is open.
    #[schema(min_length = 1, max_length = 32, pattern = "^[0-9A-Fa-f]{1,32}$")]
    pub request_id: Option<String>,
}

/// An open producer.
#[derive(Debug, Serialize, ToSchema)]
pub struct Producer {
    /// The producer's id.
    pub producer: u64,
    /// The sender's name.
    pub client: String,
    /// The sender's registration id.
    pub registration: u64,
    /// The next sequence to send.
    pub next: u64,
}

/// The publish ack of a producer's message.
#[derive(Debug, Serialize, ToSchema)]
pub struct ProducerAck {
    /// The producer's id.
    pub producer: u64,
    /// The message's sequence.
    pub sequence: u64,
    /// Its offset in the recipient's inbox, if it was sent to one client.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub offset: Option<u64>,
    /// Number of inboxes that received it.
    pub inboxes: u32,
    /// Number of recipients skipped because their inbox was full.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub full: Option<u32>,
    /// When a delayed message is due, in RFC 3339.
    #[schema(format = DateTime)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deliver_at: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use restante_proto::command::decode_content;

    fn message(json: &str) -> Result<OutgoingMessage, Problem> {
        let read: SendRequest = serde_json::from_str(json).map_err(Problem::invalid)?;
        read.outgoing()
    }

    #[test]
    fn payload_is_text_or_base64_and_keeps_its_content_type() {
        let outgoing =
            message(r#"{"to": "bob", "payload_base64": "/wA=", "content_type": "x/y", "headers": {"a": "b"}}"#)
                .unwrap();
        let (headers, payload) = decode_content(&outgoing.content).unwrap();
        assert_eq!((outgoing.describe().as_str(), &payload[..]), ("bob", &[255, 0][..]));
        let pair = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        assert_eq!(headers, [pair("content-type", "x/y"), pair("a", "b")]);
        let outgoing = message(r#"{"to": "bob", "payload": "grüße"}"#).unwrap();
        assert_eq!(decode_content(&outgoing.content).unwrap(), (Vec::new(), Bytes::from("grüße")));
        for error in [
            r#"{"to": "bob"}"#,
            r#"{"to": "bob", "payload": "x", "payload_base64": "eA=="}"#,
            r#"{"to": "bob", "payload_base64": "?"}"#,
            r#"{"to": "no\tname", "payload": "x"}"#,
            r#"{"to": "bob", "payload": 1}"#,
            r#"{"to": "bob", "payload": "x", "deliver_at": "2030-01-01"}"#,
            r#"{"to": "bob", "payload": "x", "deliver_at": "2030-01-01T00:00:00Z", "delay_ms": 1}"#,
            r#"{"to": "bob", "payload": "x", "more": 1}"#,
        ] {
            assert_eq!(message(error).unwrap_err().status, 400, "{error}");
        }
        let large = format!(
            r#"{{"to": "bob", "payload": "x", "headers": {{"a": "{}"}}}}"#,
            "b".repeat(limits::HEADERS_BYTES_MAX)
        );
        assert_eq!(message(&large).unwrap_err().code.as_ref(), "too_large");
    }

    #[test]
    fn destination_is_a_client_a_list_a_topic_or_broadcast() {
        for (to, described) in [
            (r#""bob""#, "bob"),
            (r#"["bob", "carol"]"#, "2 clients"),
            (r#"{"topic": "orders.new"}"#, "topic orders.new"),
            (r#"{"all": "clients"}"#, "all clients"),
        ] {
            let outgoing = message(&format!(r#"{{"to": {to}, "payload": "x"}}"#)).unwrap();
            assert_eq!(outgoing.describe(), described);
        }
        for error in [r#"[]"#, r#"[""]"#, r#"{"topic": "a.*"}"#, r#"{"all": "servers"}"#, r#"{}"#, "7"] {
            assert_eq!(message(&format!(r#"{{"to": {error}, "payload": "x"}}"#)).unwrap_err().status, 400, "{error}");
        }
        let many = vec![r#""a""#; limits::RECIPIENTS_MAX + 1].join(",");
        assert!(message(&format!(r#"{{"to": [{many}], "payload": "x"}}"#)).is_err());
    }
}
