//! Errors of writing, checking and restoring backups.

use restante_proto::storage::backup::InvalidBackup;

use restante_state::BadRecord;
use restante_storage::{OpenError, StorageError};

/// An error while restoring a backup.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// The backup is invalid. Nothing was written.
    #[error("invalid backup: {0}")]
    Backup(#[from] InvalidBackup),
    /// An object of the continuous backup cannot be read.
    #[error(transparent)]
    Object(#[from] restante_object_format::ObjectError),
    /// The objects that can be read do not reach the point.
    #[error(transparent)]
    NotRestorable(#[from] restante_object_format::NotRestorable),
    /// An entry of the continuous backup cannot be applied, or the directory has no space for its changes.
    #[error("cannot replay the log: {0}")]
    Replay(#[source] std::io::Error),
    /// The file changed between verification and restore.
    #[error("the backup file changed during the restore; restore again")]
    Changed,
    /// A record could not be converted for the new cluster.
    #[error("cannot restore a record: {0}")]
    Record(#[from] BadRecord),
    /// The backup's log index is too high for another restore.
    #[error("the state was restored too many times: log index {applied} leaves no id range for a new cluster")]
    IndexExhausted {
        /// The backup's log index.
        applied: u64,
    },
    /// The destination directory cannot be used.
    #[error(transparent)]
    Directory(#[from] OpenError),
    /// Writing the destination directory failed.
    #[error("cannot write the data directory: {0}")]
    Disk(#[from] StorageError),
}
