//! Send requests and publish acks.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use restante_broker::{OutgoingMessage, Placement, Sent};
use restante_proto::job::dependencies::JobTarget;
use restante_proto::messaging::sharing::{Recipients, SendOptions};
use restante_proto::request::command::{Headers, MESSAGE_GROUP, MESSAGE_KEY, TRACE_HEADERS, encode_content};
use restante_proto::{Name, Timestamp, limits};
use serde::de::value::MapAccessDeserializer;
use serde::de::{DeserializeSeed, IgnoredAny, IntoDeserializer as _, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::RawValue;

use super::payload::given_bytes;
use super::relations::{DebounceRequest, JobRefRequest, UniqueRequest, WaitRequest};
use super::{CONTENT_TYPE, Destination, present, sender, within};
use crate::v1::headers::Trace;
use crate::v1::problem::Problem;
use crate::v1::query::{INTEGER_MAX, Query};

/// The fields of a received message that describe its delivery. A send ignores them, so that a message can be forwarded.
const DELIVERY_FIELDS: [&str; 19] = [
    "offset",
    "message_id",
    "timestamp",
    "producer",
    "sequence",
    "redelivered",
    "delivery_count",
    "attempt",
    "last_error",
    "suspect",
    "missed",
    "dead_letter",
    "deaths",
    "topic",
    "tag",
    "lease",
    "lease_ms",
    "state",
    "retry_at",
];

/// Defines the schema of a message that starts with `$fields`. All of them are parsed as [`SendRequest`].
macro_rules! message_schema {
    ($(#[$meta:meta])* struct $name:ident { $($fields:tt)* }) => {
        #[cfg(test)]
        #[derive(Debug, Deserialize, utoipa::ToSchema)]
        $(#[$meta])*
        #[serde(deny_unknown_fields)]
        #[allow(dead_code, reason = "only describes the schema")]
        pub struct $name {
            $($fields)*
            /// The destination.
            to: Destination,
            /// A text payload. One of `payload`, `payload_json` and `payload_base64` is required.
            #[schema(nullable = false, max_length = 16777216)]
            payload: Option<String>,
            /// A JSON payload, stored as it is written here. The content type defaults to `application/json`. If
            /// `payload` is given too, as in a received message, both must have the same value, and that is stored.
            #[schema(required = false)]
            payload_json: serde_json::Value,
            /// A binary payload, in base64.
            #[schema(nullable = false, format = Byte, max_length = 1398104)]
            payload_base64: Option<String>,
            /// The payload's media type, such as `text/markdown`. Stored as the `content-type` header.
            #[schema(max_length = 255)]
            content_type: Option<String>,
            /// Further headers, up to 16 KiB in total.
            headers: Option<BTreeMap<String, String>>,
            /// The message's key. A queue leases the messages of one key one at a time and in order, and a retained
            /// topic can keep only the last one. Stored as the `message-key` header.
            key: Option<String>,
            /// The message's group, such as a customer. Within a priority, a queue serves the groups in turn. Stored as
            /// the `message-group` header.
            group: Option<String>,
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
            /// Merges the job with another of the same key. Like `debounce`, `wait` and `awaited_by`, it needs a queue as the
            /// destination, and cannot be used in a request or an ack-and-send. It excludes those three.
            unique: Option<UniqueRequest>,
            /// Replaces the job of the same key that has not started. Excludes `deliver_at`, `wait` and `awaited_by`.
            debounce: Option<DebounceRequest>,
            /// Makes the job wait for others.
            wait: Option<WaitRequest>,
            /// A waiting job that expects this one as its next dependency.
            awaited_by: Option<JobRefRequest>,
        }
    };
}

message_schema! {
    /// A message to send. A received message can be sent as it is, with `to` added.
    #[schema(as = Message, examples(json!({"to": {"queue": "jobs"}, "payload_json": {"resize": 17}})))]
    struct MessageSchema {
        /// The sender: a registered client. Defaults to `anonymous`.
        #[schema(nullable = false, pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255)]
        from: Option<String>,
    }
}

message_schema! {
    /// A message without `from`, for a batch, a producer or an ack-and-send.
    #[schema(as = Part, examples(json!({"to": {"queue": "jobs"}, "payload": "hello"})))]
    struct PartSchema {}
}

message_schema! {
    /// A message in the batch of a producer.
    #[schema(as = ProducerPart)]
    struct ProducerPartSchema {
        /// Stores the message only once, also across producers, like the header `Idempotency-Key`.
        #[schema(min_length = 1, max_length = 255, pattern = "^[ -~]+$")]
        idempotency_key: Option<String>,
    }
}

message_schema! {
    /// A WebSocket frame that sends a message as the inbox's client.
    struct SendFrame {
        /// `send`
        #[schema(pattern = "^(send)$")]
        r#type: String,
        /// Any JSON value up to 1 KiB, which the response repeats.
        #[schema(required = false)]
        id: serde_json::Value,
        /// Makes a retry safe, like the header `Idempotency-Key`.
        idempotency_key: Option<String>,
        /// Whether to request a delivery receipt.
        receipt: Option<bool>,
    }
}

/// A message as parsed. Each route checks the fields that it requires.
#[derive(Debug, Default, Deserialize)]
#[serde(remote = "Self", deny_unknown_fields)]
pub(crate) struct SendRequest {
    #[serde(default, deserialize_with = "present")]
    pub from: Option<String>,
    #[serde(default, deserialize_with = "present")]
    pub to: Option<Destination>,
    #[serde(default, deserialize_with = "present")]
    pub payload: Option<String>,
    #[serde(default, deserialize_with = "present")]
    pub payload_json: Option<Box<RawValue>>,
    #[serde(default, deserialize_with = "present")]
    pub payload_base64: Option<String>,
    pub content_type: Option<String>,
    pub headers: Option<BTreeMap<String, String>>,
    pub key: Option<String>,
    pub group: Option<String>,
    pub priority: Option<u64>,
    pub mandatory: Option<bool>,
    pub ttl_ms: Option<u64>,
    pub delay_ms: Option<u64>,
    pub deliver_at: Option<String>,
    pub unique: Option<UniqueRequest>,
    pub debounce: Option<DebounceRequest>,
    pub wait: Option<WaitRequest>,
    pub awaited_by: Option<JobRefRequest>,
    /// Only the batch of a producer allows it, and takes it out before the message is encoded.
    pub idempotency_key: Option<String>,
}

impl<'de> Deserialize<'de> for SendRequest {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(SendRequestVisitor)
    }
}

struct SendRequestVisitor;

impl<'de> Visitor<'de> for SendRequestVisitor {
    type Value = SendRequest;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a message")
    }

    fn visit_map<A: MapAccess<'de>>(self, fields: A) -> Result<SendRequest, A::Error> {
        // This is the inherent function that `remote` derives.
        SendRequest::deserialize(MapAccessDeserializer::new(WithoutDeliveryFields(fields)))
    }
}

