//! Messages and their copies.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use restante_proto::job::search::Attempt;
use restante_proto::messaging::sharing::{Address, DeliveryOutcome, DeliveryReceipt, LastValue};
use restante_proto::queue::History;
use restante_proto::request::command::{message_group, message_key, task_and_payload};
use restante_proto::routing::DeathReason;
use restante_proto::wire::client::Delivery;
use restante_proto::{
    ConsumerId, Id, MessageId, Name, NamespaceId, Offset, ProducerId, RegistrationId, Sequence, Stamp, Tag, Time,
    Timestamp, limits,
};

use super::Owner;
use crate::state::later;

/// A message, as all of its copies share it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Message {
    /// Its id.
    pub id: MessageId,
    /// The ids of the messages that were sent in the same run.
    pub run: Range<MessageId>,
    /// The sender's name.
    pub from: Name,
    /// The producer that sent it.
    pub producer: ProducerId,
    /// Its sequence; 0 for a will.
    pub sequence: Sequence,
    /// Its headers and payload.
    pub content: Bytes,
    /// The topic that it was published to.
    pub topic: Option<Name>,
    /// Its priority in queues.
    pub priority: u8,
    /// When it was accepted.
    pub timestamp: Timestamp,
    /// When it was due: its timestamp, unless it was delayed.
    pub due: Timestamp,
    /// When it first entered its destinations.
    pub visible_at: Time,
    /// The end of its TTL, or its deadline if that is earlier.
    pub expires: Option<Deadline>,
    /// Set if it is a delivery receipt.
    pub receipt: Option<DeliveryReceipt>,
    /// How it was sent to a queue. `None` if no queue was among its recipients then.
    pub origin: Option<JobOrigin>,
}

/// What is recorded when a message is sent to a queue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JobOrigin {
    /// Who sent it.
    pub sender: Owner,
    /// Whether one of its queues kept results. Otherwise no record has its arguments.
    pub keeps_arguments: bool,
}

impl Message {
    /// Its content as consumers see it: `x-delay` is negated once an exchange has delayed it.
    pub fn shown_content(&self) -> Bytes {
        use restante_proto::routing::headers::{Envelope, negate_delay};
        let was_delayed = self.due > self.timestamp && Envelope::of(&self.content).exchange.is_some();
        negate_delay(&self.content).filter(|_| was_delayed).map_or_else(|| self.content.clone(), Bytes::from)
    }

    /// The task in its headers.
    pub fn task(&self) -> Option<Name> {
        Name::new(task_and_payload(&self.content).0?).ok()
    }

    /// The task under which statistics count it.
    pub(crate) fn counted_task(&self) -> Option<Name> {
        self.origin.as_ref().and_then(|_| self.task())
    }

    /// What each copy counts against limits and quotas, in bytes.
    pub fn cost(&self) -> u64 {
        self.bytes() + limits::MESSAGE_OVERHEAD_BYTES
    }

    /// The size of its content and of what its topic has beyond the length of other names.
    pub fn bytes(&self) -> u64 {
        (self.content.len() + self.topic.as_ref().map_or(0, |it| it.len().saturating_sub(limits::NAME_BYTES_MAX)))
            as u64
    }

    /// Whether an MQTT client has published it at QoS 0.
    pub fn is_at_most_once(&self) -> bool {
        restante_proto::messaging::session::is_at_most_once(&self.content)
    }
}

