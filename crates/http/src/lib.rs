//! Restante's HTTP interface: the `/v1` API, the legacy routes, the console, metrics and health checks.
//!
//! The server's accept loop hands each HTTP connection to [`serve`]. hyper parses HTTP/1.1, axum routes requests, and
//! the handlers translate them into calls on a [`restante_broker::RequestSession`]. Sockets, timers and randomness come from
//! [`restante_runtime`], so the same code runs in the simulator.
//!
//! * `connection`: serves one connection and assembles the router.
//! * [`auth`]: reads the credentials of a request.
//! * `v1`: the JSON API, documented in `docs/reference/http-api.md`.
//! * [`json`]: the responses of `/v1` that the CLI prints too.
//! * [`legacy`]: the unversioned routes, documented in `docs/reference/legacy-http.md`.
//! * `management`: the part of RabbitMQ's management API that tools use, documented in `docs/reference/management-api.md`.
//! * `mqtt`: the WebSocket handshake of MQTT clients.
//! * `pages`: the console, `/metrics` and `/health`.
//! * `transport`: what all routes share: byte budgets, timeouts, proxies, and the `Host` and `Origin` checks.

#![allow(clippy::result_large_err, reason = "an error is a response, and is no larger than a successful one")]

pub mod auth;
mod connection;
mod error_text;
pub mod legacy;
mod management;
mod mqtt;
mod pages;
mod transport;
mod v1;

pub use self::connection::serve;
pub use self::v1::{OPENAPI_DOCUMENT, json};
