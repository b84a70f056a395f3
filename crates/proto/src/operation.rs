//! Operations on queues, retained topics, cursors and scheduled messages, and their outcomes.
//!
//! An operation travels in a [`Command::Operate`](crate::command::Command::Operate). The cluster remembers its result
//! under the request id for [`crate::limits::REQUEST_WINDOW_MS`], so a retry returns the first result and does nothing.

use serde::{Deserialize, Serialize};

use crate::access::AccessChange;
use crate::queue::{LeaseStatus, Nack, QueueSetting, RetrySetting};
use crate::retention::{Bookmark, OpenCursor, Retention, Start};
use crate::sharing::{Address, WhenFull};
use crate::types::{Epoch, Id, Name, Offset, RegistrationId};

/// A change that is requested by name and answered with an [`Outcome`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operation {
    /// Creates a queue. It also succeeds if the queue exists and already has these settings. Returns
    /// [`Outcome::Created`] or [`Outcome::Done`].
    CreateQueue {
        /// The queue's name. Queues, clients and topics have separate names.
        queue: Name,
        /// The settings that differ from the defaults.
        settings: Vec<QueueSetting>,
    },
    /// Changes some of a queue's settings: all of those given, or none.
    UpdateQueue {
        /// The queue's name.
        queue: Name,
        /// The changes.
        settings: Vec<QueueSetting>,
    },
    /// Deletes a queue with its messages, subscriptions and consumers. Returns [`Outcome::Removed`].
    DeleteQueue {
        /// The queue's name.
        queue: Name,
    },
    /// Removes the messages of an inbox, a queue or a retained topic, except for leased and scheduled ones. Returns
    /// [`Outcome::Removed`]. A large purge continues in later entries, and a queue leases nothing until it is complete.
    Purge(Address),
    /// Removes one message that is not leased from a queue.
    DeleteMessage {
        /// The queue's name.
        queue: Name,
        /// The id of the queue in which the offset was seen, or `None` for the current holder of the name.
        id: Option<Id>,
        /// The message's offset.
        offset: Offset,
    },
    /// Moves a bounded number of messages out of a dead-letter queue, and resets their attempts. Returns
    /// [`Outcome::Redriven`].
    Redrive {
        /// The dead-letter queue.
        queue: Name,
        /// The queue to move the messages to, or `None` to return each to its origin.
        to: Option<Name>,
        /// The first offset to move.
        from: Offset,
        /// The last offset to move, or `None` for the end of the queue.
        up_to: Option<Offset>,
    },
    /// Subscribes a queue to a topic or a filter, or changes the policy of that subscription.
    SubscribeQueue {
        /// The queue's name.
        queue: Name,
        /// A topic, which is created if it is missing, or a filter with wildcards.
        filter: Name,
        /// What a publish does if the queue is full.
        when_full: WhenFull,
    },
    /// Removes a queue's subscription, if it exists.
    UnsubscribeQueue {
        /// The queue's name.
        queue: Name,
        /// The topic or filter.
        filter: Name,
    },
    /// Changes the retry policy of an inbox.
    UpdateInboxRetry {
        /// The inbox's client.
        client: Name,
        /// The changes.
        settings: Vec<RetrySetting>,
    },
    /// Nacks a message in an inbox, and returns [`Outcome::Nacked`]. The message leaves its offset. Unless it is
    /// dead-lettered, it returns at the end of the inbox under a new one.
    NackInbox {
        /// The inbox's client.
        client: Name,
        /// The inbox.
        registration: RegistrationId,
        /// The inbox's current epoch.
        epoch: Epoch,
        /// The message's offset.
        offset: Offset,
        /// What to do with the message.
        nack: Nack,
    },
    /// Makes a topic retained, or changes its retention. The topic is created if it is missing.
    SetRetention {
        /// The topic's name.
        topic: Name,
        /// The retention. `None` deletes the retained messages and the cursors.
        retention: Option<Retention>,
    },
    /// Moves a cursor forwards or backwards, or creates it. Its consumer must open it again. Returns
    /// [`Outcome::Cursor`].
    MoveCursor {
        /// The retained topic.
        topic: Name,
        /// The cursor's name.
        name: Name,
        /// The new start.
        to: Start,
    },
    /// Advances a cursor. It never moves back, so the result need not be remembered.
    CommitCursor {
        /// The cursor.
        cursor: OpenCursor,
        /// The consumer has processed all offsets up to and including this one.
        up_to: Offset,
        /// Whether the consumer is closing.
        close: bool,
    },
    /// Deletes a cursor.
    DeleteCursor {
        /// The retained topic.
        topic: Name,
        /// The cursor's name.
        name: Name,
    },
    /// Cancels delayed messages that are not due yet. Returns [`Outcome::Removed`].
    CancelScheduled {
        /// Their destination. Other recipients of the same message keep their copies.
        to: Address,
        /// One [`crate::query::Scheduled::id`], or `None` for all of the destination's messages.
        id: Option<Id>,
    },
    /// Sets how long idempotency keys are remembered. It applies to the stored keys as well.
    SetIdempotencyWindow {
        /// The window in milliseconds. At least 1.
        window_ms: u64,
    },
    /// Changes users, roles, tokens or namespaces.
    Access(AccessChange),
}

/// The result of a successful [`Operation`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// The operation has no further result.
    Done,
    /// The queue is new.
    Created,
    /// Messages were removed.
    Removed {
        /// Their number.
        messages: u64,
        /// Set if a cancellation reached its limit of work. Repeat it under a new request id.
        more: bool,
    },
    /// A step of a redrive is complete.
    Redriven {
        /// Number of messages that were moved.
        moved: u64,
        /// Number of messages that stay, because they have no origin or their destination is missing or full. Leased
        /// messages stay too, and are not counted.
        skipped: u64,
        /// The `from` and `up_to` of the next step, if there is one. It needs a new request id.
        next: Option<(Offset, Offset)>,
    },
    /// The message was released, will be retried, or was dead-lettered.
    Nacked(LeaseStatus),
    /// The cursor was moved.
    Cursor {
        /// The cursor's new epoch.
        epoch: Epoch,
        /// Where reading continues.
        bookmark: Bookmark,
    },
}
