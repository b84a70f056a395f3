//! How a consumer attaches to its source, loses its connection and resumes.
//!
//! One rule decides every [`Attach`], whatever the source:
//!
//! 1. A copy with the request id of an attached consumer moves that consumer to the copy's connection. It keeps its
//!    epoch and its messages. A copy from an earlier connection is rejected with `AttachedElsewhere`.
//! 2. Any other copy is rejected with `EpochMismatch` unless it names the source's current epoch, so a delayed copy
//!    cannot fence a newer consumer. A new consumer to which an inbox pushes gets `StaleAttach` instead.
//! 3. A copy that resumes a consumer never adds one. It is rejected with `ConsumerEnded`.
//! 4. Otherwise the consumer is new. It fences the previous one under a new epoch, unless the source is a queue.

use serde::{Deserialize, Serialize};

use crate::messaging::retention::{Bookmark, Start};
use crate::messaging::session::{SessionState, Will};
use crate::request::command::Command;
use crate::routing::ConnectionId;
use crate::types::{Epoch, ErrorCode, Id, Name, Offset, RegistrationId, RequestId};

/// How often a new consumer follows `EpochMismatch` to the current epoch. It is reached only when many consumers attach
/// concurrently.
pub const ATTACH_RETRIES_MAX: u32 = 16;

/// Adds a consumer, or resumes one on another connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attach<'a> {
    /// Identifies the consumer: retries and resumptions repeat it.
    pub request_id: RequestId,
    /// The name of the client, the queue or the topic.
    pub name: &'a str,
    /// What to consume under that name.
    pub source: ConsumerSource,
    /// How messages reach the consumer.
    #[serde(borrow)]
    pub transport: Transport<'a>,
    /// Maximum number of unacked messages. A cursor has no such limit.
    pub prefetch: u32,
    /// The source's epoch as known to the client, initially 0.
    pub expected: Epoch,
    /// The consumer's [`ConsumerLink::consumer`], once it is known. For a consumer that polls, this and `expected` can stand in
    /// for the request id.
    pub resumes: Option<Id>,
    /// Increases with every copy that the consumer sends. It stays 0 if no single process orders the copies.
    pub connection: u32,
}

impl<'a> Attach<'a> {
    /// The first copy for a new consumer that does not know the source's epoch.
    pub fn new(
        request_id: RequestId,
        name: &'a str,
        source: ConsumerSource,
        transport: Transport<'a>,
        prefetch: u32,
    ) -> Self {
        Self { request_id, name, source, transport, prefetch, expected: Epoch(0), resumes: None, connection: 0 }
    }

    /// Like [`Self::new`], for the inbox of `name` and a connection to `server`.
    pub fn inbox(request_id: RequestId, name: &'a str, server: &'a str, prefetch: u32) -> Self {
        Self::new(request_id, name, ConsumerSource::Inbox { registration: None }, Transport::Push(server), prefetch)
    }

    /// Like [`Self::new`], for a cursor of `topic`.
    pub fn cursor(request_id: RequestId, topic: &'a str, cursor: Name, start: Start) -> Self {
        Self::new(request_id, topic, ConsumerSource::Cursor { cursor, start }, Transport::Poll, 0)
    }

    /// The command that attaches if the source is at the epoch `expected`.
    pub fn at(self, expected: Epoch) -> Command<'a> {
        Command::Attach(Self { expected, ..self })
    }
}

/// What a consumer reads.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ConsumerSource {
    /// A client's inbox, over any transport.
    Inbox {
        /// The required registration, or `None` for the current holder of the name.
        registration: Option<RegistrationId>,
    },
    /// A queue, over [`Transport::Push`]. It leases messages to the consumer whenever that holds fewer than its
    /// prefetch. Its consumers do not fence each other, so its epoch is always 0.
    Queue {
        /// The duration of the consumer's leases in milliseconds, or `None` for the queue's.
        lease_ms: Option<u64>,
        /// Whether the consumer reports which messages it has started; see [`Command::Settle`]. Otherwise every message
        /// counts as started once it is leased.
        reports_starts: bool,
        /// Whether its process also runs the jobs of other queues. One of those may be the cause of a crash, so a crash
        /// counts an attempt only for a suspect.
        shares_process: bool,
        /// How listings show the consumer.
        label: ConsumerLabel,
        /// Whether the consumer settles the lease of a cancelled job once the job's code has ended. Until then, or until the lease
        /// expires, the job keeps its key and its slot. The lease has the status `Cancelled` meanwhile, but can be extended.
        #[serde(default, with = "crate::release::v0_3")]
        confirms_stops: bool,
    },
    /// A named cursor of a retained topic, over [`Transport::Poll`]. The consumer detaches with its last commit.
    Cursor {
        /// The cursor's name.
        cursor: Name,
        /// Where the cursor starts if it does not exist yet.
        start: Start,
    },
    /// A client's inbox with its [session](crate::messaging::session), over [`Transport::Push`]. The content of the will follows
    /// the command.
    ///
    /// Each connection is a new consumer. A clean start can replace the inbox, so [`Attach::expected`] is the id of the
    /// latest connection's producer, or 0 if there is no session.
    Session {
        /// Whether to end an existing session and start a new one.
        is_clean: bool,
        /// How long the session outlives the connection, in milliseconds, or `None` if it never expires.
        expiry_ms: Option<u64>,
        /// What to publish when the connection ends.
        will: Option<Box<Will>>,
    },
    /// Like [`Self::Queue`], but the leases have no deadline. They last until the consumer detaches or its connection ends.
    Bound {
        /// An open connection of the caller.
        connection: ConnectionId,
        /// Whether it must be the queue's only consumer.
        is_exclusive: bool,
        /// It is given messages only while no consumer with a higher priority can take them.
        priority: i32,
        /// How listings show the consumer.
        label: ConsumerLabel,
    },
}

