//! The Rust client for Restante.
//!
//! * [`Client`] connects to a cluster, registers names and manages topics. It fails over automatically.
//! * [`Producer`] sends ordered, deduplicated messages, with thousands of [`PublishAck`]s outstanding.
//!   [`Producer::send_batch`] sends many with one call.
//! * [`Consumer`] is a stream of an inbox's messages, each acked with [`Delivery::ack`].
//!   [`Consumer::next_batch`] takes many with one call and one ack.
//! * [`Queue`] is a work queue. Each of its [`QueueConsumer`]s is a stream of leased [`Job`]s, and
//!   [`Job::ack_and_send`] makes a job's results appear exactly once.
//! * [`Worker`] runs a handler on the jobs of one or more queues, and a [`JobHandle`] follows one job to its result.
//! * A job can be [unique](Message::unique) or [debounced](Message::debounce), or [wait for others](Message::depends_on).
//! * [`Queue::search`] finds jobs by task, state or error, and a [`BulkAction`] retries, cancels or deletes them.
//! * [`Queue::why`] explains why jobs wait, and [`JobHandle::requeue`] and [`Queue::pause_jobs`] resolve that without losing any.
//! * [`ScheduleHandle`] has the cluster send a message by a cron expression or at an interval.
//! * [`Topic`] manages a topic. If it is retained, a [`TopicReader`] replays its messages and then follows new ones.
//! * [`BridgeHandle`] has the cluster carry messages to or from another cluster or an MQTT broker.
//! * [`Requester`] implements request/reply with a deadline.
//! * [`Presence`] reports clients registering, connecting and leaving.
//! * [`Admin`] changes cluster membership, reads the status and downloads backups.
//! * [`Access`] manages users, roles, tokens and namespaces.
//!
//! [`ClientSettings`] holds the [`Credentials`], the namespace and the TLS settings. TLS needs the feature `tls`, which is
//! on by default.
//!
//! After a failover, unanswered operations are resent to the next server. This creates no duplicates, because sends
//! carry sequence numbers and other requests carry request ids.
//!
//! Internally, `session` is a state machine without I/O, `connection` runs it on a socket, and `api` contains the
//! handles.

mod api;
mod connection;
mod credentials;
mod error;
mod message;
#[doc(hidden)]
#[allow(missing_docs, reason = "exposed only for the fuzz target and the benchmark")]
pub mod session;
mod settings;
#[cfg(test)]
mod tests;

pub use restante_proto::job::declaration::{Announced, Announcement, ReleaseInfo, ReleaseName};
pub use restante_proto::job::dependencies::{
    BadRelation, Dependency, JobRef, JobTarget, OnFailure, Unique, UniqueMode, Wait, WaitProgress,
};
pub use restante_proto::job::schedule::{MissedPolicy, OverlapPolicy, Schedule, ScheduleInfo, ScheduleStatus, Timing};
pub use restante_proto::job::search::{
    Attempt, JobAction, JobChange, JobCount, JobCursor, JobDetails, JobFilter, JobPage, JobSearch,
};
pub use restante_proto::job::statistics::{AttemptCounts, DURATION_BOUNDS_MS, Durations, TaskStats};
pub use restante_proto::job::{JobInfo, JobState};
pub use restante_proto::limits::quota::ClusterQuota;
pub use restante_proto::limits::usage;
pub use restante_proto::messaging::consumer::ConsumerLabel;
pub use restante_proto::messaging::retention::{Bookmark, Retention, Start};
pub use restante_proto::messaging::sharing::{
    Address, Delivered, DeliveryOutcome, DeliveryReceipt, InboxSettings, LastValue, Overflow, Recipients, WhenFull,
};
pub use restante_proto::monitoring::{cluster, explanation, history, overview};
pub use restante_proto::queue::controls::{Mute, PauseTarget, QueueProblem};
pub use restante_proto::queue::{
    DeadLetter, History, LeaseStatus, Nack, QueueSetting, QueueSettings, RateLimit, RetryPolicy, RetrySetting,
};
pub use restante_proto::request::operation::{Operation, Outcome};
pub use restante_proto::request::query::{
    Answer, ConsumerInfo, Counters, CursorInfo, InboxInfo, LastValueInfo, MessageState, Page, Poller, Query, QueueInfo,
    QueueLimit, Rates, SessionInfo, Stats, Subscription, TopicDetails, TopicLog,
};
pub use restante_proto::security::access::{
    AlsoDeleted, Identity, NamespaceInfo, NamespaceQuota, NamespaceQuotas, RoleInfo, TokenInfo, UserInfo,
};
pub use restante_proto::security::auth::{AuthFailure, Secret, TokenId};
pub use restante_proto::security::ownership::{ObjectOwner, Ownership, SharedObject};
pub use restante_proto::security::permission::Permission;
pub use restante_proto::wire::client::{
    ClientInfo, DiskCondition, DiskStatus, MemoryStatus, QuarantineInfo, SendFailure, ServerInfo, Status, StatusDetail,
    TopicInfo,
};
pub use restante_proto::{
    ConsumerId, ErrorCode, Id, InboxQuota, MessageId, Name, Offset, Quotas, RegistrationId, SendRejection, Sequence,
    ServerAddress, Tag, Timestamp, bridge, routing,
};
pub use restante_runtime::WatchReceiver;
#[cfg(feature = "tls")]
pub use restante_runtime::tls::ClientTls;
pub use restante_runtime::tls::TlsError;

pub use self::api::{
    Access, AckAndSendError, AckAndSendFuture, AckFuture, Admin, Backup, BackupError, BatchAckFuture, BatchError,
    BridgeHandle, BulkAction, CORRELATION_ID, Changed, Client, Consumer, Cursor, DEADLINE_MS, InboxPage, Interrupted,
    Job, JobContext, JobCounts, JobHandle, NackFuture, NewToken, Outgoing, Presence, PresenceChange, Producer,
    PublishAckFuture, Queue, QueueConsumer, QueueOptions, QueuePage, QueuedMessage, REPLY_TO, ReceiptFuture, Redriven,
    ReleaseHandle, RequestError, Requester, RetentionOptions, RetryOptions, Routing, ScheduleHandle, ScheduledMessage,
    Slot, Topic, TopicEvent, TopicReader, Totals, TrackedSend, Verdict, Worker, Workers, default_max_wait,
    unique_key_hash,
};
#[doc(hidden)]
pub use self::connection::dialer::is_loopback;
pub use self::credentials::Credentials;
pub use self::error::{AbortReason, Error, ReceiptError, RetryObstacle, SendError};
pub use self::message::{Delivery, DeliveryBatch, Interruption, Message, PublishAck, Registration};
pub use self::settings::{ClientSettings, ConsumeOptions, WorkerOptions};

/// Compiles the example in the README.
#[cfg(doctest)]
#[doc = include_str!("../../../README.md")]
pub struct Readme;

/// Compiles the example in the guide to batches.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/how-to/send-in-bulk.md")]
pub struct BulkGuide;
