//! Recipients, send options, subscriptions, inbox settings and delivery receipts.

use std::fmt;
use std::sync::Arc;

use serde::de::{self, SeqAccess, Visitor};
use serde::ser::SerializeTuple;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::bridge::Advance;
use crate::job::dependencies::JobTarget;
use crate::limits;

use super::retention::OpenCursor;
pub use super::topic::{is_filter, is_topic, matches_filter};
use crate::time::Timestamp;
use crate::types::{ConsumerId, Epoch, Name, Offset, ProducerId, RegistrationId, Sequence, Tag, Time};

/// One destination, by name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Address {
    /// A client's inbox.
    Inbox(Name),
    /// A queue.
    Queue(Name),
    /// A topic.
    Topic(Name),
    /// Every registered client.
    Broadcast,
}

impl Address {
    /// Borrows the address for a command.
    pub fn target(&self) -> Target<'_> {
        match self {
            Self::Inbox(name) => Target::Client(name),
            Self::Queue(name) => Target::Queue(name),
            Self::Topic(name) => Target::Topic(name),
            Self::Broadcast => Target::Broadcast,
        }
    }

    /// The name of the client, queue or topic.
    pub fn name(&self) -> Option<&Name> {
        match self {
            Self::Inbox(name) | Self::Queue(name) | Self::Topic(name) => Some(name),
            Self::Broadcast => None,
        }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Inbox(name) => write!(f, "inbox {name}"),
            Self::Queue(name) => write!(f, "queue {name}"),
            Self::Topic(name) => write!(f, "topic {name}"),
            Self::Broadcast => f.write_str("all clients"),
        }
    }
}

/// Acks one delivery and sends the results of processing it: both, or neither.
///
/// It is one send of a producer, whose content is the contents of the results, concatenated. If the delivery has ended
/// or any result is rejected, nothing changes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AckAndSend {
    /// The delivery to ack.
    pub ack: Delivered,
    /// The messages to send, in order. At most [`limits::RESULTS_MAX`].
    pub results: Vec<ResultHeader>,
}

/// One delivery of a message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Delivered {
    /// A lease on a message in a queue.
    Lease {
        /// The consumer that holds it.
        consumer: ConsumerId,
        /// Its tag.
        tag: Tag,
    },
    /// A message in an inbox.
    Inbox {
        /// The inbox's client.
        client: Name,
        /// The inbox.
        registration: RegistrationId,
        /// The inbox's current epoch.
        epoch: Epoch,
        /// The message's offset.
        offset: Offset,
    },
    /// A message in a retained topic. Acking it commits the cursor up to its offset.
    Cursor {
        /// The cursor.
        cursor: OpenCursor,
        /// The message's offset.
        offset: Offset,
    },
}

/// One message of an [`AckAndSend`], without its content.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResultHeader {
    /// The destination.
    pub to: Address,
    /// The options, which may include neither a delivery receipt nor an idempotency key.
    pub options: SendOptions,
    /// Size of the content, in bytes.
    pub content_bytes: u32,
}