/// The fields of an object, except for [`DELIVERY_FIELDS`].
struct WithoutDeliveryFields<A>(A);

impl<'de, A: MapAccess<'de>> MapAccess<'de> for WithoutDeliveryFields<A> {
    type Error = A::Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, A::Error> {
        while let Some(name) = self.0.next_key::<String>()? {
            if !DELIVERY_FIELDS.contains(&name.as_str()) {
                return seed.deserialize(name.into_deserializer()).map(Some);
            }
            self.0.next_value::<IgnoredAny>()?;
        }
        Ok(None)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, A::Error> {
        self.0.next_value_seed(seed)
    }
}

impl SendRequest {
    /// Reads the sender and the options of a raw payload from the query.
    pub(in crate::v1) fn from_query(query: &Query) -> Result<Self, Problem> {
        Ok(Self {
            from: query.exact_text("from")?.map(str::to_owned),
            key: query.exact_text("key")?.map(str::to_owned),
            group: query.exact_text("group")?.map(str::to_owned),
            priority: query.integer("priority")?,
            mandatory: Some(query.flag("mandatory")?),
            ttl_ms: query.integer("ttl_ms")?,
            delay_ms: query.integer("delay_ms")?,
            deliver_at: query.text("deliver_at")?.map(str::to_owned),
            unique: UniqueRequest::from_query(query)?,
            debounce: DebounceRequest::from_query(query)?,
            ..Self::default()
        })
    }

