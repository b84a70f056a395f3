//! The Rust client for Restante.
//!
//! * [`Client`] connects to a cluster, registers names and manages topics. It fails over automatically.
//! * [`Producer`] sends ordered, deduplicated messages, with thousands of [`PublishAck`]s outstanding.
//! * [`Consumer`] is a stream of an inbox's messages, each acked with [`Delivery::ack`].
//! * [`Requester`] implements request/reply with a deadline.
//! * [`Presence`] reports clients registering, connecting and leaving.
//! * [`Admin`] changes cluster membership, reads the status and downloads backups.
//!
//! After a failover, unanswered operations are resent to the next server. This creates no duplicates, because sends
//! carry sequence numbers and other requests carry request ids.
//!
//! Internally, `session` is a state machine without I/O, `driver` is the task that connects it to a socket, and
//! `shared` holds the state that the driver shares with the handles.

mod api;
mod backup;
mod channels;
mod driver;
mod error;
#[cfg(test)]
mod fake;
mod history;
mod inbox;
mod message;
mod presence;
mod request;
mod room;
#[doc(hidden)]
#[allow(missing_docs, reason = "exposed only for the fuzz target and the benchmark")]
pub mod session;
mod settings;
mod shared;
mod stream;
#[cfg(test)]
mod tests;

pub use self::api::Client;
pub use self::backup::{Backup, BackupError};
pub use self::error::{AbortReason, Error, ReceiptError, SendError};
pub use self::history::RetainedPage;
pub use self::inbox::Consumer;
pub use self::message::{Delivery, Message, PublishAck, Registration};
pub use self::presence::{Presence, PresenceUpdate as PresenceChange};
pub use self::request::{CORRELATION_ID, DEADLINE_MS, REPLY_TO, RequestError, Requester};
pub use self::settings::ClientSettings;
pub use self::stream::{Producer, PublishAckFuture, ReceiptFuture, TrackedSend};
pub use restante_proto::client::{
    ClientInfo, DiskCondition, DiskStatus, QuarantineInfo, ServerInfo, Status, StatusDetail, Subscriber, TopicInfo,
};
pub use restante_proto::sharing::{DeliveryOutcome, DeliveryReceipt, InboxSettings, Overflow, Recipients};
