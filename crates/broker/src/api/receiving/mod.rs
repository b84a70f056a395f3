//! Reading from inboxes, queues and topics, and waiting for their messages.

pub(crate) mod inbox;
pub(crate) mod queues;
pub(crate) mod streams;
mod tiered;
mod topics;
pub(crate) mod transfer;
pub(crate) mod watch;
