//! Linearizable reads of clients, inboxes, queues, topics, subscriptions, cursors and scheduled messages.
//!
//! A query travels in a [`Request::Query`](crate::wire::client::Request::Query) and writes nothing to the log. A `limit` is
//! raised to at least 1 and capped at [`crate::limits::QUERY_RESULTS_MAX`], unless it states another cap.

use serde::{Deserialize, Serialize};

use crate::bridge::{BridgeInfo, RemoteInfo};
use crate::job::JobInfo;
use crate::job::dependencies::{Dependency, JobRef};
use crate::job::schedule::ScheduleInfo;
use crate::job::search::{JobDetails, JobPage, JobSearch};
use crate::job::statistics::TaskStats;
use crate::limits::usage::{UsageAnswer, UsageQuery};
use crate::messaging::consumer::ConsumerLabel;
use crate::messaging::retention::{Bookmark, OpenCursor, Retention, Start};
use crate::messaging::sharing::{Address, InboxSettings, WhenFull};
use crate::monitoring::cluster::NamespaceStatus;
use crate::monitoring::explanation::{Explanation, WhySubject};
use crate::monitoring::history::{History, Subject};
use crate::monitoring::overview::{Overview, OverviewQuery};
use crate::queue::controls::{Mute, PauseTarget};
use crate::queue::{QueueSettings, RetryPolicy};
use crate::routing::{RoutingAnswer, RoutingQuery};
use crate::security::access::{AccessAnswer, AccessQuery};
use crate::security::ownership::ObjectOwner;
use crate::time::Timestamp;
use crate::types::{ConsumerId, Id, MessageId, Name, Offset, Quotas, RegistrationId};
use crate::wire::client::{ClientInfo, PresenceEvent, Subscriber, TopicInfo};

