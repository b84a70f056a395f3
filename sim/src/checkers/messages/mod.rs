//! Checks the path of a message from its send to its delivery and its receipt.

pub(crate) mod bridges;
pub(super) mod deliveries;
pub(super) mod dependencies;
pub(super) mod end_to_end;
pub(super) mod leases;
pub(super) mod receipts;
pub(super) mod sends;
