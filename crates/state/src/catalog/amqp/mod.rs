//! The objects of AMQP: connections, exchanges, bindings and declared queues.

pub(super) mod binding_headers;
pub(super) mod binding_keys;
pub(crate) mod connections;
pub(crate) mod declared;
mod exchange_changes;
pub(crate) mod exchanges;
pub(crate) mod lengths;
pub(crate) mod overdraft;
pub(crate) mod parked;
pub(crate) mod policies;
mod policy_changes;
mod queue_use;
