//! Counts how often each resource limit was hit.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use restante_proto::NamespaceId;
use restante_proto::limits::usage::ShareExceeded;
use restante_proto::routing::ConnectionId;
use restante_proto::wire::client::SendFailure;
use restante_runtime as runtime;
use restante_runtime::Instant;
use restante_state::Principal;

/// Maximum number of senders whose last rejection is remembered.
const REJECTED_SENDERS_MAX: usize = 1024;
/// Maximum number of connections whose waiting acks are remembered.
const WAITING_CONNECTIONS_MAX: usize = 1024;
/// How long the status shows a hit.
const RECENT: Duration = Duration::from_secs(60);
/// How long the status shows waiting acks. Their connection repeats its report once a second.
const WAITING_ACKS_RECENT: Duration = Duration::from_secs(5);

/// A resource limit. Each has a default or a quota, and a typed error.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Limit {
    /// Open connections. A hit rejects a connection.
    Connections,
    /// The slots and time for connections that have not authenticated. A hit closes such a connection.
    Unauthenticated,
    /// Bytes of uncommitted commands. A hit pauses reading from a client.
    Pending,
    /// Bytes queued for one client or for all. A hit pauses deliveries.
    Outbox,
    /// Messages or bytes in an inbox. A hit rejects a send.
    Inbox,
    /// Unconfirmed sends of a producer. A hit rejects a send.
    ProducerMaxInFlight,
    /// Open producers per client. A hit rejects a new producer.
    Producers,
    /// Registered clients. A hit rejects a registration.
    Clients,
    /// Reply inboxes, per requester or in total. A hit rejects a request or a new requester.
    Requesters,
    /// Servers in the cluster. A hit rejects a new server.
    Servers,
    /// Concurrent backups. A hit rejects a backup.
    Backups,
    /// The free disk space reserve. A hit rejects a send.
    Disk,
    /// Total bytes of buffered HTTP bodies. A hit rejects a request.
    HttpBodies,
    /// Size of one HTTP body or of the message in it.
    HttpBody,
    /// In-flight sends of the pooled producer of an HTTP sender. A hit delays a send.
    HttpProducers,
    /// Idempotency keys per sender. A hit rejects a keyed send.
    Keys,
    /// Open server-sent event and WebSocket connections. A hit rejects a connection.
    PushConnections,
    /// An oversized or malformed frame or message. A hit closes the connection.
    Frames,
    /// Inboxes reached by one message or log entry. A hit rejects or delays a send, or rejects a topic subscription.
    Fanout,
    /// Topics. A hit rejects a new topic.
    Topics,
    /// Topic and filter subscriptions per client. A hit rejects a subscription.
    Subscriptions,
    /// Delayed publishes and broadcasts per sender. A hit rejects a send.
    Delayed,
    /// Memory for the changes since the last checkpoint. A hit delays the next entry.
    Unflushed,
    /// A connection's share of a pool that other clients need. A hit closes the connection.
    FairShare,
    /// Messages or bytes in a queue. A hit rejects a send.
    Queue,
    /// Queues. A hit rejects a new queue.
    Queues,
    /// Queue consumers. A hit rejects a new consumer or a receive.
    Consumers,
    /// Named cursors. A hit rejects a new cursor.
    Cursors,
    /// Messages or bytes of a subscriber that rejects publishes when it is full. A hit rejects a publish.
    Subscriber,
    /// Native reads of retained topics in progress, per connection or in total. A hit rejects a read.
    TopicReads,
    /// A namespace's storage quota. A hit rejects a send, a registration, or a new queue or retained topic.
    NamespaceStorage,
    /// A namespace's quota of connections. A hit rejects a connection.
    NamespaceConnections,
    /// A namespace's quota of messages per second. A hit delays a native send, or rejects another one.
    NamespaceRate,
    /// Users, roles, permissions, tokens or namespaces. A hit rejects a new one.
    AccessObjects,
    /// The cluster's storage quota, or a namespace's or user's share of a limit. A hit rejects a send or a new object.
    Share,
    /// Exchanges, bindings or AMQP connections in the cluster. A hit rejects a new one.
    RoutingObjects,
    /// The length limit of a declared queue that rejects publishes. A hit rejects a send.
    QueueLength,
    /// The margin for the publishes before an AMQP ack. A hit is one second for which the acks of a connection have waited.
    AckMargin,
}