    /// Returns the sender.
    pub fn from(&self) -> Result<Name, Problem> {
        sender("from", self.from.as_deref())
    }

    /// Validates and encodes a message whose sender is determined by something else than its `from`.
    pub fn part(&self, trace: &Trace) -> Result<OutgoingMessage, Problem> {
        self.without_sender()?;
        self.encode(self.recipients()?, &self.payload()?, trace, Headers::new())
    }

    /// Rejects `from`.
    pub fn without_sender(&self) -> Result<(), Problem> {
        let rule = "must be omitted here: the batch, ack, producer or WebSocket determines the sender";
        if self.from.is_none() { Ok(()) } else { Err(Problem::invalid_field("from", rule)) }
    }

    /// Returns the destination.
    pub fn recipients(&self) -> Result<Recipients, Problem> {
        let rule = r#"is required, as in "to": "bob" or "to": {"queue": "jobs"}"#;
        self.to.as_ref().ok_or_else(|| Problem::invalid_field("to", rule))?.recipients()
    }

    /// Builds a message from this request's options and headers. It gets `trace` unless it has a trace context of its
    /// own, and the headers `more` in place of any with the same names.
    pub fn encode(
        &self,
        to: Recipients,
        payload: &[u8],
        trace: &Trace,
        mut more: Headers,
    ) -> Result<OutgoingMessage, Problem> {
        let options = self.options()?;
        let has_header = |name: &str| self.headers.iter().flatten().any(|(own, _)| own.eq_ignore_ascii_case(name));
        if !has_header(TRACE_HEADERS[0]) {
            more.extend(trace.0.clone());
        }
        more.extend(self.key.clone().map(|key| (MESSAGE_KEY.to_owned(), key)));
        more.extend(self.group.clone().map(|group| (MESSAGE_GROUP.to_owned(), group)));
        let own = self.headers.iter().flatten().filter(|(name, _)| more.iter().all(|(known, _)| known != *name));
        let mut headers: Headers = own.map(|(name, value)| (name.clone(), value.clone())).collect();
        headers.extend(more);
        let implied = (self.payload_json.is_some() && !has_header(CONTENT_TYPE)).then_some("application/json");
        Ok(OutgoingMessage {
            to: self.with_relations(to, &options)?,
            options,
            content: content(self.content_type.as_deref().or(implied), headers, payload)?,
        })
    }