/// The recipients of a [`crate::request::command::Command::SendWithOptions`], borrowed from its frame.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Target<'a> {
    /// One client.
    Client(&'a str),
    /// Several clients, atomically: all or none. At most [`limits::RECIPIENTS_MAX`]; duplicates receive one copy.
    #[serde(borrow)]
    Clients(Vec<&'a str>),
    /// A topic's subscribers, including those with a matching filter.
    Topic(&'a str),
    /// Every registered client.
    Broadcast,
    /// A queue.
    Queue(&'a str),
    /// The destinations of an ack-and-send. The send's own options may hold nothing but an idempotency key.
    AckAndSend(Arc<AckAndSend>),
    /// A queue, for a job that is unique, waits for others or is awaited.
    Job(Arc<JobTarget>),
    /// An exchange, which routes by the [headers](crate::routing::headers). The empty name is the default exchange.
    /// The options may hold only a TTL, a priority, `mandatory` and an idempotency key.
    Exchange(&'a str),
    /// The position of the sender, which is a bridge's destination end. The send has neither options nor a payload.
    Position(Arc<Advance>),
}

/// The recipients of a message. The owned form of [`Target`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Recipients {
    /// One client.
    Client(Name),
    /// Several clients, atomically: all or none. At most [`limits::RECIPIENTS_MAX`]; duplicates receive one copy.
    Clients(Vec<Name>),
    /// A topic's subscribers, including those with a matching filter. See [`WhenFull`] for those that are full.
    Topic(Name),
    /// Every registered client, including the sender. Full inboxes are skipped.
    Broadcast,
    /// A queue.
    Queue(Name),
    /// The destinations of an ack-and-send.
    AckAndSend(Arc<AckAndSend>),
    /// A queue, for a job that is unique, waits for others or is awaited.
    Job(Arc<JobTarget>),
    /// An exchange, which routes by the [headers](crate::routing::headers). The empty name is the default exchange.
    Exchange(String),
    /// The position of the sender, which is a bridge's destination end. The send has neither options nor a payload.
    Position(Arc<Advance>),
}

impl Recipients {
    /// Whether a client list has between 1 and [`limits::RECIPIENTS_MAX`] names. Other variants are always valid.
    pub fn is_valid(&self) -> bool {
        !matches!(self, Self::Clients(clients) if clients.is_empty() || clients.len() > limits::RECIPIENTS_MAX)
    }

    /// Borrows the recipients for a command.
    pub fn target(&self) -> Target<'_> {
        match self {
            Self::Client(name) => Target::Client(name),
            Self::Clients(names) => Target::Clients(names.iter().map(Name::as_str).collect()),
            Self::Topic(name) => Target::Topic(name),
            Self::Broadcast => Target::Broadcast,
            Self::Queue(name) => Target::Queue(name),
            Self::AckAndSend(operation) => Target::AckAndSend(operation.clone()),
            Self::Job(job) => Target::Job(job.clone()),
            Self::Exchange(name) => Target::Exchange(name),
            Self::Position(advance) => Target::Position(advance.clone()),
        }
    }

    /// Approximate encoded size, in bytes.
    pub fn bytes(&self) -> usize {
        match self {
            Self::Client(name) | Self::Topic(name) | Self::Queue(name) => name.len() + 8,
            Self::AckAndSend(operation) => {
                let names = operation.results.iter().map(|result| result.to.name().map_or(0, |name| name.len()) + 48);
                names.sum::<usize>() + 64
            }
            Self::Clients(names) => names.iter().map(|name| name.len() + 2).sum::<usize>() + 8,
            Self::Broadcast => 8,
            Self::Job(job) => job.bytes(),
            Self::Exchange(name) => name.len() + 8,
            Self::Position(_) => 64,
        }
    }
}

impl From<Name> for Recipients {
    fn from(name: Name) -> Self {
        Self::Client(name)
    }
}

impl From<&Name> for Recipients {
    fn from(name: &Name) -> Self {
        Self::Client(name.clone())
    }
}

impl From<Address> for Recipients {
    fn from(address: Address) -> Self {
        match address {
            Address::Inbox(name) => Self::Client(name),
            Address::Queue(name) => Self::Queue(name),
            Address::Topic(name) => Self::Topic(name),
            Address::Broadcast => Self::Broadcast,
        }
    }
}

impl From<Vec<Name>> for Recipients {
    fn from(names: Vec<Name>) -> Self {
        Self::Clients(names)
    }
}

/// Per-message options.
///
/// Encoded as a flags byte (1 = receipt, 2 = delay, 4 = scheduled, 8 = deadline, 16 = priority, 32 = idempotency key,
/// 64 = mandatory, 128 = last value or packet id), `ttl_ms`, and then `delay_ms`, `deliver_at`, `deadline`, `priority`,
/// `idempotency_key` and the pair of `last_value` and `packet_id` if their flags are set.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SendOptions {
    /// Request a delivery receipt. See [`DeliveryOutcome`].
    pub receipt: bool,
    /// Time to live in milliseconds, counted from when the message is due. 0 means no TTL.
    pub ttl_ms: u64,
    /// Delay before the message enters the inboxes, in milliseconds. 0 means no delay.
    pub delay_ms: u64,
    /// The instant at which the message enters the inboxes; at once if it has passed. Excludes `delay_ms`.
    pub deliver_at: Option<Timestamp>,
    /// The elapsed time at which the message expires at the latest, however late it is stored or due.
    pub deadline: Option<Time>,
    /// A queue leases messages with a higher priority first, except among those with the same key. At most
    /// [`limits::PRIORITY_MAX`]. Inboxes and retained topics keep their order.
    pub priority: u8,
    /// The [hash](crate::messaging::idempotency::key_hash) of an idempotency key. Excludes `receipt`.
    pub idempotency_key: Option<u128>,
    /// Reject a publish that matches no subscription, unless the topic is retained.
    pub mandatory: bool,
    /// How a publish changes the last value of its topic. Excludes `receipt`.
    pub last_value: Option<LastValue>,
    /// An id that the sender's [session](crate::messaging::session) records if the message is stored. A client that resumes the
    /// session thus learns which of its unanswered messages it must not send again.
    pub packet_id: Option<u16>,
}

impl SendOptions {
    /// Whether a send to an exchange may have these options.
    pub fn suits_exchange(&self) -> bool {
        Self { ttl_ms: 0, priority: 0, mandatory: false, idempotency_key: None, ..*self } == Self::default()
    }

    /// Whether the options need [`FeatureLevel::SESSIONS`](crate::FeatureLevel::SESSIONS).
    pub fn uses_sessions(&self) -> bool {
        self.last_value.is_some() || self.packet_id.is_some()
    }
}

/// A change to the **last value** of a topic: the message that a new subscription of a session starts with. MQTT calls
/// it the retained message. The publish reaches the current subscribers either way.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum LastValue {
    /// The message becomes the last value, until it is replaced or its TTL ends.
    Set,
    /// The topic has no last value from now on.
    Clear,
}

