//! Limits and defaults, with the relations between them checked at compile time.
//!
//! There are three kinds. Protocol limits are constants, because both ends of a connection must agree on them before
//! the handshake. Quotas are part of the replicated state, because every server must apply a command in the same way.
//! Settings, such as connection and memory limits, are local to one server. This module holds the defaults of the last
//! two, and the maximum size of each memory budget. A low memory limit makes the budgets smaller.

pub mod quota;
pub mod usage;

use std::time::Duration;

/// Maximum length of a name other than a topic or a topic filter, in bytes.
pub const NAME_BYTES_MAX: usize = 255;
/// Maximum length of a topic or topic filter, in bytes. An [escape](crate::messaging::topic) counts as the byte that it stands for.
pub const TOPIC_BYTES_MAX: usize = 4096;
/// Maximum length of the native spelling of a topic or topic filter, in bytes.
pub const SPELLED_TOPIC_BYTES_MAX: usize = 3 * TOPIC_BYTES_MAX;
/// Maximum length of a server name, in bytes.
pub const SERVER_NAME_BYTES_MAX: usize = 64;
/// Maximum length of a `host:port` address, in bytes.
pub const ADDRESS_BYTES_MAX: usize = 255;
/// The highest limit on the size of a message payload that a server may have, in bytes.
pub const PAYLOAD_BYTES_MAX: usize = 16 << 20;
/// Default limit on the size of a message payload, in bytes.
pub const PAYLOAD_BYTES_DEFAULT: usize = 4 << 20;
/// A server's memory limit must be at least this multiple of its payload limit, so that each pool fits a message.
pub const MEMORY_PER_PAYLOAD: u64 = 32;
/// A server's volume must be at least this multiple of its payload limit, so that its reserve fits the entries in flight.
pub const VOLUME_PER_PAYLOAD: u64 = 32;
/// Maximum encoded size of a message's headers, in bytes.
pub const HEADERS_BYTES_MAX: usize = 16 << 10;
/// Maximum size of a message's content (headers, payload and length prefixes), in bytes.
pub const CONTENT_BYTES_MAX: usize = PAYLOAD_BYTES_MAX + HEADERS_BYTES_MAX + 16;
/// Maximum encoded size of a command without its content, in bytes.
pub const COMMAND_HEADER_BYTES_MAX: usize = 512 << 10;
/// Maximum size of a client frame without its length field, in bytes. Checked before allocating.
pub const CLIENT_FRAME_BYTES_MAX: usize = CONTENT_BYTES_MAX + COMMAND_HEADER_BYTES_MAX;
/// Upper bound on the encoded size of one delivery without its content and its history, in bytes. A long topic adds its
/// [excess](crate::messaging::topic::excess_bytes).
pub const DELIVERY_BYTES_MAX: usize = 640;
/// Maximum number of messages in a run: the messages of one `SendBatch` command.
pub const RUN_MESSAGES_MAX: usize = 1024;
/// Maximum total size of a run's contents, in bytes. A run is stored, checksummed and read from disk as a whole.
pub const RUN_BYTES_MAX: usize = 256 << 10;
/// Maximum number of commands in a forwarded batch. Each message of a run counts as one.
pub const BATCH_COMMANDS_MAX: usize = 4096;
/// Maximum size of a forwarded batch, in bytes. A larger command gets a batch of its own.
pub const BATCH_BYTES_MAX: usize = 1 << 20;
/// Maximum number of commands in a log entry. An id holds the command's ordinal in 16 bits.
pub const ENTRY_COMMANDS_MAX: usize = 16 << 10;
/// Batches are combined into a log entry up to this size, in bytes. A larger batch gets an entry of its own.
pub const COMBINED_ENTRY_BYTES_MAX: usize = 4 << 20;
/// Maximum size of a log entry, in bytes.
pub const ENTRY_BYTES_MAX: usize = 18 << 20;
/// Maximum size of a frame between servers, in bytes.
pub const PEER_FRAME_BYTES_MAX: usize = 40 << 20;
/// A follower stops reading appends while roughly this many bytes of entries are waiting for its WAL. They must
/// fit in the spare segment, because the disk can fill up before another is allocated, and a failed append is fatal.
pub const APPENDS_BYTES_MAX: usize = SEGMENT_BYTES_DEFAULT as usize / 2;
/// Target size of a snapshot chunk, in bytes.
pub const SNAPSHOT_CHUNK_BYTES: usize = 1 << 20;
/// Maximum size of a snapshot frame, in bytes. Larger than a chunk because a producer's unconfirmed outcomes form one
/// record, which cannot be split.
pub const SNAPSHOT_FRAME_BYTES_MAX: usize = 256 << 20;
/// Target size of a backup block, in bytes. A single large record may exceed it.
pub const BACKUP_CHUNK_BYTES: usize = 256 << 10;
/// Maximum number of backup bytes in one frame.
pub const BACKUP_PART_BYTES: usize = 512 << 10;
/// Maximum number of ranges in one ack, in addition to its cumulative offset.
pub const ACK_RANGES_MAX: usize = 128;
/// Maximum number of clients that one send may name as recipients.
pub const RECIPIENTS_MAX: usize = 64;
/// Maximum number of inboxes and queues that one publish or broadcast may reach.
pub const FANOUT_MAX: usize = 128 << 10;
/// If a publish or broadcast would exceed [`FANOUT_MAX`], it reaches at most this many subscribers of any other user.
pub const FANOUT_PER_USER_MAX: usize = FANOUT_MAX / 4;
/// Maximum total fan-out of one log entry below feature level 3, which has a work budget instead. Further sends fail with
/// `ErrorCode::Busy` and must be retried. Plain sends to one client do not count.
pub const FANOUT_ENTRY_MAX: usize = 2 * FANOUT_MAX;
/// Maximum number of bindings in a shard.
pub const BINDINGS_MAX: u64 = 1 << 20;
/// Maximum number of bindings, words of patterns, arguments and permissions that are examined to route one message.
pub const ROUTE_UNITS_MAX: u64 = 4 * FANOUT_MAX as u64;
/// Maximum number of topics and exchanges in a shard.
pub const TOPICS_MAX: u64 = 65_536;
/// Maximum number of levels in a topic name.
pub const TOPIC_LEVELS_MAX: usize = 128;
/// Maximum number of subscriptions per client, topics and filters combined. A session may add more.
pub const SUBSCRIPTIONS_MAX: usize = 1024;
/// Maximum number of subscriptions of a session.
pub const SESSION_SUBSCRIPTIONS_MAX: usize = 100_000;
/// Maximum number of a session's subscriptions that are to groups or queues. Each takes a consumer.
pub const SESSION_SHARED_MAX: usize = 500;
/// Maximum number of a session's filters that also match topics which its user may not read. Each costs the publishers
/// of those topics a lookup.
pub const SESSION_PARTIAL_FILTERS_MAX: usize = 16;
/// With `silence denials`, a filter counts against [`SESSION_PARTIAL_FILTERS_MAX`] only if it has a wildcard after this many
/// levels. A topic matches at most 511 filters that have none.
pub const SHALLOW_FILTER_LEVELS: usize = 8;
/// Maximum number of replays and claims, and of subscriptions that have changed, whose messages are still in a session's
/// inbox. A client may subscribe to
/// everything before it acks anything.
pub const SESSION_COPIES_MAX: usize = SESSION_SUBSCRIPTIONS_MAX + 4096;
/// The replay allowance: the size of the last values that all inboxes together may refer to, each with its overhead. The
/// quota of all offline sessions applies instead if it is lower.
pub const REPLAY_BYTES_MAX: u64 = 256 << 20;
/// Each session may use this fraction of the replay allowance, however much the others use.
pub const REPLAY_PAGE_DIVISOR: u64 = 4096;
/// The longest pause before a server continues a replay whose client has acked everything, in milliseconds.
pub const REPLAY_RETRY_MS_MAX: u64 = 1000;
/// Maximum number of packet ids in each list of a session's progress.
pub const PACKET_IDS_MAX: usize = 1024;
/// Maximum number of topics that have a last value, in all namespaces.
pub const LAST_VALUES_MAX: u64 = 1 << 20;
/// Maximum number of delayed publishes and broadcasts per sender that are not due yet. Other delayed messages count
/// against the limits of their destination instead.
pub const SCHEDULED_MAX: u32 = 16_384;
/// A due publish that exceeds a subscriber's share is tried again after as long as it is overdue, within these bounds in
/// milliseconds. So is a declined job that its queue cannot keep from a consumer, and one that cannot be dead-lettered yet.
pub const POSTPONE_MS: (u64, u64) = (1000, 60_000);
/// The shortest and the longest wait before a dead letter is offered to a full queue again, in milliseconds.
pub const DEAD_LETTER_RETRY_MS: (u64, u64) = (10, 1000);
/// From feature level 4, the upper bound that replaces that of [`DEAD_LETTER_RETRY_MS`]. A dead letter then backs off only if it has
/// more targets than the limits on fan-out or storage allow.
pub const DEAD_LETTER_BACKOFF_MS_MAX: u64 = 30_000;
/// Maximum number of objects that one step hands over to another user.
pub const HANDED_OVER_MAX: usize = 64;
/// Maximum number of reply inboxes in the cluster. They do not count against the client quota.
pub const REPLY_INBOXES_MAX: u64 = 65_536;
/// Maximum number of reply inboxes per requester name: one per open requester or waiting HTTP request.
pub const REPLY_INBOXES_PER_CLIENT_MAX: u64 = 4096;
/// Maximum number of delivery receipts resent for one request. The client asks again for the rest.
pub const RECEIPTS_RESENT_MAX: usize = 4096;
/// How often a sender that waits for a delivery receipt polls for it. A poll keeps the producer open, and stays out of
/// the log until a quarter of the idle timeout has passed.
pub const RECEIPT_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of acked messages that an inbox may retain.
pub const RETAINED_MESSAGES_MAX: u32 = 100_000;
/// Maximum number of open producers of the [anonymous sender](crate::messaging::internal::ANONYMOUS).
pub const ANONYMOUS_PRODUCERS_MAX: u32 = 65_536;
/// Maximum number of queues that can be created. Dead-letter queues that are created on demand may exceed it by 1/16.
pub const QUEUES_MAX: u64 = 1 << 20;
/// Maximum number of exclusive queues of one AMQP connection.
pub const EXCLUSIVE_QUEUES_MAX: usize = 16_384;
/// Maximum number of queue consumers in a shard. A sessionless receive counts as one while it holds leases.
pub const CONSUMERS_MAX: u64 = 65_536;
/// Maximum number of leased messages per queue. It exceeds [`BOUND_PREFETCH_MAX`], so one consumer cannot take all leases.
pub const IN_FLIGHT_MAX: u64 = 1 << 21;
/// Maximum number of named cursors in a shard.
pub const CURSORS_MAX: u64 = 1 << 18;
/// The highest priority of a message in a queue. The default, 0, is the lowest.
pub const PRIORITY_MAX: u8 = 3;
/// Maximum duration of a lease, in milliseconds from the time at which it is granted or extended.
pub const LEASE_MS_MAX: u64 = 12 * 60 * 60 * 1000;
/// How long a consumer keeps its leases at most after its connection has closed, in milliseconds.
pub const CLOSED_GRACE_MS: u64 = 2000;
/// Maximum size of the error or reason that a nack stores, in bytes. What exceeds [`SHORT_ERROR_BYTES`] counts against the
/// storage quotas, and is kept only for a nack of one queue message that fits them.
pub const ERROR_BYTES_MAX: usize = 8 << 10;
/// The part of an error that is always kept, in bytes.
pub const SHORT_ERROR_BYTES: usize = 256;
/// Maximum size of a job's progress, in bytes.
pub const PROGRESS_BYTES_MAX: usize = 256;
/// Maximum size of a job's result, in bytes.
pub const JOB_RESULT_BYTES_MAX: usize = 256 << 10;
/// What the record of an ended job counts in addition to its result and its error, in bytes.
pub const JOB_RECORD_COST_BYTES: u64 = 64;
/// The part of a payload that a listing shows, and that the record of an ended job keeps, in bytes.
pub const ARGUMENTS_BYTES_MAX: usize = 1 << 10;
/// The part of a payload that the details of one job show, in bytes.
pub const SHOWN_PAYLOAD_BYTES_MAX: usize = 64 << 10;
/// Number of failed attempts of which a job keeps the worker, the times and the error.
pub const ATTEMPTS_KEPT_MAX: usize = 10;
/// Number of tasks for which a queue has statistics. Further ones are counted together.
pub const TASKS_PER_QUEUE_MAX: u32 = 200;
/// Maximum number of existing jobs that a new one names as its dependencies.
pub const DEPENDS_ON_MAX: usize = 1000;
/// Maximum number of dependencies that a job expects after it was sent.
pub const EXPECTED_JOBS_MAX: u32 = 1_000_000;
/// How long a job waits by default for the next dependency that it expects, in milliseconds.
pub const EXPECT_TIMEOUT_MS_DEFAULT: u64 = 5 * 60 * 1000;
/// Maximum number of dependencies that one search for a cycle follows.
pub const CYCLE_SEARCH_MAX: usize = 2048;
/// Number of a job's dependents that its ack examines, in case its continuation is among them. An ack cannot be rejected or deferred.
pub const CONTINUATION_SEARCH_MAX: usize = 32;
/// Number of continuations that a list of dependencies follows for each result. The reader follows the rest.
pub const CONTINUATIONS_FOLLOWED_MAX: usize = 16;
/// A queue that drops its oldest results keeps each for at least this many milliseconds, so that a waiting caller gets it.
pub const RESULT_KEPT_MS_MIN: u64 = 1000;
/// Number of dependents that the details of a job name.
pub const DEPENDENTS_SHOWN_MAX: usize = 100;
/// What each dependency counts against the storage limits, and each job that is unique, waits or is awaited, in bytes.
pub const RELATION_COST_BYTES: u64 = 96;
/// The longest time for which a queue is paused at once, in milliseconds.
pub const PAUSE_MS_MAX: u64 = 24 * 60 * 60 * 1000;
/// Maximum size of the settlements in one `Settle` command, in bytes.
pub const SETTLE_BYTES_MAX: usize = JOB_RESULT_BYTES_MAX + (64 << 10);
/// Maximum count and burst of a rate limit.
pub const RATE_COUNT_MAX: u32 = 1_000_000;
/// Maximum period of a rate limit, in milliseconds.
pub const RATE_PERIOD_MS_MAX: u64 = 31 * 24 * 60 * 60 * 1000;
/// While a lease or a grace period runs, the leader writes an entry at least this often, in milliseconds. So an outage is
/// known to have begun at most this long after the last entry.
pub const LEASE_TICK_MS: u64 = 1000;
/// How long a worker is listed after its last poll of a queue has ended.
pub const POLLER_LINGER: Duration = Duration::from_secs(10);
/// Maximum number of a queue's pollers that one server tells apart, and that are listed. Further ones count as one.
pub const QUEUE_POLLERS_MAX: usize = 256;
/// Maximum number of pollers that one server tells apart. Further ones count as one for each queue.
pub const POLLERS_MAX: usize = 4096;
/// Maximum number of queues whose pollers one server reports.
pub const POLLED_QUEUES_MAX: usize = 16_384;
/// Maximum number of retained families of topics in a namespace. Each publish is matched against all of them.
pub const FAMILIES_MAX: usize = 64;
/// Maximum number of schedules in the cluster.
pub const SCHEDULES_MAX: u64 = 1 << 18;
/// Number of releases of one application that the cluster remembers.
pub const RELEASES_PER_APPLICATION_MAX: usize = 16;
/// Number of releases of one user that the cluster remembers.
pub const RELEASES_PER_USER_MAX: usize = 256;
/// Maximum number of releases in one page of a listing.
pub const RELEASES_PER_PAGE_MAX: usize = 100;
/// Maximum number of queues in the announcement of a release.
pub const RELEASE_QUEUES_MAX: usize = 32;
/// What a release counts against storage quotas, in bytes.
pub const RELEASE_COST_BYTES: u64 = 1024;
/// A release takes effect again once it has been running for this many milliseconds while no newer one was announced.
pub const RELEASE_SILENCE_MS: u64 = 120_000;
/// A release counts as running while its announcements are at most this many milliseconds apart.
pub const RELEASE_GAP_MS_MAX: u64 = 45_000;
/// Maximum number of declared settings whose release a queue remembers, over all applications.
pub const QUEUE_CLAIMS_MAX: usize = 64;
/// Maximum number of omitted schedules that one operation pauses.
pub const OMITTED_PER_STEP_MAX: usize = 64;
/// Maximum size of a schedule's payload and headers, in bytes. Schedules are kept in memory.
pub const SCHEDULE_CONTENT_BYTES_MAX: usize = 12 << 10;
/// Maximum size of a cron expression, and of the name of a time zone, in bytes.
pub const CRON_BYTES_MAX: usize = 255;
/// The shortest interval of a schedule, in milliseconds.
pub const SCHEDULE_INTERVAL_MS_MIN: u64 = 1000;
/// The longest interval of a schedule, in milliseconds.
pub const SCHEDULE_INTERVAL_MS_MAX: u64 = 3660 * 24 * 60 * 60 * 1000;
/// By default, an occurrence that is later than this many milliseconds is missed.
pub const MISSED_AFTER_MS_DEFAULT: u64 = 60_000;
/// Maximum number of missed occurrences of a cron expression that one step counts.
pub const MISSED_COUNTED_MAX: u64 = 1000;
/// Maximum number of occurrences that one step of a schedule sends.
pub const STEP_OCCURRENCES_MAX: usize = 64;
/// Maximum number of ranges in one `Settle` command.
pub const SETTLEMENTS_MAX: usize = 1024;
/// Maximum number of results in one ack-and-send.
pub const RESULTS_MAX: usize = 32;
/// Maximum number of results in the answer to a query.
pub const QUERY_RESULTS_MAX: usize = 500;
/// Maximum clients, topics or subscribers in one page. Their rows are smaller than those of other queries.
pub const QUERY_NAMES_MAX: usize = 1000;
/// Maximum number of items that an overview skips before its page.
pub const OVERVIEW_OFFSET_MAX: u32 = 100_000;
/// Maximum number of ages that one overview reads from the checkpoint in order to sort by them.
pub const OVERVIEW_AGE_READS_MAX: usize = 2048;
/// Maximum number of queues, of topics and of cursors that have Prometheus series of their own.
pub const METRIC_LABELS_MAX: usize = 500;
/// Maximum number of messages in one read of a retained topic.
pub const READ_MESSAGES_MAX: usize = 8192;
/// Maximum size of the messages in the answer to a query, in bytes. A larger message is returned alone.
pub const QUERY_BYTES_MAX: usize = 768 << 10;
/// The same for a native read of a retained topic, if its connection is fast.
pub const READ_BYTES_MAX: usize = 4 * QUERY_BYTES_MAX;
/// Maximum duration for which a read of a retained topic waits for a message.
pub const READ_WAIT_MAX: Duration = Duration::from_secs(30);
/// How long the result of an operation is remembered under its request id, in milliseconds.
pub const REQUEST_WINDOW_MS: u64 = 60 * 60 * 1000;
/// A retry that reaches a server within this many milliseconds of the first result is never applied again, however
/// long that server holds it. The rest of [`REQUEST_WINDOW_MS`] is the time that a batch has to reach the log.
pub const REQUEST_RETRY_MS: u64 = REQUEST_WINDOW_MS - 10 * 60 * 1000;
/// Maximum number of remembered results of operations. Beyond it, the oldest are forgotten before their window ends.
pub const REQUEST_RESULTS_MAX: u64 = 10_000_000;
/// Maximum number of servers in a cluster, and of addresses that a client remembers.
pub const SERVERS_MAX: usize = 64;
/// The number of keys that the cluster remembers for each server, in order to reject them after its removal.
pub const SERVER_KEYS_MAX: usize = 8;
/// Default time after which a non-voter replaces a lost voter. It outlasts a reboot or an upgrade.
pub const VOTER_TIMEOUT_DEFAULT: Duration = Duration::from_secs(300);

