//! Names, ids, offsets, sequences, send outcomes and error codes.

use std::borrow::Borrow;
use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize};

use super::messaging::sharing::{Unreached, WhenFull};
use super::queue::LeaseStatus;
use super::security::auth::AuthFailure;
use super::time::Timestamp;
use super::wire::version::{FeatureLevel, VersionRange};
use crate::limits;
use crate::limits::usage::ShareExceeded;
use crate::messaging::topic;

/// The name of a client, queue, topic or server: UTF-8 without control characters. Cheap to clone.
///
/// Names are compared byte by byte, without case folding or Unicode normalization. A topic or filter has up to 4 KiB, and
/// any other name 1 to 255 bytes. See [`NameKind`] for further rules. Decoding accepts a name of any kind, so
/// [check](Self::check) a decoded one before creating anything under it.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub struct Name(Arc<str>);

/// What a name stands for, which decides its rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NameKind {
    /// A client, a queue or a cursor: any [`Name`].
    Client,
    /// A server: 1 to 64 characters from `A-Za-z0-9._-`, so that it is safe in paths, metric labels and commands.
    Server,
    /// A topic. See [`topic::is_topic`].
    Topic,
    /// A topic filter. See [`topic::is_filter`].
    Filter,
}

impl NameKind {
    /// Validates `text` without allocating a name.
    ///
    /// # Errors
    /// [`BadName`] if `text` breaks the rules of this kind.
    pub fn check(self, text: &str) -> Result<(), BadName> {
        let is_plain = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'_' | b'-');
        let is_valid = match self {
            Self::Client => Name::is_valid(text),
            Self::Server => (1..=limits::SERVER_NAME_BYTES_MAX).contains(&text.len()) && text.bytes().all(is_plain),
            Self::Topic => topic::is_topic(text),
            Self::Filter => topic::is_filter(text),
        };
        if is_valid { Ok(()) } else { Err(BadName::new(self, text)) }
    }

    /// Validates `text` and converts it to a name.
    ///
    /// # Errors
    /// As for [`Self::check`].
    pub fn parse(self, text: &str) -> Result<Name, BadName> {
        self.check(text).map(|()| Name(text.into()))
    }

    /// Like [`Self::parse`], but the name shares the memory of `text`.
    ///
    /// # Errors
    /// As for [`Self::check`].
    pub fn share(self, text: &Arc<str>) -> Result<Name, BadName> {
        self.check(text).map(|()| Name(text.clone()))
    }
}

/// A string that is not a valid name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BadName {
    /// The rejected string, truncated to 80 characters.
    pub given: String,
    /// The size of the whole string, in bytes.
    pub bytes: usize,
    /// The length of the whole string, in characters.
    pub characters: usize,
    /// What the string was meant to name.
    pub kind: NameKind,
}

impl BadName {
    pub(crate) fn new(kind: NameKind, text: &str) -> Self {
        Self { given: text.chars().take(80).collect(), bytes: text.len(), characters: text.chars().count(), kind }
    }
}

impl fmt::Display for BadName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const TEXT: &str = "bytes of UTF-8 without control characters";
        let given = &self.given;
        match self.kind {
            NameKind::Client => write!(f, "invalid name {given:?}: use 1 to 255 {TEXT}"),
            NameKind::Server => write!(f, "invalid name {given:?}: use 1 to 64 of the characters A-Z a-z 0-9 . _ -"),
            NameKind::Topic => write!(
                f,
                "invalid topic name {given:?}: use 1 to 4096 {TEXT}, in up to 128 levels separated by dots; write * as \
                 %2A and > as %3E"
            ),
            NameKind::Filter => write!(
                f,
                "invalid topic filter {given:?}: use 1 to 4096 {TEXT}, in which * is a whole level and > the whole \
                 last level, such as orders.*.eu or orders.>"
            ),
        }
    }
}

impl std::error::Error for BadName {}

impl Name {
    /// Validates a client's name.
    ///
    /// # Errors
    /// [`BadName`] if `text` is empty, too long or contains a control character.
    pub fn new(text: &str) -> Result<Self, BadName> {
        NameKind::Client.parse(text)
    }

    /// Validates a server's name.
    ///
    /// # Errors
    /// [`BadName`] unless `text` has 1 to 64 characters from `A-Za-z0-9._-`.
    pub fn server(text: &str) -> Result<Self, BadName> {
        NameKind::Server.parse(text)
    }

    /// Validates a topic's name, in the [native spelling](topic).
    ///
    /// # Errors
    /// [`BadName`] if `text` is not a name, contains a wildcard or has too many levels.
    pub fn topic(text: &str) -> Result<Self, BadName> {
        NameKind::Topic.parse(text)
    }

    /// Validates a topic filter, in the [native spelling](topic).
    ///
    /// # Errors
    /// [`BadName`] if `text` is too long, or has a control character or a misplaced wildcard.
    pub fn filter(text: &str) -> Result<Self, BadName> {
        NameKind::Filter.parse(text)
    }