const RECEIPT_FLAG: u8 = 1;
const DELAY_FLAG: u8 = 2;
const SCHEDULED_FLAG: u8 = 4;
const DEADLINE_FLAG: u8 = 8;
const PRIORITY_FLAG: u8 = 16;
const KEY_FLAG: u8 = 32;
const MANDATORY_FLAG: u8 = 64;
const SESSION_FLAG: u8 = 128;

impl Serialize for SendOptions {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let is_delayed = self.delay_ms > 0;
        let is_scheduled = self.deliver_at.is_some();
        let flags = (u8::from(self.receipt) * RECEIPT_FLAG)
            | (u8::from(is_delayed) * DELAY_FLAG)
            | (u8::from(is_scheduled) * SCHEDULED_FLAG)
            | (u8::from(self.deadline.is_some()) * DEADLINE_FLAG)
            | (u8::from(self.priority > 0) * PRIORITY_FLAG)
            | (u8::from(self.idempotency_key.is_some()) * KEY_FLAG)
            | (u8::from(self.mandatory) * MANDATORY_FLAG)
            | (u8::from(self.uses_sessions()) * SESSION_FLAG);
        let optional = (flags & !(RECEIPT_FLAG | MANDATORY_FLAG)).count_ones() as usize;
        let mut fields = serializer.serialize_tuple(2 + optional)?;
        fields.serialize_element(&flags)?;
        fields.serialize_element(&self.ttl_ms)?;
        if is_delayed {
            fields.serialize_element(&self.delay_ms)?;
        }
        if let Some(instant) = &self.deliver_at {
            fields.serialize_element(instant)?;
        }
        if let Some(deadline) = &self.deadline {
            fields.serialize_element(deadline)?;
        }
        if self.priority > 0 {
            fields.serialize_element(&self.priority)?;
        }
        if let Some(key) = &self.idempotency_key {
            fields.serialize_element(key)?;
        }
        if self.uses_sessions() {
            fields.serialize_element(&(self.last_value, self.packet_id))?;
        }
        fields.end()
    }
}