/// What a queue's consumer says about itself, so that an operator can find its process. The cluster does not verify it.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ConsumerLabel {
    /// The name that its application has given it.
    pub name: Option<String>,
    /// The host name of its machine.
    pub host: Option<String>,
    /// The id of its process.
    pub pid: Option<u32>,
}

impl ConsumerLabel {
    /// The parts of `name@host:pid` that it has, with at most 48 bytes of the name and of the host.
    pub fn short(&self) -> Option<Name> {
        let parts = self.name.iter().chain(&self.host).map(|part| &part[..part.floor_char_boundary(48)]);
        let pid = self.pid.map(|pid| format!(":{pid}")).unwrap_or_default();
        Name::new(&(Vec::from_iter(parts).join("@") + &pid)).ok()
    }

    /// Checks the name and the host.
    ///
    /// # Errors
    /// [`ErrorCode::InvalidSetting`] unless each has 1 to 255 bytes and no control characters.
    pub fn check(&self) -> Result<(), ErrorCode> {
        [("name", &self.name), ("host", &self.host)].into_iter().try_for_each(|(field, text)| {
            let checked = text.as_deref().map_or(Ok(()), Name::check);
            checked.map_err(|bad| ErrorCode::InvalidSetting(format!("the consumer's {field} is an {bad}")))
        })
    }
}

/// How messages reach a consumer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Transport<'a> {
    /// This server pushes them over the connection that attached, until that is lost.
    Push(&'a str),
    /// The consumer polls at any server.
    Poll,
    /// Like [`Self::Poll`], while this server holds a WebSocket or an event stream, which puts the client online.
    Stream(&'a str),
}

impl<'a> Transport<'a> {
    /// The server that holds the consumer's connection, if it has one.
    pub fn server(self) -> Option<&'a str> {
        match self {
            Self::Push(server) | Self::Stream(server) => Some(server),
            Self::Poll => None,
        }
    }
}

/// One connection of one consumer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ConsumerLink {
    /// The inbox's registration, the queue consumer's id, or the id of the topic's log.
    pub consumer: Id,
    /// The consumer's epoch.
    pub epoch: Epoch,
    /// The [`Attach::connection`] of the copy that made the link; 0 for a cursor, which has no connection.
    pub connection: u32,
}

impl ConsumerLink {
    /// Whether the consumer reads a queue. All other consumers have an epoch of at least 1.
    pub fn is_queue(self) -> bool {
        self.epoch == Epoch(0)
    }
}

/// The result of an [`Attach`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attached {
    /// The consumer and its connection.
    pub link: ConsumerLink,
    /// The inbox's ack floor or the cursor's position; 0 for a queue.
    pub acked: Offset,
    /// The current duration of the consumer's leases, in milliseconds; 0 unless it is consuming a queue.
    pub lease_ms: u64,
    /// The state of a [`ConsumerSource::Session`].
    pub session: Option<Box<SessionState>>,
}

impl Attached {
    /// The result for an inbox or a cursor.
    pub fn exclusive(consumer: Id, epoch: Epoch, connection: u32, acked: Offset) -> Self {
        Self { link: ConsumerLink { consumer, epoch, connection }, acked, ..Self::default() }
    }

    /// The result for a queue.
    pub fn queue(consumer: Id, connection: u32, lease_ms: u64) -> Self {
        Self { link: ConsumerLink { consumer, epoch: Epoch(0), connection }, lease_ms, ..Self::default() }
    }

    /// Where the consumer of a cursor continues to read.
    pub fn bookmark(&self) -> Bookmark {
        Bookmark { log: self.link.consumer, after: self.acked }
    }
}
