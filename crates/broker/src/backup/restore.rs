//! Creates a data directory from a backup.
//!
//! The directory gets the state but no identity. Servers restored from the same backup bootstrap a cluster once all of
//! them have started, just as empty servers do. Each restore therefore yields a new cluster id and an agreed set of
//! disks.
//!
//! The old cluster's servers, replica ids and batch sequences are dropped. Client state stays valid or is rejected:
//!
//! * Sends contained in the backup keep their outcomes.
//! * Registrations and producers get new ids at bootstrap, so every cursor from another cluster is rejected.
//! * The log index jumps ahead, so message ids issued after the backup are not reused.
//! * Every pending message is marked as redelivered, because the old cluster may have delivered it.

use std::sync::Arc;

use super::check::{Contents, PartReader, check};
use super::{InvalidBackup, RestoreError};
use crate::raft::{CheckpointMeta, restored_at};
use restante_runtime as runtime;
use restante_runtime::{Disk, File};
use restante_state::{Change, restored_record};
use restante_storage::{Checkpoint, RestoreGuard, RestoreInfo, set_secured};

/// How far a restore advances the log index. Message ids derive from it, so the gap must exceed the old cluster's
/// progress after the backup: this is 20 days at 10,000 entries per second. It allows 8,000 restores, and ids stay
/// exact in JavaScript (below 2^53) for the first seven.
const RESTORE_INDEX_GAP: u64 = 1 << 34;
/// Limit on the index after a restore. An id has 48 bits for the log index.
const INDEX_MAX: u64 = 1 << 47;

/// The result of a restore.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Restored {
    /// The contents of the backup.
    pub contents: Contents,
    /// The log index after which the new cluster's log starts.
    pub applied: u64,
}

/// Restores a backup into an empty data directory. The file is fully verified before anything is written, and is never
/// modified. Blocks.
///
/// If the restore fails or is killed partway, servers reject the directory with `OpenError::IncompleteRestore`.
///
/// # Errors
/// See [`RestoreError`].
pub fn restore(file: &dyn File, disk: Arc<dyn Disk>) -> Result<Restored, RestoreError> {
    restore_with(file, disk, false)
}

/// Like [`restore`]. If `revokes_credentials`, the new cluster accepts no token, session, password or client certificate
/// from before its bootstrap. Servers bootstrap together only if they agree on this.
///
/// # Errors
/// See [`RestoreError`].
pub fn restore_with(file: &dyn File, disk: Arc<dyn Disk>, revokes_credentials: bool) -> Result<Restored, RestoreError> {
    let contents = check(file)?;
    let applied = index_after_restore(contents.summary.header.applied)?;
    let restoring = RestoreGuard::begin(disk.clone())?;
    set_secured(&*disk, contents.summary.header.is_secured).map_err(|error| RestoreError::Disk(error.into()))?;
    write_state(file, &contents, disk, applied)?;
    let info = RestoreInfo {
        backup: contents.summary.digest,
        from: contents.summary.header.cluster,
        applied,
        restored_unix_ms: runtime::unix_millis(),
        revokes_credentials,
    };
    restoring.finish(info).map_err(|error| RestoreError::Disk(error.into()))?;
    Ok(Restored { contents, applied })
}

/// The log index after which a cluster continues that is restored from the state at `applied`.
pub(super) fn index_after_restore(applied: u64) -> Result<u64, RestoreError> {
    Some(applied.saturating_add(RESTORE_INDEX_GAP))
        .filter(|index| *index < INDEX_MAX)
        .ok_or(RestoreError::IndexExhausted { applied })
}

fn write_state(file: &dyn File, contents: &Contents, disk: Arc<dyn Disk>, applied: u64) -> Result<(), RestoreError> {
    let checkpoint = Checkpoint::open(disk)?;
    let mut writer = checkpoint.snapshot_writer()?;
    let mut parts = PartReader::new(file)?;
    while let Some(records) = parts.next_records()? {
        let mut changes: Vec<Change> = Vec::with_capacity(records.len());
        for (key, value) in records {
            changes.extend(restored_record(&key, &value, applied)?);
        }
        writer.put(&changes)?;
    }
    let same = parts.summary().is_ok_and(|summary| summary == contents.summary);
    if !same {
        return Err(RestoreError::Changed);
    }
    let meta = CheckpointMeta { applied: Some(restored_at(applied)), ..CheckpointMeta::default() };
    writer.complete(&meta.encode())?;
    checkpoint.close()?;
    Ok(())
}

impl From<std::io::Error> for RestoreError {
    fn from(error: std::io::Error) -> Self {
        Self::Backup(InvalidBackup::Io(error))
    }
}