/// A question about the state. Each is answered by the [`Answer`] of the same name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Query {
    /// Lists queues in name order.
    Queues {
        /// Start after this name.
        after: Option<Name>,
        /// Maximum number of results.
        limit: u32,
    },
    /// Describes a queue. Like [`Self::Peek`], it shows a queue's default dead-letter queue that is not created yet as empty.
    Queue(Name),
    /// Lists a queue's consumers, oldest first.
    Consumers {
        /// The queue's name.
        queue: Name,
        /// Start after this consumer.
        after: Option<ConsumerId>,
        /// Maximum number of results.
        limit: u32,
    },
    /// Reads a queue's messages in offset order, without leasing them.
    Peek {
        /// The queue's name.
        queue: Name,
        /// Start after this offset.
        after: Offset,
        /// Maximum number of messages.
        limit: u32,
    },
    /// Describes the inbox of a client.
    Inbox(Name),
    /// Describes a topic.
    Topic(Name),
    /// Lists the subscriptions of an inbox or a queue, or those that match a topic. The topic need not exist.
    Subscriptions {
        /// The subscriber or the topic.
        of: Address,
        /// Start after the subscription with this [`Subscription::subscriber_id`] and [`Subscription::filter`].
        after: Option<(Id, Name)>,
        /// Maximum number of results.
        limit: u32,
    },
    /// Reads a retained topic.
    Read {
        /// The topic's name.
        topic: Name,
        /// Where to start.
        start: Start,
        /// If set, the read is rejected unless this cursor is still open under its epoch.
        cursor: Option<OpenCursor>,
        /// Maximum number of messages, capped at [`crate::limits::READ_MESSAGES_MAX`].
        limit: u32,
    },
    /// Lists a retained topic's cursors in name order.
    Cursors {
        /// The topic's name.
        topic: Name,
        /// Start after this name.
        after: Option<Name>,
        /// Maximum number of results.
        limit: u32,
    },
    /// Describes a cursor.
    Cursor {
        /// The topic's name.
        topic: Name,
        /// The cursor's name.
        name: Name,
    },
    /// Lists delayed messages that are not due yet, by destination and then in the order of their acceptance.
    Scheduled {
        /// Only those for this destination.
        to: Option<Address>,
        /// The [`Answer::Scheduled::next`] of the previous page.
        after: Option<(u64, u64)>,
        /// Maximum number of results.
        limit: u32,
    },
    /// Reads the settings and counters of the whole cluster.
    Totals,
    /// Reads users, roles, tokens or namespaces.
    Access(AccessQuery),
    /// Searches and sorts the queues, topics or clients.
    Overview(OverviewQuery),
    /// Reads the rates, backlog and latency of the last hour.
    History {
        /// What they are of.
        subject: Subject,
        /// Number of intervals, raised to at least 1 and capped at [`crate::monitoring::history::POINTS_MAX`].
        points: u32,
    },
    /// Reads the cluster's quotas.
    Quotas,
    /// Lists clients in name order.
    Clients {
        /// Start after this name.
        after: Option<Name>,
        /// Maximum number of results, capped at [`crate::limits::QUERY_NAMES_MAX`].
        limit: u32,
    },
    /// Lists topics in name order.
    Topics {
        /// Start after this name.
        after: Option<Name>,
        /// Maximum number of results, capped at [`crate::limits::QUERY_NAMES_MAX`].
        limit: u32,
    },
    /// Lists the clients that subscribe to a topic by name, in registration order.
    Subscribers {
        /// The topic's name.
        topic: Name,
        /// Start after this registration. The query is rejected if it has ended.
        after: Option<RegistrationId>,
        /// Maximum number of results, capped at [`crate::limits::QUERY_NAMES_MAX`].
        limit: u32,
    },
    /// Reads an inbox's unacked messages in offset order, without consuming or marking them.
    Backlog {
        /// The inbox's client.
        client: Name,
        /// Start after this offset.
        after: Offset,
        /// Maximum number of messages, capped at [`crate::limits::HTTP_INBOX_MESSAGES_MAX`].
        limit: u32,
    },
    /// Reads the acked messages that an inbox retains, in offset order.
    Retained {
        /// The inbox's client.
        client: Name,
        /// Start after this offset.
        after: Offset,
        /// Maximum number of messages, capped at [`crate::limits::HTTP_INBOX_MESSAGES_MAX`].
        limit: u32,
    },
    /// Long-polls for presence changes. Unlike other queries it may lag behind the leader, but it skips no change.
    Presence {
        /// Return changes after this cursor. With `None`, the answer is immediate and carries the current cursor.
        since: Option<u64>,
    },
    /// Reads what the namespace and its users store.
    Usage(UsageQuery),
    /// Reads the health of the caller's namespace, which a server derives from its usage.
    NamespaceStatus,
    /// Lists the [sessions](crate::messaging::session) in the name order of their clients.
    Sessions {
        /// Start after this client.
        after: Option<Name>,
        /// Maximum number of results.
        limit: u32,
    },
    /// Lists the topics that have a [last value](crate::messaging::sharing::LastValue), in name order.
    LastValues {
        /// A filter whose only wildcard is a final `>`.
        branch: Name,
        /// Whether all of its topics are listed. Otherwise only its next level is, with one item for each further branch.
        recursive: bool,
        /// Start after the item with this [`LastValueInfo::name`].
        after: Option<Name>,
        /// Maximum number of results.
        limit: u32,
    },
    /// Reads the last value of a topic.
    LastValue(Name),
    /// Describes a job. With a time to wait, it is answered once the job has ended, or else after that time.
    Job {
        /// The queue that the job was sent to.
        queue: Name,
        /// The job's id.
        id: MessageId,
    },
    /// Reads the last message with a key from a retained topic.
    LastWithKey {
        /// The topic's name.
        topic: Name,
        /// The value of the message's key header.
        key: String,
    },
    /// Lists the schedules that the caller owns or whose destination it may monitor, in name order.
    Schedules {
        /// Start after this name.
        after: Option<Name>,
        /// Maximum number of results.
        limit: u32,
    },
    /// Describes a schedule.
    Schedule(Name),
    /// Lists the caller's releases of applications in id order, or for an administrator those of the namespace.
    Releases {
        /// Start after this id.
        after: Option<Id>,
        /// Maximum number of results.
        limit: u32,
    },
    /// Lists or counts the jobs of a queue that match a filter.
    Jobs(Box<JobSearch>),
    /// Like [`Self::Job`], with the job's task, arguments, attempts and relations. It does not wait. The arguments of another
    /// user's job are shown only to those who may consume the queue.
    JobDetails(JobRef),
    /// Lists the queues in which the caller can read the job with this id, in name order. A dead letter is listed under its origin.
    JobQueues(MessageId),
    /// Lists the dependencies of a job, for its sender and for those who may consume its queue. They are kept until it has ended and its queue has
    /// forgotten it.
    Dependencies {
        /// The job that waits or has waited for them.
        job: JobRef,
        /// The position to start at.
        from: u32,
        /// Maximum number of results.
        limit: u32,
        /// Whether to include their results.
        with_results: bool,
    },
    /// Reads the statistics of a queue's tasks.
    Tasks(Name),
    /// Reads exchanges, bindings, declared queues or connections.
    Routing(Box<RoutingQuery>),
    /// Explains why messages wait. A queue and an inbox need `monitor`, and a job needs what [`Self::JobDetails`] does.
    Why(WhySubject),
    /// Lists the consumers of all queues that the caller may monitor, by queue and then oldest first.
    Workers {
        /// Start after this consumer of this queue.
        after: Option<(Name, ConsumerId)>,
        /// Maximum number of results.
        limit: u32,
    },
    /// Lists the bridges, and the ends of other clusters' bridges, in name order.
    Bridges {
        /// Start after this name.
        after: Option<Name>,
        /// Maximum number of results.
        limit: u32,
    },
    /// Describes a bridge, or the end of another cluster's bridge.
    Bridge(Name),
    /// Lists the remotes that the answering server grants to the caller, in name order.
    Remotes,
}

