//! Disk faults: latency, I/O errors, lack of space, corruption and data loss.

use std::fmt;
use std::str::FromStr;

use super::super::Millis;
use super::super::parse::{millis, name, number};
use super::{FaultFamily, Rate};

/// A fault in one server's disk.
///
/// Faults that [destroy data](DiskFault::destroys_data) act once, when they begin. All except `flip` and `lost-write`
/// kill the process first and restart it when they end. `put-back` kills, restores and restarts at its end.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DiskFault {
    /// Every sync takes this much longer.
    SlowSync(String, Millis),
    /// Syncs stall until the fault ends.
    StuckSync(String),
    /// Syncs fail at this rate. The affected data may or may not survive a power cut.
    SyncErrors(String, Rate),
    /// Reads or writes fail at this rate.
    IoErrors(String, Operation, Rate),
    /// Only this many KiB are free.
    FullDisk(String, u64),
    /// One bit of a file flips while the process runs.
    Flip(String, Files),
    /// One bit of a file flips while the process is down.
    Rot(String, Files),
    /// Synced sectors of a message segment or a sorted file read as zeros, as if the disk had dropped a write. The process
    /// keeps running.
    LostWrite(String),
    /// A file is truncated.
    Truncate(String, Files),
    /// A file is deleted.
    RemoveFile(String, Files),
    /// A directory is deleted with its contents.
    LostDirectory(String, Directory),
    /// The process is killed and restarts with an empty disk.
    LostDisk(String),
    /// At the end of the fault, the disk reverts to its state at the start. The server forgets votes and acknowledged
    /// entries, which Raft does not tolerate, so seeds never generate this fault.
    PutBack(String),
    /// One bit flips in each snapshot that the server receives.
    FlipSnapshot(String),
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

macro_rules! words {
    ($($kind:ident: $($variant:ident = $word:literal),+;)+) => {
        $(impl fmt::Display for $kind {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(match self { $(Self::$variant => $word),+ })
            }
        }

        impl FromStr for $kind {
            type Err = String;

            fn from_str(text: &str) -> Result<Self, String> {
                match text {
                    $($word => Ok(Self::$variant),)+
                    _ => Err(format!("invalid value {text:?}: expected one of {}", [$(concat!("`", $word, "`")),+].join(", "))),
                }
            }
        }

        impl $kind {
            /// All variants.
            pub const ALL: &[Self] = &[$(Self::$variant),+];
        })+
    };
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
            Self::Checkpoint => path.starts_with("checkpoint/") && !Self::Messages.include(path),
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

impl FaultFamily for DiskFault {
    fn kind(&self) -> &'static str {
        match self {
            Self::SlowSync(..) => "slow-sync",
            Self::StuckSync(_) => "stuck-sync",
            Self::SyncErrors(..) => "sync-errors",
            Self::IoErrors(..) => "io-errors",
            Self::FullDisk(..) => "full-disk",
            Self::Flip(..) => "flip",
            Self::Rot(..) => "rot",
            Self::Truncate(..) => "truncate",
            Self::RemoveFile(..) => "remove-file",
            Self::LostDirectory(..) => "lost-directory",
            Self::LostWrite(_) => "lost-write",
            Self::LostDisk(_) => "lost-disk",
            Self::PutBack(_) => "put-back",
            Self::FlipSnapshot(_) => "flip-snapshot",
        }
    }

    fn args(&self) -> String {
        match self {
            Self::SlowSync(host, by) => format!("{host} {by}"),
            Self::SyncErrors(host, rate) => format!("{host} {rate}"),
            Self::IoErrors(host, operation, rate) => format!("{host} {operation} {rate}"),
            Self::FullDisk(host, kib) => format!("{host} {kib}"),
            Self::Flip(host, files)
            | Self::Rot(host, files)
            | Self::Truncate(host, files)
            | Self::RemoveFile(host, files) => format!("{host} {files}"),
            Self::LostDirectory(host, directory) => format!("{host} {directory}"),
            Self::StuckSync(host)
            | Self::LostWrite(host)
            | Self::LostDisk(host)
            | Self::PutBack(host)
            | Self::FlipSnapshot(host) => host.clone(),
        }
    }

    fn parse(kind: &str, args: &str) -> Option<Result<Self, String>> {
        let files = |make: fn(String, Files) -> Self| {
            parse_host_and(args, kind, "log|checkpoint|messages|identity|any", str::parse, make)
        };
        Some(match kind {
            "slow-sync" => parse_host_and(args, kind, "TIME", millis, Self::SlowSync),
            "stuck-sync" => name(args).map(Self::StuckSync),
            "sync-errors" => parse_host_and(args, kind, "5%", str::parse, Self::SyncErrors),
            "io-errors" => {
                parse_host_and(args, kind, "read|write 5%", operation_and_rate, |host, (operation, rate)| {
                    Self::IoErrors(host, operation, rate)
                })
            }
            "full-disk" => parse_host_and(args, kind, "KIB", number, Self::FullDisk),
            "flip" => files(Self::Flip),
            "rot" => files(Self::Rot),
            "truncate" => files(Self::Truncate),
            "remove-file" => files(Self::RemoveFile),
            "lost-directory" => parse_host_and(args, kind, "log|checkpoint", str::parse, Self::LostDirectory),
            "lost-write" => name(args).map(Self::LostWrite),
            "lost-disk" => name(args).map(Self::LostDisk),
            "put-back" => name(args).map(Self::PutBack),
            "flip-snapshot" => name(args).map(Self::FlipSnapshot),
            _ => return None,
        })
    }

    fn visit_names(&mut self, f: &mut dyn FnMut(&mut String)) {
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
            | Self::FlipSnapshot(host) => f(host),
        }
    }
}

/// Parses a host name followed by one argument. `usage` describes the argument in errors.
fn parse_host_and<T>(
    args: &str,
    kind: &str,
    usage: &str,
    read: impl Fn(&str) -> Result<T, String>,
    make: impl Fn(String, T) -> DiskFault,
) -> Result<DiskFault, String> {
    let (host, rest) = args.split_once(' ').ok_or_else(|| format!("expected `{kind} HOST {usage}`"))?;
    Ok(make(name(host)?, read(rest.trim())?))
}

fn operation_and_rate(text: &str) -> Result<(Operation, Rate), String> {
    let (operation, rate) =
        text.split_once(' ').ok_or("expected `io-errors HOST read 5%` or `io-errors HOST write 5%`")?;
    Ok((operation.parse()?, rate.trim().parse()?))
}
