//! The two sides of a bridge, whatever their protocol.
//!
//! A source and a destination each last for one connection. When either fails, the runner connects both again, and so learns of a restore
//! or a rollback that has happened meanwhile.

use async_trait::async_trait;
use bytes::Bytes;
use restante_client::{Delivery, LastValue};
use restante_proto::bridge::{Advance, BridgeWait};
use restante_proto::messaging::retention::Bookmark;
use restante_proto::messaging::sharing::Address;
use restante_proto::request::command::Headers;
use restante_proto::{Name, Timestamp};
use restante_runtime::{BoxFuture, Instant};

/// A message from a source.
#[derive(Debug, Clone, Default)]
pub(crate) struct Received {
    /// Its place in the source. Offsets ascend, and may have gaps.
    pub offset: u64,
    pub topic: Option<Name>,
    /// Its sender, or `None` if it comes from an MQTT broker.
    pub from: Option<Name>,
    pub headers: Headers,
    pub payload: Bytes,
    pub priority: u8,
    /// When the source accepted it, by the source's clock. 0 if that is unknown.
    pub timestamp: Timestamp,
    pub expires_at: Option<Instant>,
    /// Whether the source knows that no runner has had it before.
    pub is_new: bool,
    /// Whether it stands for the deletion of its topic's last value.
    pub is_cleared: bool,
    /// Why it can only be dead-lettered, if the source could not read all of it.
    pub defect: Option<String>,
    /// What a buffer needs in order to dead-letter it.
    pub delivery: Option<Delivery>,
}

/// A message for a destination.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Outgoing {
    pub to: Address,
    pub headers: Headers,
    pub payload: Bytes,
    pub priority: u8,
    /// What is left of its TTL. Never zero.
    pub ttl: Option<std::time::Duration>,
    pub last_value: Option<LastValue>,
}

/// Why a destination has not stored a message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Rejection {
    /// It never will, so the message is dead-lettered with this reason.
    Never(String),
    /// It may later, on the same connection.
    Later(BridgeWait),
    /// The connection is of no further use.
    Broken(BridgeWait),
}

/// Resolves when the destination has durably stored a message, or has refused it.
pub(crate) type Confirmation = BoxFuture<'static, Result<(), Rejection>>;

/// The state of a source that is an ordered log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SourceLog {
    /// The log, and the highest offset that it knows a destination to have confirmed.
    pub committed: Bookmark,
    /// How much of that was confirmed before a restore gave the log its id.
    pub inherited: u64,
    pub last_offset: u64,
    /// Whether it still has the messages that were confirmed.
    pub can_rewind: bool,
    /// Whether a queue feeds it. After a restore, messages that were forwarded may then still be in the queue, and have no offset yet.
    pub is_fed_by_queue: bool,
}

/// Where a bridge's messages come from.
#[async_trait]
pub(crate) trait Source: Send {
    /// Waits for the next messages, and returns at least one. `None` means that the bridge is being deleted, and that every message has
    /// been committed. Cancel-safe.
    async fn receive(&mut self) -> Result<Option<Vec<Received>>, BridgeWait>;

    /// Frees the messages up to this offset, because the destination has confirmed them. It need not be durable.
    fn commit(&mut self, up_to: u64);

    /// The offset up to which messages have been purged or dropped, so that they should no longer be sent.
    async fn removed_up_to(&mut self) -> u64 {
        0
    }

    /// Takes back all commits and receives the messages again, if the source keeps committed ones. Returns the offset that they follow.
    async fn read_again(&mut self) -> Result<Option<u64>, BridgeWait> {
        Ok(None)
    }

    /// Stores a message in a dead-letter queue. All earlier ones are committed, and a commit of this one follows.
    async fn dead_letter(&mut self, message: &Received, reason: &str) -> Result<(), BridgeWait>;
}

/// Where a bridge's messages go.
#[async_trait]
pub(crate) trait Destination: Send {
    /// Maximum number of messages and advances that may be unconfirmed.
    fn window(&self) -> usize;

    /// Queues a change of the position. A destination that stores none confirms it at once.
    async fn advance(&mut self, advance: Advance) -> Confirmation;

    /// Queues a message.
    async fn send(&mut self, message: Outgoing) -> Confirmation;

    /// What keeps the destination from answering, if it has said so.
    fn obstacle(&self) -> Option<BridgeWait>;
}