impl Limit {
    /// Every limit, in declaration order.
    pub const ALL: [Self; 38] = [
        Self::Connections,
        Self::Unauthenticated,
        Self::Pending,
        Self::Outbox,
        Self::Inbox,
        Self::ProducerMaxInFlight,
        Self::Producers,
        Self::Clients,
        Self::Requesters,
        Self::Servers,
        Self::Backups,
        Self::Disk,
        Self::HttpBodies,
        Self::HttpBody,
        Self::HttpProducers,
        Self::Keys,
        Self::PushConnections,
        Self::Frames,
        Self::Fanout,
        Self::Topics,
        Self::Subscriptions,
        Self::Delayed,
        Self::Unflushed,
        Self::FairShare,
        Self::Queue,
        Self::Queues,
        Self::Consumers,
        Self::Cursors,
        Self::Subscriber,
        Self::TopicReads,
        Self::NamespaceStorage,
        Self::NamespaceConnections,
        Self::NamespaceRate,
        Self::AccessObjects,
        Self::Share,
        Self::RoutingObjects,
        Self::QueueLength,
        Self::AckMargin,
    ];

    /// What to do about a limit of one server that turns clients away. `None` for the other limits.
    pub(crate) fn advice(self) -> Option<&'static str> {
        Some(match self {
            Self::Connections => "Close unused connections, or raise --connections.",
            Self::PushConnections => "Close unused event streams and WebSockets, or spread them over more servers.",
            Self::TopicReads => "Read fewer topics at once, or spread the readers over more servers.",
            Self::HttpBodies => "Send fewer large requests at once, or raise --memory-limit.",
            Self::Backups => "Wait for the running backups, or raise --backups.",
            Self::FairShare => {
                "Connections that held more than their share were closed. Use fewer, or raise the limits."
            }
            Self::NamespaceConnections => {
                "Close unused connections, or raise the quota with `restante namespace set --max-connections`."
            }
            Self::NamespaceRate => "Send more slowly, or raise the quota with `restante namespace set --max-rate`.",
            _ => return None,
        })
    }

    /// Returns the value of the `limit` label.
    pub fn name(self) -> &'static str {
        match self {
            Self::Connections => "connections",
            Self::Unauthenticated => "unauthenticated",
            Self::Pending => "pending_bytes",
            Self::Outbox => "outbox_bytes",
            Self::Inbox => "inbox",
            Self::ProducerMaxInFlight => "producer_max_in_flight",
            Self::Producers => "producers_per_client",
            Self::Clients => "clients",
            Self::Requesters => "requesters",
            Self::Servers => "servers",
            Self::Backups => "backups",
            Self::Disk => "disk_reserve",
            Self::HttpBodies => "http_bodies_bytes",
            Self::HttpBody => "http_body_bytes",
            Self::HttpProducers => "http_producers",
            Self::Keys => "idempotency_keys",
            Self::PushConnections => "push_connections",
            Self::Frames => "frames",
            Self::Fanout => "fanout",
            Self::Topics => "topics",
            Self::Subscriptions => "subscriptions",
            Self::Delayed => "delayed",
            Self::Unflushed => "unflushed_bytes",
            Self::FairShare => "fair_share",
            Self::Queue => "queue",
            Self::Queues => "queues",
            Self::Consumers => "queue_consumers",
            Self::Cursors => "cursors",
            Self::Subscriber => "subscriber",
            Self::TopicReads => "topic_reads",
            Self::NamespaceStorage => "namespace_storage",
            Self::NamespaceConnections => "namespace_connections",
            Self::NamespaceRate => "namespace_rate",
            Self::AccessObjects => "access_objects",
            Self::Share => "share",
            Self::RoutingObjects => "routing_objects",
            Self::QueueLength => "queue_length",
            Self::AckMargin => "ack_margin",
        }
    }
}

/// An AMQP connection whose acks wait behind its blocked publishes.
#[derive(Debug, Clone)]
pub(crate) struct WaitingAcks {
    pub namespace: NamespaceId,
    /// What blocks the publishes.
    pub reason: SendFailure,
    reported_at: Instant,
}

