//! The administration of a cluster: its servers, users and accounts, and restores.

mod access;
mod accounts;
mod restore;
mod servers;
