//! The `/v1` JSON API. Its OpenAPI document is generated from the handlers and served at `/v1/openapi.json`.
//!
//! To add a route, write its handler in `routes`, and list it in [`routes()`] and in `tests/openapi/document.rs`. Then
//! regenerate `openapi.json` with `RESTANTE_WRITE_GOLDEN=1 cargo test -p restante-http embedded_document`.

mod authentication;
mod cluster_check;
mod extract;
mod handler;
mod headers;
mod middleware;
mod model;
pub(crate) mod problem;
mod query;
pub(crate) mod reply;
mod routes;
mod strict;

pub(crate) use self::middleware::with_middleware;
pub use self::routes::OPENAPI_DOCUMENT;
pub(crate) use self::routes::routes;

/// The responses that the CLI prints with `--json`, apart from those that are types of [`restante_proto`].
pub mod json {
    pub use super::model::access::{CreatedToken, Namespaces, PermissionCheck, Roles, Token, Tokens, Users};
    pub use super::model::cluster::Cluster;
    pub use super::model::dry_run::{DryRun, DryRunRoute};
    pub(crate) use super::model::routing::{parse_arguments, show_arguments};
    pub use super::model::usage::{Account, DeletedObjects, NamespaceStatus, StoredObject};
    pub use super::model::{
        AmqpConnection, AmqpConnections, AmqpQueue, Binding, Bindings, Bridge, Bridges, Change, ChangedJobs, Client,
        Clients, CreateTopicResponse, Cursor, Cursors, DelayedMessage, DeliveryOutcome, Dependencies, Dependency,
        Exchange, Exchanges, Job, JobCounts, Jobs, Message, PublishAck, QueueConsumers, QueuedMessage, Queues, Readied,
        Redriven, Releases, Remotes, Removed, Schedule, ScheduleRun, Schedules, SubscriptionPage, Tasks, Topic, Topics,
        Workers,
    };
}
