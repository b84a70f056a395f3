//! Journal entries of the job pipeline.
//!
//! Messages, consumers, leases and calls have ids that are unique in a run. A message's id is in its payload, and is
//! also the id of the call that sends it.

use std::fmt;

use restante_proto::query::Counters;

use super::{CallOutcome, Stage};

/// A place in which the pipeline's messages wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Place {
    /// The queue of the first stage, which also subscribes to a topic.
    Jobs,
    /// The dead-letter queue of `Jobs`.
    DeadJobs,
    /// The queue to which ack-and-send sends results.
    Results,
    /// The queue that subscribes to the topic to which ack-and-send publishes results.
    Audit,
    /// The queue of requests.
    Responders,
    /// An inbox whose consumer nacks.
    Inbox,
    /// The dead-letter queue of `Inbox`.
    DeadInbox,
    /// The reply inbox of a requester.
    Requester,
}

impl Place {
    /// The places that are queues.
    pub const QUEUES: [Self; 6] =
        [Self::Jobs, Self::DeadJobs, Self::Results, Self::Audit, Self::Responders, Self::DeadInbox];
    /// The first limit on attempts in `Jobs`, and the only one in `Inbox`. Other places have none.
    pub const MAX_ATTEMPTS: u32 = 3;
    /// The backoff after the first failed attempt, in milliseconds. It doubles up to [`Self::MAX_BACKOFF_MS`].
    pub const BACKOFF_MS: u64 = 100;
    /// The longest backoff, in milliseconds.
    pub const MAX_BACKOFF_MS: u64 = 400;

    /// The name of the queue or client.
    pub fn name(self) -> &'static str {
        match self {
            Self::Jobs => "pipeline.jobs",
            Self::DeadJobs => "pipeline.jobs.dlq",
            Self::Results => "pipeline.results",
            Self::Audit => "pipeline.audit",
            Self::Responders => "pipeline.responders",
            Self::Inbox => "pipeline.mail",
            Self::DeadInbox => "pipeline.mail.inbox.dlq",
            Self::Requester => "a reply inbox",
        }
    }

    /// Where the messages that fail here go, if attempts are limited.
    pub fn dead_letter_queue(self) -> Option<Self> {
        match self {
            Self::Jobs => Some(Self::DeadJobs),
            Self::Inbox => Some(Self::DeadInbox),
            _ => None,
        }
    }
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// What a client of the pipeline did or saw.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum JobEvent {
    /// A message was handed to the library, and may take effect from now on.
    Sending(JobMessage),
    /// A consumer is being opened, and may be given leases from now on.
    Consuming {
        /// Identifies the consumer.
        consumer: u64,
        /// The shortest duration that its leases can have.
        lease_ms: u64,
        /// Whether the library extends its leases.
        extends: bool,
    },
    /// A consumer is being closed or dropped, which ends its leases.
    Closing {
        /// Identifies the consumer.
        consumer: u64,
    },
    /// The library gave a message to a worker.
    Delivered(JobDelivery),
    /// A worker started to settle or extend a lease.
    Settling {
        /// Identifies the call.
        call: u64,
        /// The delivery.
        lease: u64,
        /// What the worker does.
        action: JobAction,
    },
    /// The operator started a call.
    Operating {
        /// Identifies the call.
        call: u64,
        /// What the operator does.
        operation: JobOperation,
    },
    /// A send, a settlement or an operation returned.
    Returned {
        /// The call, or the message that was sent.
        call: u64,
        /// Its outcome.
        outcome: CallOutcome,
    },
    /// A requester received a reply.
    Replied {
        /// The request's message.
        request: u64,
        /// The reply's message.
        reply: u64,
    },
    /// The answer to [`JobOperation::Count`].
    Counted {
        /// The call.
        call: u64,
        /// Each queue with its counters and the number of messages that it holds, all at one instant.
        queues: Vec<(Place, Counters, u64)>,
    },
    /// The answer to [`JobOperation::ListScheduled`].
    Listed {
        /// The call.
        call: u64,
        /// The messages that are not due yet.
        messages: Vec<u64>,
    },
    /// The client will send no more jobs in this stage.
    DoneSending(Stage),
}

/// A message as it was sent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JobMessage {
    /// Identifies the message. One producer's messages have increasing ids.
    pub id: u64,
    /// Where it goes, directly or through a topic.
    pub to: Place,
    /// Who sends it.
    pub source: JobSource,
    /// Its ordering key.
    pub key: Option<u8>,
    /// Its TTL; 0 means none.
    pub ttl_ms: u64,
    /// Its delay; 0 means none.
    pub delay_ms: u64,
}

/// The sender of a [`JobMessage`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum JobSource {
    /// The producer or requester with this id.
    Producer(u64),
    /// The [`JobAction::AckAndSend`] call with this id, whose outcome the message shares.
    AckAndSend(u64),
}

/// One delivery of a message, as the library describes it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JobDelivery {
    /// Identifies the delivery.
    pub lease: u64,
    /// The consumer that received it.
    pub consumer: u64,
    /// The id in the payload.
    pub message: u64,
    /// The queue or inbox.
    pub place: Place,
    /// The message's offset there.
    pub offset: u64,
    /// Counts the message's deliveries in all places, from 1.
    pub count: u32,
    /// Counts its attempts in this place, from 1.
    pub attempt: u32,
    /// Whether it was marked as a redelivery.
    pub redelivered: bool,
    /// In a dead-letter queue: the name of its origin, the attempts that failed there and the last error.
    pub dead_letter: Option<(String, u32, Option<String>)>,
}

/// What a worker does with a delivery. The error of a nack is [`JobAction::error`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JobAction {
    /// Acks it.
    Ack,
    /// Acks it and sends the messages that name the call as their source.
    AckAndSend,
    /// Releases it.
    Release,
    /// Nacks it for a retry after this many milliseconds, or after the backoff.
    Retry(Option<u64>),
    /// Dead-letters it.
    DeadLetter,
    /// Extends its lease to this many milliseconds from now.
    Extend(u64),
    /// Drops it without settling it. This call never returns.
    Drop,
}

impl JobAction {
    /// The error that the nack of `lease` reports.
    pub fn error(lease: u64) -> String {
        format!("delivery {lease} failed")
    }

    /// Whether it removes the message.
    pub fn is_ack(self) -> bool {
        matches!(self, Self::Ack | Self::AckAndSend)
    }
}

/// What the operator does to [`Place::Jobs`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JobOperation {
    /// Pauses or resumes it.
    SetPaused(bool),
    /// Changes its limit on attempts.
    SetMaxAttempts(u32),
    /// Moves the messages of its dead-letter queue back.
    Redrive,
    /// Lists its scheduled messages.
    ListScheduled,
    /// Cancels this scheduled message.
    Cancel(u64),
    /// Reads the counters of all queues.
    Count,
}
