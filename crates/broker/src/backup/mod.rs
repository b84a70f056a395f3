//! Backups: the whole replicated state in one file, from which a new cluster can be bootstrapped.
//!
//! * [`check`](fn@check) verifies a file and summarizes its contents.
//! * [`restore`](fn@restore) creates a data directory from a file.
//! * [`OfflineRecovery`] extracts the state from a stopped server's data when no cluster is left, and
//!   [`CopyOnWriteDisk`] keeps that data unmodified.
//!
//! A server encodes the backup, and the client verifies each block as it downloads it.

mod check;
mod error;
mod header;
mod restore;
mod survivor;
#[cfg(test)]
mod tests;
mod untouched;

pub use check::{Contents, check};
pub use error::RestoreError;
pub(crate) use header::read_header;
use restante_proto::backup as format;
pub use restante_proto::backup::{Header, InvalidBackup, Summary};
pub use restante_runtime::{FileError, PartialFile};
pub use restore::{Restored, restore};
pub use survivor::OfflineRecovery;
pub use untouched::CopyOnWriteDisk;
