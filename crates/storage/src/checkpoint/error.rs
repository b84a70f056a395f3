//! Checkpoint errors, and their conversion from redb's errors and panics.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// The error that a detached backend returns to redb.
#[derive(Debug, thiserror::Error)]
#[error("the checkpoint was replaced or closed")]
pub(super) struct Detached;

/// An error while reading or writing a checkpoint.
#[derive(Debug, thiserror::Error)]
pub enum StorageError {
    /// The stored data differs from what was written.
    #[error("the checkpoint is damaged{}: {why}", key_suffix(.key.as_deref()))]
    Damaged {
        /// The affected key, if the damage is in a single value.
        key: Option<Vec<u8>>,
        /// The check that failed.
        why: String,
    },
    /// The checkpoint was written by a newer version.
    #[error(
        "the checkpoint was written by a newer version (format {found}, this version supports {known}); \
         upgrade this server"
    )]
    NewerFormat {
        /// The checkpoint's format version.
        found: u32,
        /// The newest format version supported.
        known: u32,
    },
    /// A snapshot chunk is malformed, corrupt or out of order.
    #[error("invalid snapshot: {0}. The transfer must restart")]
    BadChunk(&'static str),
    /// The file was closed during a read because a write failed. The writer gets the cause; after a full disk, the file
    /// is reopened.
    #[error("the checkpoint file was closed during a read because a write failed")]
    Detached,
    /// A slow snapshot reader was aborted because it pinned space on a nearly full disk.
    #[error("checkpoint read aborted: the reader is too slow and the disk is running out of space")]
    ReaderTooSlow,
    /// An I/O operation failed.
    #[error("checkpoint I/O failed: {0}")]
    Io(#[from] io::Error),
}

fn key_suffix(key: Option<&[u8]>) -> String {
    key.map_or_else(String::new, |key| format!(" at key {}", key.escape_ascii()))
}

impl StorageError {
    /// Creates an error for a damaged value.
    pub fn damaged(key: &[u8], why: &str) -> Self {
        Self::Damaged { key: Some(key.to_vec()), why: why.to_owned() }
    }

    /// Creates an error for damage to the file's structure.
    pub fn damaged_file(why: impl ToString) -> Self {
        Self::Damaged { key: None, why: why.to_string() }
    }

    /// Returns whether the disk was full.
    pub(super) fn is_full(&self) -> bool {
        matches!(self, Self::Io(error) if crate::is_full(error))
    }

    /// Returns an equivalent error, for a failure that affects several records.
    pub(super) fn duplicate(&self) -> Self {
        match self {
            Self::Damaged { key, why } => Self::Damaged { key: key.clone(), why: why.clone() },
            Self::NewerFormat { found, known } => Self::NewerFormat { found: *found, known: *known },
            Self::BadChunk(why) => Self::BadChunk(why),
            Self::Detached => Self::Detached,
            Self::ReaderTooSlow => Self::ReaderTooSlow,
            Self::Io(error) => Self::Io(io::Error::new(error.kind(), error.to_string())),
        }
    }
}

impl From<redb::Error> for StorageError {
    fn from(error: redb::Error) -> Self {
        match error {
            // redb returns these kinds for a foreign file and for a truncated one.
            redb::Error::Io(error)
                if matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof) =>
            {
                Self::damaged_file(error)
            }
            redb::Error::Io(error) if error.get_ref().is_some_and(|inner| inner.is::<Detached>()) => Self::Detached,
            redb::Error::Io(error) => Self::Io(error),
            redb::Error::PreviousIo | redb::Error::DatabaseClosed => Self::Detached,
            error => Self::damaged_file(error),
        }
    }
}

macro_rules! from_redb {
    ($($kind:ident),*) => {
        $(impl From<redb::$kind> for StorageError {
            fn from(error: redb::$kind) -> Self {
                redb::Error::from(error).into()
            }
        })*
    };
}

from_redb!(StorageError, TableError, DatabaseError, CommitError, CursorError);

impl From<redb::TransactionError> for StorageError {
    fn from(error: redb::TransactionError) -> Self {
        match error {
            redb::TransactionError::Storage(error) => error.into(),
            error => Self::Io(io::Error::other(error.to_string())),
        }
    }
}

impl From<redb::SetDurabilityError> for StorageError {
    fn from(error: redb::SetDurabilityError) -> Self {
        Self::Io(io::Error::other(error.to_string()))
    }
}

/// Runs `work`, converting a panic to a damage error. redb trusts its pages and may panic on a corrupt one.
///
/// # Errors
/// Returns the error of `work`, or [`StorageError::Damaged`] if it panicked.
pub fn catch_redb_panic<T>(work: impl FnOnce() -> Result<T, StorageError>) -> Result<T, StorageError> {
    catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref::<&str>().copied());
        Err(StorageError::damaged_file(format!("redb panicked: {}", text.unwrap_or("no message"))))
    })
}

impl From<StorageError> for io::Error {
    fn from(error: StorageError) -> Self {
        match error {
            StorageError::Io(error) => error,
            damage @ StorageError::Damaged { .. } => io::Error::new(io::ErrorKind::InvalidData, damage),
            other => io::Error::other(other),
        }
    }
}
