//! What happens while an entry is applied, and why.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use restante_proto::messaging::consumer::{Attached, ConsumerLink};
use restante_proto::messaging::session::Copied;
use restante_proto::messaging::sharing::Address;
use restante_proto::queue::{LeaseStatus, Tags};
use restante_proto::request::command::Command;
use restante_proto::request::operation::Outcome;
use restante_proto::security::auth::Actor;
use restante_proto::storage::batch::BatchHeader;
use restante_proto::wire::client::{PresenceEvent, SendFailure};
use restante_proto::{
    ConsumerId, Epoch, ErrorCode, Id, MessageId, Name, NamespaceId, Offset, Origin, ProducerId, RegistrationId,
    ReplicaId, RequestId, SendOutcome, SendRejection, Sequence, Tag, Timestamp,
};

use crate::{Cursor, Delayed, Lease, Message, Owner, Stop, Stored, Tracked, Work};

/// One part of applying an entry.
#[derive(Debug, Clone)]
pub struct Step {
    /// What was applied.
    pub cause: Cause,
    /// What it did, in order.
    pub events: Vec<Event>,
}

/// What a [`Step`] applies. Timers and the end of an entry have a step only if something happens.
#[derive(Debug, Clone)]
pub enum Cause {
    /// The timers that were due at the start of the entry.
    Timers,
    /// A batch was deduplicated. If it is applied, its commands follow.
    Batch(BatchHeader, BatchOutcome),
    /// A command other than `ActAs`.
    Command(Applied),
    /// A malformed command, which is skipped.
    Malformed(Origin),
    /// Sessions expire, limits are enforced and messages are leased.
    EndOfEntry,
}

/// The result of deduplicating a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BatchOutcome {
    /// It is the next one of its origin.
    Applied,
    /// It was already applied, or comes from an earlier boot.
    Duplicate,
    /// The batch with this sequence must come first.
    Gap(u64),
}

/// A command in the log.
#[derive(Debug, Clone)]
pub struct Applied {
    /// The server process that admitted it.
    pub origin: Origin,
    /// On whose behalf it is applied.
    pub actor: Actor,
    /// Its id, which is that of its first message.
    pub id: Id,
    /// The payload of its frame.
    pub payload: Bytes,
    /// Whether its batch is [stale](BatchHeader::formed_at).
    pub is_stale: bool,
}

impl Applied {
    /// The command and its content.
    ///
    /// # Panics
    /// If the payload is not that of a step.
    pub fn command(&self) -> (Command<'_>, Bytes) {
        Command::decode(&self.payload).expect("an applied command can be decoded")
    }

    pub(crate) fn namespace(&self) -> NamespaceId {
        self.actor.namespace
    }

    pub(crate) fn owner(&self) -> Owner {
        Owner::of(&self.actor)
    }
}

/// Names an inbox, a queue or a retained topic, even after its deletion.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Place {
    /// Its id.
    pub id: Id,
    /// Its namespace.
    pub namespace: NamespaceId,
    /// Its kind and name.
    pub address: Address,
}

/// The successful result of a command with a request id.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Response {
    /// Of `Attach` and `Receive`.
    Attached(Attached),
    /// Of `Detach`.
    Detached,
    /// Of `Join`.
    Joined(ReplicaId),
    /// Of `Ack`, with the new ack floor.
    Acked(RegistrationId, Epoch, Offset),
    /// Of `Operate`.
    Operated(Outcome),
    /// Of `Settle`: the duration of leases in milliseconds, and each tag's status.
    Settled(u64, Vec<(Tags, LeaseStatus)>),
    /// Of `UpdateSession`.
    SessionUpdated(Copied),
}

/// Defines an enum of reasons. The text of each is both its documentation and its `Display`.
macro_rules! reasons {
    ($(#[$doc:meta])* $name:ident { $($variant:ident: $text:literal,)* }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum $name {
            $(#[doc = $text] $variant,)*
        }

        impl $name {
            /// Every variant, in order.
            pub const ALL: &[Self] = &[$(Self::$variant),*];
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(match self { $(Self::$variant => $text,)* })
            }
        }
    };
}

reasons! {
    /// Why a copy entered a destination.
    Arrival {
        Sent: "it was sent",
        Due: "it was due",
        Returned: "it returned after a nack",
        DeadLettered: "it was dead-lettered",
        Redriven: "it was redriven",
        Claimed: "the session claimed it from a queue",
        Replayed: "it is the last value of its topic",
        Receipt: "it is a receipt for a closed producer",
        Released: "its wait for other jobs ended",
        Rerouted: "it was dead-lettered through an exchange",
        Forwarded: "the bridge took it from a queue",
        Cleared: "it is a last value that an operator deleted",
        Resumed: "it was held until an owner of its route returned",
    }
}

reasons! {
    /// Why a job no longer waits for its dependencies.
    WaitEnd {
        Complete: "all of its dependencies have ended",
        DependencyFailed: "a dependency has failed",
        DependencyCancelled: "a dependency was cancelled",
        TimedOut: "an expected dependency was not sent in time",
    }
}