/// The answer to a [`Query`]. Messages, if it has any, accompany it as a list of runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    /// A page of queues.
    Queues(Page<QueueInfo>),
    /// One queue.
    Queue(Box<QueueInfo>),
    /// A page of consumers.
    Consumers(Page<ConsumerInfo>),
    /// A page of a queue's messages.
    Peek {
        /// The id of the queue that the offsets belong to.
        id: Id,
        /// The state of the messages in each run.
        states: Page<MessageState>,
    },
    /// One inbox.
    Inbox(Box<InboxInfo>),
    /// One topic.
    Topic(Box<TopicDetails>),
    /// A page of subscriptions.
    Subscriptions(Page<Subscription>),
    /// A page of a retained topic. It has no messages only if the reader is at the end.
    Read {
        /// Where the next read starts.
        next: Bookmark,
        /// Number of offsets before these messages that retention or a purge removed before they were read. Messages
        /// that were replaced by a later one with their key are only included if they lie among those.
        missed: u64,
        /// The topic's last offset.
        end: Offset,
    },
    /// A page of cursors.
    Cursors(Page<CursorInfo>),
    /// One cursor.
    Cursor(CursorInfo),
    /// A page of delayed messages. Each has a run of its own, with offset 0.
    Scheduled {
        /// The schedule of each message.
        items: Vec<Scheduled>,
        /// Where the next page starts, if there is one.
        next: Option<(u64, u64)>,
    },
    /// The whole cluster.
    Totals {
        /// The sums over all inboxes and queues, including deleted ones.
        counters: Counters,
        /// Number of stored idempotency keys.
        idempotency_keys: u64,
        /// How long an idempotency key is remembered, in milliseconds.
        idempotency_window_ms: u64,
    },
    /// Users, roles, tokens or namespaces.
    Access(AccessAnswer),
    /// A page of queues, topics or clients.
    Overview(Overview),
    /// The most recent intervals.
    History(History),
    /// The cluster's quotas.
    Quotas(Quotas),
    /// A page of clients.
    Clients(Page<ClientInfo>),
    /// A page of topics.
    Topics(Page<TopicInfo>),
    /// A page of a topic's subscribers.
    Subscribers(Page<Subscriber>),
    /// A page of an inbox's unacked messages.
    Backlog {
        /// The registration that the offsets belong to.
        registration: RegistrationId,
        /// Number of unacked messages after these.
        remaining: u64,
    },
    /// A page of an inbox's retained messages.
    Retained {
        /// The registration that the offsets belong to.
        registration: RegistrationId,
        /// Whether more messages follow.
        more: bool,
    },
    /// The presence changes after a cursor.
    Presence(PresenceChanges),
    /// The usage of the namespace or of its users.
    Usage(UsageAnswer),
    /// The health of the namespace.
    NamespaceStatus(NamespaceStatus),
    /// A page of sessions.
    Sessions(Page<SessionInfo>),
    /// A page of last values.
    LastValues(Page<LastValueInfo>),
    /// One last value, which is the only message. Its offset is 0.
    LastValue,
    /// One job.
    Job(Box<JobInfo>),
    /// The last message with a key, which is the only message.
    LastWithKey,
    /// A page of schedules.
    Schedules(Page<ScheduleInfo>),
    /// One schedule.
    Schedule(Box<ScheduleInfo>),
    /// A page of releases.
    Releases(Page<crate::job::declaration::ReleaseInfo>),
    /// A page of a search.
    Jobs(JobPage),
    /// One job.
    JobDetails(Box<JobDetails>),
    /// The queues that have the job.
    JobQueues(Page<Name>),
    /// A page of dependencies.
    Dependencies(Page<Dependency>),
    /// The tasks, in name order.
    Tasks(Vec<TaskStats>),
    /// Exchanges, bindings, declared queues or connections.
    Routing(Box<RoutingAnswer>),
    /// The causes of the waits, with their roots.
    Why(Explanation),
    /// A page of workers.
    Workers {
        /// The consumers, each with the name of its queue.
        consumers: Page<(Name, ConsumerInfo)>,
        /// The workers that poll and hold no lease, each with the name of its queue. Only the last page has them, and at most
        /// [`crate::limits::QUERY_RESULTS_MAX`].
        pollers: Vec<(Name, Poller)>,
    },
    /// A page of bridges.
    Bridges(Page<BridgeInfo>),
    /// One bridge.
    Bridge(Box<BridgeInfo>),
    /// The remotes.
    Remotes(Vec<RemoteInfo>),
}

