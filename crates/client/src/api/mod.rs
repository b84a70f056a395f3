//! The handles that applications use.

mod admin;
mod backup;
mod batch;
mod client;
mod cluster_clock;
mod consumer;
mod inbox;
mod presence;
mod producer;
mod requester;
mod topics;

pub use self::admin::Admin;
pub use self::backup::{Backup, BackupError};
pub use self::batch::{BatchAckFuture, BatchError};
pub use self::client::Client;
pub use self::consumer::Consumer;
pub use self::inbox::{Cursor, InboxPage};
pub use self::presence::{Presence, PresenceChange};
pub use self::producer::{Producer, PublishAckFuture, ReceiptFuture, TrackedSend};
pub use self::requester::{CORRELATION_ID, DEADLINE_MS, REPLY_TO, RequestError, Requester};