    /// The first of its fields that relate a job to others.
    fn relation_field(&self) -> Option<&'static str> {
        let fields = [
            ("unique", self.unique.is_some()),
            ("debounce", self.debounce.is_some()),
            ("wait", self.wait.is_some()),
            ("awaited_by", self.awaited_by.is_some()),
        ];
        fields.into_iter().find_map(|(field, is_given)| is_given.then_some(field))
    }

    /// Rejects the fields that relate a job to others.
    pub fn without_relations(&self) -> Result<(), Problem> {
        let rule = "cannot be used in a request or an ack-and-send; send the job with POST /v1/messages";
        self.relation_field().map_or(Ok(()), |field| Err(Problem::invalid_field(field, rule)))
    }

    fn with_relations(&self, to: Recipients, options: &SendOptions) -> Result<Recipients, Problem> {
        let Some(field) = self.relation_field() else { return Ok(to) };
        let Recipients::Queue(queue) = to else {
            return Err(Problem::invalid_field(field, "needs a queue as the destination"));
        };
        let unique = match (&self.unique, &self.debounce) {
            (Some(_), Some(_)) => {
                return Err(Problem::invalid_field(field, "and `debounce` exclude each other; use one"));
            }
            (Some(unique), None) => Some(unique.unique()?),
            (None, Some(debounce)) => Some(debounce.unique(options.delay_ms)?),
            (None, None) => None,
        };
        let wait = self.wait.as_ref().map(WaitRequest::wait).transpose()?;
        let awaited_by = self.awaited_by.as_ref().map(|job| job.job("awaited_by.queue")).transpose()?;
        let job = JobTarget { queue, unique, wait, awaited_by };
        job.check(options).map_err(|reason| Problem::invalid(format!("`{field}`: {reason}")).at(field))?;
        Ok(Recipients::Job(Arc::new(job)))
    }

    fn options(&self) -> Result<SendOptions, Problem> {
        if self.idempotency_key.is_some() {
            let rule = "is not a field of this message; use the request header `Idempotency-Key`";
            return Err(Problem::invalid_field("idempotency_key", rule));
        }
        let ttl_ms = within("ttl_ms", self.ttl_ms, 1..=INTEGER_MAX)?.unwrap_or(0);
        let delay_ms = within("delay_ms", self.delay_ms, 1..=INTEGER_MAX)?.unwrap_or(0);
        let priority = within("priority", self.priority, 0..=limits::PRIORITY_MAX.into())?.unwrap_or(0) as u8;
        let deliver_at = self.deliver_at.as_deref().map(str::parse::<Timestamp>).transpose();
        let deliver_at =
            deliver_at.map_err(|error| Problem::invalid(format!("`deliver_at`: {error}")).at("deliver_at"))?;
        if delay_ms > 0 && deliver_at.is_some() {
            return Err(Problem::invalid_field("delay_ms", "and `deliver_at` exclude each other; use one"));
        }
        let mandatory = self.mandatory.unwrap_or(false);
        Ok(SendOptions { ttl_ms, delay_ms, deliver_at, priority, mandatory, ..SendOptions::default() })
    }

    /// Returns the payload.
    pub fn payload(&self) -> Result<Cow<'_, [u8]>, Problem> {
        let given = given_bytes("payload", &self.payload, &self.payload_json, &self.payload_base64)?;
        given.ok_or_else(|| Problem::invalid_field("payload", "is required, or `payload_json` or `payload_base64`"))
    }
}

/// Encodes headers and payload, enforcing the size limit of the headers. The broker checks that of the payload.
fn content(content_type: Option<&str>, mut headers: Headers, payload: &[u8]) -> Result<Bytes, Problem> {
    if content_type.is_some_and(|text| text.chars().count() > 255) {
        return Err(Problem::invalid_field("content_type", "must have at most 255 characters"));
    }
    if let Some(content_type) = content_type {
        headers.retain(|(name, _)| !name.eq_ignore_ascii_case(CONTENT_TYPE));
        headers.insert(0, (CONTENT_TYPE.to_owned(), content_type.to_owned()));
    }
    let head = encode_content(&headers, &[]).len();
    if head > limits::HEADERS_BYTES_MAX {
        return Err(Problem::too_large(format!(
            "the headers have {head} bytes; the limit is {}",
            limits::HEADERS_BYTES_MAX
        ))
        .at("headers"));
    }
    Ok(encode_content(&headers, payload))
}

