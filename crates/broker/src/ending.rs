//! Why a member ends by itself, or does not start: its data is damaged, so that it is set aside, or something else.

use std::io;
use std::sync::Arc;

use super::node::Node;
use super::{Abort, ServerError, can_be_helped, disk_failed};
use crate::raft::{Cause, Trouble};
use restante_runtime as runtime;
use restante_storage::{LogError, OpenError, StorageError};

/// Why a node ended by itself.
#[derive(Debug)]
pub(super) enum Ended {
    /// Its data is damaged: the reason, for people.
    Damaged(String),
    /// It cannot go on.
    Failed(ServerError),
}

/// Why a server cannot start with what is on its disk.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// Its data is damaged: the reason, for people.
    #[error("{0}")]
    Damaged(String),
    /// Something else.
    #[error(transparent)]
    Other(ServerError),
}

impl Ended {
    /// What a node ends with when Raft has stopped. openraft tells what failed as a text only; what the disk did to our
    /// own storage says whether it was that.
    pub fn by(trouble: &Trouble, fatal: &dyn std::fmt::Display) -> Self {
        match trouble.met() {
            Some(Cause::Damage(reason)) => Self::Damaged(reason),
            Some(Cause::Full(reason)) => Self::Failed(disk_failed(io::Error::new(io::ErrorKind::StorageFull, reason))),
            Some(Cause::Failure(reason)) => Self::Failed(ServerError::Disk(reason)),
            None => Self::Failed(ServerError::Stopped(fatal.to_string())),
        }
    }
}

impl From<Ended> for StartError {
    fn from(ended: Ended) -> Self {
        match ended {
            Ended::Damaged(reason) => Self::Damaged(reason),
            Ended::Failed(error) => Self::Other(error),
        }
    }
}

impl From<io::Error> for StartError {
    fn from(error: io::Error) -> Self {
        if can_be_helped(&error) {
            return Self::Other(disk_failed(error));
        }
        match error.kind() {
            io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof => Self::Damaged(error.to_string()),
            _ => Self::Other(ServerError::Disk(error.to_string())),
        }
    }
}

impl From<LogError> for StartError {
    fn from(error: LogError) -> Self {
        match error {
            LogError::Damaged { .. } => Self::Damaged(error.to_string()),
            LogError::NewerFormat { path: file, found, known } => Self::newer(file, found, known),
            LogError::Io(error) => error.into(),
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

/// Starts a task that a node cannot do without. If it panics, the node ends: else it would lead on and look well.
pub(super) fn spawn(node: &Arc<Node>, task: impl Future<Output = ()> + Send + 'static) -> Abort<()> {
    let mourner = Mourner(node.clone());
    Abort(runtime::spawn(async move {
        let _mourner = mourner;
        task.await;
    }))
}

struct Mourner(Arc<Node>);

impl Drop for Mourner {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.fail(Ended::Failed(ServerError::Stopped("one of its tasks panicked".to_owned())));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_disk_is_told_from_one_that_failed() {
        let of = |kind: io::ErrorKind| StartError::from(io::Error::from(kind));
        for kind in [io::ErrorKind::StorageFull, io::ErrorKind::PermissionDenied] {
            assert!(matches!(of(kind), StartError::Other(ServerError::Data(OpenError::Io(_)))), "{kind}");
        }
        assert!(matches!(of(io::ErrorKind::Other), StartError::Other(ServerError::Disk(_))));
        assert!(matches!(of(io::ErrorKind::InvalidData), StartError::Damaged(_)));
    }
}