    /// Accepts a name of any [kind](NameKind).
    ///
    /// # Errors
    /// [`BadName`] if `text` is neither a client's name nor a topic filter.
    pub fn of_any_kind(text: &str) -> Result<Self, BadName> {
        if text.len() > limits::NAME_BYTES_MAX { Self::filter(text) } else { Self::new(text) }
    }

    /// Validates a client's name without allocating.
    ///
    /// # Errors
    /// As for [`Self::new`].
    pub fn check(text: &str) -> Result<(), BadName> {
        NameKind::Client.check(text)
    }

    /// Whether `text` is a valid name for a client.
    pub fn is_valid(text: &str) -> bool {
        (1..=limits::NAME_BYTES_MAX).contains(&text.len()) && is_printable(text)
    }

    /// The name as a string slice.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// Whether `text` has no control characters.
pub(crate) fn is_printable(text: &str) -> bool {
    // Names are checked per message. Without an early exit, the test for printable ASCII is vectorized.
    text.bytes().fold(true, |all, byte| all & matches!(byte, b' '..=b'~')) || !text.chars().any(char::is_control)
}

impl Deref for Name {
    type Target = str;
    fn deref(&self) -> &str {
        &self.0
    }
}

impl Borrow<str> for Name {
    fn borrow(&self) -> &str {
        &self.0
    }
}

#[cfg(feature = "openapi")]
impl utoipa::PartialSchema for Name {
    fn schema() -> utoipa::openapi::RefOr<utoipa::openapi::Schema> {
        String::schema()
    }
}

#[cfg(feature = "openapi")]
impl utoipa::ToSchema for Name {}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

impl fmt::Debug for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&*self.0, f)
    }
}

impl std::str::FromStr for Name {
    type Err = BadName;
    fn from_str(text: &str) -> Result<Self, BadName> {
        Self::new(text)
    }
}

impl<'de> Deserialize<'de> for Name {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = <&str>::deserialize(deserializer)?;
        Self::of_any_kind(text).map_err(crate::release::invalid)
    }
}

macro_rules! u64_newtype {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        pub struct $name(pub u64);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

u64_newtype! {
    /// The id of a registration, producer, message, topic or replica. It combines the log index (48 bits) and the
    /// ordinal (16 bits) of the creating command, so it is never reused. Registration and producer ids also include
    /// the cluster's [`IdBase`].
    ///
    /// An id is unique within its shard, and does not contain the shard's id: see [`Scope`].
    Id
}
u64_newtype! {
    /// A message's offset in an inbox, a queue or a retained topic. Starts at 1 and is never reused there; 0 means before
    /// the first message.
    Offset
}
u64_newtype! {
    /// A send's sequence number within its producer. Starts at 1.
    Sequence
}
u64_newtype! {
    /// Numbers the leases of one queue consumer, starting at 1. A message gets a new tag with every delivery.
    Tag
}
u64_newtype! {
    /// Counts consumer attachments to an inbox; 0 means that there has been none.
    Epoch
}
u64_newtype! {
    /// Elapsed time: milliseconds since the cluster's first entry, including outages. It never decreases.
    Time
}

impl Id {
    /// The id for the command at `ordinal` in the log entry at `index`.
    pub fn at(index: u64, ordinal: u16) -> Self {
        debug_assert!(index < 1 << 48);
        Self(index << 16 | u64::from(ordinal))
    }

    /// The index of the log entry that created this id. Strip the [`IdBase`] from a registration or producer id first.
    pub fn index(self) -> u64 {
        self.0 >> 16
    }

    /// The position of the creating command within its log entry.
    pub fn ordinal(self) -> u16 {
        self.0 as u16
    }
}

/// A random 48-bit number that a cluster adds to its registration ids, producer ids and presence cursors.
///
/// Every offset, epoch, sequence and receipt index that a client sends comes with one of those ids. A restored or
/// rebuilt cluster has a different base, so it rejects them all instead of applying them to other messages.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdBase(pub u64);

impl IdBase {
    /// Converts the id of a command to the id of the registration or producer that it creates.
    pub fn apply(self, id: Id) -> Id {
        Id(id.0.wrapping_add(self.0))
    }

    /// The inverse of [`Self::apply`].
    pub fn strip(self, id: Id) -> Id {
        Id(id.0.wrapping_sub(self.0))
    }
}

/// The [`Id`] of a registration.
pub type RegistrationId = Id;
/// The [`Id`] of a producer.
pub type ProducerId = Id;
/// The [`Id`] of a queue consumer.
pub type ConsumerId = Id;
/// The [`Id`] of a message.
pub type MessageId = Id;
/// The Raft id of one server's disk. Initial members get 1, 2, 3 and so on; later ones get an [`Id`], which is always
/// larger.
pub type ReplicaId = u64;
/// A random id chosen by the requester, used to deduplicate retries.
pub type RequestId = u128;
/// A random id generated when the cluster is bootstrapped.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ClusterId(pub u128);

impl ClusterId {
    /// The base of this cluster's ids. It is small enough to keep them below 2^53, and thus exact in JavaScript.
    pub fn id_base(self) -> IdBase {
        IdBase(self.0 as u64 & ((1 << 48) - 1))
    }
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl fmt::Debug for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

/// Identifies a shard, which is one Raft group.
pub type ShardId = u16;

/// Identifies a namespace: a tenant's own names, users and quotas. It is unique in the cluster and never reused.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NamespaceId(pub u32);

impl NamespaceId {
    /// The id of the [default namespace](crate::security::auth::DEFAULT_NAMESPACE).
    pub const DEFAULT: Self = Self(0);
}

/// Where the names and ids in a command are resolved.
///
/// A session belongs to one namespace, and a namespace to one shard. So the server supplies the scope, clients never
/// send it, and an [`Id`] needs no bits for it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scope {
    /// The shard, within which ids are unique.
    pub shard: ShardId,
    /// The namespace, within which names are unique.
    pub namespace: NamespaceId,
}

impl Scope {
    /// The default namespace, in the only shard that this version supports.
    pub const DEFAULT: Self = Self { shard: 0, namespace: NamespaceId::DEFAULT };
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "namespace {} in shard {}", self.namespace.0, self.shard)
    }
}

