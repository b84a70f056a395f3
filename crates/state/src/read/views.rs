//! The results of the state machine's queries.

use std::ops::Range;

use bytes::Bytes;
use restante_proto::job::schedule::{MissedPolicy, Timing};
use restante_proto::wire::client::DeliveryRun;
use restante_proto::{Epoch, Id, MessageId, Name, NamespaceId, Offset, RegistrationId, Sequence, Tag, Time, Timestamp};

use crate::entry::actor::Principal;

/// A queue consumer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QueueConsumerView {
    /// Who added it.
    pub principal: Principal,
    /// The name of its queue, unless that was deleted.
    pub queue_name: Option<Name>,
    /// The id of its queue, unless that was deleted.
    pub queue: Option<Id>,
    /// The server that it is connected to, and the `connection` of the command that attached it there.
    pub connection: Option<(Name, u32)>,
    /// Whether it has ended.
    pub has_ended: bool,
    /// The tag of its last lease.
    pub last_tag: Tag,
    /// Number of leases that it holds.
    pub held: u64,
    /// None of its leases expires before this time. `None` if it holds none, or they last as long as its connection.
    pub valid_until: Option<Time>,
    /// The duration of its new leases, in milliseconds.
    pub lease_ms: u64,
    /// Whether its queue allows only one attempt.
    pub starts_once: bool,
}

/// A registration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegistrationView {
    /// The registration's id.
    pub registration: RegistrationId,
    /// The client's name.
    pub name: Name,
    /// The server that the client is, or was last, attached on.
    pub server: Name,
    /// Elapsed time of the last attach, detach, send or ack.
    pub last_seen: Time,
    /// The inbox's current epoch.
    pub epoch: Epoch,
    /// Whether a consumer is attached.
    pub attached: bool,
    /// Number of pending messages.
    pub backlog: u64,
    /// Size of the pending messages, in bytes.
    pub backlog_bytes: u64,
}

/// An open producer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProducerView {
    /// Who opened it. It does not exist for any other principal.
    pub principal: Principal,
    /// The sender's namespace.
    pub namespace: NamespaceId,
    /// The sender's registration.
    pub registration: RegistrationId,
    /// The sender's name.
    pub name: Name,
    /// The last consumed sequence.
    pub last: Sequence,
    /// The client has confirmed publish acks up to this sequence.
    pub confirmed: Sequence,
    /// Elapsed time of the last use.
    pub last_used: Time,
    /// Whether a server opened it on the sender's behalf.
    pub is_internal: bool,
}

/// The consumer side of an inbox.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConsumerView {
    /// The inbox's namespace.
    pub namespace: NamespaceId,
    /// The inbox's name.
    pub name: Name,
    /// The user who registered it, if it is a reply inbox.
    pub owner: Option<Principal>,
    /// The current epoch; 0 if the inbox never had a consumer.
    pub epoch: Epoch,
    /// The kind of consumer.
    pub kind: ConsumerKind,
    /// Whether the consumer is attached. A detached consumer may still ack what it received.
    pub attached: bool,
    /// Whether the consumer has a session or a stream on `server`.
    pub online: bool,
    /// The server that the client is, or was last, attached on.
    pub server: Name,
    /// The ack floor.
    pub acked: Offset,
    /// The last assigned offset.
    pub end: Offset,
    /// The consumer's limit of unacked deliveries; 0 without a consumer.
    pub prefetch: u32,
    /// Messages below this offset may have been seen by another process.
    pub redelivered_below: Offset,
    /// Messages up to this offset may have been seen by the last consumer, which did not report its progress.
    pub possibly_seen_up_to: Offset,
}

/// Where [`crate::StateMachine::consumers_at`] continues. It starts over after the last page.
#[derive(Debug, Default)]
pub struct Sweep {
    pub(crate) client: RegistrationId,
    pub(crate) consumer: Id,
}

/// The kind of an inbox's consumer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConsumerKind {
    /// The inbox never had a consumer, or the last one detached.
    None,
    /// A session, which may be disconnected and still able to resume.
    Session,
    /// A sessionless consumer, which may use any server.
    Sessionless,
}

/// Consecutive messages of one run in a log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PendingRun {
    /// The messages' metadata.
    pub deliveries: DeliveryRun,
    /// The messages' contents, concatenated, or where to load them from.
    pub content: Content,
    /// Whether the sender requested a delivery receipt.
    pub wants_receipt: bool,
    /// When the message entered the inbox: at acceptance, or at the end of its delay.
    pub visible_since: Timestamp,
    /// The elapsed time at which the message expires. The broker derives `ttl_ms` from it.
    pub expires_at: Option<Time>,
    /// The tag of the first message in a result of [`crate::StateMachine::leased`], and otherwise 0.
    pub tag: Tag,
    /// In such a result, the task that the consumer is to run for the messages that name none.
    pub default_task: Option<Name>,
    /// Whether the message was stored with a delay.
    pub was_delayed: bool,
}

/// The location of message contents.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Content {
    /// In memory, sharing its log entry's buffer.
    Memory(Bytes),
    /// In the checkpoint. The record is absent if the whole run was removed since the query.
    Stored {
        /// The id of the record, at [`crate::content_key`], that has the contents of the run. It changes when the run is compacted.
        run: MessageId,
        /// Their position in the record's value.
        range: Range<usize>,
    },
}

/// Counts over the whole state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Totals {
    /// Registered clients.
    pub clients: u64,
    /// Open producers.
    pub producers: u64,
    /// Queues.
    pub queues: u64,
    /// Queue consumers that have not ended.
    pub queue_consumers: u64,
    /// Open AMQP connections.
    pub connections: u64,
    /// Named cursors.
    pub cursors: u64,
    /// Pending messages, counted once per inbox or queue.
    pub backlog: u64,
    /// Pending content bytes, counted once per inbox or queue.
    pub backlog_bytes: u64,
    /// See [`crate::StateMachine::unflushed_bytes`].
    pub unflushed_bytes: u64,
    /// Size of all stored contents, each counted once, in bytes.
    pub content_bytes: u64,
    /// Malformed commands skipped over the cluster's lifetime.
    pub malformed: u64,
    /// Topics.
    pub topics: u64,
    /// Exchanges that are not built in.
    pub exchanges: u64,
    /// Bindings, counted once per owner.
    pub bindings: u64,
    /// Messages with an outstanding delivery receipt.
    pub tracked: u64,
    /// Delayed messages that are not due yet, counted once per named recipient.
    pub scheduled: u64,
    /// Distinct pending, retained and delayed messages.
    pub messages: u64,
    /// Pending messages with a TTL.
    pub expiring: u64,
    /// Retained messages with a time limit, counted once per inbox.
    pub retained_with_ttl: u64,
}

/// What the leader needs to compute the next [step](restante_proto::job::schedule::ScheduleStep) of a schedule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DueSchedule {
    /// The id that the step must name.
    pub id: Id,
    /// The revision that the step must name.
    pub revision: u64,
    /// The schedule's name.
    pub name: Name,
    /// When it is due.
    pub timing: Timing,
    /// What happens to missed occurrences.
    pub missed: MissedPolicy,
    /// An occurrence that is later than this many milliseconds is missed.
    pub missed_after_ms: u64,
    /// The step covers the occurrences after this instant.
    pub handled_up_to: Timestamp,
}
