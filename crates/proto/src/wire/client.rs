//! Requests and replies between a client and a server. Commands are in [`crate::request::command`].
//!
//! A connection starts with [`crate::CLIENT_MAGIC`] and a [`Request::Hello`], which the server answers with
//! [`Reply::Welcome`] or [`Reply::Rejected`]. [`crate::release`] says how to add to these types. A new request starts with its
//! request id.
//!
//! A server sends a client only the fields and variants of its protocol version; see [`super::mismatch`]. The exception is an
//! error code, which a client that does not know it treats as a rejection; see [`Reply::decode`].

use serde::{Deserialize, Serialize};

use super::frame;
use super::version::{VersionRange, variant_name};
use crate::messaging::consumer::{Attached, ConsumerLink};
use crate::messaging::session::Copied;
use crate::messaging::sharing::{DeliveryOutcome, DeliveryReceipt};
use crate::monitoring::cluster::ClusterView;
pub use crate::monitoring::status::{
    DiskCondition, DiskStatus, MemoryStatus, QuarantineInfo, ServerInfo, Status, StatusDetail,
};
use crate::queue::{History, LeaseStatus, Tags};
use crate::request::operation::{MembershipChange, Outcome};
use crate::request::query::{Answer, Query};
use crate::security::auth::{Credentials, Secret};
use crate::time::Timestamp;
use crate::types::{
    ClusterId, ConsumerId, Epoch, ErrorCode, Id, MessageId, Name, Offset, ProducerId, RegistrationId, RequestId,
    SendAck, SendOutcome, Sequence, ServerAddress, Tag, Time,
};

/// Frame kind of a [`Request`]. Commands use [`crate::request::command::KIND`].
pub const REQUEST_KIND: u8 = 2;
/// Frame kind of a [`Reply`].
pub const REPLY_KIND: u8 = 3;

/// A request that the connected server handles itself instead of forwarding it to the log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// The handshake. Must be the first frame. Zeros may follow it in that frame, and servers ignore them.
    Hello {
        /// The protocol versions that the client supports.
        versions: VersionRange,
        /// The cluster that the client expects, if it knows one.
        cluster: Option<ClusterId>,
        /// Name and version of the client software, for the server's log.
        agent: String,
        /// The client's credentials. `None` if it has none, or relies on its certificate.
        credentials: Option<Credentials>,
        /// The namespace to act in, or `None` for that of the user.
        namespace: Option<Name>,
    },
    /// Keepalive, answered immediately with [`Reply::Pong`].
    Ping(u64),
    /// Asks for what the server itself knows about the cluster. Answered with [`Reply::Status`].
    Status {
        /// Identifies the request.
        request_id: RequestId,
        /// Which expensive details to include.
        detail: StatusDetail,
    },
    /// Closes the session gracefully.
    Goodbye,
    /// Changes the cluster's servers. Answered with [`Reply::Operated`] once the change has taken effect.
    ChangeMembership {
        /// Identifies the request.
        request_id: RequestId,
        /// The change.
        change: MembershipChange,
    },
    /// Transfers leadership. Answered with [`Reply::Operated`] once the target leads.
    TransferLeadership {
        /// Identifies the request.
        request_id: RequestId,
        /// The server that should lead.
        server: Name,
    },
    /// Starts a backup of everything accepted so far. Answered with [`Reply::BackupStarted`]. The backup is read with
    /// [`Request::ReadBackup`] on the same connection, and ends when the connection closes or starts another backup.
    Backup {
        /// Identifies both the request and the backup.
        request_id: RequestId,
    },
    /// Reads the next part of a backup. Answered with [`Reply::BackupPart`]. Only one read may be outstanding.
    ReadBackup {
        /// Identifies the request.
        request_id: RequestId,
        /// The id of the request that started the backup.
        backup: RequestId,
        /// Byte offset at which the previous part ended.
        offset: u64,
    },
    /// Forwards lingering acks immediately, because the client is waiting for them. Has no reply.
    Flush,
    /// Reads the state. Linearizable. Answered with [`Reply::Answer`].
    Query {
        /// Identifies the request.
        request_id: RequestId,
        /// The question.
        query: Query,
        /// How long a [`Query::Read`] or a [`Query::Presence`] waits for something to report, in milliseconds. Capped
        /// at [`crate::limits::READ_WAIT_MAX`].
        wait_ms: u32,
    },
    /// Sets or removes a user's password. Answered with [`Reply::Operated`].
    SetPassword {
        /// Identifies the request.
        request_id: RequestId,
        /// The user's name.
        user: Name,
        /// The password, of [`crate::limits::PASSWORD_BYTES_MIN`] to [`crate::limits::PASSWORD_BYTES_MAX`] bytes.
        password: Option<Secret>,
    },
    /// Stores an API token. The client generates it, so that a retry cannot create a second one. Answered with
    /// [`Outcome::TokenCreated`].
    CreateToken {
        /// Identifies the request.
        request_id: RequestId,
        /// The user that the token authenticates.
        user: Name,
        /// The token; see [`Secret::token`].
        token: Secret,
        /// A note on what the token is for, of at most [`crate::limits::DESCRIPTION_BYTES_MAX`] bytes.
        description: String,
        /// When it stops being accepted.
        expires_at: Option<Timestamp>,
    },
    /// Asks the server to gather the reports of all servers. Needs no leader. Answered with [`Reply::Cluster`].
    Cluster {
        /// Identifies the request.
        request_id: RequestId,
        /// Compare the digests of the servers' states at one log index, for which each reads its whole state.
        digest: bool,
    },
}

