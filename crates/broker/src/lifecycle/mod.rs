//! Assembles the parts of a server, runs them, and restarts them after a quarantine.

pub(crate) mod forked;
pub(crate) mod node;
mod peer_network;
pub(crate) mod peers;
pub(crate) mod process;
pub(crate) mod supervisor;
pub(crate) mod survey;
