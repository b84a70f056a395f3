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

use bytes::Bytes;

use super::check::{Contents, PartReader, check};
use super::{InvalidBackup, RestoreError};
use crate::raft::{CheckpointMeta, load, restored_at};
use restante_proto::Timestamp;
use restante_proto::storage::backup::Header;
use restante_runtime as runtime;
use restante_runtime::{Disk, File};
use restante_state::{Change, Overdue, pause_changes, restored_record};
use restante_storage::{Checkpoint, RestoreGuard, RestoreInfo};

/// How far a restore advances the log index. Message ids derive from it, so the gap must exceed the old cluster's
/// progress after the backup: this is 20 days at 10,000 entries per second. It allows 8,000 restores, and ids stay
/// exact in JavaScript (below 2^53) for the first seven.
pub const RESTORE_INDEX_GAP: u64 = 1 << 34;
/// Limit on the index after a restore. An id has 48 bits for the log index.
const INDEX_MAX: u64 = 1 << 47;

/// The result of a restore.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Restored {
    /// The contents of the backup.
    pub contents: Contents,
    /// What the servers start with.
    pub new: NewCluster,
}

/// How a restored cluster differs from its backup. Servers bootstrap together only if they agree on this.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RestoreOptions {
    /// The new cluster accepts no token, session, password or client certificate from before its bootstrap.
    pub revokes_credentials: bool,
    /// The new cluster starts with schedules, deliveries and expiry paused.
    pub pauses: bool,
}

/// What the servers of a restored cluster start with.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewCluster {
    /// The log index after which its log starts.
    pub applied: u64,
    /// Whether the servers start only with authentication.
    pub is_secured: bool,
    /// Whether it starts paused. So does one that is restored from a paused cluster.
    pub is_paused: bool,
    /// What happens as soon as it runs without a pause.
    pub overdue: Overdue,
    /// The number of its bridges. All of them start paused.
    pub paused_bridges: u64,
}

/// Restores a backup into an empty data directory. The file is fully verified before anything is written, and is never
/// modified. Blocks.
///
/// If the restore fails or is killed partway, servers reject the directory with `OpenError::IncompleteRestore`,
/// and it can be run again.
///
/// # Errors
/// See [`RestoreError`].
pub fn restore(file: &dyn File, disk: Arc<dyn Disk>) -> Result<Restored, RestoreError> {
    restore_with(file, vec![disk], RestoreOptions::default())
}

/// Like [`restore`], with `options` and for the directories of several servers.
///
/// # Errors
/// See [`RestoreError`].
pub fn restore_with(
    file: &dyn File,
    disks: Vec<Arc<dyn Disk>>,
    options: RestoreOptions,
) -> Result<Restored, RestoreError> {
    let contents = check(file)?;
    let applied = index_after_restore(contents.summary.header.applied)?;
    let guard = RestoreGuard::begin(disks)?;
    let checkpoint = Checkpoint::open(guard.disk())?;
    write_state(file, &contents, &checkpoint, applied)?;
    let new = finish(&guard, checkpoint, (&contents.summary.header, contents.summary.digest), applied, options)?;
    Ok(Restored { contents, new })
}

/// Applies `options` to the checkpoint of a new cluster, and completes the restore of the backup with `digest`. Blocks.
pub(super) fn finish(
    guard: &RestoreGuard,
    checkpoint: Checkpoint,
    (header, digest): (&Header, u128),
    applied: u64,
    RestoreOptions { revokes_credentials, pauses }: RestoreOptions,
) -> Result<NewCluster, RestoreError> {
    if pauses {
        checkpoint.flush(&pause_changes::<RestoreError>(|key| Ok(checkpoint.get(key)?))?, &meta_at(applied))?;
    }
    let restored_unix_ms = runtime::unix_millis();
    let disk_error = |error: std::io::Error| RestoreError::Disk(error.into());
    let state = load(&checkpoint).map_err(disk_error)?;
    let is_paused = state.paused_at().is_some();
    let overdue = state.overdue(Timestamp(restored_unix_ms)).map_err(disk_error)?;
    let paused_bridges = state.bridge_count();
    drop(state);
    checkpoint.close()?;
    let backup = if is_paused { !digest } else { digest };
    let info = RestoreInfo { backup, from: header.cluster, applied, restored_unix_ms, revokes_credentials };
    guard.finish(info, header.is_secured).map_err(disk_error)?;
    Ok(NewCluster { applied, is_secured: header.is_secured, is_paused, overdue, paused_bridges })
}

/// The meta value of a checkpoint at the log index `applied` that belongs to no cluster.
pub(super) fn meta_at(applied: u64) -> Bytes {
    CheckpointMeta { applied: Some(restored_at(applied)), ..CheckpointMeta::default() }.encode()
}

/// The log index after which a cluster continues that is restored from the state at `applied`.
pub(super) fn index_after_restore(applied: u64) -> Result<u64, RestoreError> {
    Some(applied.saturating_add(RESTORE_INDEX_GAP))
        .filter(|index| *index < INDEX_MAX)
        .ok_or(RestoreError::IndexExhausted { applied })
}

fn write_state(
    file: &dyn File,
    contents: &Contents,
    checkpoint: &Checkpoint,
    applied: u64,
) -> Result<(), RestoreError> {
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
    writer.complete(&meta_at(applied))?;
    Ok(())
}

impl From<std::io::Error> for RestoreError {
    fn from(error: std::io::Error) -> Self {
        Self::Backup(InvalidBackup::Io(error))
    }
}