/// A server's name and network address.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ServerAddress {
    /// The server's name.
    pub name: Name,
    /// `host:port`.
    pub address: String,
}

/// Limits that are part of the replicated state, because every server must enforce them identically.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Quotas {
    /// Like `inbox_bytes`, as a number of messages. No limit is `u64::MAX`, which is null in JSON.
    #[serde(with = "crate::json::limit")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u64>))]
    pub inbox_messages: u64,
    /// Maximum size in bytes of an inbox, a queue or a retained topic that has no limit of its own. Each message counts
    /// 256 bytes more than its content.
    pub inbox_bytes: u64,
    /// Maximum number of open producers per client.
    pub producers_per_client: u32,
    /// Maximum number of sends per producer whose publish ack is unconfirmed.
    pub producer_max_in_flight: u32,
    /// Maximum number of registered clients.
    pub clients: u64,
    /// Time after which an idle producer is closed, in milliseconds.
    pub producer_idle_ms: u64,
    /// Time for which an idempotency key deduplicates, in milliseconds.
    pub idempotency_window_ms: u64,
    /// Maximum number of bytes that all namespaces together may store, if there is one.
    pub storage_bytes: Option<u64>,
    /// Maximum size in bytes up to which publishes are stored for one MQTT session that is offline. A shared subscription
    /// whose members are all offline counts as one session. No limit is `u64::MAX`, which is null in JSON.
    #[serde(with = "crate::json::limit")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u64>))]
    pub offline_session_bytes: u64,
    /// The same for all offline sessions together, with the messages that are held for suspended routes. Each gets a share of it.
    pub offline_bytes: u64,
    /// What a publish at QoS 1 or 2 does if an offline session has reached one of its limits.
    pub offline_when_full: WhenFull,
    /// Whether messages are stored for an offline session that would receive them at QoS 0.
    pub offline_qos0: bool,
}

/// The part of the cluster's quotas that limits an inbox.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct InboxQuota {
    /// Maximum size in bytes of the pending messages of an inbox that has no limit of its own. At least 1. Each message
    /// counts 256 bytes more than its content.
    pub max_bytes: u64,
    /// Maximum number of pending messages per inbox, if there is one. At least 1.
    pub max_messages: Option<u64>,
}

impl Quotas {
    /// The limits that apply to inboxes.
    pub fn inbox(&self) -> InboxQuota {
        let max_messages = Some(self.inbox_messages).filter(|count| *count < u64::MAX);
        InboxQuota { max_bytes: self.inbox_bytes, max_messages }
    }
}

impl Default for Quotas {
    fn default() -> Self {
        Self {
            inbox_messages: limits::INBOX_MESSAGES_DEFAULT,
            inbox_bytes: limits::INBOX_BYTES_DEFAULT,
            producers_per_client: limits::PRODUCERS_PER_CLIENT_DEFAULT,
            producer_max_in_flight: limits::PRODUCER_IN_FLIGHT_DEFAULT,
            clients: limits::CLIENTS_DEFAULT,
            producer_idle_ms: limits::PRODUCER_IDLE_MS_DEFAULT,
            idempotency_window_ms: limits::IDEMPOTENCY_WINDOW_MS_DEFAULT,
            storage_bytes: None,
            offline_session_bytes: limits::OFFLINE_SESSION_BYTES_DEFAULT,
            offline_bytes: limits::OFFLINE_BYTES_DEFAULT,
            offline_when_full: WhenFull::Skip,
            offline_qos0: false,
        }
    }
}

