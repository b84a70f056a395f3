//! The wire, log and backup formats of Restante. Pure encoding and decoding, without I/O.
//!
//! * [`types`]: names, ids, offsets and error codes.
//! * [`frame`]: length-prefixed framing, with sizes checked before allocating.
//! * [`command`]: changes to the replicated state. A client's command frame is copied unchanged into a batch, a log
//!   entry and the WAL, so payloads are never re-encoded.
//! * [`batch`]: batches of commands forwarded to the leader, and the log entries made of them.
//! * [`client`]: requests and replies between a client and a server.
//! * [`peer`]: frames between servers.
//! * [`sharing`]: recipients, send options, topics and delivery receipts.
//! * [`limits`]: protocol limits and the defaults of quotas and settings.
//! * [`records`]: changes to a checkpoint, and the chunks in which snapshots carry its records.
//! * [`backup`]: the backup file format.

pub mod backup;
pub mod batch;
pub mod client;
pub mod command;
pub mod frame;
pub mod idempotency;
pub mod internal;
pub mod limits;
pub mod peer;
pub mod records;
pub mod sharing;
mod status;
mod time;
pub mod types;

pub use time::{BadTimestamp, Stamp, Timestamp};
pub use types::*;

/// The first bytes of a client connection. They distinguish the protocols that share a port.
pub const CLIENT_MAGIC: [u8; 4] = *b"RSTC";
/// The first bytes of a peer connection.
pub const PEER_MAGIC: [u8; 4] = *b"RSTP";
/// Version of the client protocol. A server rejects other versions with `ErrorCode::Version`.
pub const CLIENT_VERSION: u16 = 2;
/// Version of the peer protocol. Servers with different versions reject each other's connections.
///
/// Increase it when an older build could not decode what is sent, and **whenever applying an entry can produce a
/// different state** than before. Otherwise replicas would diverge.
pub const PEER_VERSION: u16 = 3;