/// Bytes that each message counts against its inbox's limit in addition to its content. This is roughly the size of
/// its index records, so that tiny messages cannot fill the disk.
pub const MESSAGE_OVERHEAD_BYTES: u64 = 256;
/// Maximum size of an object in the object store before compression, in bytes, unless one message or entry is larger.
pub const OBJECT_BYTES_MAX: usize = 8 << 20;
/// Default for how much all retained topics keep on a large disk if there is an object store, in bytes.
pub const LOCAL_TOPIC_BYTES_DEFAULT: u64 = 1 << 30;
/// Default for how far back the continuous backup can restore.
pub const BACKUP_RETENTION_DEFAULT: Duration = Duration::from_secs(7 * 24 * 3600);
/// Default for how much log a large disk keeps for the continuous backup, in bytes.
pub const BACKUP_LOG_BYTES_DEFAULT: u64 = 4 << 30;
/// The continuous backup uploads an entry at most this long after it was applied, if the store keeps up.
pub const BACKUP_INTERVAL: Duration = Duration::from_secs(4);
/// A continuous backup that is further behind than this is reported as a problem.
pub const BACKUP_LAG_MAX: Duration = Duration::from_secs(10);
/// A message in the object store counts this fraction of its size against storage quotas, which is about what its
/// index takes on every disk at most.
pub const TIERED_COST_DIVISOR: u64 = 32;
/// Default quota of pending messages per inbox: none.
pub const INBOX_MESSAGES_DEFAULT: u64 = u64::MAX;
/// Default quota of pending bytes per inbox if the size of the disk is unknown.
pub const INBOX_BYTES_DEFAULT: u64 = 1 << 30;
/// `restante serve` bootstraps a cluster with a quota of pending bytes per inbox of the free disk space divided by this.
pub const INBOX_DISK_DIVISOR: u64 = 4;
/// Default quota of pending bytes per offline session: none but its share of the quota of all.
pub const OFFLINE_SESSION_BYTES_DEFAULT: u64 = u64::MAX;
/// A session without an expiry can be ended to make room once it has been offline for this many milliseconds.
pub const SESSION_EVICTION_MS: u64 = 7 * 24 * 3_600_000;
/// The share of the quota on the bytes of offline sessions, or on clients, from which such sessions are ended, in percent.
pub const SESSION_EVICTION_PERCENT: u64 = 90;
/// The publishes that precede a waiting AMQP ack may exceed a limit by that limit divided by this.
pub const ACK_MARGIN_DIVISOR: u64 = 16;
/// That margin is at least this many messages.
pub const ACK_MARGIN_MESSAGES_MIN: u64 = 16;
/// Beyond the margin, publishes that only replace the messages of waiting acks may exceed a limit by this many messages.
pub const ACK_CREDIT_MESSAGES_MAX: u64 = 65_536;
/// The same in bytes.
pub const ACK_CREDIT_BYTES_MAX: u64 = 64 << 20;
/// Maximum number of acks in one [`RoutingChange::AnnounceAcks`](crate::routing::RoutingChange::AnnounceAcks).
pub const ANNOUNCED_ACKS_MAX: u64 = 4096;
/// Default quota of pending bytes of all offline sessions if the size of the disk is unknown. Otherwise it is that of one
/// inbox.
pub const OFFLINE_BYTES_DEFAULT: u64 = INBOX_BYTES_DEFAULT;
/// Default quota of open producers per client.
pub const PRODUCERS_PER_CLIENT_DEFAULT: u32 = 1024;
/// Default quota of in-flight sends per producer. The cluster stores each outcome until the client confirms it.
pub const PRODUCER_IN_FLIGHT_DEFAULT: u32 = 4096;
/// Largest allowed quota of in-flight sends per producer.
pub const PRODUCER_IN_FLIGHT_MAX: u32 = 1 << 20;
/// Default quota of registered clients per shard.
pub const CLIENTS_DEFAULT: u64 = 10_000_000;
/// Default time after which an idle producer is closed, in milliseconds of elapsed time.
pub const PRODUCER_IDLE_MS_DEFAULT: u64 = 60 * 60 * 1000;
/// Default time for which an idempotency key deduplicates, in milliseconds.
pub const IDEMPOTENCY_WINDOW_MS_DEFAULT: u64 = 24 * 60 * 60 * 1000;
/// Bytes that each idempotency key counts. The keys of one sender may take as much as the quota of an inbox.
pub const IDEMPOTENCY_KEY_COST_BYTES: u64 = 100;
/// Default duration of a lease, in milliseconds.
pub const LEASE_MS_DEFAULT: u64 = 30_000;
/// Default time for which a consumer keeps its leases after its server has failed, in milliseconds.
pub const GRACE_MS_DEFAULT: u64 = 10_000;
/// Default number of attempts after which a queue dead-letters a message.
pub const MAX_ATTEMPTS_DEFAULT: u32 = 5;

