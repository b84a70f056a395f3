//! The `/v1` API. The legacy routes are tested in `tests/smoke`.

pub(super) mod api;
pub(super) mod auth;
pub(super) mod bridges;
pub(super) mod inbox;
mod incidents;
mod jobs;
mod management;
mod payloads;
mod queue_socket;
pub(super) mod queues;
mod tasks;
mod topics;