impl Request {
    /// The id that matches the request to its reply, if it has one.
    pub fn request_id(&self) -> Option<RequestId> {
        match *self {
            Self::Status { request_id, .. }
            | Self::ChangeMembership { request_id, .. }
            | Self::TransferLeadership { request_id, .. }
            | Self::Backup { request_id }
            | Self::ReadBackup { request_id, .. }
            | Self::Query { request_id, .. }
            | Self::SetPassword { request_id, .. }
            | Self::CreateToken { request_id, .. }
            | Self::Cluster { request_id, .. } => Some(request_id),
            Self::Hello { .. } | Self::Ping(_) | Self::Goodbye | Self::Flush => None,
        }
    }
}

/// Other clusters that a client may meet at the same addresses.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RelatedClusters {
    /// The cluster from whose backup this one was restored. A server that has joined later does not know it.
    pub restored_from: Option<ClusterId>,
    /// A running cluster that takes this single server for one of its members, as after a start without its data.
    pub claimed_by: Option<ClusterId>,
}

/// A frame from a server to a client.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// Reply to [`Request::Hello`].
    Welcome {
        /// The protocol versions that the server supports. Both sides use the highest that they have in common.
        versions: VersionRange,
        /// The cluster id, which the client expects on later connections. `None` before bootstrap, and from a server
        /// without leader contact, which cannot know whether a majority shares its id.
        cluster: Option<ClusterId>,
        /// The server's name.
        server: Name,
        /// All servers, in name order.
        servers: Vec<ServerAddress>,
        /// The other clusters that the client should know of.
        #[serde(default, with = "crate::release::v0_4")]
        related: Box<RelatedClusters>,
    },
    /// Reply to [`Request::Ping`].
    Pong(u64),
    /// Publish acks for the consecutive sequences `first`, `first + 1`, and so on.
    PublishAcks {
        /// The producer that sent the messages.
        producer: ProducerId,
        /// Sequence of the first outcome.
        first: Sequence,
        /// The outcomes, in sequence order.
        outcomes: Vec<OutcomeRun>,
    },
    /// A send was not applied and did not consume its sequence.
    SendFailed {
        /// The producer that sent the message.
        producer: ProducerId,
        /// The send's sequence.
        sequence: Sequence,
        /// Why the send failed.
        reason: SendFailure,
    },
    /// The consumer is attached. If its messages are pushed, all that it has not acked follow, including those that it
    /// received over an earlier connection.
    Attached {
        /// The request being answered.
        request_id: RequestId,
        /// The consumer.
        attached: Attached,
    },
    /// The consumer has detached.
    Detached {
        /// The request being answered.
        request_id: RequestId,
    },
    /// Delivers messages. Their contents follow this header, concatenated.
    Deliver {
        /// The inbox.
        registration: RegistrationId,
        /// The consumer's epoch.
        epoch: Epoch,
        /// The messages, in offset order.
        deliveries: Vec<DeliveryRun>,
    },
    /// Acks have become durable.
    Acked {
        /// The inbox.
        registration: RegistrationId,
        /// The consumer's epoch.
        epoch: Epoch,
        /// The ack floor: all offsets up to this one are acked.
        up_to: Offset,
    },
    /// The consumer is fenced, because a newer one attached or the registration ended.
    Fenced {
        /// The inbox.
        registration: RegistrationId,
        /// The fenced epoch.
        epoch: Epoch,
        /// The current epoch, or `None` if the registration ended.
        by: Option<Epoch>,
    },
    /// Reply to [`Request::Status`].
    Status {
        /// The request being answered.
        request_id: RequestId,
        /// The cluster as the server sees it.
        status: Box<Status>,
    },
    /// A request without a result succeeded.
    Done {
        /// The request being answered.
        request_id: RequestId,
    },
    /// Reply to [`Request::Backup`]: the backup can now be read.
    BackupStarted {
        /// The request being answered.
        request_id: RequestId,
    },
    /// Reply to [`Request::ReadBackup`]. The data follows this header. If there is none, the part is not ready and the
    /// client should retry.
    BackupPart {
        /// The request being answered.
        request_id: RequestId,
        /// Byte offset of this part within the backup.
        offset: u64,
        /// Whether this is the final part.
        last: bool,
    },
    /// A request or the connection was rejected. Its index never changes, because it tells a client of any other version
    /// about the mismatch.
    Rejected {
        /// The rejected request. `None` means the connection itself, which the server then closes.
        request_id: Option<RequestId>,
        /// The reason for the rejection.
        error_code: ErrorCode,
    },
    /// The client must reconnect to another server. This one sends no further replies.
    Redirect {
        /// Why this server cannot continue.
        reason: ErrorCode,
    },
    /// The list of servers has changed.
    Servers {
        /// All servers, in name order.
        servers: Vec<ServerAddress>,
    },
    /// A delivery receipt. The cluster stores a producer's receipts in order until the client collects them.
    DeliveryReceipt {
        /// The producer that sent the message.
        producer: ProducerId,
        /// Index among the producer's receipts, starting at 1.
        receipt_index: u64,
        /// The send's sequence.
        sequence: Sequence,
        /// What happened to the message's copies.
        outcome: DeliveryOutcome,
    },
    /// An unacked delivery expired, or was dropped or purged. It no longer counts against the prefetch, and the client
    /// should discard it unless the application already has it.
    Withdrawn {
        /// The inbox.
        registration: RegistrationId,
        /// The consumer's epoch.
        epoch: Epoch,
        /// The withdrawn message's offset.
        offset: Offset,
    },
    /// Reply to [`crate::request::command::Command::Operate`].
    Operated {
        /// The request being answered.
        request_id: RequestId,
        /// The operation's result.
        outcome: Outcome,
    },
    /// Reply to [`Request::Query`]. The contents of the messages follow this header, concatenated.
    Answer {
        /// The request being answered.
        request_id: RequestId,
        /// The answer.
        answer: Box<Answer>,
        /// The messages that belong to the answer, in order.
        messages: Vec<DeliveryRun>,
    },
    /// Delivers leased messages. Their contents follow this header, concatenated.
    Leased {
        /// The consumer.
        consumer: ConsumerId,
        /// The current duration of its leases, in milliseconds.
        lease_ms: u64,
        /// The messages in tag order, each run with the tag of its first message. Leases that have ended are left out.
        deliveries: Vec<(Tag, DeliveryRun)>,
        /// Whether the queue allows only one attempt. The consumer must then report each start in advance, and must not release a
        /// job that it has started.
        #[serde(default, with = "crate::release::v0_3")]
        starts_once: bool,
    },
    /// Reply to [`crate::request::command::Command::Settle`].
    Settled {
        /// The request being answered.
        request_id: RequestId,
        /// The current duration of the consumer's leases, in milliseconds; 0 if it has ended.
        lease_ms: u64,
        /// The status of every tag in the command, in order. See [`crate::queue::Settlement::leads_to`].
        statuses: Vec<(Tags, LeaseStatus)>,
    },
    /// Leases have ended without the consumer's word. The client should discard the messages that it has not started,
    /// and tell the handlers of the others.
    LeasesExpired {
        /// The consumer.
        consumer: ConsumerId,
        /// The leases.
        tags: Tags,
        /// Whether their jobs were cancelled. Otherwise they have reached their deadline.
        cancelled: bool,
    },
    /// This connection no longer serves the consumer, which was lost, has ended, or resumed elsewhere. The client finds
    /// out which by resuming it.
    ConsumerDetached(ConsumerLink),
    /// Explains the publish acks that will follow for some sends, if those say
    /// [`PermissionDenied`](crate::SendRejection::PermissionDenied). It is not an outcome itself: an earlier copy of a
    /// send may have been accepted.
    SendDenied {
        /// The sending producer.
        producer: ProducerId,
        /// The sequence of the first send.
        first: Sequence,
        /// Number of sends.
        count: u32,
        /// The user's name.
        user: String,
        /// The missing permission.
        permission: String,
    },
    /// An `Ack` was dropped because the user may not consume from that inbox.
    AckDenied {
        /// The inbox.
        registration: RegistrationId,
        /// The epoch that the ack named.
        epoch: Epoch,
        /// The user's name.
        user: String,
    },
    /// Reply to [`Request::Cluster`].
    Cluster {
        /// The request being answered.
        request_id: RequestId,
        /// The state of the cluster.
        view: Box<ClusterView>,
    },
    /// Answers an `UpdateSession` command. It precedes the delivery of what that has copied.
    SessionUpdated {
        /// The request.
        request_id: RequestId,
        /// What the change has copied into the inbox.
        copied: Box<Copied>,
    },
}