/// One in this many of a queue's consumers may isolate suspects at once, but at least one.
pub const ISOLATING_CONSUMERS_DIVISOR: usize = 4;

/// How often a queue checks whether its workers have finished the suspects of another queue, in milliseconds.
pub const ISOLATION_REVIEW_MS: u64 = 1000;

/// How long a declined job waits for a consumer that can take it, unless its queue says otherwise, in milliseconds.
pub const DECLINE_TIMEOUT_MS_DEFAULT: u64 = 24 * 60 * 60 * 1000;

/// How long a queue keeps a cancelled job unless it has chosen another time, in milliseconds.
pub const CANCELLED_TTL_MS_DEFAULT: u64 = 60 * 60 * 1000;

/// Maximum number of tasks and groups that are paused in one queue.
pub const PAUSES_PER_QUEUE_MAX: usize = 64;

/// The leases of a consumer that an operator has disconnected end after this many milliseconds at the latest.
pub const DISCONNECTED_LEASE_MS: u64 = 30_000;

/// Work that has made no progress for this long is reported as a problem, in milliseconds.
pub const STANDSTILL_MS: u64 = 60_000;

/// Maximum number of a queue's delayed jobs, and of its jobs that wait for their group, that one explanation examines.
pub const EXPLAINED_JOBS_MAX: u64 = 10_000;