/// Confirms that a message is durable on a majority of servers.
#[derive(Debug, Default, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct PublishAck {
    /// The message's id. In a queue it is the id of the job.
    pub message_id: u64,
    /// Whether an earlier request had the same idempotency key. Nothing was stored then, and the other fields are those of
    /// its publish ack.
    pub duplicate: bool,
    /// Its offset in the inbox, the queue or the retained topic, if it was sent to one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub offset: Option<u64>,
    /// Number of inboxes and queues that received it. 0 if it is delayed, merged, debounced or waiting.
    pub inboxes: u32,
    /// For several recipients, the number that matched: `inboxes` plus `full`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub matched: Option<u32>,
    /// For several recipients, the number that were skipped because they were full.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub full: Option<u32>,
    /// When a delayed message is due, in RFC 3339.
    #[cfg_attr(test, schema(format = DateTime))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deliver_at: Option<String>,
    /// True if nothing was stored, because the job `message_id` has the same unique key.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub merged: bool,
    /// The id of the debounced job that this one has replaced.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replaced: Option<u64>,
    /// True if the job was sent with `wait`, and enters its queue once its dependencies allow.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub waiting: bool,
    /// The producer that the delivery receipt will name, if one was requested.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub producer: Option<u64>,
    /// The sequence that the delivery receipt will name, if one was requested.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sequence: Option<u64>,
}

impl From<Sent> for PublishAck {
    fn from(Sent { placement, message, duplicate }: Sent) -> Self {
        let known = || Self { message_id: message.0, duplicate, ..Self::default() };
        let reached = |inboxes: u32, full| Self { inboxes, matched: Some(inboxes + full), full: Some(full), ..known() };
        match placement {
            Placement::At(offset) => Self { offset: Some(offset.0), inboxes: 1, ..known() },
            Placement::In { inboxes, full } => reached(inboxes, full),
            Placement::Retained { offset, inboxes, full } => Self { offset: Some(offset.0), ..reached(inboxes, full) },
            Placement::Delayed(time) => Self { deliver_at: Some(time.to_string()), ..known() },
            Placement::Merged => Self { merged: true, ..known() },
            Placement::Replaced(job) => Self { replaced: Some(job.0), ..known() },
            Placement::Waiting => Self { waiting: true, ..known() },
        }
    }
}

/// Several messages from one sender, sent in order.
#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, schema(examples(json!({"messages": [{"to": {"queue": "jobs"}, "payload": "one"}, {"to": "alice", "payload": "two"}]}))))]
pub struct Batch {
    /// The sender: a registered client. Defaults to `anonymous`.
    #[cfg_attr(
        test,
        schema(pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255, example = "alice")
    )]
    pub from: Option<String>,
    /// The messages.
    #[cfg_attr(test, schema(value_type = Vec<PartSchema>, min_items = 1, max_items = 1000))]
    pub(crate) messages: Vec<SendRequest>,
}

/// Messages with consecutive sequences.
#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, schema(examples(json!({"messages": [{"to": {"queue": "jobs"}, "payload": "one"}]}))))]
pub struct ProducerBatch {
    /// The messages.
    #[cfg_attr(test, schema(value_type = Vec<ProducerPartSchema>, min_items = 1, max_items = 1000))]
    pub(crate) messages: Vec<SendRequest>,
}

/// The result of a batch.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct BatchOutcome {
    /// Number of messages accepted.
    pub accepted: usize,
    /// The outcome of each message, in request order.
    pub outcomes: Vec<PartOutcome>,
}

/// The outcome of one message in a batch: the fields of a publish ack, or `problem`.
#[derive(Debug, Default, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct PartOutcome {
    /// The message's id. In a queue it is the id of the job.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub message_id: Option<u64>,
    /// Whether an earlier request with the same idempotency key or sequence had stored it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub duplicate: Option<bool>,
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
    #[cfg_attr(test, schema(format = DateTime))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deliver_at: Option<String>,
    /// True if nothing was stored, because the job `message_id` has the same unique key.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub merged: bool,
    /// The id of the debounced job that this one has replaced.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replaced: Option<u64>,
    /// True if the job was sent with `wait`, and enters its queue once its dependencies allow.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub waiting: bool,
    /// Why it was not accepted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<Problem>,
}

