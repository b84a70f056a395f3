//! Marks a data directory as restored from a backup.
//!
//! The `restored` file is written twice: empty before the restore starts, and with [`RestoreInfo`] after it ends. That
//! distinguishes an interrupted restore from a complete one. No server opens the former, and the next restore replaces it.

use std::any::Any;
use std::io;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{DataDirectory, IDENTITY, KNOWN_ENTRIES, OpenError, PREPARED_FILE, quarantine, set_secured};
use crate::small_file::{self, FileKind, ReadError};
use restante_proto::ClusterId;
use restante_proto::wire::frame;
use restante_runtime::{Disk, OpenMode};

/// The marker file's name.
pub(super) const FILE: &str = "restored";
/// The marker file's magic number and format.
pub(super) const KIND: FileKind = FileKind { magic: *b"RSTSEED\n", format: 1 };

const CHECKPOINT: &str = "checkpoint";
/// The size of each read when a checkpoint is copied.
const COPY_BYTES: u64 = 1 << 20;

/// Describes the backup that a directory was restored from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreInfo {
    /// The backup's digest, inverted if the state is paused. Only servers with the same digest bootstrap together.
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
    /// Reads the marker without locking the directory. Returns `None` if there is none or it is unreadable. Blocks.
    pub fn peek(disk: &dyn Disk) -> Option<Self> {
        read(disk).ok()??
    }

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

/// A restore in progress. It writes a checkpoint to one directory, of which any others get a copy. Holds their locks until
/// it is dropped.
pub struct RestoreGuard {
    /// Never empty.
    disks: Vec<Arc<dyn Disk>>,
    _locks: Vec<Box<dyn Any + Send + Sync>>,
}

impl RestoreGuard {
    /// Checks that each directory is empty, or holds only what an interrupted restore into all of them has left. Blocks.
    ///
    /// # Errors
    /// [`OpenError::NotEmpty`] or an I/O error.
    pub fn check(disks: &[Arc<dyn Disk>]) -> Result<(), OpenError> {
        let was_interrupted = disks.iter().any(|disk| matches!(read(&**disk), Ok(Some(None))));
        for disk in disks {
            // The restore may have completed some of the directories. One that a server has used is never replaced.
            let has_remains = was_interrupted && matches!(read(&**disk), Ok(Some(_)));
            let is_expendable = |name: &str| match name {
                "lock" | "restored.new" | PREPARED_FILE => true,
                IDENTITY | "log" | "quarantine" => false,
                _ => quarantine::IGNORED.contains(&name) || (has_remains && KNOWN_ENTRIES.contains(&name)),
            };
            if let Some(example) = disk.list("")?.into_iter().find(|name| !is_expendable(name)) {
                return Err(OpenError::NotEmpty { directory: disk.describe(), example });
            }
        }
        Ok(())
    }

    /// Locks the directories, marks them as being restored, and removes the checkpoints of an interrupted restore. Blocks.
    ///
    /// # Errors
    /// [`OpenError::InUse`], or as for [`Self::check`]. Also fails if `disks` is empty.
    pub fn begin(disks: Vec<Arc<dyn Disk>>) -> Result<Self, OpenError> {
        if disks.is_empty() {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "no data directory was named").into());
        }
        let _locks = disks.iter().map(|disk| DataDirectory::lock(&**disk)).collect::<Result<_, _>>()?;
        Self::check(&disks)?;
        for disk in &disks {
            // A restore that has filled the disk has left no space to write its marker again.
            if !matches!(read(&**disk), Ok(Some(None))) {
                write(&**disk, None)?;
            }
        }
        let guard = Self { disks, _locks };
        guard.clear()?;
        Ok(guard)
    }

    /// The directory to write the checkpoint to.
    pub fn disk(&self) -> Arc<dyn Disk> {
        self.disks[0].clone()
    }

    /// Removes the checkpoint, which must not be in use. Blocks.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn clear(&self) -> io::Result<()> {
        for disk in &self.disks {
            let names = disk.list(CHECKPOINT)?;
            names.iter().try_for_each(|name| disk.remove(&format!("{CHECKPOINT}/{name}")))?;
            if !names.is_empty() {
                disk.sync_directory(CHECKPOINT)?;
            }
        }
        Ok(())
    }

    /// Copies the closed checkpoint to the other directories, and durably marks all as complete, so that servers can open
    /// them. If `is_secured`, those need authentication. Blocks.
    ///
    /// # Errors
    /// After an I/O error each directory may or may not be marked complete.
    pub fn finish(&self, info: RestoreInfo, is_secured: bool) -> io::Result<()> {
        self.disks[1..].iter().try_for_each(|to| copy_checkpoint(&*self.disks[0], &**to))?;
        for disk in &self.disks {
            set_secured(&**disk, is_secured)?;
            DataDirectory::write_new_manifest(&**disk)?;
        }
        self.disks.iter().try_for_each(|disk| write(&**disk, Some(info)))
    }
}

fn copy_checkpoint(from: &dyn Disk, to: &dyn Disk) -> io::Result<()> {
    to.create_directory(CHECKPOINT)?;
    let mut buffer = Vec::new();
    for name in from.list(CHECKPOINT)? {
        let path = format!("{CHECKPOINT}/{name}");
        let source = from.open(&path, OpenMode::Existing)?;
        let copy = to.open(&path, OpenMode::CreateNew)?;
        let length = source.len()?;
        for at in (0..length).step_by(COPY_BYTES as usize) {
            buffer.resize((length - at).min(COPY_BYTES) as usize, 0);
            source.read_at(at, &mut buffer)?;
            copy.write_at(at, &buffer)?;
        }
        copy.sync()?;
    }
    to.sync_directory(CHECKPOINT)
}
