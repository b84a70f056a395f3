//! Users, their logins, and the permissions with which their objects act.

pub(crate) mod access;
mod access_changes;
pub(crate) mod co_owners;
mod dead_letter_routes;
pub(crate) mod last_owners;
pub(crate) mod logins;
mod owners;
mod returns;
mod shared;
mod tombstones;
