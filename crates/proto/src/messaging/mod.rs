//! How messages are addressed, sent, retained and consumed.

pub mod consumer;
pub mod idempotency;
pub mod internal;
pub mod mqtt_topic;
pub mod retention;
pub mod session;
pub mod sharing;
pub mod topic;
