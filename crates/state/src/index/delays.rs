//! The rows that describe delayed messages.

use restante_proto::Id;
use restante_proto::NamespaceId;
use restante_proto::job::search::Attempt;
use restante_proto::messaging::sharing::LastValue;
use restante_proto::queue::History;
use restante_proto::release::{v0_3, v0_4};
use serde::{Deserialize, Serialize};

use super::annotations::Labels;
use super::deadline::Deadline;
use super::log::{LogId, Span};
use super::records::Kind;
use super::table::Row;
use crate::entry::actor::{Principal, secure_hash};

/// One delayed copy of a message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Delayed {
    pub to: DelayedTo,
    pub span: Span,
    pub labels: Labels,
    /// The message's delivery history. Set if a consumer has nacked it, or if it was redriven from a dead-letter queue.
    pub history: Option<Box<History>>,
    /// The account of its sender. `None` for a message with a history, which has already arrived once.
    pub owner: Option<Principal>,
    /// When it was due, if it is suspended. Its timer is at [`Deadline::NEVER`] while its sender lacks the permission.
    pub was_due: Option<Deadline>,
    /// When its last backoff began. `None` if the consumer chose the delay, which a new retry policy does not change.
    pub backoff_from: Option<restante_proto::Time>,
    /// Whether it was published at QoS 0.
    pub is_at_most_once: bool,
    /// The namespace under which its timer is listed too.
    #[serde(default, with = "v0_3")]
    pub listed_in: Option<NamespaceId>,
    /// Whether the message is a job that waits for its dependencies or its unique key. Its timer is then the timeout
    /// for dependencies that have not been sent yet.
    #[serde(default, with = "v0_3")]
    pub is_waiting: bool,
    /// The failed attempts of a job that was redriven from a dead-letter queue, or `None` for any other message.
    #[serde(default, with = "v0_4")]
    pub redriven: Option<Vec<Attempt>>,
}

/// The destination of a delayed message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum DelayedTo {
    /// An inbox or a queue, in which capacity is reserved.
    Log(LogId),
    /// The subscribers of the message's topic at the due time, or all clients if it has no topic.
    Subscribers { namespace: NamespaceId, sender: LogId, schedule: u64 },
    /// Like `Subscribers`, for a publish that also changes the last value of its topic.
    LastValue { namespace: NamespaceId, sender: LogId, schedule: u64, change: LastValue },
    /// The queues to which a delayed exchange routes the message at the due time.
    Exchange { namespace: NamespaceId, exchange: Id },
}

impl DelayedTo {
    /// The destination of a publish, or of a broadcast if there is no topic.
    pub fn publish(namespace: NamespaceId, sender: LogId, topic: Option<&str>, last_value: Option<LastValue>) -> Self {
        let schedule = topic_schedule(namespace, topic);
        match last_value {
            None => Self::Subscribers { namespace, sender, schedule },
            Some(change) => Self::LastValue { namespace, sender, schedule, change },
        }
    }

    /// The namespace of a message whose recipients are resolved when it is due.
    pub fn namespace(self) -> Option<NamespaceId> {
        match self {
            Self::Log(_) => None,
            Self::Subscribers { namespace, .. }
            | Self::LastValue { namespace, .. }
            | Self::Exchange { namespace, .. } => Some(namespace),
        }
    }

    /// The number under which the schedule lists the message.
    pub(crate) fn schedule(self) -> u64 {
        match self {
            Self::Exchange { exchange, .. } => exchange_schedule(exchange),
            Self::Log(LogId(schedule)) | Self::Subscribers { schedule, .. } | Self::LastValue { schedule, .. } => {
                schedule
            }
        }
    }
}

/// The number under which the schedule lists a topic's messages, or broadcasts for `None`. No log has such an id. A topic
/// need not exist to have delayed messages, so this is a hash of its name.
pub(crate) fn topic_schedule(namespace: NamespaceId, topic: Option<&str>) -> u64 {
    secure_hash(&[&namespace.0.to_le_bytes(), topic.unwrap_or_default().as_bytes()]) as u64 | 1 << 63
}

/// The number under which the schedule lists the messages of a delayed exchange.
pub(crate) fn exchange_schedule(exchange: Id) -> u64 {
    exchange.0 | 1 << 63
}

/// When a delayed copy is due. Its row key is the [`DelayedTo::schedule`] and the message's id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Due(pub Deadline);

impl Row for Due {
    const KIND: Kind = Kind::Due;
}

/// The log that a number in the schedule stands for, unless it stands for a topic or for broadcasts.
pub(crate) fn scheduled_log(schedule: u64) -> Option<LogId> {
    (schedule < 1 << 63).then_some(LogId(schedule))
}
