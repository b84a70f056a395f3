//! The administration of a cluster: its servers, users and accounts, and restores.

mod access;
mod accounts;
pub(crate) mod owners;
mod restore;
mod servers;