/// Maximum number of dependents that the description of a job examines to count what a cancel or a retry would affect.
pub const DEPENDENTS_COUNTED_MAX: u32 = 1000;

/// Maximum number of targets, and of matching routes, that a dry run lists.
pub const DRY_RUN_LISTED_MAX: usize = 100;

/// Maximum number of routes that a dry run lists although they do not match.
pub const DRY_RUN_MISSES_MAX: usize = 10;

/// How long a declined message is postponed in an inbox, in milliseconds.
pub const DECLINE_POSTPONE_MS: u64 = 5000;

/// Maximum number of builds that a declined job remembers.
pub const DECLINING_BUILDS_MAX: usize = 16;

/// Maximum number of combinations of a priority and builds among a queue's declined jobs.
pub const DECLINED_LANES_MAX: usize = 64;

/// Number of a queue's latest leases whose rate is refunded if their job is returned unstarted.
pub const REFUNDABLE_LEASES_MAX: usize = 1024;

/// The share of their limit from which a queue's dead letters are reported as a problem, in percent.
pub const DEAD_LETTER_WARNING_PERCENT: u64 = 50;
/// The share of a quota from which a retained topic is reported as a problem, in percent. With an object store, it stays below that.
pub const TOPIC_WARNING_PERCENT: u64 = 75;
/// Default delay after the first failed attempt, in milliseconds.
pub const BACKOFF_MS_DEFAULT: u64 = 1000;
/// Default part of the backoff that is pseudo-random, in percent.
pub const JITTER_PERCENT_DEFAULT: u8 = 25;
/// Default limit of the backoff, in milliseconds.
pub const MAX_BACKOFF_MS_DEFAULT: u64 = 5 * 60 * 1000;
/// Maximum prefetch: the number of unacked deliveries that a consumer may hold.
pub const PREFETCH_MAX: u32 = 65_536;
/// Maximum number of unacked messages of an AMQP consumer. Celery holds each task with a countdown unacked until it is due.
pub const BOUND_PREFETCH_MAX: u32 = 1 << 20;
/// An AMQP consumer that ends with more unacked messages than this returns them over several log entries.
pub const RETURNED_AT_ONCE_MAX: u32 = 16_384;
/// Default prefetch of a consumer.
pub const PREFETCH_DEFAULT: u32 = 1024;

