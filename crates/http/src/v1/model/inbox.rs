//! Clients and inboxes.

use std::collections::BTreeMap;

use bytes::Bytes;
use restante_broker::InboxPage;
use restante_proto::request::command::{Headers, MESSAGE_GROUP, MESSAGE_KEY, decode_content};
use restante_proto::wire::client::{ClientInfo, Delivery};
use restante_proto::{Name, Offset, Stamp};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::payload::Shown;
use super::{DeadLetter, Death, DeliveryReceipt, instant};

/// A request to register a client.
#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema), schema(examples(json!({"name": "alice"}))))]
#[serde(deny_unknown_fields)]
pub struct RegisterRequest {
    /// The client's name.
    #[cfg_attr(
        test,
        schema(min_length = 1, max_length = 255, pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", example = "alice")
    )]
    pub name: String,
    /// The server to assign it to. Defaults to its current server, or for a new client to the server handling the
    /// request.
    #[cfg_attr(test, schema(min_length = 1, max_length = 64, pattern = "^[A-Za-z0-9._-]{1,64}$"))]
    pub server: Option<String>,
}

/// A registered client.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Client {
    /// The client's name.
    pub name: String,
    /// The registration id. It changes if the name is deregistered and registered again.
    pub registration: u64,
    /// The assigned server: where the client is, or last was, attached.
    pub server: String,
    /// Whether its consumer is connected: by a native session, a WebSocket or an event stream.
    pub online: bool,
    /// When it last attached, detached, sent or acked, in RFC 3339.
    #[cfg_attr(test, schema(format = DateTime))]
    pub last_seen: String,
    /// Number of unacked messages in its inbox.
    pub backlog: u64,
    /// Size of those messages in bytes.
    pub backlog_bytes: u64,
    /// Number of producers that it has open.
    pub producers: u32,
}

/// A page of clients.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Clients {
    /// The clients, in name order.
    pub clients: Vec<Client>,
    /// Whether another page follows.
    pub more: bool,
}

/// An inbox's state and a page of its backlog.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Inbox {
    /// The client's name.
    pub client: String,
    /// The client's registration id.
    pub registration: u64,
    /// The epoch of the latest consumer, or 0 if none has attached yet.
    pub epoch: u64,
    /// The kind of consumer attached.
    pub consumer: ConsumerKind,
    /// The ack floor: every offset up to this one is acked.
    pub acked: u64,
    /// Number of unacked messages after the offset `after`.
    pub backlog: u64,
    /// How many of them, from the first, are within the prefetch window of the consumer. The others are ready.
    pub in_flight: u64,
    /// A page of those messages, in offset order.
    pub messages: Vec<Message>,
    /// Post this to `…/inbox/acks` to ack `messages`. Null if there are none, or if another consumer is attached.
    pub ack: Option<AckRequest>,
}

/// The kind of consumer attached to an inbox.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum ConsumerKind {
    /// No consumer: any caller may ack.
    None,
    /// A native session, such as the Rust client or `restante consume`.
    Session,
    /// A consumer attached over HTTP or a WebSocket.
    Http,
}

/// A message in an inbox, a queue or a retained topic.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema), schema(as = Delivery))]
pub struct Message {
    /// Its offset there.
    pub offset: u64,
    /// The cluster-wide message id. In a queue it is the id of the job.
    pub message_id: u64,
    /// The sender's name.
    pub from: String,
    /// The exact payload, if it is valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub payload: Option<String>,
    /// The payload again as a JSON value, as the sender wrote it. Present if the content type is JSON, and the payload
    /// is valid JSON with at most 64 levels.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schema(value_type = Value, required = false))]
    pub payload_json: Option<Box<RawValue>>,
    /// The payload in base64, if it is not valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub payload_base64: Option<String>,
    /// Its headers. If a native client repeated a name, the values are separated by commas.
    pub headers: BTreeMap<String, String>,
    /// Its key, which is the value of its `message-key` header.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// Its group, which is the value of its `message-group` header.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
    /// Its priority.
    pub priority: u8,
    /// When the cluster accepted it, in RFC 3339.
    #[cfg_attr(test, schema(format = DateTime))]
    pub timestamp: String,
    /// The id of the producer that sent it.
    pub producer: u64,
    /// Its sequence in that producer.
    pub sequence: u64,
    /// Whether an earlier consumer may have received it.
    pub redelivered: bool,
    /// Which delivery of the message this is, counting from 1.
    pub delivery_count: u32,
    /// Which attempt this is in its current inbox or queue, counting from 1. A release is not an attempt.
    pub attempt: u32,
    /// Why the previous attempt failed, if known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_error: Option<String>,
    /// Whether consumers have repeatedly died, or let the lease expire, while they worked on the message. A queue leases such a
    /// suspect only with other suspects, and a worker should run nothing else beside them.
    pub suspect: bool,
    /// Number of publishes that its inbox or queue has missed just before or after it, if any. Each is counted in one message, which
    /// repeats the number if it is redelivered.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub missed: Option<u64>,
    /// Set while the message is in a dead-letter queue.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dead_letter: Option<DeadLetter>,
    /// Where and why it was dead-lettered to an exchange, most recent first.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deaths: Option<Vec<Death>>,
    /// Milliseconds left until it expires, if it has a TTL or is a request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl_ms: Option<u64>,
    /// The topic it was published to, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub topic: Option<String>,
    /// Set if this is a delivery receipt whose producer had closed. There is no payload then.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub receipt: Option<DeliveryReceipt>,
}

