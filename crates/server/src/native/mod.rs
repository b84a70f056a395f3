//! The native client protocol, as an adapter over a broker pipeline.

mod backup;
pub(crate) mod handshake;
mod input;
pub(crate) mod local;
mod reader;
mod rejection;
mod requests;
mod timeouts;
mod writer;