/// One hit counter per [`Limit`].
#[derive(Debug)]
pub struct Limits {
    counters: [Counter; Limit::ALL.len()],
    /// The last hit of each limit that has [advice](Limit::advice), per namespace.
    last_hits: Mutex<BTreeMap<(Limit, Option<NamespaceId>), Instant>>,
    /// The last send of each account that was rejected for a share, through any server.
    rejected_senders: Mutex<BTreeMap<Principal, (ShareExceeded, Instant)>>,
    waiting_acks: Mutex<BTreeMap<ConnectionId, WaitingAcks>>,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            counters: std::array::from_fn(|_| Counter::default()),
            last_hits: Mutex::default(),
            rejected_senders: Mutex::default(),
            waiting_acks: Mutex::default(),
        }
    }
}

impl Limits {
    /// Counts one hit.
    pub fn hit(&self, limit: Limit) {
        self.hit_in(limit, None);
    }

    /// Counts one hit by a client of `namespace`, if that is known.
    pub(crate) fn hit_in(&self, limit: Limit, namespace: Option<NamespaceId>) {
        self.counters[limit as usize].inc();
        if limit.advice().is_some() {
            let mut last_hits = self.last_hits.lock();
            let now = runtime::now();
            if last_hits.insert((limit, namespace), now).is_none() {
                last_hits.retain(|_, at| now < *at + RECENT);
            }
        }
    }

    /// The limits with [advice](Limit::advice) that were hit in the last minute, and by which namespace.
    pub(crate) fn recent(&self) -> Vec<(Limit, Option<NamespaceId>)> {
        let now = runtime::now();
        self.last_hits.lock().iter().filter(|(_, at)| now < **at + RECENT).map(|(key, _)| *key).collect()
    }

    pub(crate) fn record_rejected_sender(&self, sender: Principal, exceeded: ShareExceeded) {
        let mut senders = self.rejected_senders.lock();
        if senders.len() == REJECTED_SENDERS_MAX {
            senders.clear();
        }
        senders.insert(sender, (exceeded, runtime::now()));
    }

    /// The accounts that had a send rejected for a share in the last minute.
    pub(crate) fn rejected_senders(&self) -> BTreeMap<Principal, ShareExceeded> {
        let mut senders = self.rejected_senders.lock();
        let now = runtime::now();
        senders.retain(|_, (_, at)| now < *at + RECENT);
        senders.iter().map(|(sender, (exceeded, _))| (*sender, *exceeded)).collect()
    }

    /// Counts a hit of [`Limit::AckMargin`], and remembers its cause.
    pub(crate) fn record_waiting_acks(&self, namespace: NamespaceId, connection: ConnectionId, reason: &SendFailure) {
        self.hit(Limit::AckMargin);
        let mut waiting = self.waiting_acks.lock();
        let now = runtime::now();
        if waiting.len() >= WAITING_CONNECTIONS_MAX {
            waiting.pop_first();
        }
        waiting.insert(connection, WaitingAcks { namespace, reason: reason.clone(), reported_at: now });
    }

    /// The connections whose acks are waiting.
    pub(crate) fn waiting_acks(&self) -> BTreeMap<ConnectionId, WaitingAcks> {
        let mut waiting = self.waiting_acks.lock();
        let now = runtime::now();
        waiting.retain(|_, it| now < it.reported_at + WAITING_ACKS_RECENT);
        waiting.clone()
    }

    /// Counts `times` hits.
    pub fn hit_by(&self, limit: Limit, times: u64) {
        self.counters[limit as usize].inc_by(times);
    }

    /// Returns the number of hits since the server started.
    pub fn hits(&self, limit: Limit) -> u64 {
        self.counters[limit as usize].get()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_limit_has_unique_counter_and_name() {
        for (index, limit) in Limit::ALL.into_iter().enumerate() {
            assert_eq!(limit as usize, index);
            assert!(Limit::ALL[..index].iter().all(|other| other.name() != limit.name()));
        }
    }

    #[test]
    fn metrics_reference_lists_every_limit() {
        let page = include_str!("../../../../docs/reference/metrics.md");
        for name in Limit::ALL.map(Limit::name) {
            assert!(page.lines().any(|line| line.starts_with(&format!("| `{name}` |"))), "{name}");
        }
    }
}