impl Message {
    /// Converts a delivery and its encoded content.
    pub fn new(delivery: &Delivery, content: &Bytes) -> Self {
        // Content is validated on admission, so decoding does not fail in practice.
        let (headers, body) = decode_content(content).unwrap_or_else(|_| (Vec::new(), content.clone()));
        Self::decoded(delivery, headers, &body)
    }

    /// Converts a delivery whose content is already decoded.
    pub fn decoded(delivery: &Delivery, headers: Headers, body: &[u8]) -> Self {
        let Shown { text, json, base64 } =
            if delivery.receipt.is_none() { Shown::payload(&headers, body) } else { Shown::default() };
        let history = delivery.history.as_deref();
        Self {
            offset: delivery.offset.0,
            message_id: delivery.message.0,
            from: delivery.from.to_string(),
            payload: text,
            payload_json: json,
            payload_base64: base64,
            key: first_header(&headers, MESSAGE_KEY),
            group: first_header(&headers, MESSAGE_GROUP),
            headers: by_name(headers),
            priority: delivery.priority,
            timestamp: delivery.timestamp.to_string(),
            producer: delivery.producer.0,
            sequence: delivery.sequence.0,
            redelivered: delivery.redelivered,
            delivery_count: delivery.delivery_count(),
            attempt: delivery.attempt(),
            last_error: history.and_then(|history| history.last_error.clone()),
            suspect: history.is_some_and(|history| history.is_suspect),
            missed: history.map(|history| history.missed).filter(|count| *count > 0),
            dead_letter: history.and_then(|history| history.dead_letter.as_ref()).map(DeadLetter::from),
            deaths: history.and_then(|it| Some(it.rerouted.as_ref()?.deaths.iter().map(Death::from).collect())),
            ttl_ms: delivery.ttl_ms,
            topic: delivery.topic.as_ref().map(Name::to_string),
            receipt: delivery.receipt.map(DeliveryReceipt::from),
        }
    }
}

/// Bytes of any content type.
#[cfg(test)]
#[derive(utoipa::ToSchema)]
#[schema(value_type = String, format = Binary)]
#[allow(dead_code, reason = "only describes the schema")]
pub struct Binary(Vec<u8>);

/// The value of the first header called `wanted`.
pub(super) fn first_header(headers: &Headers, wanted: &str) -> Option<String> {
    headers.iter().find(|(name, _)| name == wanted).map(|(_, value)| value.clone())
}

/// Combines the values of repeated headers, as HTTP does.
pub(super) fn by_name(headers: Headers) -> BTreeMap<String, String> {
    let mut combined = BTreeMap::<String, String>::new();
    for (name, value) in headers {
        combined.entry(name).and_modify(|earlier| earlier.extend([", ", &value])).or_insert(value);
    }
    combined
}

impl Inbox {
    /// The inbox's state without messages, for streams that send messages separately.
    pub fn summary(client: &Name, page: &InboxPage) -> Self {
        let consumer = match page.reading {
            restante_state::ConsumerKind::None => ConsumerKind::None,
            restante_state::ConsumerKind::Session => ConsumerKind::Session,
            restante_state::ConsumerKind::Sessionless => ConsumerKind::Http,
        };
        Self {
            client: client.to_string(),
            registration: page.registration.0,
            epoch: page.epoch.0,
            consumer,
            acked: page.acked.0,
            backlog: page.backlog,
            in_flight: page.in_flight,
            messages: Vec::new(),
            ack: None,
        }
    }

