//! The write path: batches travel from this server to the leader, into the log, and back as effects.

pub(crate) mod apply;
pub(crate) mod forwarder;
pub(crate) mod proposer;
