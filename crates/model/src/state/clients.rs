//! Producers, consumers and sessions.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use restante_proto::messaging::consumer::ConsumerLabel;
use restante_proto::messaging::internal::is_internal_request_id;
use restante_proto::messaging::session::{Copies, SessionSubscription, Source, Will};
use restante_proto::queue::LeaseStatus;
use restante_proto::routing::ConnectionId;
use restante_proto::{
    IdBase, Name, NamespaceId, Offset, Origin, ProducerId, RegistrationId, RequestId, SendAck, Sequence, Tag, Time,
};

use crate::{Bound, Message, Owner, Place, RequestKey, Table, Tracked};

/// An open producer.
#[derive(Debug, Clone, Default)]
pub struct Producer {
    /// The client that it sends for.
    pub sender: RegistrationId,
    /// Who opened it.
    pub owner: Owner,
    /// The request that opened it. `None` if it belongs to a session's connection.
    pub request_id: Option<RequestId>,
    /// The request that opened its AMQP connection. Then `request_id` only marks it as internal.
    pub connected_by: Option<RequestId>,
    /// The last consumed sequence.
    pub last: Sequence,
    /// The client has the publish acks up to this sequence.
    pub confirmed: Sequence,
    /// The last send of a session whose rejection may close its connection.
    pub held_behind: Sequence,
    /// The sends after `confirmed`.
    pub sends: Table<Sequence, SendRecord>,
    /// The index of the last delivery receipt.
    pub last_receipt: u64,
    /// The uncollected receipts, by index.
    pub receipts: Table<u64, Tracked>,
    /// When its idle timeout started.
    pub last_used: Time,
}

impl Producer {
    /// Whether a server opened it on the sender's behalf.
    pub fn is_internal(&self) -> bool {
        self.request_id.is_some_and(is_internal_request_id)
    }
}

/// A send that a retry is compared with.
#[derive(Debug, Clone)]
pub struct SendRecord {
    /// Its recipients, options and content. `None` if it was denied, which matches any retry.
    pub fingerprint: Option<Bytes>,
    /// Its answer.
    pub ack: SendAck,
}

/// Identifies an idempotency key.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct IdempotencyKey {
    /// The client that used it.
    pub sender: RegistrationId,
    /// The encoded recipients, with clients in the order of their names. All ack-and-sends have the same, empty scope.
    pub scope: Vec<u8>,
    /// The hash of the key.
    pub hash: u128,
}

/// How the consumer of an inbox, a queue or a cursor is attached.
#[derive(Debug, Clone, Default)]
pub struct Attachment {
    /// The request by which it resumes. `None` for the connection of a session.
    pub request: Option<RequestKey>,
    /// Its limit of unacked messages.
    pub prefetch: u32,
    /// Whether it gets messages only over its connection. Otherwise it polls.
    pub is_pushed: bool,
    /// The server that holds its connection, while it has one.
    pub server: Option<Name>,
    /// The number of its latest connection.
    pub connection: u32,
}

impl Attachment {
    /// Whether messages can reach the consumer.
    pub fn is_receiving(&self) -> bool {
        !self.is_pushed || self.server.is_some()
    }
}

/// A consumer of a queue.
#[derive(Debug, Clone)]
pub struct ModelConsumer {
    /// Its queue, which may be deleted once it has ended.
    pub queue: Place,
    /// Who added it.
    pub owner: Owner,
    /// Its connection.
    pub attachment: Attachment,
    /// Whether it is running.
    pub life: Life,
    /// The duration of its leases, or `None` for the queue's.
    pub lease_ms: Option<u64>,
    /// Whether it reports `started`. Otherwise a message is started once it is leased.
    pub reports_starts: bool,
    /// Whether its process runs other jobs too. Then only a suspect is held alone.
    pub shares_process: bool,
    /// What it says about itself.
    pub label: ConsumerLabel,
    /// The revision of the last change to its prefetch.
    pub prefetch_revision: u64,
    /// The highest prefetch that it has had.
    pub highest_prefetch: u32,
    /// Whether it was given a group of suspects. It then gets nothing else until their leases end.
    pub is_isolating: bool,
    /// Whether a lease has lapsed while it held others, since it last held none. No lapse counts an attempt then.
    pub has_shared_lapse: bool,
    /// The tag of its last lease.
    pub last_tag: Tag,
    /// The application has been given the messages up to this tag.
    pub started: Tag,
    /// Its running leases.
    pub leases: Table<Tag, Lease>,
    /// How its leases ended. Acks above `forgotten` are left out.
    pub endings: Table<Tag, LeaseStatus>,
    /// The highest tag whose ending was forgotten.
    pub forgotten: Tag,
    /// When its leases are next checked: the earliest deadline since the last check.
    pub check_at: Option<Time>,
    /// When it last acked or nacked, or got a lease while it had none.
    pub progress_at: Time,
    /// Whether the lease of a cancelled job lasts until it is settled.
    pub confirms_stops: bool,
    /// The build that it first named when it declined a job.
    pub build: Option<u64>,
    /// How it belongs to an AMQP connection, if it does.
    pub bound: Option<Bound>,
    /// Whether an operator has disconnected it. It cannot resume, and ends with its last lease.
    pub is_disconnected: bool,
}

