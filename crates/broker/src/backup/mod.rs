//! Backups: the whole replicated state in one file, from which a new cluster can be bootstrapped.
//!
//! * [`check`](fn@check) verifies a file and summarizes its contents.
//! * [`restore`](fn@restore) creates a data directory from a file, and [`restore_point`] from the continuous backup.
//! * [`verify`](fn@verify) restores all of the continuous backup into scratch space.
//! * [`OfflineRecovery`] extracts the state from a stopped server's data when no cluster is left, and
//!   [`CopyOnWriteDisk`] keeps that data unmodified.
//!
//! A server encodes the backup, and the client verifies each block as it downloads it.

mod check;
mod copy_on_write;
mod error;
pub(crate) mod export;
mod from_store;
mod header;
mod offline;
mod replay;
mod restore;
#[cfg(test)]
mod tests;
mod verify;

pub use check::{Contents, check};
pub use copy_on_write::CopyOnWriteDisk;
pub use error::RestoreError;
pub use from_store::{RestoredPoint, restore_point};
pub(crate) use header::read_header;
pub use offline::OfflineRecovery;
use restante_proto::storage::backup as format;
pub use restante_proto::storage::backup::{Header, InvalidBackup, Summary};
pub use restante_runtime::{FileError, PartialFile};
pub use restante_state::{CredentialCounts, Overdue, Totals};
pub use restore::{NewCluster, RESTORE_INDEX_GAP, RestoreOptions, Restored, restore, restore_with};
pub use verify::{Verified, verify};
