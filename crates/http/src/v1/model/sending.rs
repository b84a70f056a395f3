//! Send requests and publish acks.

use std::borrow::Cow;
use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use restante_broker::{OutgoingMessage, Placement};
use restante_proto::command::{Headers, MESSAGE_KEY, encode_content};
use restante_proto::sharing::{Recipients, SendOptions};
use restante_proto::{Name, Timestamp, limits};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{CONTENT_TYPE, Destination, objects, optional_integer, present, sender, within};
use crate::v1::problem::Problem;
use crate::v1::query::{INTEGER_MAX, Query};

/// Defines the schema of a message that starts with `$fields` and has either a text or a binary payload. Requests are
/// parsed as [`SendRequest`], which has better errors than an untagged enum.
macro_rules! message_schema {
    ($(#[$meta:meta])* $name:ident($text:ident, $base64:ident) { $($fields:tt)* }) => {
        #[derive(Debug, Deserialize, ToSchema)]
        $(#[$meta])*
        #[serde(untagged)]
        #[allow(dead_code, reason = "only describes the schema")]
        pub enum $name {
            /// A text payload.
            Text($text),
            /// A binary payload.
            Base64($base64),
        }

        message_schema! {
            /// A message with a text payload.
            struct $text {
                $($fields)*
                /// The payload.
                #[schema(max_length = 1048576, example = "hello")]
                payload: String,
            }
        }

        message_schema! {
            /// A message with a binary payload.
            struct $base64 {
                $($fields)*
                /// The payload in base64.
                #[schema(format = Byte, max_length = 1398104, example = "aGVsbG8=")]
                payload_base64: String,
            }
        }
    };
    ($(#[$meta:meta])* struct $name:ident { $($fields:tt)* }) => {
        $(#[$meta])*
        #[derive(Debug, Deserialize, ToSchema)]
        #[serde(deny_unknown_fields)]
        #[allow(dead_code, reason = "only describes the schema")]
        pub struct $name {
            $($fields)*
            /// The payload's media type, such as `text/markdown`. Stored as the `content-type` header.
            #[schema(max_length = 255)]
            content_type: Option<String>,
            /// Further headers, up to 16 KiB in total.
            headers: Option<BTreeMap<String, String>>,
            /// The message's key. A queue leases the messages of one key one at a time and in order, and a retained
            /// topic can keep only the last one. Stored as the `message-key` header.
            key: Option<String>,
            /// A queue leases higher priorities first, except among messages with the same key. Defaults to 0.
            #[schema(minimum = 0, maximum = 3)]
            priority: Option<u64>,
            /// Reject a publish that matches no subscription, unless the topic is retained.
            mandatory: Option<bool>,
            /// Time to live in milliseconds, counted from when the message is due.
            #[schema(minimum = 1)]
            ttl_ms: Option<u64>,
            /// Delay in milliseconds before the message is due.
            #[schema(minimum = 1)]
            delay_ms: Option<u64>,
            /// When the message is due, in RFC 3339; at once if that has passed. Excludes `delay_ms`.
            #[schema(format = DateTime)]
            deliver_at: Option<String>,
        }
    };
}

message_schema! {
    /// A message to send, with either `payload` or `payload_base64`.
    #[schema(as = Message)]
    MessageSchema(TextMessage, Base64Message) {
        /// The sender: a registered client. Defaults to `anonymous`.
        #[schema(nullable = false, pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255, example = "alice")]
        from: Option<String>,
        /// The destination.
        to: Destination,
    }
}

message_schema! {
    /// A message without `from`, for a batch, a producer or an ack-and-send.
    #[schema(as = Part)]
    PartSchema(TextPart, Base64Part) {
        /// The destination.
        to: Destination,
    }
}

message_schema! {
    /// A message without `to`, for the queue or topic in the path.
    #[schema(as = Item)]
    ItemSchema(TextItem, Base64Item) {
        /// The sender: a registered client. Defaults to `anonymous`.
        #[schema(nullable = false, pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255, example = "alice")]
        from: Option<String>,
    }
}

/// A message as parsed. Each route checks the fields that it requires.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SendRequest {
    #[serde(default, deserialize_with = "present")]
    pub from: Option<String>,
    #[serde(default, deserialize_with = "present")]
    pub to: Option<Destination>,
    #[serde(default, deserialize_with = "present")]
    pub payload: Option<String>,
    #[serde(default, deserialize_with = "present")]
    pub payload_base64: Option<String>,
    pub content_type: Option<String>,
    pub headers: Option<BTreeMap<String, String>>,
    pub key: Option<String>,
    #[serde(default, deserialize_with = "optional_integer")]
    pub priority: Option<u64>,
    pub mandatory: Option<bool>,
    #[serde(default, deserialize_with = "optional_integer")]
    pub ttl_ms: Option<u64>,
    #[serde(default, deserialize_with = "optional_integer")]
    pub delay_ms: Option<u64>,
    pub deliver_at: Option<String>,
}

impl SendRequest {
    /// Reads the options of a raw payload from the query.
    pub(in crate::v1) fn from_query(query: &Query) -> Result<Self, Problem> {
        let request = Self {
            key: query.exact_text("key")?.map(str::to_owned),
            priority: query.integer("priority")?,
            mandatory: Some(query.flag("mandatory")?),
            ttl_ms: query.integer("ttl_ms")?,
            delay_ms: query.integer("delay_ms")?,
            ..Self::default()
        };
        request.options().map(|_| request)
    }

    /// Returns the sender.
    pub fn from(&self) -> Result<Name, Problem> {
        sender("from", self.from.as_deref())
    }

    /// Rejects `from`, for routes where something else determines the sender.
    pub fn without_sender(&self) -> Result<(), Problem> {
        match self.from {
            None => Ok(()),
            Some(_) => Err(Problem::invalid(
                "`from` is not allowed here: the batch, ack, producer or WebSocket determines the sender",
            )),
        }
    }

    /// Validates and encodes the message.
    pub fn outgoing(&self) -> Result<OutgoingMessage, Problem> {
        self.outgoing_with(Headers::new())
    }

    /// Like [`Self::outgoing`], with extra headers that replace any of the same name.
    pub fn outgoing_with(&self, more: Headers) -> Result<OutgoingMessage, Problem> {
        let to = self.to.as_ref().ok_or_else(|| Problem::invalid("`to` is missing"))?;
        self.encode(to.recipients()?, more, &self.payload()?)
    }

    /// Like [`Self::outgoing`], for routes whose path names the destination.
    pub fn outgoing_to(&self, to: Recipients) -> Result<OutgoingMessage, Problem> {
        if self.to.is_some() {
            return Err(Problem::invalid("`to` is not allowed here: the path names the destination"));
        }
        self.encode(to, Headers::new(), &self.payload()?)
    }

    /// Builds a message for `to` from this request's options and headers, the headers `more`, and `payload`.
    pub fn encode(&self, to: Recipients, mut more: Headers, payload: &[u8]) -> Result<OutgoingMessage, Problem> {
        let options = self.options()?;
        more.extend(self.key.clone().map(|key| (MESSAGE_KEY.to_owned(), key)));
        let own = self.headers.iter().flatten().filter(|(name, _)| more.iter().all(|(known, _)| known != *name));
        let mut headers: Headers = own.map(|(name, value)| (name.clone(), value.clone())).collect();
        headers.extend(more);
        Ok(OutgoingMessage { to, options, content: content(self.content_type.as_deref(), headers, payload)? })
    }

    fn options(&self) -> Result<SendOptions, Problem> {
        let ttl_ms = within("ttl_ms", self.ttl_ms, 1..=INTEGER_MAX)?.unwrap_or(0);
        let delay_ms = within("delay_ms", self.delay_ms, 1..=INTEGER_MAX)?.unwrap_or(0);
        let priority = within("priority", self.priority, 0..=limits::PRIORITY_MAX.into())?.unwrap_or(0) as u8;
        let deliver_at = self.deliver_at.as_deref().map(str::parse::<Timestamp>).transpose();
        let deliver_at = deliver_at.map_err(|error| Problem::invalid(format!("`deliver_at`: {error}")))?;
        if delay_ms > 0 && deliver_at.is_some() {
            return Err(Problem::invalid("`delay_ms` and `deliver_at` exclude each other; use one"));
        }
        let mandatory = self.mandatory.unwrap_or(false);
        Ok(SendOptions { ttl_ms, delay_ms, deliver_at, priority, mandatory, ..SendOptions::default() })
    }

    fn payload(&self) -> Result<Cow<'_, [u8]>, Problem> {
        match (&self.payload, &self.payload_base64) {
            (Some(text), None) => Ok(text.as_bytes().into()),
            (None, Some(base64)) => match STANDARD.decode(base64) {
                Ok(decoded) => Ok(decoded.into()),
                Err(error) => Err(Problem::invalid(format!("`payload_base64` is not valid base64: {error}"))),
            },
            _ => Err(Problem::invalid("exactly one of `payload` and `payload_base64` is required")),
        }
    }
}

/// Encodes headers and payload, enforcing their size limits.
fn content(content_type: Option<&str>, mut headers: Headers, payload: &[u8]) -> Result<Bytes, Problem> {
    if content_type.is_some_and(|text| text.chars().count() > 255) {
        return Err(Problem::invalid("the content type is longer than 255 characters"));
    }
    if let Some(content_type) = content_type {
        headers.retain(|(name, _)| !name.eq_ignore_ascii_case(CONTENT_TYPE));
        headers.insert(0, (CONTENT_TYPE.to_owned(), content_type.to_owned()));
    }
    if payload.len() > limits::PAYLOAD_BYTES_MAX {
        return Err(Problem::too_large(format!(
            "the payload has {} bytes; the limit is {}",
            payload.len(),
            limits::PAYLOAD_BYTES_MAX
        )));
    }
    let head = encode_content(&headers, &[]).len();
    if head > limits::HEADERS_BYTES_MAX {
        return Err(Problem::too_large(format!(
            "the headers have {head} bytes; the limit is {}",
            limits::HEADERS_BYTES_MAX
        )));
    }
    Ok(encode_content(&headers, payload))
}

/// Confirms that a message is durable on a majority of servers.
#[derive(Debug, Default, Serialize, ToSchema)]
pub struct PublishAck {
    /// Its offset in the inbox, the queue or the retained topic, if it was sent to one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub offset: Option<u64>,
    /// Number of inboxes and queues that received it. 0 if it is delayed.
    pub inboxes: u32,
    /// For several recipients, the number that matched: `inboxes` plus `full`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub matched: Option<u32>,
    /// For several recipients, the number that were skipped because they were full.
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
        let empty = Self::default();
        let reached =
            |inboxes: u32, full| Self { inboxes, matched: Some(inboxes + full), full: Some(full), ..Self::default() };
        match placement {
            Placement::At(offset) => Self { offset: Some(offset.0), inboxes: 1, ..empty },
            Placement::In { inboxes, full } => reached(inboxes, full),
            Placement::Retained { offset, inboxes, full } => Self { offset: Some(offset.0), ..reached(inboxes, full) },
            Placement::Delayed(time) => Self { deliver_at: Some(time.to_string()), ..empty },
        }
    }
}

/// Several messages from one sender, sent in order.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Batch {
    /// The sender: a registered client. Defaults to `anonymous`.
    #[schema(pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255, example = "alice")]
    pub from: Option<String>,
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
#[derive(Debug, Default, Serialize, ToSchema)]
pub struct PartOutcome {
    /// Its offset in the inbox, the queue or the retained topic, if it was sent to one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub offset: Option<u64>,
    /// Number of inboxes and queues that received it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub inboxes: Option<u32>,
    /// For several recipients, the number that matched: `inboxes` plus `full`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub matched: Option<u32>,
    /// For several recipients, the number that were skipped because they were full.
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
    /// The sender: a registered client. Defaults to `anonymous`.
    #[schema(pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255, example = "alice")]
    pub client: Option<String>,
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
    /// Its offset in the inbox, the queue or the retained topic, if it was sent to one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub offset: Option<u64>,
    /// Number of inboxes and queues that received it.
    pub inboxes: u32,
    /// For several recipients, the number that matched: `inboxes` plus `full`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub matched: Option<u32>,
    /// For several recipients, the number that were skipped because they were full.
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
            r#"{"to": "bob", "payload": "x", "priority": 4}"#,
            r#"{"payload": "x"}"#,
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
    fn destination_is_a_client_a_list_a_topic_a_queue_or_broadcast() {
        for (to, described) in [
            (r#""bob""#, "bob"),
            (r#"["bob", "carol"]"#, "2 clients"),
            (r#"{"topic": "orders.new"}"#, "topic orders.new"),
            (r#"{"queue": "jobs"}"#, "queue jobs"),
            (r#"{"all": "clients"}"#, "all clients"),
        ] {
            let outgoing = message(&format!(r#"{{"to": {to}, "payload": "x"}}"#)).unwrap();
            assert_eq!(outgoing.describe(), described);
        }
        for error in [r#"[]"#, r#"[""]"#, r#"{"topic": "a.*"}"#, r#"{"all": "servers"}"#, r#"{}"#, "7", "null"] {
            assert_eq!(message(&format!(r#"{{"to": {error}, "payload": "x"}}"#)).unwrap_err().status, 400, "{error}");
        }
        let many = vec![r#""a""#; limits::RECIPIENTS_MAX + 1].join(",");
        assert!(message(&format!(r#"{{"to": [{many}], "payload": "x"}}"#)).is_err());
    }
}
