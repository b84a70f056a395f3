//! The handles that applications use.

mod ack_and_send;
mod admin;
mod backup;
mod batch;
mod client;
mod cluster_clock;
mod consumer;
mod inbox;
mod job;
mod operations;
mod presence;
mod producer;
mod queue;
mod queue_consumer;
mod requester;
mod topics;

pub use self::ack_and_send::{AckFuture, Outgoing};
pub use self::admin::Admin;
pub use self::backup::{Backup, BackupError};
pub use self::batch::{BatchAckFuture, BatchError};
pub use self::client::Client;
pub use self::consumer::Consumer;
pub use self::inbox::{Cursor, InboxPage};
pub use self::job::{AckAndSendError, AckAndSendFuture, Job};
pub use self::presence::{Presence, PresenceChange};
pub use self::producer::{Producer, PublishAckFuture, ReceiptFuture, TrackedSend};
pub use self::queue::Queue;
pub use self::queue_consumer::QueueConsumer;
pub use self::requester::{CORRELATION_ID, DEADLINE_MS, REPLY_TO, RequestError, Requester};