impl Reply {
    /// The id of the request that this answers, if it answers one.
    pub fn request_id(&self) -> Option<RequestId> {
        match *self {
            Self::Attached { request_id, .. }
            | Self::Detached { request_id }
            | Self::Status { request_id, .. }
            | Self::Done { request_id }
            | Self::BackupStarted { request_id }
            | Self::BackupPart { request_id, .. }
            | Self::Operated { request_id, .. }
            | Self::Answer { request_id, .. }
            | Self::Settled { request_id, .. }
            | Self::Cluster { request_id, .. }
            | Self::SessionUpdated { request_id, .. } => Some(request_id),
            Self::Rejected { request_id, .. } => request_id,
            Self::Welcome { .. }
            | Self::Pong(_)
            | Self::PublishAcks { .. }
            | Self::SendFailed { .. }
            | Self::Deliver { .. }
            | Self::Acked { .. }
            | Self::Fenced { .. }
            | Self::Redirect { .. }
            | Self::Servers { .. }
            | Self::DeliveryReceipt { .. }
            | Self::Withdrawn { .. }
            | Self::Leased { .. }
            | Self::LeasesExpired { .. }
            | Self::ConsumerDetached(_)
            | Self::SendDenied { .. }
            | Self::AckDenied { .. } => None,
        }
    }