/// The final outcome of a send. Every outcome consumes the sequence, and a resend returns the same outcome.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SendOutcome {
    /// The message is durable on a majority, at this offset of the inbox or queue.
    Accepted(Offset),
    /// The message was rejected and not stored.
    Rejected(SendRejection),
    /// The message is durable on a majority and was fanned out. For a publish, `inboxes + full` subscribers matched. For
    /// an ack-and-send, these are the sums over its results.
    Reached {
        /// Number of inboxes and queues that received the message.
        inboxes: u32,
        /// Number of inboxes and queues that were skipped because they were full.
        full: u32,
    },
    /// The message is durable on a majority and is due to enter the inboxes at this instant. Named recipients have
    /// capacity reserved for it.
    Scheduled(Timestamp),
    /// Like [`Self::Reached`], for a publish to a retained topic.
    Retained {
        /// The message's offset in the topic's own log, or else in the oldest retained family that it belongs to.
        offset: Offset,
        /// Number of inboxes and queues that received the message.
        inboxes: u32,
        /// Number of inboxes and queues that were skipped because they were full.
        full: u32,
    },
    /// Nothing was stored, because this job has the same unique key. It is also [`SendAck::message`].
    Merged(MessageId),
    /// The debounced job is durable on a majority, and has replaced this one.
    Replaced(MessageId),
    /// The job is durable on a majority, and enters its queue once its dependencies allow. It has capacity reserved there.
    Waiting,
}

/// The answer to a send that has consumed its sequence. A resend gets the same answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SendAck {
    /// What became of the message.
    pub outcome: SendOutcome,
    /// The message's id, which is also its [job id](crate::job); 0 if it was rejected. The results of an ack-and-send have
    /// consecutive ids from this one on.
    pub message: MessageId,
    /// Whether an earlier send had the same idempotency key. Nothing was stored, and the other fields are that send's.
    pub duplicate: bool,
}

impl SendAck {
    /// The answer to the first send of a message.
    pub fn new(outcome: SendOutcome, message: MessageId) -> Self {
        let message = match outcome {
            SendOutcome::Rejected(_) => Id(0),
            SendOutcome::Merged(job) => job,
            _ => message,
        };
        Self { outcome, message, duplicate: false }
    }
}

impl From<SendRejection> for SendAck {
    fn from(rejection: SendRejection) -> Self {
        Self::new(SendOutcome::Rejected(rejection), Id(0))
    }
}

/// Why a send was permanently rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum SendRejection {
    /// The recipient was not registered when the send was applied.
    #[error("no client of that name is registered")]
    NoSuchClient,
    /// The recipient's inbox has reached its message or byte quota.
    #[error("the recipient's inbox is full: consume its messages, or raise its limit with `restante inbox set`")]
    InboxFull,
    /// At least one of several recipients could not receive the message, so none did.
    #[error("sent to none of the recipients: {0}")]
    Recipients(Unreached),
    /// A mandatory publish matched no subscription, and the topic is not retained.
    #[error(
        "no subscription matches the topic, and it is not retained; subscribe first, or publish without `mandatory`"
    )]
    NoSubscribers,
    /// The fan-out exceeds the limit, or matching the bindings takes more work than that fan-out would.
    #[error("the message would exceed the fan-out limit of {limit} inboxes, or its bindings are too costly to match")]
    TooManyInboxes {
        /// A lower bound on the number of matching inboxes.
        inboxes: u32,
        /// The fan-out limit.
        limit: u32,
    },
    /// The sender's own inbox has no capacity for the requested delivery receipt.
    #[error(
        "the sender's inbox has no capacity for the delivery receipt; consume from it, or send without a \
         receipt"
    )]
    NoCapacityForReceipt,
    /// The sender has too many delayed publishes and broadcasts.
    #[error(
        "the sender has reached its limit of {limit} delayed publishes; cancel some with `restante delayed cancel`"
    )]
    TooManyScheduled {
        /// The limit per sender.
        limit: u32,
    },
    /// The queue did not exist when the send was applied.
    #[error("the queue does not exist; create it with `restante queue create`")]
    NoSuchQueue,
    /// The queue has reached its message or byte limit.
    #[error(
        "the queue is full: consume its messages, or raise its limits with `restante queue set`. Dead letters beyond their own limit \
         count too: remove them with `restante queue redrive`, or purge the dead-letter queue"
    )]
    QueueFull,
    /// A subscriber that has chosen [`crate::messaging::sharing::WhenFull::Reject`] is full, or the topic is retained and has
    /// reached the cluster's quota. No subscriber got the message.
    #[error(
        "a subscriber of the topic is full and rejects publishes, or the topic's history has reached the cluster's quota; \
         `restante status` names it. Consume the subscriber's messages, or raise the limit"
    )]
    SubscriberFull,
    /// The idempotency key belongs to a different message.
    #[error("the idempotency key was already used for a different message; use a new key")]
    KeyReused,
    /// The sender's idempotency keys have reached the storage quota.
    #[error(
        "the sender has reached its limit of {limit} idempotency keys; shorten the idempotency window or raise the \
         quota of bytes per inbox"
    )]
    TooManyKeys {
        /// The limit per sender.
        limit: u64,
    },
    /// The delivery of an ack-and-send had already ended, so nothing was sent. [`LeaseStatus::Acked`] is what a retry
    /// through another producer finds.
    #[error("nothing was sent: {0}")]
    DeliveryEnded(LeaseStatus),
    /// The user lacks a permission, which a preceding [`crate::wire::client::Reply::SendDenied`] names.
    #[error("the user lacks a permission for this send; check with `restante auth can-i`")]
    PermissionDenied,
    /// The namespace has reached its storage quota.
    #[error(
        "the namespace has reached its storage quota of {limit} bytes; free some with `restante usage`, or raise it with \
         `restante namespace set`"
    )]
    StorageQuota {
        /// The quota, in bytes.
        limit: u64,
    },
    /// The message would be the last value of one topic too many.
    #[error("the cluster has reached its limit of {limit} topics with a retained message; clear some")]
    TooManyLastValues {
        /// The limit.
        limit: u64,
    },
    /// The cluster, the namespace or a user has too little left of a shared limit.
    #[error(transparent)]
    ShareExceeded(#[from] ShareExceeded),
    /// The payload exceeds the limit of the server that received it.
    #[error(transparent)]
    PayloadTooLarge(PayloadTooLarge),
    /// The new job cannot depend on, be awaited by or replace another.
    #[error("job {job} {problem}")]
    Relation {
        /// The other job.
        job: MessageId,
        /// What is wrong.
        problem: crate::job::dependencies::BadRelation,
    },
    /// The exchange did not exist when the send was applied.
    #[error("the exchange does not exist; create it with `restante exchange declare`")]
    NoSuchExchange,
    /// Only other exchanges may pass messages to the exchange.
    #[error("the exchange is internal; publish to an exchange that is bound to it")]
    InternalExchange,
    /// The queue has reached its declared length limit, and rejects publishes. Only the producer of a connection gets this.
    #[error("the queue has reached its x-max-length or x-max-length-bytes; consume its messages")]
    LengthLimit,
    /// The message would not fit a queue even if that were empty. Only the producer of a connection or of a bridge gets this.
    #[error("the message is larger than a queue's byte limit; send less, or raise the limit with `restante queue set`")]
    LargerThanQueue,
    /// The sender is a bridge's end, and the producer does not hold its [position](crate::bridge::Position).
    #[error(
        "an earlier send was rejected, or another producer has taken the bridge's position; read the position again"
    )]
    PositionMismatch,
}

