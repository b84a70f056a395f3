//! The broker core of Restante: a replicated message store behind one API for every protocol.
//!
//! [`Broker::open`] returns a [`Broker`] handle and the [`Supervisor`] that drives it. A protocol adapter turns what a
//! client presents into a [`Caller`], and with that opens a [`RequestSession`] per request, or a [`Pipeline`] per long-lived
//! connection. Every operation of either passes one private gate, which validates it, authorizes it and applies
//! backpressure. Adapters cannot reach a running server's state or locks.
//!
//! # The path of a message
//!
//! 1. `api` admits the send, and `registry` adds it to this server's open batch.
//! 2. `replication` forwards the batch to the leader, which proposes it to [`raft`].
//! 3. Every server applies the entry. `registry` queues the publish ack and marks the recipient's consumer as ready.
//! 4. The consumer's connection pulls the message through `delivery` and encodes it outside all locks.
//!
//! # Modules
//!
//! Each depends only on those below it or to its right. `tests/source_rules.rs` checks that against this table.
//!
//! | module | responsibility |
//! |---|---|
//! | `adapter` | [`Publisher`], [`Consumers`] and what else protocol adapters share |
//! | `api` | [`Broker`], [`Caller`], [`RequestSession`], [`Pipeline`] and the gate |
//! | [`buffered`] | the socket buffers of the MQTT and AMQP adapters |
//! | `auth` | verifies credentials; the audit log, and the log of MQTT and AMQP incidents |
//! | `lifecycle` | assembles and runs the parts; restarts them after a quarantine |
//! | `health` | exchanges statuses with the other servers, and runs the controller |
//! | `maintenance` | checkpoints, scrubbing and cleanup |
//! | `object_store` | tiered topics and the continuous backup |
//! | `monitoring` | health, status, the view of the cluster and the Prometheus page |
//! | `cluster` | bootstrap, joining, membership and administration |
//! | `replication` | forwarding, proposing and applying batches; linearizable reads; relaying |
//! | `delivery` | selects and loads messages for consumers |
//! | `registry` | this server's sessions and their pending commands |
//! | [`backup`] | exporting, checking and restoring backups |
//! | `replica` | the Raft instance, its storage and the cluster clock |
//! | `controller` | decides who leads and who serves clients; has no I/O |
//! | `recovery` | loads the WAL and checkpoint at startup |
//! | `pool` | fair shares of the memory and slots that connections have in common |
//! | `task`, `error` | background tasks, and why a server stops |
//! | [`raft`], [`metrics`], `config` | the openraft adapters, counters and settings |
//! | `trace`, `message`, `audit_text`, `request_error`, `random` | types and helpers that all layers share |
//!
//! [`raft`], [`backup`] and [`RecoveredState`] are public for offline tools and the simulator, which work on the files
//! of a stopped server.

mod adapter;
mod api;
mod audit_text;
mod auth;
pub mod backup;
pub mod buffered;
mod cluster;
mod config;
mod controller;
mod delivery;
mod error;
mod health;
mod lifecycle;
mod maintenance;
mod message;
pub mod metrics;
mod monitoring;
mod object_store;
mod pool;
pub mod raft;
mod random;
mod recovery;
mod registry;
mod replica;
mod replication;
mod request_error;
mod task;
mod trace;

pub use adapter::consumer::AdapterConsumer;
pub use adapter::consumers::{ConsumerEvent, Consumers};
pub use adapter::driver::{InputPermit, OutputPermits, Submitter, finish};
pub use adapter::publisher::{Published, Publisher};
pub use api::bound::BoundConnection;
pub use api::bridges::BridgeWatch;
pub use api::broker::Broker;
pub use api::decision::{Decision, Ruling};
pub use api::limits::connections::{ConnectionPermit, Port, PushPermit};
pub use api::limits::quotas::NamespacePermit;
pub use api::management::clients::{MoveOutcome, ServerSelector};
pub use api::pipeline::{EventBatch, Overtake, Pipeline, Replier, SubmitError};
pub use api::query::QueryResult;
pub use api::receiving::inbox::{InboxPage, PeekOptions};
pub use api::receiving::queues::{ReceiveOptions, Received, Settled};
pub use api::receiving::streams::OnlineGuard;
pub use api::receiving::transfer::Transfer;
pub use api::security::caller::Caller;
pub use api::sending::request_reply::{ReplyInbox, RequestOutcome, request_headers};
pub use api::sending::send::{Outcomes, Placement, ReceiptEntry, Sent};
pub use api::session::RequestSession;
pub use api::supervisor::{ClusterIdentity, Supervisor};
pub use audit_text::AUDIT_TARGET;
pub use auth::hashes::generate_password;
pub use auth::jwt::JwtClaims;
pub use auth::{Presented, hash_token};
pub use backup::export::BackupReader;
pub use config::auth::{AuthSettings, PasswordCost};
pub use config::batch_limits::{BatchLimits, PoolSizes};
pub use config::jwt::{JwksUrl, JwtKeys, JwtSettings};
pub use config::jwt_keys::{JwtKeyError, JwtKeySet};
pub use config::listener::{ClientProtocol, ListenerSettings};
pub use config::mqtt::MqttSettings;
pub use config::object_store::ObjectStoreSettings;
pub use config::proxy::{AllowLists, AllowedHosts, AllowedOrigins, BasePath, ProxySettingError, TrustedProxies};
pub use config::remote::{MqttVersion, Remote, RemoteGrant, RemoteSecret};
pub use config::security::PeerPort;
pub use config::settings::{Settings, SettingsError};
pub use error::{ServerError, StartError};
pub use message::{OutgoingMessage, anonymous};
pub use monitoring::usage::Usage;
pub use monitoring::view::Survey;
pub use pool::{Holder, PoolPermit};
pub use recovery::RecoveredState;
pub use registry::outbox::{FinishRequest, Permit, SessionEvent};
pub use registry::relayed::Relayed;
pub use request_error::RequestError;
pub use restante_state::{ActiveBridge, TokenUse, WorkLimits};
pub use restante_storage::ADMIN_TOKEN_FILE;