    /// Decodes a reply and returns it with the bytes that follow, or `None` for a reply that only newer versions know.
    /// An error code that only newer versions know becomes [`ErrorCode::Unrecognized`].
    ///
    /// # Errors
    /// The postcard error if the reply is malformed.
    pub fn decode(payload: &[u8]) -> Result<Option<(Self, &[u8])>, postcard::Error> {
        let error = match frame::decode(payload) {
            Ok(decoded) => return Ok(Some(decoded)),
            Err(error) => error,
        };
        let (variant, _) = frame::take::<u32>(payload)?;
        if variant_name::<Self>(variant).is_none() {
            return Ok(None);
        }
        Self::with_unknown_code(payload).map(|reply| Some((reply, &[][..]))).ok_or(error)
    }

    /// Decodes one of the replies that end in an error code, if this version does not know that code.
    fn with_unknown_code(payload: &[u8]) -> Option<Self> {
        // The indexes of the variants on the wire.
        const SEND_FAILED: u32 = 3;
        const REJECTED: u32 = 13;
        const REDIRECT: u32 = 14;
        const UNAVAILABLE: u32 = 5;
        let unknown = |code| variant_name::<ErrorCode>(code).is_none().then_some(ErrorCode::Unrecognized { code });
        match frame::take::<u32>(payload).ok()? {
            (REJECTED, fields) => {
                let ((request_id, code), _) = frame::take(fields).ok()?;
                Some(Self::Rejected { request_id, error_code: unknown(code)? })
            }
            (REDIRECT, fields) => Some(Self::Redirect { reason: unknown(frame::take(fields).ok()?.0)? }),
            (SEND_FAILED, fields) => {
                let ((producer, sequence, UNAVAILABLE, code), _) = frame::take(fields).ok()? else { return None };
                Some(Self::SendFailed { producer, sequence, reason: SendFailure::Unavailable(unknown(code)?) })
            }
            _ => None,
        }
    }
}