/// A request to open a producer.
#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema), schema(examples(json!({"client": "alice"}))))]
#[serde(deny_unknown_fields)]
pub struct OpenProducerRequest {
    /// The sender: a registered client. Defaults to `anonymous`.
    #[cfg_attr(
        test,
        schema(pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255, example = "alice")
    )]
    pub client: Option<String>,
    /// A hexadecimal id that makes retries idempotent: it returns the same producer while that is open.
    #[cfg_attr(test, schema(min_length = 1, max_length = 32, pattern = "^[0-9A-Fa-f]{1,32}$"))]
    pub request_id: Option<String>,
}

/// An open producer.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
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
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct ProducerAck {
    /// The producer's id.
    pub producer: u64,
    /// The message's sequence.
    pub sequence: u64,
    /// The message's id. In a queue it is the id of the job.
    pub message_id: u64,
    /// Whether an earlier request had the same sequence. Nothing was stored then, and the other fields are those of
    /// its publish ack.
    pub duplicate: bool,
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
    #[cfg_attr(test, schema(format = DateTime))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deliver_at: Option<String>,
    /// True if nothing was stored, because the job `message_id` has the same unique key.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub merged: bool,
    /// The id of the debounced job that this one has replaced.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replaced: Option<u64>,
    /// True if the job was sent with `wait`, and enters its queue once its dependencies allow.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub waiting: bool,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1::model::parse;
    use restante_proto::request::command::decode_content;

    fn message(json: &str) -> Result<OutgoingMessage, Problem> {
        let read: SendRequest = parse(json)?;
        read.part(&Trace::default())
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
    fn invalid_relation_names_its_field() {
        for (fields, field) in [
            (r#""unique": {"key": ""}"#, "unique.key"),
            (r#""unique": {"key": "k"}, "debounce": {"key": "k"}"#, "unique"),
            (r#""unique": {"key": "k"}, "wait": {}"#, "unique"),
            (r#""debounce": {"key": "k", "max_wait_ms": 1}, "delay_ms": 2"#, "debounce"),
            (r#""wait": {"expects": 4294967297}"#, "wait.expects"),
            (r#""wait": {"depends_on": [{"queue": "", "id": 1}]}"#, "wait.depends_on[0].queue"),
            (r#""wait": {"is_barrier": true}, "delay_ms": 1"#, "wait"),
            (r#""awaited_by": {"queue": "jobs"}"#, "awaited_by.id"),
        ] {
            let problem = message(&format!(r#"{{"to": {{"queue": "jobs"}}, "payload": "", {fields}}}"#)).unwrap_err();
            assert_eq!((problem.status, problem.field.as_deref()), (400, Some(field)), "{fields}");
        }
        assert_eq!(message(r#"{"to": "bob", "payload": "", "wait": {}}"#).unwrap_err().field.as_deref(), Some("wait"));
    }

    #[test]
    fn json_payload_keeps_its_bytes() {
        let content = |json: &str| message(json).map(|outgoing| decode_content(&outgoing.content).unwrap());
        let typed = vec![(CONTENT_TYPE.to_owned(), "application/json".to_owned())];
        let sent = content(r#"{"to": "bob", "payload_json": {"b": 1.10,  "a": null}}"#);
        assert_eq!(sent, Ok((typed.clone(), Bytes::from(r#"{"b": 1.10,  "a": null}"#))));
        assert_eq!(content(r#"{"to": "bob", "payload_json": null}"#), Ok((typed.clone(), Bytes::from("null"))));
        let forwarded = content(r#"{"to": "bob", "offset": 7, "payload": "[1.10]\n", "payload_json": [1.1]}"#);
        assert_eq!(forwarded, Ok((typed, Bytes::from("[1.10]\n"))));
        let edited = content(r#"{"to": "bob", "payload": "[1.10]", "payload_json": [2]}"#);
        assert_eq!(edited.unwrap_err().field.as_deref(), Some("payload_json"));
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