/// One copy of a message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stored {
    /// The message.
    pub message: Arc<Message>,
    /// Its ordering key. An inbox discards it.
    pub key: Option<Arc<str>>,
    /// The number of its group, or 0 for none. An inbox discards it.
    pub group: u64,
    /// Whether its id is not above the highest one that had entered its queue before.
    pub is_late: bool,
    /// What a consumer of its queue last reported.
    pub progress: Option<Arc<str>>,
    /// Whether it has no TTL and no part in a receipt any more, because it was moved from another destination.
    pub is_moved: bool,
    /// Whether a session or a bridge has claimed it, which ends its part in a receipt.
    pub is_claimed: bool,
    /// Whether it is a last value for a new subscription, and so counts only against the replay allowance.
    pub is_replayed: bool,
    /// Whether it is in the object store. It then stays after its TTL has ended, although no reader gets it.
    pub is_tiered: bool,
    /// The time from which its age counts.
    pub entered_at: Time,
    /// Its earlier deliveries, its failed attempts, and why it was dead-lettered.
    pub history: History,
    /// Its status in a queue. Elsewhere it is always waiting.
    pub status: Status,
    /// When its last backoff began. `None` if the consumer chose the delay, which a new retry policy does not change.
    pub backoff_from: Option<Time>,
    /// How many leases the last consumer had that died with it, or 0 if none has died since its last nack for a retry.
    pub died_among: usize,
    /// The limit that replaces that of its queue's retry policy.
    pub max_attempts: Option<u32>,
    /// When it was first declined and by which builds, until a consumer runs it.
    pub declined: Option<(Time, BTreeSet<u64>)>,
    /// For a dead letter, the log of the queue that it counts against.
    pub charged_to: Option<u64>,
    /// Its last failed attempts in any queue, and finally the acked one.
    pub attempts: Vec<Attempt>,
    /// The log index at which a queue dead-lettered it, or at which its last backoff began.
    pub failed_in: u64,
    /// Whether it was dead-lettered because of its dependencies, and so cannot be redriven.
    pub lacks_dependencies: bool,
    /// Its part in the concurrency limit of its group.
    pub slot: Slot,
    /// Its AMQP priority, if its queue has those.
    pub rank: Option<u8>,
    /// Whether it has a high AMQP priority in a queue with two priorities.
    pub is_high: bool,
    /// The size of its payload, if its queue had a length limit in bytes when it arrived.
    pub length_bytes: u64,
}

/// A dead letter that has left a declared queue, and is yet to be routed.
#[derive(Debug, Clone)]
pub struct WaitingLetter {
    /// The copy, still with the route by which it had arrived.
    pub stored: Stored,
    /// Why it has left.
    pub reason: DeathReason,
}

/// The copy of a routed dead letter that waits for one target.
#[derive(Debug, Clone)]
pub struct ParkedLetter {
    /// The copy, with its route to the target.
    pub stored: Stored,
    /// Whether it has been in the target before.
    pub returns: bool,
    /// Whether it has named the target on the default exchange.
    pub is_named: bool,
    /// The index of the entry that has routed it.
    pub routed_in: u64,
}

/// A copy that has not entered its inbox or queue, because the owners of its route are disabled or expired.
#[derive(Debug, Clone)]
pub struct HeldCopy {
    /// The copy. That of a dead letter has its route in its history.
    pub stored: Stored,
    /// How it was routed.
    pub route: HeldRoute,
    /// Whether a purge has covered it.
    pub is_purged: bool,
}

/// How a [`HeldCopy`] was routed.
#[derive(Debug, Clone, Default)]
pub enum HeldRoute {
    /// It was published to its topic.
    #[default]
    Topic,
    /// This user has published it to this exchange. It has crossed to its topic, if it has one.
    Exchange(Name, Owner),
    /// It is a dead letter.
    DeadLetter,
    /// It waits only for the copies before it.
    Released,
}

/// What a route does if its target is full, from the most protective to the least.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Handling {
    /// The publisher waits, or is rejected.
    Wait,
    /// No one has chosen to skip, so a queue keeps its copies up to the cluster's quota.
    Keep,
    /// The target misses the copy.
    Skip,
    /// The route's owners are disabled or expired, so the copy is held even if the target has room.
    Hold,
}

/// A job's part in the concurrency limit of its group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Slot {
    /// It is not limited, or waits for something else.
    Unused,
    /// It counts against the limit.
    Held,
    /// It is blocked by the limit.
    Awaited,
    /// It is blocked, because its task or its group is paused.
    Paused,
}