/// A payload that exceeds a server's limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("the payload exceeds the limit of {limit} bytes; send less, or raise `restante serve --max-payload`")]
pub struct PayloadTooLarge {
    /// The limit, in bytes. It also applies to the results of an ack-and-send together.
    pub limit: u32,
}

/// Why a request or a connection was rejected. Sends use [`SendRejection`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ErrorCode {
    /// The name was registered by a different request.
    #[error("the name is already registered (registration {registration})")]
    AlreadyRegistered {
        /// The registration that holds the name.
        registration: RegistrationId,
    },
    /// No client of that name is registered.
    #[error("no client of that name is registered; `register` it first")]
    NotRegistered,
    /// The given registration has ended.
    #[error(
        "the registration has ended: the name was deregistered, or the cluster was restored or rebuilt. Discard its \
         offsets and read from the start"
    )]
    RegistrationEnded,
    /// The cluster's client quota is reached.
    #[error("the cluster has reached its quota of {quota} clients")]
    TooManyClients {
        /// The current quota.
        quota: u64,
    },
    /// The client's producer quota is reached.
    #[error("the client has reached its quota of {quota} open producers; close some")]
    TooManyProducers {
        /// The current quota.
        quota: u32,
    },
    /// The given epoch is not the inbox's current epoch.
    #[error("epoch mismatch: the inbox is now at epoch {current}")]
    EpochMismatch {
        /// The current epoch.
        current: Epoch,
    },
    /// The server is shutting down. Use another one.
    #[error("this server is stopping; use another one")]
    Stopping,
    /// The server has no recent contact with a leader, so its state may be stale.
    #[error("this server has no recent contact with a leader; use another one")]
    NoLeader,
    /// The server has no disk space for new messages. Reads still work.
    #[error(
        "the disk is full: sends and new objects are rejected until messages are consumed or space is added; accepted messages are safe"
    )]
    DiskFull,
    /// The server's connection limit is reached.
    #[error("the server has reached its limit of {limit} connections")]
    TooManyConnections {
        /// The current limit.
        limit: u64,
    },
    /// The client and the server have no protocol version in common.
    #[error(
        "the server supports protocol version {supported} and the client {requested}; {}",
        crate::wire::version::client_upgrade_step(*.supported, *.requested)
    )]
    Version {
        /// The server's versions.
        supported: VersionRange,
        /// The client's versions.
        requested: VersionRange,
    },
    /// The client expects a different cluster.
    #[error("this server belongs to cluster {actual}, not to {expected}; check the addresses")]
    WrongCluster {
        /// The cluster the server belongs to.
        actual: ClusterId,
        /// The cluster that was expected.
        expected: ClusterId,
        /// The cluster from whose backup `actual` was restored, if the server knows of one. Boxed to keep errors small.
        #[serde(default, with = "crate::release::v0_4")]
        restored_from: Option<Box<ClusterId>>,
    },
    /// A frame was malformed, unexpected or too large.
    #[error("malformed frame: {0}")]
    Malformed(String),
    /// The cluster has no server of that name.
    #[error("no server of that name belongs to the cluster")]
    NoSuchServer,
    /// The server is already a member with a different address.
    #[error("the server is already a member at {address}; remove it first to change its address")]
    AddressMismatch {
        /// The server's current address.
        address: String,
    },
    /// Another server uses that address.
    #[error("the address is already used by server {server}")]
    AddressTaken {
        /// The server that uses the address.
        server: Name,
    },
    /// The cluster's server limit is reached.
    #[error("the cluster has reached its limit of {limit} servers")]
    TooManyServers {
        /// The limit.
        limit: u64,
    },
    /// The last server that has joined the cluster cannot be removed.
    #[error("cannot remove the last server of the cluster; add another one and start it first")]
    LastServer,
    /// Too few of the remaining servers are reachable to form a quorum.
    #[error(
        "only {reachable} of the {voters} remaining servers are reachable, so the cluster could lose \
             its quorum; bring the others back first, or force the removal"
    )]
    WouldLoseQuorum {
        /// Number of voters that would remain.
        voters: u64,
        /// Number of those voters that the leader can reach.
        reachable: u64,
    },
    /// The server cannot take over leadership now.
    #[error("that server cannot lead now: {0}")]
    CannotLead(crate::monitoring::impairment::Impairment),
    /// The disk was replaced by a newer one, or its server was removed.
    #[error("this disk was replaced or its server was removed: it no longer belongs to a cluster member")]
    DiskRetired,
    /// A copy of the attach request arrived through another server, which now owns the consumer.
    #[error("the inbox was attached through another server; attach again")]
    AttachedElsewhere,
    /// The server's limit on concurrent backups is reached.
    #[error("this server has reached its limit of {limit} concurrent backups; retry later or on another server")]
    TooManyBackups {
        /// The current limit.
        limit: u64,
    },
    /// The server aborted the backup.
    #[error("the backup was aborted: {reason}; start a new one")]
    BackupAborted {
        /// Why the backup was aborted.
        reason: String,
    },
    /// The client is not assigned to the expected server.
    #[error("the client is now assigned to server {server}")]
    ServerMismatch {
        /// The currently assigned server.
        server: Name,
    },
    /// A session is consuming the inbox. A sessionless client must attach before it can ack.
    #[error("a session is consuming the inbox; attach to it first")]
    AttachedBySession,
    /// The server in question is up.
    #[error("that server is up")]
    ServerIsUp,
    /// The server is drained and serves no clients.
    #[error("this server is drained; use another one")]
    Drained,
    /// No other server could take over from the one being drained or removed.
    #[error(
        "no other server could take over: {drained} of the {others} others are drained, and {ready} \
             of the rest are reachable and up to date; start or undrain one first"
    )]
    NoOtherServer {
        /// Number of other servers.
        others: u64,
        /// Number of those that are drained.
        drained: u64,
        /// Number of the undrained ones that are reachable and up to date.
        ready: u64,
    },
    /// The target of a leadership transfer is drained.
    #[error("that server is drained and cannot lead; undrain it first")]
    DrainedCannotLead,
    /// The topic does not exist.
    #[error("the topic does not exist; create it, subscribe to it or set its retention first")]
    NoSuchTopic,
    /// The topic was created by a different request.
    #[error("the topic already exists")]
    TopicExists,
    /// The cluster's topic limit is reached.
    #[error("the cluster has reached its limit of {limit} topics")]
    TooManyTopics {
        /// The limit.
        limit: u64,
    },
    /// The topic's subscriber limit is reached.
    #[error("the topic has reached its limit of {limit} subscribers")]
    TopicFull {
        /// The limit.
        limit: u64,
    },
    /// The client's subscription limit is reached.
    #[error("the client has reached its limit of {limit} subscriptions; remove some")]
    TooManySubscriptions {
        /// The limit.
        limit: u64,
    },
    /// A log entry has used up its budget of work, or the server has no capacity for a read. Nothing was done.
    #[error("the cluster has too much work in progress, and nothing was done; retry")]
    Busy,
    /// The requester's or the cluster's limit of reply inboxes is reached.
    #[error("the limit of {limit} open requesters and waiting requests is reached; close some, or retry later")]
    TooManyRequesters {
        /// The limit that was reached.
        limit: u64,
    },
    /// The name is that of the anonymous sender, or has the form of the name of a reply inbox or of a bridge's end.
    #[error(
        "`anonymous`, names that start with $bridge/ and names that end in .replies- and 16 hexadecimal digits are reserved; choose \
         another name"
    )]
    ReservedName,
    /// The command needs a higher feature level than the cluster has.
    #[error(
        "the request needs feature level {required}, but the cluster is at {current}; upgrade and start every \
         member, without --max-feature-level. `restante status` shows which ones hold the level back"
    )]
    FeatureLevel {
        /// The level that the command needs.
        required: FeatureLevel,
        /// The cluster's level.
        current: FeatureLevel,
    },
    /// The queue does not exist.
    #[error("the queue does not exist; create it with `restante queue create`")]
    NoSuchQueue,
    /// The queue has never had a job with this id.
    #[error("the queue has no job {id}; use the id from the publish ack, with the queue that the job was sent to")]
    NoSuchJob {
        /// The id that was given.
        id: MessageId,
    },
    /// The cluster's queue limit is reached.
    #[error("the cluster has reached its limit of {limit} queues; delete some")]
    TooManyQueues {
        /// The limit.
        limit: u64,
    },
    /// A setting or an argument is out of range.
    #[error("{0}")]
    InvalidSetting(String),
    /// The chosen dead-letter queue does not exist.
    #[error(
        "the dead-letter queue {queue} does not exist; create it first, or leave the setting out to get a default one"
    )]
    NoSuchDeadLetterQueue {
        /// The missing queue.
        queue: Name,
    },
    /// Dead-lettered messages would come back to the queue that they left.
    #[error("dead-lettered messages would return to this queue from {through}; choose another dead-letter queue")]
    DeadLetterCycle {
        /// The queue that would dead-letter into this one.
        through: Name,
    },
    /// The cluster's limit of queue consumers is reached.
    #[error("the cluster has reached its limit of {limit} queue consumers; close some, or ack received messages")]
    TooManyConsumers {
        /// The limit.
        limit: u64,
    },
    /// The queue consumer has ended, and its leases with it.
    #[error("the consumer was closed or stayed disconnected beyond the grace period; start a new one")]
    ConsumerEnded,
    /// There is no such message.
    #[error("there is no such message: it was already acked, moved or removed, or never existed")]
    NoSuchMessage,
    /// The message is leased, so only its consumer can remove it.
    #[error("the message is leased to a consumer; pause the queue and wait for the lease to end")]
    MessageLeased,
    /// The topic has no retention.
    #[error("the topic is not retained; set its retention, or that of its family, with `restante topic retain`")]
    NotRetained,
    /// The offsets belong to another log than the one that now has this name.
    #[error(
        "the offset belongs to a queue or topic that was deleted, or to a cluster from before a restore; discard it and \
         choose a new start"
    )]
    LogReplaced,
    /// The offset has not been assigned yet.
    #[error("the offset is beyond the end of the topic, whose last offset is {end}")]
    OffsetOutOfRange {
        /// The last assigned offset.
        end: Offset,
    },
    /// The cursor does not exist.
    #[error("the cursor does not exist; consume with its name to create it")]
    NoSuchCursor,
    /// Another consumer has opened the cursor.
    #[error("another consumer has opened the cursor; use one consumer per cursor, or a queue to share the work")]
    CursorTaken,
    /// The cursor was moved since it was opened.
    #[error("the cursor was moved; open it again")]
    CursorMoved,
    /// The cluster's cursor limit is reached.
    #[error("the cluster has reached its limit of {limit} cursors; delete some")]
    TooManyCursors {
        /// The limit.
        limit: u64,
    },
    /// The client is not authenticated, or no longer is.
    #[error("authentication failed: {0}")]
    Unauthenticated(AuthFailure),
    /// The user lacks a permission. The request had no effect.
    #[error("{}", describe_denial(.user, .permission))]
    PermissionDenied {
        /// The user's name.
        user: String,
        /// The missing permission.
        permission: String,
    },
    /// The user has lost a permission, so the server closes the connection. A new one gets the remaining permissions.
    #[error("the user's permissions have changed; reconnect")]
    PermissionsChanged,
    /// The cursor, MQTT session, reply inbox, schedule or bridge was made by another user.
    #[error(
        "that name belongs to another user; choose another one, or have an administrator find and delete it with \
         `restante usage`"
    )]
    NotOwner,
    /// The user, role, token or namespace does not exist.
    #[error("the {kind} {name} does not exist")]
    NotFound {
        /// What was looked for.
        kind: AccessKind,
        /// Its name or id.
        name: String,
    },
    /// The user, role, token or namespace exists already.
    #[error("the {kind} {name} already exists")]
    AlreadyExists {
        /// What was to be created.
        kind: AccessKind,
        /// Its name or id.
        name: String,
    },
    /// The role or namespace cannot be changed or deleted.
    #[error("the {kind} cannot be changed or deleted: {reason}")]
    InUse {
        /// What was to be changed or deleted.
        kind: AccessKind,
        /// Why not, and what to do.
        reason: String,
    },
    /// The limit of users, roles, tokens or namespaces is reached.
    #[error("the limit of {limit} {kind}s is reached; delete some")]
    TooMany {
        /// What was to be created.
        kind: AccessKind,
        /// The limit.
        limit: u64,
    },
    /// The namespace has reached one of its quotas, which is given here.
    #[error("the namespace has reached its quota of {0}; use less, or raise it with `restante namespace set`")]
    QuotaExceeded(ExceededQuota),
    /// The connection is not encrypted, but the server accepts only TLS.
    #[error("this server requires TLS; connect with its CA certificate, for example through `restante context`")]
    TlsRequired,
    /// Stands for an error code of a newer server, which the client cannot decode. Servers never send it.
    #[error("the server returned error code {code}, which this client does not know; upgrade the client")]
    Unrecognized {
        /// The code's index on the wire.
        code: u32,
    },
    /// The cluster, the namespace or a user has too little left of a shared limit.
    #[error(transparent)]
    ShareExceeded(#[from] ShareExceeded),
    /// The payload exceeds the limit of the server that received it.
    #[error(transparent)]
    PayloadTooLarge(PayloadTooLarge),
    /// The client has no MQTT session.
    #[error("the client has no MQTT session; list them with `restante mqtt sessions`")]
    NoSuchSession,
    /// The topic has no last value.
    #[error("the topic has no retained MQTT message; list them with `restante mqtt retained list`")]
    NoLastValue,
    /// The job is in a state to which the operation does not apply.
    #[error("job {id} was not changed, because its state is {state}")]
    WrongJobState {
        /// The job's id.
        id: MessageId,
        /// Its state.
        state: crate::job::JobState,
    },
    /// The schedule does not exist, or the caller may not see it.
    #[error("the schedule {name} does not exist; list them with `restante schedule list`")]
    NoSuchSchedule {
        /// The name that was given.
        name: Name,
    },
    /// The message of a schedule was rejected.
    #[error("the schedule's message was not sent: {0}")]
    NotSent(SendRejection),
    /// The retained topic has no message with the key.
    #[error("the topic retains no message with that key")]
    NoSuchKey,
    /// Like [`Self::EpochMismatch`], for a new consumer to which an inbox pushes. Epochs restart with each registration, so
    /// the next attach must name both.
    #[error("epoch mismatch: the inbox of registration {registration} is now at epoch {current}")]
    StaleAttach {
        /// The inbox.
        registration: RegistrationId,
        /// Its current epoch.
        current: Epoch,
    },
    /// The request needs the keys of all of a topic's messages, and the servers keep none for those in the object store.
    #[error(
        "the topic's older messages are in the object store, where they cannot be found by key; read the topic \
         instead, or use a new topic with last-per-key, which stays on disk"
    )]
    Tiered,
    /// A read needs an object, and the object store does not answer. A retry may succeed.
    #[error("the messages are in the object store, which is unavailable: {reason}; try again")]
    ObjectStoreUnavailable {
        /// What failed.
        reason: String,
    },
    /// A read needs an object that is missing or damaged, or for which the server lacks the key or the credentials.
    #[error("the messages cannot be read from the object store: {reason}")]
    ObjectUnreadable {
        /// The cause, and what an operator can do.
        reason: String,
    },
    /// The release of an application is unknown, or belongs to another user.
    #[error("the release does not exist; list them with `restante release list`")]
    NoSuchRelease,
    /// The request breaks a rule of exchanges, bindings, declared queues or connections.
    #[error("{0}")]
    Routing(Box<crate::routing::RoutingError>),
    /// The bridge does not exist.
    #[error("the bridge does not exist; list them with `restante bridge list`")]
    NoSuchBridge,
}

