//! What is sent over a connection, between a client and a server or between servers.

pub mod client;
pub mod frame;
pub mod mismatch;
pub mod peer;
pub(super) mod version;