/// Maximum size of an HTTP request line and headers, in bytes.
pub const HTTP_HEAD_BYTES_MAX: usize = 16 << 10;
/// The size of an HTTP request body that every server accepts, in bytes, however low its payload limit is.
pub const HTTP_BODY_BYTES_MIN: usize = 2 << 20;
/// Memory budget for HTTP request bodies across all connections, in bytes.
pub const HTTP_BODIES_BYTES_MAX: usize = 256 << 20;
/// Memory budget for messages in unsent HTTP responses across all connections, in bytes. Separate from the request
/// budget so that consumers and producers do not block each other.
pub const HTTP_RESPONSES_BYTES_MAX: usize = 256 << 20;
/// Bytes of each HTTP body that are exempt from the memory budget, so that small requests pass while large ones stall.
/// The connection limit bounds the total.
pub const HTTP_SMALL_BYTES: usize = 16 << 10;
/// Approximate limit on the number of values in a JSON body. Parsed values take much more memory than their text.
pub const JSON_VALUES_MAX: usize = 1 << 18;
/// Approximate limit on the number of JSON values in a WebSocket message. Fits one send with the maximum of headers.
pub const WEBSOCKET_VALUES_MAX: usize = 1 << 14;
/// Maximum size of the `id` of a WebSocket request, in bytes of JSON.
pub const WEBSOCKET_ID_BYTES_MAX: usize = 1 << 10;
/// How long an HTTP body waits for a share of the memory budget.
pub const HTTP_PERMIT_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of messages in one HTTP inbox response.
pub const HTTP_INBOX_MESSAGES_MAX: usize = 1000;
/// Maximum payload bytes in one HTTP inbox response. A larger message is returned alone.
pub const HTTP_INBOX_BYTES_MAX: usize = 1 << 20;
/// Maximum duration of a long poll on an inbox.
pub const HTTP_WAIT_MAX: Duration = Duration::from_secs(60);
/// Maximum duration of a long poll for presence changes.
pub const PRESENCE_WAIT_MAX: Duration = Duration::from_secs(30);
/// Number of recent presence events that a server buffers.
pub const PRESENCE_EVENTS_MAX: usize = 8192;
/// Timeout for receiving an HTTP request head, including idle time before it.
pub const HTTP_HEAD_TIMEOUT: Duration = Duration::from_secs(15);
/// Timeout for receiving each [`HTTP_CHUNK_BYTES`] of an HTTP request body or a WebSocket message.
pub const HTTP_BODY_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for writing each [`HTTP_CHUNK_BYTES`] of an HTTP response to a slow client.
pub const HTTP_WRITE_TIMEOUT: Duration = Duration::from_secs(30);
/// Bytes of an HTTP response that are written at a time.
pub const HTTP_CHUNK_BYTES: usize = 32 << 10;
/// A server that pools this many producers for HTTP senders closes an idle one for each that it opens.
pub const HTTP_PRODUCERS_MAX: usize = 1024;
/// Maximum number of server-sent event and WebSocket connections per server.
pub const HTTP_PUSH_CONNECTIONS_MAX: usize = 2048;
/// Maximum number of messages in one request to `/v1/messages/batch`.
pub const HTTP_BATCH_MAX: usize = 1000;
/// Maximum length of an `Idempotency-Key`, in bytes.
pub const IDEMPOTENCY_KEY_BYTES_MAX: usize = 255;
/// Maximum number of in-flight sends on a pooled HTTP producer.
pub const HTTP_PRODUCER_IN_FLIGHT_MAX: u64 = 256;

