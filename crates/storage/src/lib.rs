//! A server's on-disk data.
//!
//! * [`directory`]: the data directory, its lock and identity, quarantine and restore markers.
//! * [`wal`]: the write-ahead log.
//! * [`checkpoint`]: the state up to some log index.

pub mod checkpoint;
pub mod directory;
mod quarantine;
mod seed;
mod small_file;
#[cfg(any(test, feature = "testing"))]
#[allow(missing_docs, reason = "test support, not part of the public API")]
pub mod testing;
pub mod wal;

pub use checkpoint::{
    BLOCK_BYTES, Checkpoint, Chunk, ChunkRecords, SealedSnapshot, SnapshotReader, SnapshotWriter, StorageError,
};
pub use directory::{DataDirectory, Identity, OpenError};
pub use seed::{RestoreGuard, RestoreInfo};
pub use wal::{MetaKey, ScrubCursor, Wal, WalEntry, WalError, WalSettings};
pub use wal::{is_full, salvage};
