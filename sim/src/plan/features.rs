//! The features and protocols that a plan switches on, each independently of the others.

use restante_proto::bridge::Direction;
use strum::{Display, VariantArray};

/// The name of the namespace, and of the user, that takes all it can in [`Feature::GreedyTenant`].
pub(crate) const GREEDY: &str = "greedy";
/// The name of the namespace or user whose service must go on beside it.
pub(crate) const MODEST: &str = "modest";
/// The namespace that defines the bridges of [`Feature::Bridges`].
pub(crate) const SITE: &str = "site";
/// The name of their remote, and of the namespace that it leads to.
pub(crate) const HUB: &str = "hub";

/// The namespaces of the source and of the destination of a bridge.
pub(crate) fn ends_of(direction: Direction) -> (&'static str, &'static str) {
    if direction == Direction::Outbound { (SITE, HUB) } else { (HUB, SITE) }
}

/// A group of operations, options or client behaviours that the workload draws only if it is on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Display, VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub enum Feature {
    /// Queues, their consumers and their leases.
    Queues,
    /// Topics, subscriptions and filters.
    Topics,
    /// Retained topics, their readers and their cursors.
    Retention,
    /// Sends to several clients or to all.
    Multicast,
    /// Several messages in one send.
    Batches,
    /// Message keys and priorities.
    Ordering,
    /// Idempotency keys.
    IdempotencyKeys,
    /// Delayed messages.
    Delays,
    /// TTLs and deadlines.
    Expiry,
    /// Delivery receipts.
    Receipts,
    /// Request/reply.
    Requests,
    /// Nacks, retry policies, dead-letter queues and redrives.
    Retries,
    /// Atomic ack-and-send.
    AckAndSend,
    /// Queries of jobs, waiting for their end, cancelling them, running them now, their progress and their results.
    Jobs,
    /// Rate limits and concurrency limits of queues.
    QueueLimits,
    /// Fair dispatch between the groups of a queue's messages.
    MessageGroups,
    /// Consumers with labels that change their prefetch and return messages, and the client library's worker.
    Workers,
    /// Schedules by cron expressions and intervals.
    Schedules,
    /// Releases of applications, which declare queue settings and schedules.
    Releases,
    /// Tasks, searches, bulk actions, private jobs, timed pauses and the concurrency limit of groups.
    Tasks,
    /// Unique and debounced jobs, and jobs that wait for others.
    Dependencies,
    /// Retained families of topics.
    Families,
    /// MQTT wills.
    Wills,
    /// MQTT retained messages.
    LastValues,
    /// MQTT shared subscriptions.
    Groups,
    /// Deregistering, deleting and purging.
    Deletion,
    /// Size limits, overflow policies, and the quotas of the cluster and its namespaces.
    Quotas,
    /// Queries, presence and status.
    Queries,
    /// Backups.
    Backups,
    /// Authentication, with several users whose permissions differ.
    Users,
    /// Changes to users, roles, passwords and tokens.
    AccessChanges,
    /// Several namespaces with the same names.
    Namespaces,
    /// Handles and ids that have ended, or belong to someone else.
    StaleHandles,
    /// Consumers that pause, keep messages unacked or stop reading.
    SlowConsumers,
    /// Connections, producers and consumers that are closed or dropped with calls in flight.
    Churn,
    /// After the faults, a tenant that takes all it can under small limits, beside one whose service must go on.
    GreedyTenant,
    /// An AMQP application beside each client, and exchanges, bindings and declared queues.
    Amqp,
    /// Bridges between two namespaces of their own, whose leader dials the cluster as their remote.
    Bridges,
}

/// The queues and routes of a typical application. Random operations rarely build one in a few seconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Display, VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub enum Topology {
    /// A queue with few attempts, results and a dead-letter queue.
    JobQueue,
    /// A topic that feeds two queues. One is small, and mostly skips messages when it is full. Otherwise it rejects publishes.
    Telemetry,
    /// An AMQP queue whose rejected messages wait in a queue with a TTL, and then return.
    RetryLoop,
    /// AMQP queues with TTLs that pass a message on until it reaches a quorum queue, as Celery's countdowns do.
    DelayLevels,
    /// An AMQP topic exchange with two limited queues and an alternate exchange.
    FanOut,
}

/// How a client talks to the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Display)]
#[strum(serialize_all = "kebab-case")]
pub enum Protocol {
    /// The Rust client library.
    Library,
    /// Native frames without the library, which are also repeated at other servers.
    Native,
    /// `/v1`, with consumers that poll.
    Http,
    /// `/v1`, with consumers that read server-sent events.
    EventStream,
    /// `/v1`, over a WebSocket wherever it has one.
    #[strum(serialize = "websocket")]
    WebSocket,
    /// The frozen HTTP routes.
    LegacyHttp,
    /// MQTT 3.1 and 3.1.1, over TCP or a WebSocket.
    Mqtt3,
    /// MQTT 5, over TCP or a WebSocket.
    Mqtt5,
    /// AMQP 0-9-1. It has a workload of its own, which [`Feature::Amqp`] switches on.
    Amqp,
}

/// The protocols that a plan can list.
impl VariantArray for Protocol {
    const VARIANTS: &[Self] = &[
        Self::Library,
        Self::Native,
        Self::Http,
        Self::EventStream,
        Self::WebSocket,
        Self::LegacyHttp,
        Self::Mqtt3,
        Self::Mqtt5,
    ];
}
