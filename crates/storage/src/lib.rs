//! The on-disk storage of a Restante server.
//!
//! * [`directory`]: the data directory, its lock and identity, quarantine and restore markers.
//! * [`wal`]: the write-ahead log, which stores Raft entries and votes.
//! * [`checkpoint`]: the state up to some log index, as key-value records.
//! * [`ballast`]: disk space that is held back for the writes that free more.
//!
//! Entries and records are opaque bytes here. All of them are checksummed, so corruption is reported as an error and
//! never returned as data. All I/O goes through [`restante_runtime::Disk`], which lets the simulator inject faults.

pub mod ballast;
pub mod checkpoint;
pub mod directory;
mod small_file;
#[cfg(any(test, feature = "testing"))]
#[allow(missing_docs, reason = "test support, not part of the public API")]
pub mod testing;
pub mod wal;

pub use ballast::{BALLAST_FILE, Ballast};
pub use checkpoint::{
    BLOCK_BYTES, Checkpoint, CheckpointCursor, CheckpointSettings, CheckpointUsage, Chunk, ChunkRecords, PageChecksums,
    SealedSnapshot, SnapshotReader, SnapshotWriter, StorageError, is_message_segment, is_sorted_file,
};
pub use directory::{
    ADMIN_TOKEN_FILE, Addresses, DataDirectory, Identity, Intent, OpenError, PREPARED_FILE, Preparation, ProviderKeys,
    RestoreGuard, RestoreInfo, has_object_store, is_secured, read_divergence, set_has_object_store, set_secured,
    write_divergence,
};
pub use wal::{MetaKey, ScrubCursor, Wal, WalEntry, WalError, WalSettings, is_full, salvage};