reasons! {
    /// Why a copy left a destination, or ended while it was delayed.
    Removal {
        Acked: "it was acked",
        Nacked: "it was nacked and will return at a new offset",
        Expired: "it expired",
        Dropped: "it was dropped to stay within a limit",
        DeadLettered: "it was dead-lettered",
        Redriven: "it was redriven",
        Purged: "it was purged",
        Deleted: "its destination was deleted",
        Cancelled: "it was cancelled",
        Replaced: "a later message has its key",
        Forwarded: "a bridge took it",
    }
}

reasons! {
    /// Why a lease or a queue's consumer ended.
    Ending {
        Acked: "the consumer acked",
        Nacked: "the consumer nacked",
        Returned: "the consumer gave the message back unseen",
        Cancelled: "the job was cancelled",
        Expired: "the lease expired",
        Closed: "the consumer closed without an ack",
        Died: "the consumer died or lost its connection",
        QueueDeleted: "the queue was deleted",
        Finished: "it holds no leases and gets no more",
    }
}

reasons! {
    /// A change in the life of a session or its will.
    SessionEvent {
        Started: "started",
        Resumed: "was resumed",
        Disconnected: "lost its connection",
        Expired: "expired",
        Replaced: "ended by a clean start",
        Deregistered: "ended with its client",
        WillDiscarded: "discarded its will",
    }
}

/// What became of an occurrence of a schedule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Occurrence {
    /// It was sent as this message.
    Sent(MessageId),
    /// It was left out, because the previous job has not ended.
    Overlapped,
    /// It was rejected, and stays due.
    Blocked(SendRejection),
}

/// Something that happened. It displays as one line.
#[derive(Debug, Clone)]
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum Event {
    /// One send has a result. A `duplicate` repeats a sequence or an idempotency key, and gets the first outcome.
    /// `message` and `repeats_key` are the id and the flag in its publish ack.
    Sent {
        producer: ProducerId,
        sequence: Sequence,
        result: Result<SendOutcome, SendFailure>,
        duplicate: bool,
        message: MessageId,
        repeats_key: bool,
    },
    /// A step of the schedule `name` has handled the occurrence `at`.
    Occurred { namespace: NamespaceId, name: Name, at: Timestamp, outcome: Occurrence },
    /// A request has a result.
    Responded { request_id: RequestId, result: Result<Response, ErrorCode> },
    /// The request is a retry, so it gets its result from the request table.
    Repeated,
    /// A destination was created.
    Created { place: Place },
    /// A destination was deleted. The removals of its messages follow.
    Deleted { place: Place },
    /// A copy entered a destination.
    Stored { place: Place, offset: Offset, stored: Stored, cause: Arrival },
    /// A subscriber got no copy, because it is full or its subscription is suspended.
    Skipped { place: Place, message: Arc<Message> },
    /// A copy is held for an inbox or a queue, because the owners of its route are disabled or expired.
    Held { place: Place, message: Arc<Message> },
    /// A copy left a destination.
    Removed { place: Place, offset: Offset, stored: Stored, cause: Removal },
    /// An inbox's consumer is told to discard a removed message.
    Withdrawn { place: Place, offset: Offset, cause: Removal },
    /// A copy waits for its due time.
    Scheduled { delayed: Delayed },
    /// A scheduled copy will not be delivered.
    Unscheduled { delayed: Delayed, cause: Removal },
    /// The dependencies of a job have ended its wait. What becomes of it follows, unless it is delayed from now on.
    WaitEnded { place: Place, message: Arc<Message>, cause: WaitEnd },
    /// A job that is about to be acked was linked to its continuation `by`.
    Continued { place: Place, message: Arc<Message>, by: restante_proto::job::dependencies::JobRef },
    /// A send was merged into a queued job, and has raised its priority. `stored` has the new one.
    PriorityRaised { place: Place, offset: Offset, stored: Stored },
    /// A will is due. Its copies follow.
    WillPublished { namespace: NamespaceId, message: Arc<Message> },
    /// The last value of a topic was set, or was cleared or has expired.
    LastValue { namespace: NamespaceId, topic: Name, message: Option<Arc<Message>> },
    /// An attempt was counted. `stored` has the new count and the error.
    AttemptFailed { place: Place, offset: Offset, stored: Stored },
    /// A consumer has died or hung with a message that it had started.
    Suspected { place: Place, offset: Offset, stored: Stored },
    /// A message in a queue is ready for its next attempt.
    BackoffEnded { place: Place, offset: Offset, message: Arc<Message> },
    /// A message was leased.
    Leased { place: Place, consumer: ConsumerId, tag: Tag, lease: Lease, stored: Stored },
    /// A lease was extended: by its consumer, or among the timers after an outage.
    LeaseExtended { place: Place, consumer: ConsumerId, tag: Tag, lease: Lease, message: Arc<Message> },
    /// A running job was cancelled. Its lease lasts until its consumer has stopped it.
    LeaseCancelled { place: Place, consumer: ConsumerId, tag: Tag, message: Arc<Message> },
    /// An operator or the job timeout has stopped a running job. Its lease lasts until its consumer has confirmed that.
    /// `is_repeated` if the consumer was told before, so that only the outcome changes.
    LeaseStopped { place: Place, consumer: ConsumerId, tag: Tag, message: Arc<Message>, stop: Stop, is_repeated: bool },
    /// A job that is about to end as cancelled is kept for a retry.
    CancelledKept { place: Place, message: Arc<Message> },
    /// A cancelled job is no longer kept. If it is `retried`, it is scheduled next.
    CancelledLeft { message: Arc<Message>, retried: bool },
    /// A lease ended. What becomes of the message follows.
    LeaseEnded { place: Place, consumer: ConsumerId, tag: Tag, lease: Lease, message: Arc<Message>, cause: Ending },
    /// The consumer of an inbox or a queue attached or resumed.
    Attached { place: Place, link: ConsumerLink, server: Option<Name>, resumed: bool },
    /// A consumer left its connection: it was lost, has ended or is resuming on another.
    Disconnected { place: Place, link: ConsumerLink, server: Name },
    /// The consumer of an inbox detached.
    Detached { place: Place, epoch: Epoch },
    /// An epoch of an inbox ended, `by` a new one or with the registration.
    Fenced { place: Place, epoch: Epoch, by: Option<Epoch> },
    /// An inbox's consumer is told the ack floor.
    Acked { place: Place, epoch: Epoch, floor: Offset },
    /// The consumer of a queue ended.
    ConsumerEnded { place: Place, consumer: ConsumerId, cause: Ending },
    /// A cursor was opened, moved or committed, or was deleted.
    Cursor { place: Place, name: Name, cursor: Option<Cursor> },
    /// The long polls on a queue or a retained topic must look again.
    Woken { place: Place },
    /// An AMQP connection has ended.
    ConnectionEnded { connection: Id, server: Name },
    /// A producer was closed.
    ProducerClosed { owner: Owner, producer: ProducerId, sender: Place },
    /// A delivery receipt was issued to an open producer, or is resent.
    Receipt { owner: Owner, index: u64, tracked: Tracked },
    /// The session of a client changed.
    Session { place: Place, change: SessionEvent },
    /// The presence of a client changed.
    Presence { namespace: NamespaceId, event: PresenceEvent },
    /// A login may have ended, or permissions or quotas have changed.
    AccessChanged,
    /// Some due work was left to later entries, or to further commands.
    Stopped { work: Work },
}