/// The status of a message in a queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Status {
    /// It can be leased, unless an earlier message has its key or its [`Slot`] blocks it.
    Waiting,
    /// A consumer holds it.
    Leased(ConsumerId, Tag),
    /// Its next attempt starts no earlier than this.
    Retrying(Time),
}

impl Stored {
    /// The priority with which it is leased as an ordinary message.
    pub fn lease_priority(&self) -> u8 {
        if self.is_high { restante_proto::limits::PRIORITY_MAX } else { self.message.priority }
    }

    /// The builds that are not given it, if there are any.
    pub fn declined_by(&self) -> Option<&BTreeSet<u64>> {
        self.declined.as_ref().map(|(_, builds)| builds).filter(|builds| !builds.is_empty())
    }

    /// A new copy that has the key and the group in the headers of `message`.
    pub(crate) fn with_key(message: Message) -> Self {
        let key = message_key(&message.content).map(|key| key.escape_ascii().to_string().into());
        Self { key, group: message_group(&message.content), ..Self::new(message) }
    }

    pub(crate) fn new(message: impl Into<Arc<Message>>) -> Self {
        let message = message.into();
        let history = History::default();
        Self {
            entered_at: message.visible_at,
            message,
            key: None,
            group: 0,
            is_late: false,
            progress: None,
            is_moved: false,
            is_claimed: false,
            is_replayed: false,
            is_tiered: false,
            history,
            status: Status::Waiting,
            backoff_from: None,
            died_among: 0,
            max_attempts: None,
            declined: None,
            charged_to: None,
            attempts: Vec::new(),
            failed_in: 0,
            lacks_dependencies: false,
            slot: Slot::Unused,
            rank: None,
            is_high: false,
            length_bytes: 0,
        }
    }

    /// When this copy expires.
    pub fn expires(&self) -> Option<Deadline> {
        self.message.expires.filter(|_| !self.is_moved)
    }

    /// Whether the end of its TTL removes it from where it is now.
    pub(crate) fn can_expire(&self) -> bool {
        !self.is_leased() && !self.is_tiered
    }

    /// What a queue is charged for its errors, in bytes. The overhead of a message covers their short part.
    pub fn error_bytes(&self) -> u64 {
        let dead = self.history.dead_letter.iter().flat_map(|dead| &dead.error);
        dead.chain(&self.history.last_error).map(|it| it.len().saturating_sub(limits::SHORT_ERROR_BYTES) as u64).sum()
    }

    /// What a queue is charged for its errors, its attempts and its route as a dead letter, in bytes.
    pub(crate) fn history_bytes(&self) -> u64 {
        let route = self.history.rerouted.as_ref().map_or(0, |route| route.bytes() as u64);
        self.error_bytes() + route + self.attempts.iter().map(Attempt::bytes).sum::<u64>()
    }

    /// Whether it is ready, unless an earlier message has its key.
    pub(crate) fn is_eligible(&self) -> bool {
        self.status == Status::Waiting && !matches!(self.slot, Slot::Awaited | Slot::Paused)
    }

    /// Whether a consumer holds it.
    pub fn is_leased(&self) -> bool {
        matches!(self.status, Status::Leased(..))
    }

    /// Its metadata as a client gets it, without `ttl_ms`, which a server computes when it delivers.
    pub fn delivery(&self, offset: Offset) -> Delivery {
        let Message { id, producer, sequence, timestamp, receipt, priority, .. } = *self.message;
        Delivery {
            offset,
            message: id,
            from: self.message.from.clone(),
            producer,
            sequence,
            timestamp,
            redelivered: self.history.deliveries > 0,
            content_bytes: self.message.content.len() as u32,
            topic: self.message.topic.clone(),
            receipt,
            ttl_ms: None,
            priority,
            history: (self.history != History::default()).then(|| Box::new(self.history.clone())),
        }
    }
}

