//! Marks a data directory as restored from a backup.
//!
//! The `restored` file is written twice: empty before the restore starts, and with [`RestoreInfo`] after it ends. That
//! distinguishes an interrupted restore from a complete one.

use std::any::Any;
use std::io;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{DataDirectory, OpenError, quarantine};
use crate::small_file::{self, FileKind, ReadError};
use restante_proto::{ClusterId, frame};
use restante_runtime::Disk;

/// The marker file's name.
pub(super) const FILE: &str = "restored";
/// The marker file's magic number and format.
pub(super) const KIND: FileKind = FileKind { magic: *b"RSTSEED\n", format: 1 };

/// Describes the backup that a directory was restored from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreInfo {
    /// The backup's digest. Only servers with the same digest bootstrap together.
    pub backup: u128,
    /// The cluster that was backed up.
    pub from: ClusterId,
    /// The log index after which the new cluster's log starts.
    pub applied: u64,
    /// Time of the restore in Unix milliseconds. Informational.
    pub restored_unix_ms: u64,
    /// Whether the backup's credentials are revoked when the new cluster bootstraps.
    pub revokes_credentials: bool,
}

impl RestoreInfo {
    /// Returns the value that servers compare before bootstrapping. It combines everything that decides their state.
    pub fn key(&self) -> u128 {
        self.backup ^ u128::from(self.applied) ^ (u128::from(self.revokes_credentials) << 64)
    }
}

/// Reads the marker: `None` if there was no restore, `Some(None)` if one is incomplete.
pub(super) fn read(disk: &dyn Disk) -> Result<Option<Option<RestoreInfo>>, ReadError> {
    let Some(bytes) = small_file::read(disk, FILE, KIND)? else { return Ok(None) };
    postcard::from_bytes(&bytes).map(Some).map_err(|_| ReadError::Damaged)
}

fn write(disk: &dyn Disk, info: Option<RestoreInfo>) -> io::Result<()> {
    small_file::write(disk, "", FILE, KIND, &frame::encode(&info))
}

/// A restore in progress. Holds the directory lock until it is dropped.
pub struct RestoreGuard {
    disk: Arc<dyn Disk>,
    _lock: Box<dyn Any + Send + Sync>,
}

impl RestoreGuard {
    /// Locks an empty directory and marks it as being restored. Blocks.
    ///
    /// # Errors
    /// [`OpenError::NotEmpty`], [`OpenError::IncompleteRestore`], [`OpenError::InUse`] or an I/O error.
    pub fn begin(disk: Arc<dyn Disk>) -> Result<Self, OpenError> {
        let lock = DataDirectory::lock(&*disk)?;
        let names = disk.list("")?;
        if names.iter().any(|name| name == FILE) && matches!(read(&*disk), Ok(Some(None))) {
            return Err(OpenError::IncompleteRestore { directory: disk.describe() });
        }
        let other = |name: &String| name != "lock" && !quarantine::IGNORED.contains(&name.as_str());
        if let Some(example) = names.into_iter().find(other) {
            return Err(OpenError::NotEmpty { directory: disk.describe(), example });
        }
        write(&*disk, None)?;
        Ok(Self { disk, _lock: lock })
    }

    /// Durably marks the restore as complete, so that a server can open the directory. Blocks.
    ///
    /// # Errors
    /// After an I/O error the directory may or may not be marked complete.
    pub fn finish(self, info: RestoreInfo) -> io::Result<()> {
        DataDirectory::write_new_manifest(&*self.disk)?;
        write(&*self.disk, Some(info))
    }
}
