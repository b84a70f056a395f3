//! What a client asks for, in terms that do not depend on its protocol.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use restante_proto::messaging::consumer::ConsumerLabel;
use restante_proto::messaging::retention::Start;
use restante_proto::messaging::session::{self, Replay, Will};
use restante_proto::messaging::sharing::{Address, Recipients, SendOptions};
use restante_proto::queue::Nack;
use restante_proto::request::command::Headers;
use restante_proto::request::operation::Operation;
use restante_proto::request::query::Query;
use restante_proto::security::auth::{Credentials, Secret};
use restante_proto::{Name, Timestamp};

use super::DeliveryId;
use crate::plan::Protocol;

/// Identifies a call within a run. A connection, a producer or a consumer has the id of the call that opened it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
#[display("#{_0}")]
pub struct CallId(pub u64);

/// One call of a client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Call {
    /// Identifies the call.
    pub id: CallId,
    /// The connection that makes it. For [`Action::Connect`], that is `id`.
    pub connection: CallId,
    /// The number of the plan's operation that led to it. The setup and the final stages have none.
    pub operation: Option<u32>,
    /// What it asks for.
    pub action: Action,
}

/// Everything that a client can do.
#[derive(Debug, Clone, PartialEq, Eq, strum::EnumDiscriminants)]
#[strum_discriminants(name(ActionKind), derive(PartialOrd, Ord, strum::VariantArray, strum::IntoStaticStr))]
pub enum Action {
    /// Opens a connection. It may use any number of sockets and servers, unless it has an MQTT session.
    Connect(Connect),
    /// Applies an operation.
    Operate(Operation),
    /// Reads the state.
    Query {
        /// The question.
        query: Query,
        /// How long a long poll waits, in milliseconds.
        wait_ms: u32,
    },
    /// Sets or removes a password.
    SetPassword {
        /// The user.
        user: Name,
        /// The password.
        password: Option<Secret>,
    },
    /// Creates an API token.
    CreateToken {
        /// The user that it authenticates.
        user: Name,
        /// A note on what it is for.
        description: String,
        /// When it stops being accepted.
        expires_at: Option<Timestamp>,
    },
    /// Asks a server for its status.
    Status,
    /// Takes a backup.
    Backup,
    /// Opens a producer under this name.
    OpenProducer(Name),
    /// Sends messages, each of which has its own outcome.
    Send {
        /// Who sends them.
        from: Sender,
        /// Their recipients. Never [`Recipients::AckAndSend`].
        to: Recipients,
        /// At least one message.
        messages: Vec<Message>,
    },
    /// Sends a request and waits for its reply.
    Request {
        /// The sender's name.
        from: Name,
        /// The responder.
        to: Address,
        /// The request, without the headers and the deadline that the protocol adds.
        message: Message,
        /// How long to wait for the reply, in milliseconds.
        timeout_ms: u64,
    },
    /// Opens a consumer.
    Consume(Source),
    /// Acks, nacks or extends a delivery. It succeeds once that is durable.
    Settle {
        /// The consumer.
        consumer: CallId,
        /// The delivery, which may have been settled before.
        delivery: DeliveryId,
        /// What to do with it.
        settle: Settle,
    },
    /// Subscribes the connection's MQTT session.
    Subscribe(session::Source, SubscribeOptions),
    /// Removes a subscription of the connection's MQTT session.
    Unsubscribe(session::Source),
    /// Ends a connection, a producer or a consumer.
    Close(CallId, Closing),
    /// Submits this encoded command, which must have no effect: it is not for clients, or has the ids of another owner.
    Forge(Bytes),
}

impl Action {
    /// How long the action asks to wait for a message or a reply.
    pub fn wait(&self) -> Duration {
        match self {
            Self::Query { wait_ms, .. } => Duration::from_millis((*wait_ms).into()),
            Self::Request { timeout_ms, .. } => Duration::from_millis(*timeout_ms),
            _ => Duration::ZERO,
        }
    }
}