/// An MQTT session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = MqttSession))]
pub struct SessionInfo {
    /// The client id.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub client: Name,
    /// The server that it is connected to, or null if it is offline.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub server: Option<Name>,
    /// How long it outlives a connection, in milliseconds, or null if it never expires.
    pub expiry_ms: Option<u64>,
    /// The milliseconds until it ends, if it is offline and expires.
    pub expires_in_ms: Option<u64>,
    /// Number of subscriptions.
    pub subscriptions: u64,
    /// Number of messages that wait for it or for its ack.
    pub messages: u64,
    /// What its messages count against its limit, in bytes.
    pub bytes: u64,
    /// Number of messages that it has missed, because it had reached a limit.
    pub skipped: u64,
}

/// A topic that has a last value, which MQTT calls a retained message, or a branch of such topics.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = RetainedEntry))]
pub struct LastValueInfo {
    /// The topic. For a branch, it is the filter that matches its topics, such as `home.kitchen.>`.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub name: Name,
    /// The size of the message with its headers in bytes, or null for a branch.
    pub bytes: Option<u64>,
}

/// The presence changes after a cursor.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PresenceChanges {
    /// The cursor to pass as `since` in the next poll.
    pub up_to: u64,
    /// The changes, in order. `None` if the cursor is too old or from another cluster: list all clients, then continue
    /// from `up_to`.
    pub events: Option<Vec<PresenceEvent>>,
}

