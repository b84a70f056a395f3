//! The wire, log and backup formats of Restante. Pure encoding and decoding, without I/O.
//!
//! * [`types`]: names, ids, offsets and error codes.
//! * [`frame`]: length-prefixed framing, with sizes checked before allocating.
//! * [`command`]: changes to the replicated state. A client's command frame is copied unchanged into a batch, a log
//!   entry and the WAL, so payloads are never re-encoded.
//! * [`batch`]: batches of commands forwarded to the leader, and the log entries made of them.
//! * [`client`]: requests and replies between a client and a server.
//! * [`cluster`]: the view of a whole cluster, with its health, problems and events.
//! * [`peer`]: frames between servers.
//! * [`sharing`]: recipients, send options, inbox settings and delivery receipts.
//! * [`consumer`]: how consumers attach, are lost and resume.
//! * [`queue`]: queue settings, leases, acks and nacks.
//! * [`job`] and [`schedule`]: the state and result of a job, and recurring messages.
//! * [`declaration`]: the releases of applications, which declare queue settings and schedules.
//! * [`routing`]: the exchanges, bindings, declared queues and connections of AMQP.
//! * [`retention`]: retained topics and the places from which they are read.
//! * [`operation`] and [`query`]: the changes and the reads that are requested once and answered once.
//! * [`overview`] and [`history`]: sorted listings, and the rates, backlog and latency of the last hour.
//! * [`auth`], [`permission`] and [`access`]: credentials, permissions, and the management of users and namespaces.
//! * [`password_hash`]: the formats of stored and imported password hashes.
//! * [`usage`]: what namespaces and users store, and their shares of the limits.
//! * [`topic`]: topics and filters, in their native and MQTT spellings.
//! * [`mqtt_topic`]: the inbox, queue or topic that an MQTT topic name stands for.
//! * [`limits`]: protocol limits and the defaults of quotas and settings.
//! * [`records`]: changes to a checkpoint, and the chunks in which snapshots carry its records.
//! * [`small_map`]: an ordered map that holds a single entry inline.
//! * [`backup`]: the backup file format.
//! * [`release`] and [`mismatch`]: how all of these grow, and what happens when only one side knows something.
//!
//! A type that derives `ToSchema` under the feature `openapi` is also served as JSON by `/v1` and the CLI. Its field
//! names are part of that API, and its doc comments become descriptions in the OpenAPI document, so they have no links.

pub mod access;
pub mod auth;
pub mod backup;
pub mod batch;
pub mod client;
pub mod cluster;
pub mod command;
pub mod consumer;
mod cron_dialects;
pub mod declaration;
pub mod frame;
pub mod health;
pub mod history;
pub mod idempotency;
mod impairment;
pub mod internal;
pub mod job;
mod json;
pub mod limits;
pub mod mismatch;
pub mod mqtt_topic;
pub mod operation;
pub mod overview;
pub mod password_hash;
pub mod peer;
pub mod permission;
pub mod query;
pub mod queue;
pub mod quota;
pub mod records;
pub mod release;
pub mod retention;
pub mod routing;
pub mod run;
#[doc(hidden)]
pub mod samples;
pub mod schedule;
pub mod session;
pub mod sharing;
pub mod small_map;
mod status;
mod time;
pub mod topic;
pub mod types;
pub mod usage;
mod version;

pub use release::Release;
pub use time::{BadTimestamp, Stamp, Timestamp};
pub use types::*;
pub use version::{CLIENT_VERSIONS, FeatureLevel, PEER_VERSIONS, VersionRange};

/// The first bytes of a client connection. They distinguish the protocols that share a port.
pub const CLIENT_MAGIC: [u8; 4] = *b"RSTC";
/// The first bytes of a peer connection.
pub const PEER_MAGIC: [u8; 4] = *b"RSTP";