/// Default limit on connections per server.
pub const CONNECTIONS_DEFAULT: usize = 10_000;
/// Connections accepted above the limit so that `/metrics` stays reachable.
pub const METRICS_CONNECTIONS_RESERVED: usize = 64;
/// Upper bound on the bytes of client commands that a server has accepted but not yet applied.
pub const PENDING_BYTES_DEFAULT: usize = 64 << 20;
/// Memory budget for large incoming frames across all sessions, in bytes. A frame counts from its first byte until its
/// command is admitted. Sessions pause reading while the budget is exhausted.
pub const FRAMES_BYTES_MAX: usize = 256 << 20;
/// Frames up to this many bytes are exempt from [`FRAMES_BYTES_MAX`]. Each session buffers only a few of them.
pub const FRAME_SMALL_BYTES: usize = 16 << 10;
/// Approximate memory budget for data waiting to be written to client sockets, in bytes, shared equally among clients.
/// Frames larger than a client's share use a second budget of the same size.
pub const OUTBOXES_BYTES_MAX: usize = 256 << 20;
/// A client that takes longer than this to send or read what it holds shared memory for can be evicted, if other
/// clients are waiting for that memory.
pub const SLOW_TRANSFER: Duration = Duration::from_secs(1);
/// Size of the unapplied commands that release resources, such as acks and detaches, that a server admits beyond its
/// limit on pending bytes.
pub const PENDING_RESERVE_BYTES: usize = 256 << 10;
/// How far a connection whose sends wait under backpressure is read ahead for its consumers' commands, in bytes.
pub const READ_AHEAD_BYTES_MAX: usize = 1 << 20;
/// Approximate memory budget for reading ahead, in bytes, shared equally among a server's connections.
pub const READ_AHEAD_TOTAL_BYTES_MAX: usize = 128 << 20;
/// The lowest memory limit, in bytes. Each pool must fit its largest item.
pub const MEMORY_LIMIT_MIN: u64 = 64 << 20;
/// The memory limit at which every cache and buffer has its maximum size, in bytes.
pub const MEMORY_LIMIT_FULL: u64 = 8 << 30;
/// Maximum memory for the changes since the last checkpoint, in bytes. They must fit in the disk reserve.
pub const UNFLUSHED_BYTES_MAX: usize = 64 << 20;
/// Default amount of new log, in bytes, after which a checkpoint is written and the WAL truncated.
pub const CHECKPOINT_INTERVAL_BYTES_DEFAULT: u64 = 128 << 20;
/// Default size of a WAL segment, in bytes.
pub const SEGMENT_BYTES_DEFAULT: u64 = 16 << 20;
/// Maximum size of the cache of recent log entries used for replication, in bytes.
pub const LOG_CACHE_BYTES_MAX: usize = 64 << 20;
/// Size of the checkpoint file's page cache outside a server, as in a restore, in bytes.
pub const CHECKPOINT_CACHE_BYTES_DEFAULT: usize = 64 << 20;
/// Maximum size of the checkpoint file's page cache on a server, in bytes.
pub const CHECKPOINT_CACHE_BYTES_MAX: usize = 256 << 20;
/// Maximum size of the cache of runs that were read for delivery, in bytes.
pub const RUN_CACHE_BYTES_MAX: usize = 16 << 20;
/// Default amount of free disk space, in bytes, below which a server rejects new sends.
pub const DISK_RESERVE_BYTES_DEFAULT: u64 = 256 << 20;
/// Default time that a pending write may make no progress before the disk counts as stalled.
pub const DISK_STALL_TIMEOUT_DEFAULT: Duration = Duration::from_secs(3);
/// Default limit on concurrent backups per server.
pub const BACKUPS_DEFAULT: usize = 2;
/// How long a backup waits for its client to request the next part.
pub const BACKUP_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// A running backup pins checkpoint pages. It is aborted once the checkpoint file has grown by this many bytes, or by
/// its own size if that is larger.
pub const BACKUP_GROWTH_BYTES: u64 = 1 << 30;
/// Default period of one full scrub of the data directory.
pub const SCRUB_PERIOD_DEFAULT: Duration = Duration::from_secs(24 * 60 * 60);