/// A change in a client's presence.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PresenceEvent {
    /// Log index of the change. Clients receive it as a cursor, with the cluster's [`crate::IdBase`] added.
    pub index: u64,
    /// The kind of change.
    pub change: PresenceChange,
    /// The client at the time of the change.
    pub client: ClientInfo,
}

/// The kind of a [`PresenceEvent`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PresenceChange {
    /// The client registered.
    Registered,
    /// The client came online.
    Online,
    /// The client went offline.
    Offline,
    /// The client was assigned to another server.
    Moved {
        /// The previously assigned server.
        from: Name,
    },
    /// The client deregistered.
    Deregistered,
}

/// A topic in [`Answer::Topics`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopicInfo {
    /// The topic's name.
    pub name: Name,
    /// Number of inboxes and queues that subscribe to it by name. Filter subscriptions are not counted.
    pub subscribers: u64,
    /// Number of retained messages, if the topic is retained.
    pub retained: Option<u64>,
}

/// A subscriber in [`Answer::Subscribers`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subscriber {
    /// The client's name.
    pub name: Name,
    /// The client's registration.
    pub registration: RegistrationId,
}

/// Why a send was not applied. The attempt did not consume a sequence.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum SendFailure {
    /// Earlier sequences are missing.
    #[error("sequence gap: expected sequence {expected}")]
    Gap {
        /// The next expected sequence.
        expected: Sequence,
    },
    /// The producer is closed, has expired or never existed.
    #[error("the producer is closed")]
    ProducerClosed,
    /// The sequence was already used for a different message.
    #[error("the sequence was already used for a different message")]
    ContentMismatch,
    /// The client already confirmed this sequence's publish ack, so its outcome is no longer stored.
    #[error("the sequence was already used and its publish ack confirmed")]
    AlreadyConfirmed,
    /// Too many publish acks are unconfirmed.
    #[error("the producer has reached its limit of {max_in_flight} unconfirmed sends")]
    TooManyInFlight {
        /// The current quota.
        max_in_flight: u32,
    },
    /// A temporary condition such as [`ErrorCode::DiskFull`]. Retry later or on another server.
    #[error(transparent)]
    Unavailable(ErrorCode),
    /// The producer of a [connection](crate::routing) has met a quota or a full queue. It resends from this sequence on.
    #[error(transparent)]
    Blocked(crate::SendRejection),
}

/// The metadata of a delivered message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delivery {
    /// The message's offset in its inbox, queue or retained topic.
    pub offset: Offset,
    /// The message's id.
    pub message: MessageId,
    /// The sender's name.
    pub from: Name,
    /// The producer that sent the message.
    pub producer: ProducerId,
    /// The message's sequence within its producer.
    pub sequence: Sequence,
    /// When the message was accepted.
    pub timestamp: Timestamp,
    /// Whether another process may already have received the message.
    pub redelivered: bool,
    /// Size of the content (headers and payload), in bytes.
    pub content_bytes: u32,
    /// The topic that the message was published to, if any.
    pub topic: Option<Name>,
    /// Set if this is a delivery receipt instead of an ordinary message. A receipt has no content.
    pub receipt: Option<DeliveryReceipt>,
    /// Milliseconds left until the message expires, if it has a TTL or a deadline.
    pub ttl_ms: Option<u64>,
    /// The message's priority. See [`crate::messaging::sharing::SendOptions::priority`].
    pub priority: u8,
    /// Set if the message was nacked, dead-lettered or held by a consumer that died.
    pub history: Option<Box<History>>,
}

impl Delivery {
    /// Which delivery of the message this is, counting from 1.
    ///
    /// In an inbox, a consumer that ends is known to have received only the first unacked message. The others in its
    /// prefetch window, like all messages after a restore, count one earlier delivery, however many they may have had.
    pub fn delivery_count(&self) -> u32 {
        let earlier = self.history.as_ref().map_or(0, |history| history.deliveries);
        earlier.max(self.redelivered.into()).saturating_add(1)
    }

