//! What a client learns: the outcomes of its calls, and what its consumers receive.

use std::fmt;
use std::marker::PhantomData;

use bytes::Bytes;
use restante_proto::queue::LeaseStatus;
use restante_proto::request::command::Headers;
use restante_proto::request::operation;
use restante_proto::request::query::Answer;
use restante_proto::security::auth::Secret;
use restante_proto::wire::client::{self, PresenceEvent, Status};
use restante_proto::{ConsumerId, Epoch, ErrorCode, Id, Name, Offset, SendAck, SendOutcome, Tag};
use serde::Serialize;
use serde_json::{Value, json};

use super::{Backup, Label};

/// What a protocol reveals of a `T`: a pattern over the JSON that serde makes of it.
///
/// An object matches one that has at least its fields, a string also matches an enum variant of that name, and
/// `{"$any": [..]}` matches if one of its patterns does. So one comparison with the model serves all protocols.
#[derive(Clone, PartialEq, Eq)]
pub struct Known<T>(Value, PhantomData<T>);

impl<T: Serialize> Known<T> {
    /// The whole of `value`.
    pub fn exactly(value: &T) -> Self {
        Self::partly(serde_json::to_value(value).expect("protocol types have a JSON form"))
    }

    /// The values that match `pattern`.
    pub fn partly(pattern: Value) -> Self {
        Self(pattern, PhantomData)
    }

    /// The pattern.
    pub fn pattern(&self) -> &Value {
        &self.0
    }

    /// Whether the value may be the enum variant with this name.
    pub fn may_be(&self, variant: &str) -> bool {
        let alternatives =
            self.0.get("$any").and_then(Value::as_array).map_or(std::slice::from_ref(&self.0), |all| all);
        alternatives.iter().any(|pattern| pattern == variant || pattern.get(variant).is_some())
    }

    /// Whether `value` agrees with all that is known.
    pub fn matches(&self, value: &T) -> bool {
        matches(&self.0, &Self::exactly(value).0)
    }
}

impl Known<SendAck> {
    /// What is known of the outcome.
    pub fn outcome(&self) -> Known<SendOutcome> {
        Known::partly(self.0["outcome"].clone())
    }

    /// Whether the message may have been rejected.
    pub fn is_rejection(&self) -> bool {
        self.outcome().may_be("Rejected")
    }
}

/// A publish ack that reveals neither the message's id nor whether it is a duplicate.
impl From<Known<SendOutcome>> for Known<SendAck> {
    fn from(outcome: Known<SendOutcome>) -> Self {
        Self::partly(json!({ "outcome": outcome.0 }))
    }
}

fn matches(pattern: &Value, value: &Value) -> bool {
    if let Some(Value::Array(alternatives)) = pattern.get("$any") {
        return alternatives.iter().any(|pattern| matches(pattern, value));
    }
    match (pattern, value) {
        (Value::Object(known), Value::Object(fields)) => {
            known.iter().all(|(name, pattern)| fields.get(name).is_some_and(|value| matches(pattern, value)))
        }
        (Value::Array(known), Value::Array(items)) => {
            known.len() == items.len() && known.iter().zip(items).all(|(pattern, value)| matches(pattern, value))
        }
        (Value::String(variant), Value::Object(fields)) => fields.len() == 1 && fields.contains_key(variant),
        _ => pattern == value,
    }
}

impl<T> fmt::Debug for Known<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// The outcome of a call.
pub type Outcome = Result<Reply, Failure>;

/// Whether `outcome` ends the caller's wait, rather than leaving it to try again.
pub fn is_answer(outcome: &Outcome) -> bool {
    let is_final = |failure: &Failure| !matches!(failure, Failure::Unknown(_) | Failure::Unavailable(_));
    match outcome {
        Ok(Reply::Sent(outcomes)) => outcomes.iter().filter_map(|it| it.as_ref().err()).all(is_final),
        other => other.as_ref().err().is_none_or(is_final),
    }
}

/// The result of a call that succeeded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    /// The call has taken effect, and has no other result.
    Done,
    /// The call was handed over, and its protocol never confirms it: for example an MQTT PUBACK, or a dropped handle.
    Unconfirmed,
    /// An MQTT session is connected.
    Session {
        /// The client id, unless the server assigned one and the protocol does not reveal it.
        client: Option<Name>,
        /// The Session Present flag, if the protocol has it.
        is_resumed: Option<bool>,
    },
    /// A subscription was granted this quality of service.
    Subscribed(u8),
    /// The result of an operation.
    Operated(Known<operation::Outcome>),
    /// The answer to a query, and its messages. [`Answer::Peek`] has one state per message.
    Answer(Known<Answer>, Vec<Delivery>),
    /// A new API token.
    Token(Secret),
    /// A server's status.
    Status(Known<Status>),
    /// A complete backup.
    Backup(Backup),
    /// The outcome of each message of a send. A request or an ack-and-send that was rejected has one.
    Sent(Vec<Result<Known<SendAck>, Failure>>),
    /// A request was stored. This is its reply, if one arrived in time.
    Replied(Option<Delivery>),
    /// A settlement changed nothing, because its delivery had already ended.
    DeliveryEnded(Known<LeaseStatus>),
}

/// Why a call failed, or a consumer or a connection ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Failure {
    /// The cluster rejected the call, which has had no effect and never will.
    Rejected(Known<ErrorCode>),
    /// The arguments are invalid whatever the state, so the call has had no effect.
    Invalid(String),
    /// The call has had no effect, because its connection, producer or consumer had ended.
    Closed(String),
    /// The call has had no effect, because no server could take it.
    Unavailable(String),
    /// The call may have taken effect, or may still do so: it timed out, or its connection was lost.
    Unknown(String),
    /// The response violates the protocol. This always fails the run.
    Malformed(String),
}

/// What a consumer receives.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Received {
    /// A message.
    Message(DeliveryId, Delivery),
    /// Retention or a purge removed this many offsets before the reader got to them.
    Missed(u64),
    /// The reader's cursor was moved, and reading continues after this offset.
    Moved(Offset),
    /// A client's presence changed.
    Presence(Known<PresenceEvent>),
    /// The consumer has ended and receives nothing more. `EpochMismatch` stands for being fenced or taken over.
    Ended(Failure),
}

/// Names one delivery of a message, so that it can be settled.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum DeliveryId {
    /// A message of an inbox or a retained topic.
    Offset {
        /// The inbox's registration or the id of the topic's log, if the protocol reveals it.
        log: Option<Id>,
        /// The consumer's epoch, if the protocol reveals it.
        epoch: Option<Epoch>,
        /// The message's offset.
        offset: Offset,
    },
    /// A lease on a message of a queue.
    Lease(ConsumerId, Tag),
    /// An MQTT PUBLISH packet.
    Packet {
        /// The packet id; 0 at QoS 0.
        id: u16,
        /// The quality of service.
        qos: u8,
        /// The DUP flag.
        dup: bool,
        /// The RETAIN flag.
        retain: bool,
        /// The Subscription Identifier.
        subscription: Option<u32>,
    },
}

/// A message as a client sees it.
#[derive(Clone, PartialEq, Eq)]
pub struct Delivery {
    /// Its offset, sender, timestamp and so on.
    pub metadata: Known<client::Delivery>,
    /// Its headers, unless the protocol has none.
    pub headers: Option<Headers>,
    /// Its payload.
    pub payload: Bytes,
}

impl fmt::Debug for Delivery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { metadata, headers, payload } = self;
        write!(f, "{:?} ({} bytes, {headers:?}, {metadata:?})", Label::of(payload), payload.len())
    }
}
