//! Why a server stops or fails to start.

use std::io;

use restante_proto::wire::peer::PeerRejection;
use restante_state::Unsupported;
use restante_storage::{OpenError, StorageError, WalError, is_full};

use crate::config::settings::SettingsError;
use crate::raft::{FailureCause, Fork, StorageFailure};

/// Why a server stopped without being asked to.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    /// The settings are invalid.
    #[error(transparent)]
    Settings(#[from] SettingsError),
    /// Binding the port, or another system call unrelated to the disk, failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The data directory could not be opened.
    #[error(transparent)]
    Data(#[from] OpenError),
    /// The data directory belongs to a server with a different name.
    #[error("the data directory {directory} belongs to server {owner}, not to {name}: check --name and --data")]
    OtherServer {
        /// The directory's path.
        directory: String,
        /// The server that owns the directory.
        owner: String,
        /// The name that this server was started with.
        name: String,
    },
    /// This server has no authentication, and tried to bootstrap with or join one that has.
    #[error(
        "server {peer} requires authentication, so this server cannot be in its cluster without it: start this server \
         with --auth, or check --cluster"
    )]
    AuthenticationRequired {
        /// The other server's name.
        peer: String,
    },
    /// This replica was replaced, or its server was removed from the cluster.
    #[error("{0}; its data is left untouched")]
    Retired(PeerRejection),
    /// The cluster's feature level, or something else in the log or checkpoint, needs another build.
    #[error("{0}. Its data is intact")]
    Unsupported(Unsupported),
    /// A write or fsync of the WAL or checkpoint failed. Such failures are never retried.
    #[error("disk failure: {0}")]
    Disk(String),
    /// Raft or a background task stopped.
    #[error("fatal error: {0}")]
    Stopped(String),
}

/// Why a node exited without being asked to.
#[derive(Debug)]
pub(crate) enum ExitReason {
    /// The data is damaged and must be quarantined. Holds a human-readable reason.
    Damaged(String),
    /// The cluster has continued without entries that this server has committed, so its data must be kept.
    Forked(Fork),
    /// A fatal error.
    Failed(ServerError),
}

/// Why a server cannot start from its data directory.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The data is damaged and must be quarantined. Holds a human-readable reason.
    #[error("{0}")]
    Damaged(String),
    /// Any other error.
    #[error(transparent)]
    Other(ServerError),
}

impl ExitReason {
    /// Classifies a Raft shutdown. openraft reports errors only as text, so the recorded storage failure decides.
    pub fn from_storage(failure: &StorageFailure, fatal: &dyn std::fmt::Display) -> Self {
        match failure.cause() {
            Some(FailureCause::Damage(reason)) => Self::Damaged(reason),
            Some(FailureCause::Full(reason)) => {
                Self::Failed(disk_failed(io::Error::new(io::ErrorKind::StorageFull, reason)))
            }
            Some(FailureCause::Failure(reason)) => Self::Failed(ServerError::Disk(reason)),
            Some(FailureCause::Unsupported(reason)) => Self::Failed(ServerError::Unsupported(reason)),
            None => Self::Failed(ServerError::Stopped(fatal.to_string())),
        }
    }
}

impl From<ExitReason> for StartError {
    fn from(exit: ExitReason) -> Self {
        match exit {
            ExitReason::Damaged(reason) => Self::Damaged(reason),
            ExitReason::Forked(fork) => Self::Other(ServerError::Stopped(format!("the history has {fork}"))),
            ExitReason::Failed(error) => Self::Other(error),
        }
    }
}

impl From<io::Error> for StartError {
    fn from(error: io::Error) -> Self {
        if let Some(reason) = Unsupported::of(&error) {
            return Self::Other(ServerError::Unsupported(reason));
        }
        if is_operator_fixable(&error) {
            return Self::Other(disk_failed(error));
        }
        match error.kind() {
            io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof => Self::Damaged(error.to_string()),
            _ => Self::Other(ServerError::Disk(error.to_string())),
        }
    }
}

impl From<WalError> for StartError {
    fn from(error: WalError) -> Self {
        match error {
            WalError::Damaged { .. } => Self::Damaged(error.to_string()),
            WalError::NewerFormat { path: file, on_read_error: found, known } => Self::newer(file, found, known),
            WalError::Io(error) => error.into(),
        }
    }
}

impl From<StorageError> for StartError {
    fn from(error: StorageError) -> Self {
        match error {
            StorageError::NewerFormat { found, known } => Self::newer("the checkpoint".to_owned(), found, known),
            other => io::Error::from(other).into(),
        }
    }
}

impl StartError {
    fn newer(file: String, found: u32, known: u32) -> Self {
        Self::Other(OpenError::NewerFormat { file, found, known }.into())
    }
}

/// Whether the error is a full disk or missing permission, which the operator can fix, rather than a disk failure.
pub(crate) fn is_operator_fixable(error: &io::Error) -> bool {
    is_full(error) || error.kind() == io::ErrorKind::PermissionDenied
}

pub(crate) fn disk_failed(error: io::Error) -> ServerError {
    if is_operator_fixable(&error) { OpenError::Io(error).into() } else { ServerError::Disk(error.to_string()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsupported_data_stops_the_server_without_a_quarantine() {
        let reason = Unsupported::FeatureLevel(restante_proto::FeatureLevel(9));
        let failure = StorageFailure::default();
        failure.record(&reason.into());
        assert!(failure.is_fatal());
        for error in [StartError::from(io::Error::from(reason)), ExitReason::from_storage(&failure, &"").into()] {
            assert!(matches!(error, StartError::Other(ServerError::Unsupported(_))), "{error}");
            assert!(error.to_string().contains("feature level 9"), "{error}");
        }
    }

    #[test]
    fn full_disk_is_distinguished_from_failed_disk() {
        let of = |kind: io::ErrorKind| StartError::from(io::Error::from(kind));
        for kind in [io::ErrorKind::StorageFull, io::ErrorKind::PermissionDenied] {
            assert!(matches!(of(kind), StartError::Other(ServerError::Data(OpenError::Io(_)))), "{kind}");
        }
        assert!(matches!(of(io::ErrorKind::Other), StartError::Other(ServerError::Disk(_))));
        assert!(matches!(of(io::ErrorKind::InvalidData), StartError::Damaged(_)));
    }
}