/// Whether a consumer is running.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Life {
    /// It is connected, or it polled and still holds leases.
    Running,
    /// It has lost its connection.
    Lost {
        /// It ends at this time unless it resumes.
        until: Time,
        /// When it was lost.
        since: Time,
        /// The most that it gets of the queue's grace period, in milliseconds.
        max_ms: u64,
    },
    /// It ended at this time.
    Ended(Time),
}

/// A running lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lease {
    /// The leased message.
    pub offset: Offset,
    /// When the lease expires. For a bound consumer, that is the highest time until the job is stopped.
    pub deadline: Time,
    /// Whether the consumer was told to stop the job.
    pub is_cancelled: bool,
    /// Why an operator or the job timeout has stopped the job. The consumer can then no longer extend the lease.
    pub stop: Option<Stop>,
    /// The time from which the job timeout counts, if that is not `granted_at`.
    pub timed_from: Option<Time>,
    /// When it began.
    pub granted_at: Time,
}

/// What becomes of a job that its consumer was told to stop, when its lease ends in any way.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stop {
    /// It ends as cancelled.
    Cancel,
    /// It is ready again, and counts a delivery but no attempt.
    Requeue,
    /// It has reached the job timeout, and counts a failed attempt.
    Timeout,
    /// It counts a failed attempt, because its consumer was disconnected and its queue never starts a job twice.
    Disconnect,
}

impl Lease {
    /// What becomes of the job, if its consumer was told to stop it.
    pub fn pending_stop(self) -> Option<Stop> {
        self.stop.or(self.is_cancelled.then_some(Stop::Cancel))
    }
}

impl ModelConsumer {
    /// Whether it has ended.
    pub fn has_ended(&self) -> bool {
        matches!(self.life, Life::Ended(_))
    }

    /// Number of further leases that can be pushed to it.
    pub fn credit(&self) -> usize {
        let is_open = self.is_receiving() && !self.is_isolating;
        if is_open { (self.attachment.prefetch as usize).saturating_sub(self.leases.size()) } else { 0 }
    }

    /// Whether it is connected, and has not set its prefetch to 0.
    pub fn is_receiving(&self) -> bool {
        self.attachment.server.is_some() && self.attachment.prefetch > 0 && self.is_subscribed()
    }

    /// Whether it counts as a consumer of its queue: it does not poll, and is not cancelled, disconnected or ended.
    pub fn is_subscribed(&self) -> bool {
        let has_left = self.has_ended() || self.is_disconnected || self.bound.unwrap_or_default().is_cancelled;
        self.attachment.is_pushed && !has_left
    }

    /// The AMQP connection to which it is bound.
    pub fn connection(&self) -> Option<ConnectionId> {
        self.bound.map(|it| it.connection)
    }

    /// Whether a lease is running, or how it ended.
    pub fn status(&self, tag: Tag) -> LeaseStatus {
        match self.endings.get(&tag) {
            Some(status) => *status,
            None if tag == Tag(0) || tag > self.last_tag => LeaseStatus::NotGranted,
            None if self.leases.get(&tag).is_some_and(|lease| lease.is_cancelled) => LeaseStatus::Cancelled,
            None if self.leases.contains_key(&tag) => LeaseStatus::Leased,
            None if tag <= self.forgotten => LeaseStatus::Forgotten,
            None => LeaseStatus::Acked,
        }
    }
}

/// A will whose connection lasts, or was lost with its server.
#[derive(Debug, Clone)]
pub struct WatchedWill {
    /// Its topic.
    pub topic: (NamespaceId, Name),
    /// Its headers and payload.
    pub content: Bytes,
    /// The server process that accepted its connection, and the id base of that cluster.
    pub process: (Origin, IdBase),
    /// When its connection was opened.
    pub connected_at: Time,
    /// The latest time at which that process is known to have run.
    pub alive_at: Time,
    /// Whether the connection was lost.
    pub is_lost: bool,
    /// The time of the last publish that supersedes it and may have followed the loss.
    pub superseded_at: Option<Time>,
    /// The same for a publish that changed the topic's last value.
    pub last_value_at: Option<Time>,
}

/// An MQTT session.
#[derive(Debug, Clone, Default)]
pub struct ModelSession {
    /// Its user.
    pub owner: Owner,
    /// Whether it was admitted beyond a storage limit.
    pub is_reserved: bool,
    /// Whether it registered its client, which then ends with it.
    pub owns_registration: bool,
    /// The producer of its latest connection.
    pub producer: ProducerId,
    /// Whether that connection lasts.
    pub is_connected: bool,
    /// How long it outlives a connection; `None` for ever.
    pub expiry_ms: Option<u64>,
    /// When it ends. If it is connected, it was restored from a backup and is disconnected then.
    pub due: Option<Time>,
    /// The will of its latest connection. It is scheduled when that ends.
    pub will: Option<(Will, Arc<Message>)>,
    /// Its subscriptions.
    pub subscriptions: Table<Source, SessionSubscription>,
    /// The packet ids of the publishes that are stored and not yet released.
    pub received: BTreeSet<u16>,
    /// The packet ids of the deliveries that are acked and not yet completed.
    pub releasing: Vec<u16>,
    /// The offsets that were copied into the inbox for a subscription.
    pub copies: Vec<Copies>,
    /// The subscriptions that were changed while messages were in the inbox, oldest first.
    pub superseded: Vec<restante_proto::messaging::session::Superseded>,
    /// The topic from which the unfinished replay of each filter continues.
    pub replays: Table<Name, Name>,
    /// When it lost its connection, while it is offline and has no expiry.
    pub away_since: Option<Time>,
}