/// An acked message that an inbox retains, or the last value of a topic.
#[derive(Debug, Clone)]
pub struct Kept {
    /// The message.
    pub message: Arc<Message>,
    /// When it was acked, or became the last value.
    pub since: Time,
    /// When it is removed.
    pub until: Option<Time>,
}

/// A copy that is not due yet: a delayed send, a will, or a message that an inbox will retry.
#[derive(Debug, Clone)]
pub struct Delayed {
    /// The namespace of `to`.
    pub namespace: NamespaceId,
    /// Where it goes.
    pub to: Address,
    /// The inbox or queue in which it has capacity reserved. `None` for a publish or a broadcast.
    pub destination: Option<Id>,
    /// When it is due.
    pub due: Deadline,
    /// The copy.
    pub stored: Stored,
    /// How it changes the last value of its topic.
    pub last_value: Option<LastValue>,
    /// Its sender. `None` if it was nacked or redriven.
    pub owner: Option<Owner>,
    /// When it was due, if it is suspended. `due` is then never reached.
    pub was_due: Option<Deadline>,
    /// Whether the message is a job that waits for its dependencies or its unique key. `due` is then its timeout, or
    /// the end of its TTL.
    pub is_waiting: bool,
    /// The failed attempts of a job that was redriven from a dead-letter queue, or `None` for any other message. They
    /// are shown again once the job is back in its queue.
    pub redriven: Option<Vec<Attempt>>,
    /// The exchange that holds it, and routes it when it is due. [`Self::to`] then has no meaning.
    pub exchange: Option<Id>,
}

impl Delayed {
    /// Whether it was nacked in an inbox.
    pub fn is_retry(&self) -> bool {
        self.stored.history.deliveries > 0 && self.redriven.is_none()
    }
}

/// A message with a delivery receipt.
#[derive(Debug, Clone)]
pub struct Tracked {
    /// The message.
    pub message: Arc<Message>,
    /// The sender's inbox.
    pub sender: RegistrationId,
    /// The current id of its producer, which a restore changes.
    pub producer: ProducerId,
    /// How its copies have ended so far.
    pub outcome: DeliveryOutcome,
}

/// A point in time on one of the two clocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Deadline {
    /// In elapsed time.
    Elapsed(Time),
    /// In UTC, so it moves when UTC is corrected.
    Utc(Timestamp),
}

impl Deadline {
    /// Milliseconds from `now` to the deadline; negative if it has passed.
    pub fn remaining_ms(self, now: Stamp) -> i64 {
        let signed = |millis: u64| i64::try_from(millis).unwrap_or(i64::MAX);
        match self {
            Self::Elapsed(time) => signed(time.0) - signed(now.elapsed.0),
            Self::Utc(instant) => signed(instant.0) - signed(now.utc.0),
        }
    }

    /// Whether it has been reached.
    pub fn is_due(self, now: Stamp) -> bool {
        self.remaining_ms(now) <= 0
    }

    /// The deadline in elapsed time.
    pub fn elapsed(self, now: Stamp) -> Time {
        Time(now.elapsed.0.saturating_add_signed(self.remaining_ms(now)))
    }

    /// The deadline in UTC.
    pub fn utc(self, now: Stamp) -> Timestamp {
        Timestamp(now.utc.0.saturating_add_signed(self.remaining_ms(now))).min(Timestamp::MAX)
    }

    /// The end of a TTL that starts at this deadline. A TTL of 0 has none.
    pub(crate) fn end_of_ttl(self, ttl_ms: u64) -> Option<Self> {
        (ttl_ms > 0).then_some(match self {
            Self::Elapsed(time) => Self::Elapsed(later(time, ttl_ms)),
            Self::Utc(instant) => Self::Utc(Timestamp(instant.0.saturating_add(ttl_ms))),
        })
    }
}