/// Part of a listing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page<T> {
    /// The results.
    pub items: Vec<T>,
    /// Whether more results follow.
    pub more: bool,
}

/// How many messages came in, and how each of them ended. `received` is the sum of the other counters and of the
/// messages that are ready, in flight, blocked or retrying. A delayed message is received when it is due or cancelled.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = MessageCounters))]
pub struct Counters {
    /// Messages that were sent, published, dead-lettered or redriven to here, including skipped ones.
    pub received: u64,
    /// Messages that a consumer acked.
    pub acked: u64,
    /// Messages that outlived their TTL or the retention's age limit.
    pub expired: u64,
    /// Messages that were dropped to stay within a size limit.
    pub dropped: u64,
    /// Messages that were moved to the dead-letter queue, or passed to the dead-letter exchange.
    pub dead_lettered: u64,
    /// Messages that a redrive moved elsewhere.
    pub redriven: u64,
    /// Messages that were purged, deleted singly, or deleted with their inbox or queue.
    pub purged: u64,
    /// Publishes and broadcasts that were skipped because the destination was full, or its route was suspended.
    pub skipped: u64,
    /// Delayed messages and jobs that were cancelled.
    pub cancelled: u64,
    /// Messages of a retained topic that a later one with the same key replaced.
    pub replaced: u64,
    /// Unique jobs that were merged into an earlier job with the same key.
    #[serde(default, with = "crate::release::v0_4")]
    pub merged: u64,
    /// Publishes and dead letters that reached no inbox, queue or retained topic. Only the cluster's totals have any.
    #[serde(default, with = "crate::release::v0_4")]
    pub unroutable: u64,
    /// Messages of a queue that a bridge has taken.
    #[serde(default, with = "crate::release::v0_4")]
    pub forwarded: u64,
}

impl Counters {
    /// Each way in which a message can end, with its name in JSON and metrics, and its count.
    pub fn endings(&self) -> [(&'static str, u64); 12] {
        [
            ("acked", self.acked),
            ("expired", self.expired),
            ("dropped", self.dropped),
            ("dead_lettered", self.dead_lettered),
            ("redriven", self.redriven),
            ("purged", self.purged),
            ("skipped", self.skipped),
            ("cancelled", self.cancelled),
            ("replaced", self.replaced),
            ("merged", self.merged),
            ("unroutable", self.unroutable),
            ("forwarded", self.forwarded),
        ]
    }

    /// Number of messages that have ended.
    pub fn ended(&self) -> u64 {
        self.endings().into_iter().fold(0, |sum, (_, count)| sum.wrapping_add(count))
    }
}

/// Messages per minute, averaged over the last 5 to 10 seconds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Rates {
    /// The rate at which messages came in.
    pub received_per_minute: u64,
    /// The rate at which messages were acked.
    pub acked_per_minute: u64,
}

/// The messages of an inbox, a queue, a retained topic or a cursor.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Stats {
    /// Messages that can be delivered now.
    pub ready: u64,
    /// Messages that are leased, or within the prefetch window of an inbox's consumer.
    pub in_flight: u64,
    /// Messages that wait for an earlier one with the same key, for the concurrency limit of their group, or for the end of a
    /// pause of their task or group.
    pub blocked: u64,
    /// Messages that wait for their next attempt.
    pub retrying: u64,
    /// Messages that have not entered yet: those that are not due, and the jobs that wait for other jobs. A queue also reports
    /// the latter as `waiting`.
    pub delayed: u64,
    /// Size of the contents, in bytes. 0 for a cursor.
    pub bytes: u64,
    /// How long the oldest message has been here, in milliseconds, or `None` if there is no message.
    pub oldest_age_ms: Option<u64>,
    /// Number of consumers that are attached, and of a queue's pollers.
    pub consumers: u32,
    /// How many of `consumers` are workers that poll a queue, and so have no lasting connection.
    pub pollers: u32,
    /// The totals since creation.
    pub counters: Counters,
    /// The recent rates.
    pub rates: Rates,
    /// Messages that are held undelivered, because the owners of their route are disabled or their logins have expired. They count
    /// as received when they are released.
    pub suspended: u64,
}