/// Maximum size of a client's hello, which may hold a JWT, in bytes. It is all that is read before authentication.
pub const HELLO_BYTES_MAX: usize = 16 << 10;
/// Minimum size of a password, in bytes.
pub const PASSWORD_BYTES_MIN: usize = 8;
/// Maximum size of a password, in bytes.
pub const PASSWORD_BYTES_MAX: usize = 1024;
/// Maximum size of an imported password hash, in bytes.
pub const PASSWORD_HASH_BYTES_MAX: u32 = 512;
/// Maximum number of iterations of an imported PBKDF2 hash.
pub const PBKDF2_ITERATIONS_MAX: u32 = 1_000_000;
/// Maximum memory of an imported Argon2id hash, in KiB. Mosquitto 2.1 uses 46 MiB.
pub const ARGON2_MEMORY_KIB_MAX: u32 = 64 << 10;
/// Maximum number of passes of an imported Argon2id hash.
pub const ARGON2_PASSES_MAX: u32 = 10;
/// Maximum size of a token's description, in bytes.
pub const DESCRIPTION_BYTES_MAX: usize = 255;
/// Maximum number of namespaces.
pub const NAMESPACES_MAX: u64 = 10_000;
/// Maximum number of stored users per namespace.
pub const USERS_MAX: u64 = 1_000_000;
/// Number of deleted users per namespace, and of deleted namespaces, whose time of deletion is remembered by name.
pub const TOMBSTONES_MAX: usize = 256;
/// Maximum number of roles per namespace. Each user may have one of its own.
pub const ROLES_MAX: u64 = USERS_MAX;
/// Maximum number of roles per user, stored or claimed.
pub const ROLES_PER_USER_MAX: usize = 16;
/// Maximum number of permissions per role.
pub const PERMISSIONS_PER_ROLE_MAX: usize = 128;
/// Maximum number of API tokens per user. A user may also have this many sessions and this many tickets, of which a new
/// one replaces the oldest.
pub const TOKENS_PER_USER_MAX: usize = 64;
/// What an inbox, a queue or a retained topic counts against the storage quota of its namespace, in bytes.
pub const DESTINATION_COST_BYTES: u64 = 1024;
/// What a topic, a subscription, a cursor, a session, a user, a role or an API token counts against storage quotas.
pub const OBJECT_COST_BYTES: u64 = 512;
/// What each permission of a role counts against storage quotas, in addition to its text.
pub const PERMISSION_COST_BYTES: u64 = 64;
/// Maximum number of open producers in the cluster.
pub const PRODUCERS_MAX: u64 = 1 << 24;
/// Number of new MQTT sessions that each user may have beyond a storage limit, so that it can free space.
pub const RESERVED_SESSIONS: u64 = 16;
/// Number of subscriptions that an MQTT session may always have, whatever the storage limits.
pub const RESERVED_SUBSCRIPTIONS: usize = 4;
/// Size of a will that an MQTT session may always have, whatever the storage limits.
pub const RESERVED_WILL_BYTES: u64 = 1024;
/// Size of the content up to which a publish that clears a last value is admitted at any storage limit.
pub const RESERVED_CLEAR_BYTES: usize = 256;
/// What the users, roles and tokens of a namespace may always take, so that a full one can replace a credential.
pub const RESERVED_ACCESS_BYTES: u64 = 16 * 1024;
/// Number of results that a user may have beyond its share, from operations that free space.
pub const RESERVED_RESULTS: u64 = 65_536;
/// Maximum number of accounts, or of their objects, in one page.
pub const ACCOUNTS_PER_PAGE_MAX: usize = 256;

/// Maximum number of topic filters of a bridge.
pub const BRIDGE_FILTERS_MAX: usize = 64;
/// A queue moves messages into a bridge's buffer only while that has fewer than this many.
pub const BRIDGE_JOBS_MAX: u64 = 4096;
/// Number of incidents that a bridge keeps.
pub const BRIDGE_INCIDENTS_MAX: usize = 8;
/// Maximum size of the text that says why a bridge waits, in bytes.
pub const BRIDGE_TEXT_BYTES_MAX: usize = 512;

/// Maximum encoded size of the headers of a message to an exchange, in bytes. What exceeds [`HEADERS_BYTES_MAX`] counts as payload.
pub const ROUTED_HEADERS_BYTES_MAX: usize = 192 << 10;
/// Maximum size of a routing key or a binding key, in bytes.
pub const ROUTING_KEY_BYTES_MAX: usize = 255;
/// Maximum number of arguments of a queue or a binding.
pub const ARGUMENTS_MAX: usize = 64;
/// Maximum [size](crate::routing::arguments::bytes) of those arguments together, in bytes.
pub const ARGUMENT_TABLE_BYTES_MAX: usize = 4 << 10;
/// Maximum `x-message-ttl` and `x-expires`, in milliseconds: ten years, as in RabbitMQ.
pub const ARGUMENT_MS_MAX: u64 = 315_360_000_000;

/// How often a quorum queue's message may be given back unless an argument or a policy says otherwise, as in RabbitMQ 4.
pub const DELIVERY_LIMIT_DEFAULT: u32 = 20;

/// The lowest AMQP priority that a quorum queue treats as high, as in RabbitMQ 4.2.
pub const HIGH_PRIORITY_MIN: u8 = 5;

