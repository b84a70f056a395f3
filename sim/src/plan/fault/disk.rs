//! Disk faults: latency, I/O errors, lack of space, corruption and data loss.

use super::super::Millis;
use super::Rate;
use super::syntax::{family, words};

family! {
    /// A fault in one server's disk.
    ///
    /// Faults that [destroy data](DiskFault::destroys_data) act once, when they begin. All except `flip` and `lost-write`
    /// kill the process first and restart it when they end. `put-back` kills, restores and restarts at its end.
    DiskFault {
        /// Every sync takes this much longer.
        "slow-sync" => SlowSync(host: String, time: Millis),
        /// Syncs stall until the fault ends.
        "stuck-sync" => StuckSync(host: String),
        /// Syncs fail at this rate. The affected data may or may not survive a power cut.
        "sync-errors" => SyncErrors(host: String, rate: Rate),
        /// Reads or writes fail at this rate.
        "io-errors" => IoErrors(host: String, operation: Operation, rate: Rate),
        /// Only this many KiB are free.
        "full-disk" => FullDisk(host: String, kib: u64),
        /// One bit of a file flips while the process runs.
        "flip" => Flip(host: String, files: Files),
        /// One bit of a file flips while the process is down.
        "rot" => Rot(host: String, files: Files),
        /// Synced sectors of a message segment or a sorted file read as zeros, as if the disk had dropped a write. The process
        /// keeps running.
        "lost-write" => LostWrite(host: String),
        /// A file is truncated.
        "truncate" => Truncate(host: String, files: Files),
        /// A file is deleted.
        "remove-file" => RemoveFile(host: String, files: Files),
        /// A directory is deleted with its contents.
        "lost-directory" => LostDirectory(host: String, directory: Directory),
        /// The process is killed and restarts with an empty disk.
        "lost-disk" => LostDisk(host: String),
        /// At the end of the fault, the disk reverts to its state at the start. The server forgets votes and acknowledged
        /// entries, which Raft does not tolerate, so seeds never generate this fault.
        "put-back" => PutBack(host: String),
        /// One bit flips in each snapshot that the server receives.
        "flip-snapshot" => FlipSnapshot(host: String),
    }
}

/// The kind of I/O operation that fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    /// `read`
    Read,
    /// `write`
    Write,
}

/// A class of files. The fault picks one of them at random.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Files {
    /// The write-ahead log's segments.
    Log,
    /// The checkpoint's index.
    Checkpoint,
    /// The checkpoint's message segments.
    Messages,
    /// The `identity` and `manifest` files.
    Identity,
    /// Any file of the other classes.
    Any,
}

/// A subdirectory of a server's data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Directory {
    /// `log`
    Log,
    /// `checkpoint`
    Checkpoint,
}

words! {
    Operation: Read = "read", Write = "write";
    Files: Log = "log", Checkpoint = "checkpoint", Messages = "messages", Identity = "identity", Any = "any";
    Directory: Log = "log", Checkpoint = "checkpoint";
}

impl Files {
    /// Whether `path`, relative to the data directory, is in this class.
    pub fn include(self, path: &str) -> bool {
        match self {
            Self::Log => path.starts_with("log/"),
            // Nothing reads the ballast, so it cannot be damaged.
            Self::Checkpoint => {
                path.starts_with("checkpoint/")
                    && !Self::Messages.include(path)
                    && path != restante_storage::BALLAST_FILE
            }
            Self::Messages => path.starts_with("checkpoint/") && path.ends_with(".msg"),
            Self::Identity => path == "identity" || path == "manifest",
            Self::Any => [Self::Log, Self::Checkpoint, Self::Messages, Self::Identity]
                .into_iter()
                .any(|files| files.include(path)),
        }
    }
}

impl DiskFault {
    /// The affected server.
    pub fn host(&self) -> &str {
        match self {
            Self::SlowSync(host, _)
            | Self::StuckSync(host)
            | Self::SyncErrors(host, _)
            | Self::IoErrors(host, ..)
            | Self::FullDisk(host, _)
            | Self::Flip(host, _)
            | Self::Rot(host, _)
            | Self::Truncate(host, _)
            | Self::RemoveFile(host, _)
            | Self::LostDirectory(host, _)
            | Self::LostWrite(host)
            | Self::LostDisk(host)
            | Self::PutBack(host)
            | Self::FlipSnapshot(host) => host,
        }
    }

    /// Whether the server may lose or quarantine its data, and rejoin with a new replica id.
    pub(super) fn may_lose_data(&self) -> bool {
        self.destroys_data() || matches!(self, Self::SyncErrors(..) | Self::IoErrors(..))
    }

    /// Whether the fault destroys synced data. A cluster tolerates that on a minority of its servers.
    pub fn destroys_data(&self) -> bool {
        match self {
            Self::SlowSync(..)
            | Self::StuckSync(_)
            | Self::SyncErrors(..)
            | Self::IoErrors(..)
            | Self::FullDisk(..)
            | Self::FlipSnapshot(_) => false,
            Self::Flip(..)
            | Self::Rot(..)
            | Self::Truncate(..)
            | Self::RemoveFile(..)
            | Self::LostDirectory(..)
            | Self::LostWrite(_)
            | Self::LostDisk(_)
            | Self::PutBack(_) => true,
        }
    }
}
