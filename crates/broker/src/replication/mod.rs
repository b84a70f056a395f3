//! The write path: batches travel from this server to the leader, into the log, and back as effects. Reads
//! bypass the log and only ask the leader how much of it they must see.

pub(crate) mod apply;
pub(crate) mod blocked;
pub(crate) mod forwarder;
pub(crate) mod proposer;
pub(crate) mod read_index;
pub(crate) mod relay;
pub(crate) mod resends;
pub(crate) mod result_readers;
pub(crate) mod trims;