    /// The inbox's state with the messages found after the offset `after`.
    pub fn new(client: &Name, page: &InboxPage, after: Offset, is_consumer: bool) -> Self {
        let summary = Self::summary(client, page);
        let can_ack = summary.consumer == ConsumerKind::None || (is_consumer && summary.consumer == ConsumerKind::Http);
        let last = page.messages.last().map(|(delivery, _)| delivery.offset).filter(|_| can_ack);
        let ack = last.map(|last| AckRequest {
            registration: page.registration.0,
            epoch: page.epoch.0,
            // Do not ack the earlier messages that `after` skipped.
            up_to: if page.skipped { page.acked.0 } else { last.0 },
            ranges: if page.skipped { vec![Range { from: after.0 + 1, to: last.0 }] } else { Vec::new() },
        });
        let messages = page.messages.iter().map(|(delivery, content)| Message::new(delivery, content)).collect();
        Self { messages, ack, ..summary }
    }
}

/// Offsets to ack.
#[derive(Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema), schema(examples(json!({"registration": 196608, "epoch": 0, "up_to": 1}))))]
#[serde(deny_unknown_fields)]
pub struct AckRequest {
    /// The registration in which the messages were received.
    pub registration: u64,
    /// The epoch in which the messages were received.
    pub epoch: u64,
    /// Acks every offset up to and including this one.
    pub up_to: u64,
    /// Further ranges to ack, above `up_to`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(test, schema(max_items = 128))]
    pub ranges: Vec<Range>,
}

/// An inclusive range of offsets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Range {
    /// The first offset.
    pub from: u64,
    /// The last offset.
    pub to: u64,
}

/// The result of an ack.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct AckResponse {
    /// The ack floor: every offset up to this one is acked.
    pub acked: u64,
}

/// A request to attach as an inbox's consumer.
#[derive(Debug, Default, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema), schema(examples(json!({"prefetch": 100}))))]
#[serde(deny_unknown_fields)]
pub struct AttachRequest {
    /// Attach only if this is the client's registration.
    pub registration: Option<u64>,
    /// Attach only if this is the current epoch.
    pub epoch: Option<u64>,
    /// Maximum number of unacked messages to deliver. Defaults to 1024.
    #[cfg_attr(test, schema(minimum = 1, maximum = 65536))]
    pub prefetch: Option<u64>,
    /// A hexadecimal id that makes retries idempotent. Also set `epoch`, or a delayed duplicate could fence a newer
    /// consumer.
    #[cfg_attr(test, schema(min_length = 1, max_length = 32, pattern = "^[0-9A-Fa-f]{1,32}$"))]
    pub request_id: Option<String>,
}

/// An attached consumer.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct AttachResponse {
    /// The client's registration id.
    pub registration: u64,
    /// The consumer's epoch.
    pub epoch: u64,
    /// The ack floor: every offset up to this one is acked.
    pub acked: u64,
    /// Maximum number of unacked messages delivered to it.
    pub prefetch: u32,
}

impl Client {
    /// Converts a client. `now` relates the cluster's elapsed time to UTC.
    pub fn new(row: ClientInfo, now: Stamp) -> Self {
        Self {
            name: row.name.to_string(),
            registration: row.registration.0,
            server: row.server.to_string(),
            online: row.online,
            last_seen: instant(row.last_seen, now),
            backlog: row.backlog,
            backlog_bytes: row.backlog_bytes,
            producers: row.producers,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1::model::parse;

    #[test]
    fn integers_may_have_a_zero_fraction() {
        let read = |text: &str| parse::<AttachRequest>(text).map(|attaching| attaching.prefetch);
        assert_eq!(read(r#"{"prefetch": 7.0}"#).unwrap(), Some(7));
        assert_eq!(read(r#"{"prefetch": null}"#).unwrap(), None);
        assert_eq!(read("{}").unwrap(), None);
        let dry_run = parse::<crate::v1::model::dry_run::DryRunRequest>(r#"{"payload_bytes": 7.0}"#);
        assert_eq!(dry_run.unwrap().payload_bytes, Some(7));
        for error in [r#"{"prefetch": 7.5}"#, r#"{"prefetch": -1}"#, r#"{"prefetch": "7"}"#, r#"{"prefetch": 1e300}"#] {
            assert!(read(error).is_err(), "{error}");
        }
    }
}