impl Stats {
    /// Number of messages that were received and have not ended.
    pub fn held(&self) -> u64 {
        [self.ready, self.in_flight, self.blocked, self.retrying].into_iter().fold(0, u64::saturating_add)
    }
}

/// A queue.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = Queue))]
pub struct QueueInfo {
    /// The queue's name.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub name: Name,
    /// The queue's id. A queue that is deleted and created again, or restored from a backup, has a new one. It is 0
    /// for a dead-letter queue that is not created yet.
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub id: Id,
    /// The queue's settings.
    pub settings: QueueSettings,
    /// The name of its dead-letter queue, which may not exist yet.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub dead_letter_queue: Name,
    /// Its messages.
    pub stats: Stats,
    /// Number of messages in its dead-letter queue, wherever they came from.
    pub dead_letters: u64,
    /// Number of ready messages that wait to be isolated, because consumers have repeatedly died with them.
    pub suspects: u64,
    /// Number of ended jobs whose record it keeps.
    pub results: u64,
    /// What those count against the limit on results, in bytes.
    pub result_bytes: u64,
    /// The limit that keeps it from leasing its ready messages, if there is one.
    pub limited_by: Option<QueueLimit>,
    /// The workers that poll it, in the order of their labels: at most [`crate::limits::QUEUE_POLLERS_MAX`]. Empty in a
    /// listing of queues.
    #[serde(default)]
    pub pollers: Vec<Poller>,
    /// Number of ready messages that a worker has declined, because it does not know their task or their arguments.
    #[serde(default, with = "crate::release::v0_3")]
    pub declined: u64,
    /// How many of `declined` every connected worker has declined.
    #[serde(default, with = "crate::release::v0_3")]
    pub declined_by_all: u64,
    /// How much of the dead-letter queue's limits this queue's dead letters take, in percent. What exceeds 100 counts against
    /// the limits of this queue.
    #[serde(default, with = "crate::release::v0_3")]
    pub dead_letter_percent: u64,
    /// How many of its delayed jobs wait for other jobs.
    #[serde(default, with = "crate::release::v0_3")]
    pub waiting: u64,
    /// The milliseconds until it leases again, if it is paused for a time.
    #[serde(default, with = "crate::release::v0_3")]
    pub paused_for_ms: Option<u64>,
    /// The tasks and groups that are paused.
    #[serde(default, with = "crate::release::v0_4")]
    pub pauses: Vec<PauseTarget>,
    /// How many of its blocked jobs wait for one of those pauses.
    #[serde(default, with = "crate::release::v0_4")]
    pub paused_jobs: u64,
    /// Its problems that are muted.
    #[serde(default, with = "crate::release::v0_4")]
    pub mutes: Vec<Mute>,
    /// Number of cancelled jobs that it keeps for a retry.
    #[serde(default, with = "crate::release::v0_4")]
    pub cancelled_jobs: u64,
}

/// A worker that receives from a queue one request at a time. Requests with the same label count as one worker.
///
/// Polls are not in the log, so the servers report them to each other, and another server learns of a worker within about
/// a second. It is listed while it holds leases, and for 10 seconds after its last poll.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = QueuePoller))]
pub struct Poller {
    /// What it says about itself.
    pub label: ConsumerLabel,
    /// The servers that it has polled recently, in name order.
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>))]
    pub servers: Vec<Name>,
    /// Number of its polls that are waiting for a message.
    pub polls: u32,
    /// Number of leases that it holds.
    pub in_flight: u64,
}

/// A limit that keeps a queue from leasing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum QueueLimit {
    /// Its rate limit.
    Rate,
    /// Its concurrency limit, or the limit on leases that all queues have.
    Concurrency,
    /// Its limit on the size of its results.
    Results,
}

