//! The simulated environment of a host: its runtime, clock, network and disk.

pub(crate) mod context;
pub mod disk;
pub mod network;
pub mod object_store;
#[cfg(all(feature = "cluster", not(test)))]
pub(crate) mod offline;
pub mod runtime;
pub(crate) mod signal;
pub(crate) mod socket;
