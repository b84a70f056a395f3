//! Users, their logins, and the permissions with which their objects act.

pub(crate) mod access;
mod access_changes;
pub(crate) mod logins;
pub(super) mod owners;
mod tombstones;
