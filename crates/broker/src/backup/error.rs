//! Why a backup is of no use, or no directory could be made of it.

use restante_proto::backup::BadBackup;

use restante_state::BadRecord;
use restante_storage::{OpenError, StorageError};

/// Why no data directory came of a backup.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// The file is of no use. Nothing was written.
    #[error("the backup cannot be used: {0}")]
    Backup(#[from] BadBackup),
    /// The file is not what it was when it was checked a moment ago.
    #[error("the backup changed while it was read: leave the file alone, empty the directory, and restore again")]
    Changed,
    /// A record cannot be carried over.
    #[error("a record of the backup cannot be carried over: {0}")]
    Record(#[from] BadRecord),
    /// Its log index leaves no room for another life.
    #[error("the state was restored too often: log index {applied} leaves no room for the ids of another cluster")]
    TooOften {
        /// The backup's index.
        applied: u64,
    },
    /// The directory cannot be taken.
    #[error(transparent)]
    Directory(#[from] OpenError),
    /// The disk failed while the directory was written.
    #[error("the directory could not be written: {0}; empty it and restore again")]
    Disk(#[from] StorageError),
}
