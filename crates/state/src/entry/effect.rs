//! The effects of applying a log entry.

use restante_proto::messaging::consumer::{Attached, ConsumerLink};
use restante_proto::messaging::session::Copied;
use restante_proto::messaging::sharing::DeliveryOutcome;
use restante_proto::queue::{LeaseStatus, Tags};
use restante_proto::request::operation::Outcome;
use restante_proto::wire::client::{OutcomeRun, PresenceEvent, SendFailure};
use restante_proto::{
    ConsumerId, Epoch, ErrorCode, Id, Name, NamespaceId, Offset, Origin, ProducerId, RegistrationId, ReplicaId,
    RequestId, SendAck, Sequence,
};

use super::actor::Principal;
use super::work::WorkReport;

/// Something that happened while an entry was applied. Effects are emitted in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect {
    /// A batch was deduplicated. If it was applied, the effects of its commands follow.
    Batch {
        /// The server that formed the batch.
        origin: Origin,
        /// The batch's sequence number.
        sequence: u64,
        /// Whether the batch was applied.
        outcome: BatchOutcome,
    },
    /// Sends with consecutive sequences have a result.
    Sent {
        /// The server that is waiting for the result.
        origin: Origin,
        /// Who made the sends. Only that principal may be shown the result.
        principal: Principal,
        /// The sending producer.
        producer: ProducerId,
        /// The first send's sequence.
        sequence: Sequence,
        /// Number of sends. It exceeds 1 only if they were all accepted; see [`OutcomeRun`].
        count: u32,
        /// The first send's outcome, or why it was not applied.
        result: Result<SendAck, SendFailure>,
        /// Whether this was a resend or repeated an idempotency key, in which case `result` is the original outcome.
        duplicate: bool,
    },
    /// New sends with consecutive sequences were appended to several inboxes or queues. It stands for one [`Self::Sent`]
    /// per item of `outcomes`.
    Accepted {
        /// The server that is waiting for the result.
        origin: Origin,
        /// Who made the sends.
        principal: Principal,
        /// The sending producer.
        producer: ProducerId,
        /// The first send's sequence.
        sequence: Sequence,
        /// The offsets of the messages, in order.
        outcomes: Vec<OutcomeRun>,
    },
    /// A command with a request id was applied or rejected.
    Responded {
        /// The server that is waiting for the response.
        origin: Origin,
        /// Who made the request. Different principals may use the same request id.
        principal: Principal,
        /// The command's request id.
        request_id: RequestId,
        /// The command's result.
        response: Response,
    },
    /// Messages were appended to an inbox, a queue or a retained topic. It is emitted at the end of the entry, for all of
    /// them together.
    Appended {
        /// The id of the inbox, the queue or the topic's log.
        registration: RegistrationId,
        /// The first new message's offset.
        offset: Offset,
        /// Number of messages.
        count: u32,
    },
    /// An ack from the current epoch was applied. Also emitted for duplicates.
    Acked {
        /// The inbox.
        registration: RegistrationId,
        /// The consumer's epoch.
        epoch: Epoch,
        /// The new ack floor.
        up_to: Offset,
    },
    /// An epoch ended. Also emitted if its consumer had detached, because a server may have missed the detach, and when
    /// an inbox that never had a consumer is deleted, because a peek may be waiting on it.
    Fenced {
        /// The inbox.
        registration: RegistrationId,
        /// The epoch that ended.
        epoch: Epoch,
        /// The current epoch, or `None` if the registration ended.
        by: Option<Epoch>,
    },
    /// A producer was closed explicitly, by its idle timeout or by deregistration.
    ProducerClosed {
        /// Who had opened it.
        principal: Principal,
        /// The closed producer.
        producer: ProducerId,
    },
    /// A message was removed from an inbox by something other than its consumer's ack.
    Withdrawn {
        /// The inbox.
        registration: RegistrationId,
        /// The message's offset.
        offset: Offset,
        /// `false` if the message expired.
        dropped: bool,
    },
    /// A delivery receipt was issued or is being resent.
    DeliveryReceipt {
        /// Who opened the producer.
        principal: Principal,
        /// The producer that sent the message.
        producer: ProducerId,
        /// Index among the producer's receipts, starting at 1.
        receipt_index: u64,
        /// The send's sequence.
        sequence: Sequence,
        /// What happened to the message's copies.
        outcome: DeliveryOutcome,
    },
    /// Messages with consecutive offsets were leased to a consumer.
    Leased {
        /// The consumer.
        consumer: ConsumerId,
        /// The new leases.
        tags: Tags,
        /// The queue's id.
        queue: Id,
        /// The first message's offset.
        offset: Offset,
    },
    /// Leases have reached their deadline, or their jobs were cancelled.
    LeasesExpired {
        /// The consumer that held them.
        consumer: ConsumerId,
        /// The leases.
        tags: Tags,
        /// Whether their jobs were cancelled.
        cancelled: bool,
    },
    /// The jobs whose ids are in these ranges may have ended. An entry has at most one of these effects.
    JobsEnded(Vec<std::ops::Range<u64>>),
    /// A consumer has left a link: it was lost, has ended, or resumed on another one. The server must stop delivering
    /// over it. A fenced consumer gets [`Self::Fenced`] instead.
    ConsumerDetached {
        /// The link.
        link: ConsumerLink,
        /// The server that held it.
        server: Name,
    },
    /// An AMQP connection has ended. The effects for its producer and its consumers follow.
    ConnectionEnded {
        /// The connection.
        connection: Id,
    },
    /// A long poll on a queue or a retained topic should look again: the queue has messages that no consumer has taken,
    /// one of the topic's cursors was fenced, or either was deleted.
    Changed {
        /// The id of the queue or the topic's log.
        id: Id,
    },
    /// The presence of a client in this namespace changed.
    Presence(NamespaceId, Box<PresenceEvent>),
    /// A login may have ended, or permissions or quotas have changed.
    AccessChanged,
    /// The target of a route has missed messages, because it has reached a limit or the route is suspended.
    TargetSkipped {
        /// Its namespace.
        namespace: NamespaceId,
        /// The name of its client or queue.
        name: Name,
        /// Whether it is a queue.
        is_queue: bool,
        /// Whether it is an offline MQTT session, or a group of such.
        is_offline: bool,
        /// Whether its routes are suspended. Otherwise it is full.
        is_suspended: bool,
        /// Number of messages.
        messages: u64,
    },
    /// A malformed command was skipped. Servers validate commands before forwarding them, so this indicates a bug and
    /// should be logged.
    Skipped {
        /// The batch's origin.
        origin: Origin,
        /// What is wrong with the command.
        reason: &'static str,
    },
    /// Work has reached a limit, and is left to later entries or to further commands. It is emitted at the end of the entry.
    Stopped(Box<WorkReport>),
    /// Work that an earlier entry has left was resumed. Timers that are overdue need no such report.
    Resumed(Box<WorkReport>),
}

