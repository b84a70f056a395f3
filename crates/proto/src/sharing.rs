//! Recipients, send options, subscriptions, inbox settings and delivery receipts.

use serde::de::{self, SeqAccess, Visitor};
use serde::ser::SerializeTuple;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::limits;

use super::time::Timestamp;
pub use super::topic::{is_filter, is_topic, matches_filter};
use super::types::{Name, ProducerId, Sequence, Time};

/// The recipients of a [`super::command::Command::SendWithOptions`], borrowed from its frame.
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
}

/// The recipients of a message. The owned form of [`Target`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Recipients {
    /// One client.
    Client(Name),
    /// Several clients, atomically: all or none. At most [`limits::RECIPIENTS_MAX`]; duplicates receive one copy.
    Clients(Vec<Name>),
    /// A topic's subscribers, including those with a matching filter. Full inboxes are skipped and counted in the
    /// publish ack.
    Topic(Name),
    /// Every registered client, including the sender. Full inboxes are skipped.
    Broadcast,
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
        }
    }

    /// Approximate encoded size, in bytes.
    pub fn bytes(&self) -> usize {
        match self {
            Self::Client(name) | Self::Topic(name) => name.len() + 8,
            Self::Clients(names) => names.iter().map(|name| name.len() + 2).sum::<usize>() + 8,
            Self::Broadcast => 8,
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

impl From<Vec<Name>> for Recipients {
    fn from(names: Vec<Name>) -> Self {
        Self::Clients(names)
    }
}

/// Per-message options.
///
/// Encoded as a flags byte (1 = receipt, 2 = delay, 4 = scheduled, 8 = deadline), `ttl_ms`, and then `delay_ms`,
/// `deliver_at` and `deadline` if their flags are set.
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
}

const RECEIPT_FLAG: u8 = 1;
const DELAY_FLAG: u8 = 2;
const SCHEDULED_FLAG: u8 = 4;
const DEADLINE_FLAG: u8 = 8;

impl Serialize for SendOptions {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let (is_delayed, is_scheduled) = (self.delay_ms > 0, self.deliver_at.is_some());
        let flags = (u8::from(self.receipt) * RECEIPT_FLAG)
            | (u8::from(is_delayed) * DELAY_FLAG)
            | (u8::from(is_scheduled) * SCHEDULED_FLAG)
            | (u8::from(self.deadline.is_some()) * DEADLINE_FLAG);
        let mut fields = serializer.serialize_tuple(2 + (flags & !RECEIPT_FLAG).count_ones() as usize)?;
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
        fields.end()
    }
}

impl<'de> Deserialize<'de> for SendOptions {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Fields;
        impl<'de> Visitor<'de> for Fields {
            type Value = SendOptions;

            fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str("flags, a TTL, and an optional delay, instant and deadline")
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
                // Accept only the canonical encoding, because deduplication compares the encoded bytes.
                if flags > RECEIPT_FLAG | DELAY_FLAG | SCHEDULED_FLAG | DEADLINE_FLAG
                    || (flags & DELAY_FLAG > 0) != (delay_ms > 0)
                {
                    return Err(de::Error::custom("invalid send option flags"));
                }
                Ok(SendOptions { receipt: flags & RECEIPT_FLAG > 0, ttl_ms, delay_ms, deliver_at, deadline })
            }
        }
        deserializer.deserialize_tuple(5, Fields)
    }
}

/// A change to a client's subscriptions or inbox settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClientUpdate<'a> {
    /// Subscribes to a topic.
    Subscribe(&'a str),
    /// Unsubscribes from a topic.
    Unsubscribe(&'a str),
    /// Subscribes to all topics that match a filter.
    SubscribeFilter(&'a str),
    /// Removes a filter subscription.
    UnsubscribeFilter(&'a str),
    /// Replaces the inbox's settings.
    SetInbox(InboxSettings),
}

/// An inbox's size limit, overflow policy and retention, chosen by its owner.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct InboxSettings {
    /// What happens when the inbox is full.
    pub overflow: Overflow,
    /// Number of acked messages to retain, highest offsets first; at most [`limits::RETAINED_MESSAGES_MAX`]. Retained
    /// messages do not count against the inbox's quotas, but their total size is separately capped at the same byte
    /// limit.
    pub retain_messages: u32,
    /// How long to retain a message after its ack, in milliseconds. 0 means no time limit.
    pub retain_ms: u64,
    /// Maximum size of the pending messages in bytes, or `None` for the cluster's quota. Each message counts its content
    /// plus [`limits::MESSAGE_OVERHEAD_BYTES`]. Lowering it removes no pending message by itself.
    pub max_bytes: Option<u64>,
}

/// What happens to a message that is sent to a full inbox.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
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
        let (unknown, full) = (self.unknown.count_ones(), self.full.count_ones());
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
///
/// On the wire, `dropped` and `expired` are the upper and lower halves of one `u64`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "EncodedOutcome", into = "EncodedOutcome")]
pub struct DeliveryOutcome {
    /// Copies that were acked.
    pub acked: u32,
    /// Copies whose recipient deregistered before acking.
    pub ended: u32,
    /// Copies that expired before they were acked.
    pub expired: u32,
    /// Copies that were dropped by [`Overflow::DropOldest`].
    pub dropped: u32,
}

impl DeliveryOutcome {
    /// Whether every copy was acked.
    pub fn is_delivered(self) -> bool {
        self.ended == 0 && self.expired == 0 && self.dropped == 0
    }
}

#[derive(Serialize, Deserialize)]
struct EncodedOutcome {
    acked: u32,
    ended: u32,
    expired_and_dropped: u64,
}

impl From<DeliveryOutcome> for EncodedOutcome {
    fn from(outcome: DeliveryOutcome) -> Self {
        let DeliveryOutcome { acked, ended, expired, dropped } = outcome;
        Self { acked, ended, expired_and_dropped: u64::from(dropped) << 32 | u64::from(expired) }
    }
}

impl From<EncodedOutcome> for DeliveryOutcome {
    fn from(fields: EncodedOutcome) -> Self {
        let EncodedOutcome { acked, ended, expired_and_dropped: both } = fields;
        Self { acked, ended, expired: both as u32, dropped: (both >> 32) as u32 }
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
    fn options_and_outcomes_encode_compatibly() {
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
        ] {
            assert_eq!(postcard::from_bytes::<SendOptions>(&bytes(options)), Ok(options));
        }
        for bad in [&[16u8, 0][..], &[8, 0], &[4, 0], &[2, 0, 0], &[2, 0], &[0]] {
            assert!(postcard::from_bytes::<SendOptions>(bad).is_err(), "{bad:?}");
        }
        let outcome = DeliveryOutcome { acked: 1, ended: 2, expired: 300, dropped: 0 };
        let bytes = postcard::to_allocvec(&outcome).expect("it encodes");
        assert_eq!(bytes, postcard::to_allocvec(&(1u32, 2u32, 300u32)).expect("it encodes"));
        let outcome = DeliveryOutcome { dropped: u32::MAX, expired: u32::MAX, ..outcome };
        let bytes = postcard::to_allocvec(&outcome).expect("it encodes");
        assert_eq!(postcard::from_bytes::<DeliveryOutcome>(&bytes), Ok(outcome));
    }
}