impl<'de> Deserialize<'de> for SendOptions {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Fields;
        impl<'de> Visitor<'de> for Fields {
            type Value = SendOptions;

            fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str("flags, a TTL, and the optional fields that the flags announce")
            }

            fn visit_seq<A: SeqAccess<'de>>(self, mut fields: A) -> Result<SendOptions, A::Error> {
                let missing = |index| de::Error::invalid_length(index, &self);
                let flags: u8 = fields.next_element()?.ok_or_else(|| missing(0))?;
                let ttl_ms = fields.next_element()?.ok_or_else(|| missing(1))?;
                let delay_ms = match flags & DELAY_FLAG {
                    0 => 0,
                    _ => fields.next_element()?.ok_or_else(|| missing(2))?,
                };
                let deliver_at = match flags & SCHEDULED_FLAG {
                    0 => None,
                    _ => Some(fields.next_element()?.ok_or_else(|| missing(3))?),
                };
                let deadline = match flags & DEADLINE_FLAG {
                    0 => None,
                    _ => Some(fields.next_element()?.ok_or_else(|| missing(4))?),
                };
                let priority = match flags & PRIORITY_FLAG {
                    0 => 0,
                    _ => fields.next_element()?.ok_or_else(|| missing(5))?,
                };
                let idempotency_key = match flags & KEY_FLAG {
                    0 => None,
                    _ => Some(fields.next_element()?.ok_or_else(|| missing(6))?),
                };
                let (last_value, packet_id): (Option<LastValue>, Option<u16>) = match flags & SESSION_FLAG {
                    0 => (None, None),
                    _ => fields.next_element()?.ok_or_else(|| missing(7))?,
                };
                // Accept only the canonical encoding, because deduplication compares the encoded bytes.
                if (flags & SESSION_FLAG > 0) != (last_value.is_some() || packet_id.is_some())
                    || (flags & DELAY_FLAG > 0) != (delay_ms > 0)
                    || (flags & PRIORITY_FLAG > 0) != (priority > 0)
                {
                    return Err(crate::release::invalid("invalid send option flags"));
                }
                let receipt = flags & RECEIPT_FLAG > 0;
                let mandatory = flags & MANDATORY_FLAG > 0;
                Ok(SendOptions {
                    receipt,
                    ttl_ms,
                    delay_ms,
                    deliver_at,
                    deadline,
                    priority,
                    idempotency_key,
                    mandatory,
                    last_value,
                    packet_id,
                })
            }
        }
        deserializer.deserialize_tuple(8, Fields)
    }
}

/// What a publish does if a subscription's inbox or queue is full. If several subscriptions of one subscriber match,
/// `Reject` wins.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum WhenFull {
    /// The publish is rejected, and no subscriber gets it. An AMQP publisher and a bridge wait instead. A delayed publish that was
    /// accepted exceeds the limit.
    Reject,
    /// This subscriber misses the message, which the publish ack, the subscriber's counters and one of its deliveries show.
    #[default]
    Skip,
}

impl WhenFull {
    /// The policy's name in the CLI and in JSON.
    pub fn name(self) -> &'static str {
        match self {
            Self::Reject => "reject",
            Self::Skip => "skip",
        }
    }
}

/// An inbox's size limit, overflow policy and retention, chosen by its owner.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct InboxSettings {
    /// What happens when the inbox is full.
    pub overflow: Overflow,
    /// Number of acked messages to retain, highest offsets first; at most 100,000. Retained messages do not count
    /// against the inbox's quotas, but their total size is separately capped at the same byte limit.
    pub retain_messages: u32,
    /// How long to retain a message after its ack, in milliseconds. 0 means no time limit.
    pub retain_ms: u64,
    /// Maximum size of the pending messages in bytes, or `None` for the cluster's quota. Each message counts 256 bytes
    /// more than its content. An inbox that drops its oldest messages shrinks to a lowered limit at once.
    pub max_bytes: Option<u64>,
}