/// The result of deduplicating a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BatchOutcome {
    /// The batch's commands were applied.
    Applied,
    /// The batch was ignored because it was already applied or comes from an older boot.
    Duplicate,
    /// The batch was ignored because earlier ones are missing.
    Gap {
        /// The sequence number that is expected next.
        expected: u64,
    },
}

/// The response to a command with a request id.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Response {
    /// The consumer is attached, or a `Receive` has been given its leases.
    Attached(Attached),
    /// The consumer has detached.
    Detached,
    /// The server's disk has a replica id.
    Joined {
        /// The disk's replica id.
        replica_id: ReplicaId,
    },
    /// The ack was applied.
    Acked {
        /// The inbox.
        registration: RegistrationId,
        /// The current epoch.
        epoch: Epoch,
        /// The new ack floor.
        up_to: Offset,
    },
    /// An operation succeeded.
    Operated(Outcome),
    /// The settlements were applied.
    Settled {
        /// The duration of the consumer's leases in milliseconds; 0 if it had ended.
        lease_ms: u64,
        /// The status of every tag in the command.
        statuses: Vec<(Tags, LeaseStatus)>,
    },
    /// The session was changed.
    SessionUpdated(Box<Copied>),
    /// The command was rejected.
    Rejected(ErrorCode),
}