/// The kinds of object that access control consists of.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum AccessKind {
    /// A user.
    #[error("user")]
    User,
    /// A role.
    #[error("role")]
    Role,
    /// A permission of a role.
    #[error("permission")]
    Permission,
    /// A token.
    #[error("token")]
    Token,
    /// A namespace.
    #[error("namespace")]
    Namespace,
}

/// The quota of a namespace that a request ran into.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ExceededQuota {
    /// See [`crate::security::access::NamespaceQuotas::storage_bytes`].
    #[error("{0} bytes of storage")]
    StorageBytes(u64),
    /// See [`crate::security::access::NamespaceQuotas::connections`].
    #[error("{0} connections per server")]
    Connections(u64),
    /// See [`crate::security::access::NamespaceQuotas::messages_per_second`].
    #[error("{0} messages per second and server")]
    MessagesPerSecond(u64),
}

/// The source of batches: one boot of one server. Its batches are numbered from 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Origin {
    /// The server's replica id.
    pub replica_id: ReplicaId,
    /// Identifies the boot. Increases with every restart.
    pub boot: u64,
}

/// The text of [`ErrorCode::PermissionDenied`].
fn describe_denial(user: &str, permission: &str) -> String {
    crate::messaging::mqtt_topic::reserved_denial(permission).unwrap_or_else(|| {
        let advice =
            crate::security::permission::denial_advice(permission, "`restante auth whoami`", "`restante role grant`");
        format!("user {user} lacks the permission `{permission}`; {advice}")
    })
}
