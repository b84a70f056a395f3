//! Checks backups, restores and the quarantine of damaged data.

pub(super) mod backups;
pub(crate) mod cursors;
pub(super) mod quarantine;
