//! Counts what is stored and sent, for limits and for monitoring.

pub(crate) mod accounts;
pub(crate) mod activity;
pub(crate) mod charges;
pub(crate) mod meter;
pub(crate) mod shares;
pub(crate) mod usage;