    /// Which attempt this is in the message's current queue or inbox, counting from 1.
    pub fn attempt(&self) -> u32 {
        self.history.as_ref().map_or(0, |history| history.attempts).saturating_add(1)
    }
}

/// Messages of one producer with consecutive offsets, ids and sequences. They differ in nothing else but their sizes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeliveryRun {
    /// The first message.
    pub first: Delivery,
    /// The content size of each further message, in bytes.
    pub rest: Vec<u32>,
}

impl DeliveryRun {
    /// Number of messages; at least 1.
    pub fn count(&self) -> usize {
        1 + self.rest.len()
    }

    /// The offset of the last message.
    pub fn last_offset(&self) -> Offset {
        Offset(self.first.offset.0.saturating_add(self.rest.len() as u64))
    }

    /// The content size of each message, in bytes.
    pub fn sizes(&self) -> impl Iterator<Item = u32> {
        std::iter::once(self.first.content_bytes).chain(self.rest.iter().copied())
    }

    /// Total size of the contents, in bytes.
    pub fn content_bytes(&self) -> u64 {
        self.sizes().map(u64::from).sum()
    }

    /// The metadata of each message.
    pub fn iter(&self) -> impl Iterator<Item = Delivery> {
        (0..).zip(self.sizes()).map(|(index, content_bytes)| Delivery {
            offset: Offset(self.first.offset.0.saturating_add(index)),
            message: Id(self.first.message.0.saturating_add(index)),
            sequence: Sequence(self.first.sequence.0.saturating_add(index)),
            content_bytes,
            ..self.first.clone()
        })
    }
}

impl From<Delivery> for DeliveryRun {
    fn from(first: Delivery) -> Self {
        Self { first, rest: Vec::new() }
    }
}

/// The answers to consecutive sequences: messages with consecutive ids and offsets, or one rejection repeated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutcomeRun {
    /// The answer to the first sequence.
    pub first: SendAck,
    /// Number of sequences.
    pub count: u32,
}

impl OutcomeRun {
    /// The answer to the sequence at `index`, counting from 0.
    #[inline]
    pub fn nth(self, index: u32) -> SendAck {
        let later = |Offset(first)| Offset(first.saturating_add(index.into()));
        let outcome = match self.first.outcome {
            SendOutcome::Rejected(_) => return self.first,
            SendOutcome::Accepted(offset) => SendOutcome::Accepted(later(offset)),
            SendOutcome::Retained { offset, inboxes, full } => {
                SendOutcome::Retained { offset: later(offset), inboxes, full }
            }
            repeated => repeated,
        };
        SendAck { outcome, message: Id(self.first.message.0.saturating_add(index.into())), ..self.first }
    }

    /// One answer per sequence.
    pub fn iter(self) -> impl Iterator<Item = SendAck> {
        (0..self.count).map(move |index| self.nth(index))
    }

    /// Appends this run to `runs`, extending the last one if this one continues it.
    #[inline]
    pub fn append_to(self, runs: &mut Vec<Self>) {
        match runs.last_mut() {
            Some(last) if last.nth(last.count) == self.first => last.count += self.count,
            _ => runs.push(self),
        }
    }
}

impl From<SendAck> for OutcomeRun {
    fn from(first: SendAck) -> Self {
        Self { first, count: 1 }
    }
}

/// A client in [`Answer::Clients`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientInfo {
    /// The client's name.
    pub name: Name,
    /// The client's registration.
    pub registration: RegistrationId,
    /// The assigned server: where the client is, or was last, attached.
    pub server: Name,
    /// Whether its consumer holds a connection (a native session, a WebSocket or an event stream) to a server that is
    /// not known to be down.
    pub online: bool,
    /// Elapsed time of the client's last attach, detach, send or ack.
    pub last_seen: Time,
    /// Number of pending messages in the inbox.
    pub backlog: u64,
    /// Size of the pending messages, in bytes.
    pub backlog_bytes: u64,
    /// Number of producers that the client has open. Those that servers open on its behalf are not counted.
    pub producers: u32,
}