impl Event {
    /// The message that the event concerns.
    pub fn message(&self) -> Option<&Arc<Message>> {
        match self {
            Self::Stored { stored, .. }
            | Self::Removed { stored, .. }
            | Self::AttemptFailed { stored, .. }
            | Self::Suspected { stored, .. }
            | Self::PriorityRaised { stored, .. }
            | Self::Leased { stored, .. } => Some(&stored.message),
            Self::Scheduled { delayed } | Self::Unscheduled { delayed, .. } => Some(&delayed.stored.message),
            Self::Skipped { message, .. }
            | Self::Held { message, .. }
            | Self::WillPublished { message, .. }
            | Self::WaitEnded { message, .. }
            | Self::Continued { message, .. }
            | Self::BackoffEnded { message, .. }
            | Self::LeaseExtended { message, .. }
            | Self::LeaseCancelled { message, .. }
            | Self::LeaseStopped { message, .. }
            | Self::CancelledKept { message, .. }
            | Self::CancelledLeft { message, .. }
            | Self::LeaseEnded { message, .. } => Some(message),
            Self::LastValue { message, .. } => message.as_ref(),
            Self::Receipt { tracked, .. } => Some(&tracked.message),
            _ => None,
        }
    }

    /// The destination that the event concerns.
    pub fn place(&self) -> Option<&Place> {
        match self {
            Self::Created { place }
            | Self::Deleted { place }
            | Self::Stored { place, .. }
            | Self::Skipped { place, .. }
            | Self::Held { place, .. }
            | Self::Removed { place, .. }
            | Self::Withdrawn { place, .. }
            | Self::AttemptFailed { place, .. }
            | Self::Suspected { place, .. }
            | Self::WaitEnded { place, .. }
            | Self::Continued { place, .. }
            | Self::PriorityRaised { place, .. }
            | Self::BackoffEnded { place, .. }
            | Self::Leased { place, .. }
            | Self::LeaseExtended { place, .. }
            | Self::LeaseCancelled { place, .. }
            | Self::LeaseStopped { place, .. }
            | Self::CancelledKept { place, .. }
            | Self::LeaseEnded { place, .. }
            | Self::Attached { place, .. }
            | Self::Disconnected { place, .. }
            | Self::Detached { place, .. }
            | Self::Fenced { place, .. }
            | Self::Acked { place, .. }
            | Self::ConsumerEnded { place, .. }
            | Self::Cursor { place, .. }
            | Self::Woken { place }
            | Self::ProducerClosed { sender: place, .. }
            | Self::Session { place, .. } => Some(place),
            _ => None,
        }
    }
}
