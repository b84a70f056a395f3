//! Clients, queues and topics, with their logs, settings and limits.

pub(super) mod capacity;
mod clients;
mod logs;
pub(super) mod queues;
pub(super) mod settings;
mod topics;