/// What happens to a message that is sent to a full inbox or queue.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum Overflow {
    /// The send is rejected, so no accepted message is lost.
    #[default]
    Reject,
    /// The oldest pending messages are dropped. Their delivery receipts report the drop.
    DropOldest,
}

impl Overflow {
    /// The policy's name in the CLI and in JSON.
    pub fn name(self) -> &'static str {
        match self {
            Self::Reject => "reject",
            Self::DropOldest => "drop-oldest",
        }
    }
}

/// The recipients that caused a multi-recipient send to be rejected, as bit masks. Bit 0 is the first recipient.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unreached {
    /// Recipients that are not registered.
    pub unknown: u64,
    /// Recipients whose inbox is full.
    pub full: u64,
}

impl Unreached {
    /// Whether no recipient is flagged.
    pub fn is_empty(self) -> bool {
        self.unknown == 0 && self.full == 0
    }
}

impl std::fmt::Display for Unreached {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let unknown = self.unknown.count_ones();
        let full = self.full.count_ones();
        let is = if unknown == 1 { "is" } else { "are" };
        let has = if full == 1 { "has" } else { "have" };
        match (unknown, full) {
            (_, 0) => write!(f, "{unknown} {is} not registered"),
            (0, _) => write!(f, "{full} {has} a full inbox"),
            _ => write!(f, "{unknown} {is} not registered and {full} {has} a full inbox"),
        }
    }
}

/// What happened to each copy of a message, reported once none is pending. The counts add up to the number of copies.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeliveryOutcome {
    /// Copies that were acked.
    pub acked: u32,
    /// Copies whose recipient deregistered, or whose queue was deleted, before they were acked.
    pub ended: u32,
    /// Copies that expired before they were acked.
    pub expired: u32,
    /// Copies that were dropped by [`Overflow::DropOldest`], purged, deleted, redriven or cancelled.
    pub dropped: u32,
    /// Copies that were moved to a dead-letter queue.
    pub dead_lettered: u32,
}

impl DeliveryOutcome {
    /// Whether every copy was acked.
    pub fn is_delivered(self) -> bool {
        self.ended == 0 && self.expired == 0 && self.dropped == 0 && self.dead_lettered == 0
    }
}

/// A delivery receipt that arrives in the sender's inbox because its producer was closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeliveryReceipt {
    /// The producer that sent the message.
    pub producer: ProducerId,
    /// The message's sequence.
    pub sequence: Sequence,
    /// What happened to the message's copies.
    pub outcome: DeliveryOutcome,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_have_one_encoding() {
        let bytes = |options: SendOptions| postcard::to_allocvec(&options).expect("it encodes");
        let plain = SendOptions { receipt: true, ttl_ms: 300, ..SendOptions::default() };
        assert_eq!(bytes(plain), postcard::to_allocvec(&(true, 300u64)).expect("it encodes"));
        for options in [
            plain,
            SendOptions::default(),
            SendOptions { deadline: Some(Time(9)), delay_ms: 7, ..plain },
            SendOptions { delay_ms: 7, ..plain },
            SendOptions { delay_ms: u64::MAX, ..SendOptions::default() },
            SendOptions { deliver_at: Some(Timestamp(0)), ..plain },
            SendOptions { last_value: Some(LastValue::Clear), packet_id: Some(7), ..plain },
            SendOptions { priority: 2, idempotency_key: Some(u128::MAX), mandatory: true, ..plain },
        ] {
            assert_eq!(postcard::from_bytes::<SendOptions>(&bytes(options)), Ok(options));
        }
        for bad in [&[128u8, 0][..], &[128, 0, 0, 0], &[16, 0, 0], &[8, 0], &[4, 0], &[2, 0, 0], &[2, 0], &[0]] {
            assert!(postcard::from_bytes::<SendOptions>(bad).is_err(), "{bad:?}");
        }
    }
}