/// How a client connects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Connect {
    /// The protocol.
    pub protocol: Protocol,
    /// The token or password, if authentication is on.
    pub credentials: Option<Credentials>,
    /// The namespace to act in, or `None` for that of the user.
    pub namespace: Option<Name>,
    /// Set exactly if the protocol is MQTT. The connection is then also a consumer, and ends with its socket.
    pub session: Option<SessionOptions>,
}

/// The contents of an MQTT CONNECT packet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SessionOptions {
    /// The client id, or `None` to have one assigned.
    pub client: Option<Name>,
    /// Whether to discard an existing session.
    pub is_clean: bool,
    /// How long the session outlives the connection, in seconds.
    pub expiry_s: u32,
    /// The will. Of its message's options, only the quality of service applies.
    pub will: Option<(Will, Message)>,
    /// The Keep Alive, in seconds; 0 means none.
    pub keep_alive_s: u16,
    /// Maximum number of unacked deliveries.
    pub receive_maximum: Option<u16>,
    /// Maximum size of a packet to the client, in bytes.
    pub max_packet_bytes: Option<u32>,
    /// Whether an MQTT 3 client sets the bit of a Mosquitto bridge in its protocol level.
    pub is_bridge: bool,
}

impl SessionOptions {
    /// Resumes or starts the session of `client`, without a will or any limit.
    pub fn plain(client: Name, expiry_s: u32) -> Self {
        let is_clean = Default::default();
        let will = Default::default();
        let keep_alive_s = Default::default();
        let receive_maximum = Default::default();
        let max_packet_bytes = Default::default();
        let is_bridge = Default::default();
        Self {
            client: Some(client),
            is_clean,
            expiry_s,
            will,
            keep_alive_s,
            receive_maximum,
            max_packet_bytes,
            is_bridge,
        }
    }
}

/// The options of one filter in an MQTT SUBSCRIBE packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SubscribeOptions {
    /// The highest quality of service: 0, 1 or 2.
    pub qos: u8,
    /// Whether to leave out the session's own publishes.
    pub no_local: bool,
    /// Whether live messages keep their RETAIN flag.
    pub retain_as_published: bool,
    /// Whether the subscription starts with the retained messages.
    pub replay: Replay,
    /// The Subscription Identifier.
    pub identifier: Option<u32>,
}

/// Who sends a message.
#[derive(Debug, Clone, PartialEq, Eq, derive_more::Display)]
pub enum Sender {
    /// A producer of this connection, or the connection's MQTT session. Its messages keep their order.
    #[display("producer {_0}")]
    Producer(CallId),
    /// A client or the anonymous sender, without a producer. Only the messages of one call keep their order.
    Name(Name),
}

/// A message to send.
#[derive(Clone, PartialEq, Eq)]
pub struct Message {
    /// The headers, as a native consumer would see them.
    pub headers: Headers,
    /// Starts with the message's [`Label`]. Empty only if it clears a retained message.
    pub payload: Bytes,
    /// The options, as they must reach the log. A transport adds only a packet id, or the deadline of a request.
    pub options: SendOptions,
    /// The idempotency key whose hash is in `options`.
    pub idempotency_key: Option<String>,
    /// The MQTT quality of service; `None` on other protocols.
    pub qos: Option<u8>,
}

impl fmt::Debug for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { headers, payload, options, idempotency_key: _, qos } = self;
        write!(f, "{:?} ({} bytes, {headers:?}, {options:?}, QoS {qos:?})", Label::of(payload), payload.len())
    }
}

/// Identifies a message within a run. Two calls share a label only if one repeats the other under an idempotency key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
#[display("m{_0}")]
pub struct Label(pub u64);

impl Label {
    /// Builds a payload of at least `bytes` bytes that starts with this label.
    pub fn payload(self, bytes: usize) -> Bytes {
        let word = format!("{self} ");
        let mut payload = word.repeat(bytes / word.len() + 1);
        payload.truncate(bytes.max(word.len()));
        payload.into()
    }