/// An inbox's settings and statistics.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = InboxDetails))]
pub struct InboxInfo {
    /// The registration of the inbox's client.
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub registration: RegistrationId,
    /// The inbox's settings.
    pub settings: InboxSettings,
    /// Number of acked messages that it retains.
    pub retained: u64,
    /// The inbox's retry policy.
    pub retry: RetryPolicy,
    /// The name of its dead-letter queue, which may not exist yet.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub dead_letter_queue: Name,
    /// Its messages.
    pub stats: Stats,
}

/// A consumer of a queue. A receive over HTTP counts as one while it holds leases.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = QueueConsumer))]
pub struct ConsumerInfo {
    /// The consumer's id.
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub id: ConsumerId,
    /// What it says about itself.
    pub label: ConsumerLabel,
    /// The server that holds its connection. `None` if it is disconnected or received without a connection.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub server: Option<Name>,
    /// Its limit of leases.
    pub prefetch: u32,
    /// Number of leases that it holds.
    pub in_flight: u64,
    /// Number of leases that it was granted in total.
    pub delivered: u64,
    /// How long it has held leases without acking or nacking one, in milliseconds. A hung consumer stands out by this.
    pub stalled_ms: u64,
}

/// The state of a message in a queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum MessageState {
    /// It can be leased.
    Ready,
    /// It is leased.
    InFlight,
    /// It waits for an earlier message with the same key.
    Blocked,
    /// It waits for its next attempt.
    Retrying {
        /// When it becomes ready.
        at: Timestamp,
    },
}

/// A topic.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TopicDetails {
    /// The topic's name.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub name: Name,
    /// Its log, if the topic is retained.
    pub log: Option<TopicLog>,
}

/// The log of a retained topic.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TopicLog {
    /// The log's id, which is part of every bookmark in it.
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub id: Id,
    /// Which messages it keeps.
    pub retention: Retention,
    /// The offset of the oldest message, or one past `end` if there is none.
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub first: Offset,
    /// The last assigned offset.
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub end: Offset,
    /// Its messages, which all count as ready.
    pub stats: Stats,
    /// How many of them are in the object store instead of on the servers' disks. These are the oldest.
    pub tiered_messages: u64,
    /// The size of their contents before compression, in bytes.
    pub tiered_bytes: u64,
}

/// A subscription of an inbox or a queue.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subscription {
    /// The inbox or queue.
    pub subscriber: Address,
    /// The id of the registration or the queue.
    pub subscriber_id: Id,
    /// A topic, or a filter with wildcards.
    pub filter: Name,
    /// What a publish does if the subscriber is full. The default of a queue is shown as [`WhenFull::Skip`] while none of its owners may
    /// manage the filter.
    pub when_full: WhenFull,
    /// Whether it delivers nothing, because none of its owners may subscribe to the filter now. The messages are held if an owner is
    /// only disabled or has an expired login. Otherwise they count as skipped.
    pub suspended: bool,
    /// The users who have made or repeated it.
    #[serde(default, with = "crate::release::v0_4")]
    pub owners: Vec<ObjectOwner>,
    /// Whether a request has stated `when_full`. Otherwise a queue that skips keeps messages beyond its own limits, up to the cluster's.
    #[serde(default, with = "crate::release::v0_5")]
    pub is_stated: bool,
}

/// A named cursor of a retained topic.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CursorInfo {
    /// The cursor's name.
    pub name: Name,
    /// The committed progress.
    pub bookmark: Bookmark,
    /// Number of offsets after the bookmark that retention has already removed.
    pub missed: u64,
    /// Milliseconds since the cursor was last opened, moved or committed.
    pub idle_ms: u64,
    /// `ready` is the lag: the retained messages after the bookmark. `consumers` is 1 from the opening of the cursor
    /// until it is closed or moved. `acked` counts the messages that commits have passed.
    pub stats: Stats,
}

/// A delayed message that is not due yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scheduled {
    /// The message's id, by which to cancel it.
    pub id: Id,
    /// Its destination.
    pub to: Address,
    /// When it is due.
    pub due: Timestamp,
}
