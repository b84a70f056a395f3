//! Clients with their inboxes and producers, and topics with their subscriptions and cursors.

pub(crate) mod bridge_end;
pub(crate) mod bridges;
mod clients;
pub(crate) mod cursors;
pub(crate) mod inbox;
pub(crate) mod producers;
pub(crate) mod subscriptions;
pub(crate) mod topics;