    /// The label that `payload` starts with, also inside a JSON string.
    pub fn of(payload: &[u8]) -> Option<Self> {
        let text = payload.strip_prefix(b"\"").unwrap_or(payload);
        let digits = text.strip_prefix(b"m")?.split(|byte| *byte == b' ').next()?;
        str::from_utf8(digits).ok()?.parse().ok().map(Self)
    }

    /// The label of a message's encoded headers and payload.
    pub fn of_content(content: &Bytes) -> Option<Self> {
        Self::of(&restante_proto::request::command::decode_content(content).ok()?.1)
    }
}

/// What a consumer receives.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Source {
    /// The messages of an inbox.
    Inbox {
        /// The inbox's client.
        client: Name,
        /// Maximum number of unacked messages.
        prefetch: u32,
    },
    /// Leases on the messages of a queue.
    Queue {
        /// The queue.
        queue: Name,
        /// Maximum number of leases.
        prefetch: u32,
        /// The duration of a lease in milliseconds, or `None` for the queue's.
        lease_ms: Option<u64>,
        /// Whether leases are extended without a call.
        auto_extend: bool,
        /// How listings show the consumer.
        label: ConsumerLabel,
        /// Whether it is the client library's worker, with `prefetch` as its concurrency. A job runs until it is settled,
        /// or an extension or a report of progress finds its lease ended.
        is_worker: bool,
    },
    /// The messages of a retained topic.
    Topic {
        /// The topic.
        topic: Name,
        /// The cursor that records the progress, if any.
        cursor: Option<Name>,
        /// Where to start, unless the cursor exists.
        start: Start,
    },
    /// The changes in the presence of clients.
    Presence,
}

/// A cursor that only its readers change. The workload never draws it for an operation.
pub const RESERVED_CURSOR: &str = "reserved";

/// The error with which the client library nacks a job that the application drops.
pub const DROPPED: &str = "dropped without an ack";
/// The builds that consumers name when they decline a job.
pub const BUILDS: [&str; 2] = ["old", "new é"];

/// The keys of unique jobs.
pub const UNIQUE_KEYS: [&str; 2] = ["u1", "mail\n{\"to\": \"é\"}"];

/// What a consumer does with a delivery.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Settle {
    /// Acks it. On a cursor, that includes all earlier messages.
    Ack,
    /// Acks it and all earlier messages of its inbox.
    AckUpTo,
    /// Gives it back.
    Nack(Nack),
    /// Moves the deadline of its lease to this many milliseconds from now, or by the duration of a new lease.
    Extend(Option<u64>),
    /// Acks a job with this result.
    Complete(Bytes),
    /// Reports the progress of a job, which also extends its lease.
    Progress(String),
    /// Gives a job back as if the application had not seen it.
    Return {
        /// The consumer's new prefetch.
        prefetch: Option<u32>,
    },
    /// Acks it and sends messages, atomically.
    AckAndSend {
        /// The sender's name.
        from: Name,
        /// The messages, each with its destination.
        results: Vec<(Address, Message)>,
    },
}

impl Settle {
    /// Whether only the lease of a queue's message can be settled in this way.
    pub fn needs_lease(&self) -> bool {
        matches!(self, Self::Extend(_) | Self::Complete(_) | Self::Progress(_) | Self::Return { .. })
    }

    /// Its only result, if that answers a request. The client library then acks a job even if the requester is gone.
    pub fn reply(&self) -> Option<&Message> {
        let Self::AckAndSend { results, .. } = self else { return None };
        let [(Address::Inbox(to), message)] = &results[..] else { return None };
        (restante_proto::messaging::internal::is_reply_name(to) && !message.headers.is_empty()).then_some(message)
    }
}

/// How a client ends a connection, a producer or a consumer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Closing {
    /// As its protocol prescribes.
    Graceful,
    /// By dropping the handle or the socket.
    Abrupt,
    /// With the options of an MQTT 5 DISCONNECT packet.
    Disconnect {
        /// Whether to ask for the will to be published.
        publishes_will: bool,
        /// Replaces the session's expiry, in seconds.
        expiry_s: Option<u32>,
    },
}