/// A quorum queue leases this many messages with a high priority for each older one without.
pub const HIGH_PRIORITY_WEIGHT: u64 = 2;

/// Maximum number of policies in a namespace.
pub const POLICIES_MAX: usize = 1024;

/// Maximum size of a policy's definition, in bytes.
pub const POLICY_BYTES_MAX: usize = 2048;

/// Maximum [size](crate::routing::Policy::pattern_size) of one policy's pattern.
pub const PATTERN_SIZE_MAX: u64 = 4096;

/// Maximum sum of the sizes of a namespace's patterns. It bounds the work of finding the policy for one name.
pub const PATTERNS_SIZE_MAX: u64 = 16_384;

/// A log entry looks up no further policies after this many steps of matching, counted for the worst case.
pub const MATCHING_STEPS_PER_ENTRY_MAX: u64 = 1 << 22;

/// This many of those steps count as one unit of the work of a query or a route.
pub const MATCHING_STEPS_PER_UNIT: u64 = 64;

/// Maximum number of queues to which one log entry applies changed policies.
pub const POLICY_QUEUES_PER_ENTRY_MAX: usize = 256;
/// Maximum number of entries in a message's `x-death`.
pub const DEATHS_MAX: usize = 64;

const _: () = {
    assert!(CLIENT_FRAME_BYTES_MAX + 4096 < ENTRY_BYTES_MAX, "the largest send must fit an entry");
    assert!(CLIENT_FRAME_BYTES_MAX * 8 <= FRAMES_BYTES_MAX, "several large frames must fit the frame budget");
    assert!(CONTENT_BYTES_MAX * 8 <= OUTBOXES_BYTES_MAX, "several large messages must fit the outbox budget");
    assert!(BATCH_BYTES_MAX < COMBINED_ENTRY_BYTES_MAX, "a full batch must fit an entry");
    assert!(ENTRY_BYTES_MAX * 2 < PEER_FRAME_BYTES_MAX, "an append must carry at least one full entry");
    assert!(COMBINED_ENTRY_BYTES_MAX * 2 <= APPENDS_BYTES_MAX, "a follower reads the next entry while it writes one");
    assert!(SNAPSHOT_CHUNK_BYTES * 2 < PEER_FRAME_BYTES_MAX, "a chunk must fit a frame");
    assert!(BACKUP_PART_BYTES + 64 < CLIENT_FRAME_BYTES_MAX, "a part of a backup must fit a frame");
    assert!(BATCH_COMMANDS_MAX <= ENTRY_COMMANDS_MAX && ENTRY_COMMANDS_MAX < 1 << 16, "ordinals are 16 bits");
    assert!(RUN_MESSAGES_MAX <= BATCH_COMMANDS_MAX && RUN_BYTES_MAX <= CONTENT_BYTES_MAX, "a run must fit a batch");
    assert!(RUN_MESSAGES_MAX * 3 + 1024 < COMMAND_HEADER_BYTES_MAX, "the sizes of a run must fit a command header");
    assert!(PREFETCH_DEFAULT <= PREFETCH_MAX);
    assert!(
        POLLERS_MAX * 2 * NAME_BYTES_MAX + (POLLERS_MAX + POLLED_QUEUES_MAX) * 32 < PEER_FRAME_BYTES_MAX,
        "a report of pollers must fit a frame"
    );
    assert!(SETTLE_BYTES_MAX + 1024 < COMMAND_HEADER_BYTES_MAX, "the largest settlements must fit a command header");
    assert!(SCHEDULE_CONTENT_BYTES_MAX + 1024 < HEADERS_BYTES_MAX, "a schedule adds headers to its message");
    assert!(2 * PAYLOAD_BYTES_MAX * 8 <= HTTP_BODIES_BYTES_MAX, "several request bodies must fit the request budget");
    assert!(PAYLOAD_BYTES_MAX * 8 <= HTTP_RESPONSES_BYTES_MAX, "several responses must fit the response budget");
    assert!(
        SLOW_TRANSFER.as_millis() * 2 < HTTP_PERMIT_TIMEOUT.as_millis(),
        "a request must wait long enough for slow transfers to be evicted"
    );
    assert!(HTTP_HEAD_BYTES_MAX >= 8192, "hyper requires buffers of at least 8 KiB");
    assert!((COMBINED_ENTRY_BYTES_MAX as u64) * 4 <= SEGMENT_BYTES_DEFAULT, "a segment holds several entries");
    assert!(SEGMENT_BYTES_DEFAULT * 2 <= CHECKPOINT_INTERVAL_BYTES_DEFAULT, "WAL truncation must free whole segments");
    assert!(RECIPIENTS_MAX <= u64::BITS as usize, "unreached recipients are reported in a 64-bit mask");
    assert!(
        RECIPIENTS_MAX * (NAME_BYTES_MAX + 2) + 256 < COMMAND_HEADER_BYTES_MAX,
        "the longest recipient list must fit a command header"
    );
    assert!(FANOUT_MAX < FANOUT_ENTRY_MAX, "the largest fan-out must fit an entry");
    assert!(
        (RESULTS_MAX + 2) * (SPELLED_TOPIC_BYTES_MAX + 64) < COMMAND_HEADER_BYTES_MAX,
        "the results of an ack-and-send must fit a command header"
    );
    assert!(READ_BYTES_MAX + READ_MESSAGES_MAX * 320 < CLIENT_FRAME_BYTES_MAX, "a page of messages must fit a frame");
    assert!(
        QUERY_NAMES_MAX * (SPELLED_TOPIC_BYTES_MAX + 1200) < CLIENT_FRAME_BYTES_MAX,
        "a page of topics must fit a frame"
    );
    assert!(QUERY_RESULTS_MAX * 1200 < CLIENT_FRAME_BYTES_MAX, "a page of queues must fit a frame");
    assert!(ACK_RANGES_MAX * 20 + 256 < COMMAND_HEADER_BYTES_MAX, "the largest ack must fit a command header");
};
