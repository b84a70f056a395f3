//! The wire, log and backup formats of Restante. Pure encoding and decoding, without I/O.
//!
//! * [`types`]: names, ids, offsets and error codes.
//! * [`wire`]: the frames between clients and servers, and between servers.
//! * [`request`]: commands, operations and queries. A client's command frame is copied unchanged into a batch, a log
//!   entry and the WAL, so payloads are never re-encoded.
//! * [`storage`]: log entries, checkpoint records and backup files.
//! * [`messaging`]: recipients, topics, retention, consumers and sessions.
//! * [`queue`]: queue settings, leases, acks and nacks.
//! * [`job`]: the state and result of a job, schedules, and the releases of applications.
//! * [`routing`]: the exchanges, bindings, declared queues and connections of AMQP.
//! * [`bridge`]: the bridges to other clusters and brokers.
//! * [`security`]: credentials, permissions, and the management of users and namespaces.
//! * [`limits`]: protocol limits, quotas, and the shares of namespaces and users.
//! * [`monitoring`]: the cluster's health, problems and events, sorted listings, and the rates of the last hour.
//! * [`small_map`]: an ordered map that holds a single entry inline.
//! * [`release`]: how all of these grow.
//!
//! A type that derives `ToSchema` under the feature `openapi` is also served as JSON by `/v1` and the CLI. Its field
//! names are part of that API, and its doc comments become descriptions in the OpenAPI document, so they have no links.

pub mod bridge;
pub mod job;
mod json;
pub mod limits;
pub mod messaging;
pub mod monitoring;
pub mod queue;
pub mod release;
pub mod request;
pub mod routing;
pub mod security;
pub mod small_map;
pub mod storage;
mod time;
pub mod types;
pub mod wire;

pub use release::Release;
pub use time::{BadTimestamp, Stamp, Timestamp};
pub use types::*;
pub use wire::version::{CLIENT_VERSIONS, FeatureLevel, PEER_VERSIONS, VersionRange};

/// The first bytes of a client connection. They distinguish the protocols that share a port.
pub const CLIENT_MAGIC: [u8; 4] = *b"RSTC";
/// The first bytes of a peer connection.
pub const PEER_MAGIC: [u8; 4] = *b"RSTP";
