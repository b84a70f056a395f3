//! Why a node exits or fails to start.

use std::io;
use std::sync::Arc;

use super::node::Node;
use super::{AbortOnDrop, ServerError, disk_failed, is_operator_fixable};
use crate::raft::{FailureCause, StorageFailure};
use restante_runtime as runtime;
use restante_storage::{OpenError, StorageError, WalError};

/// Why a node exited without being asked to.
#[derive(Debug)]
pub(super) enum ExitReason {
    /// The data is damaged and must be quarantined. Holds a human-readable reason.
    Damaged(String),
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
            None => Self::Failed(ServerError::Stopped(fatal.to_string())),
        }
    }
}

impl From<ExitReason> for StartError {
    fn from(exit: ExitReason) -> Self {
        match exit {
            ExitReason::Damaged(reason) => Self::Damaged(reason),
            ExitReason::Failed(error) => Self::Other(error),
        }
    }
}

impl From<io::Error> for StartError {
    fn from(error: io::Error) -> Self {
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

/// Spawns a task that the node depends on. A panic stops the node, which would otherwise keep leading and look healthy.
pub(super) fn spawn_critical(node: &Arc<Node>, task: impl Future<Output = ()> + Send + 'static) -> AbortOnDrop<()> {
    let guard = PanicGuard(node.clone());
    AbortOnDrop(runtime::spawn(async move {
        let _guard = guard;
        task.await;
    }))
}

struct PanicGuard(Arc<Node>);

impl Drop for PanicGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.fail(ExitReason::Failed(ServerError::Stopped("a background task panicked".to_owned())));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
