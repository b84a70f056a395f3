//! Records storage errors for the server's shutdown logic. openraft reduces errors to text and does not see all of
//! them.

use std::io;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;

use restante_state::Unsupported;
use restante_storage::{StorageError, is_full};

/// The first storage error of the WAL or checkpoint. Clones share the same record.
#[derive(Debug, Clone, Default)]
pub struct StorageFailure(Arc<Inner>);

#[derive(Debug, Default)]
struct Inner {
    first: Mutex<Option<FailureCause>>,
    checkpoint: Mutex<Option<String>>,
    notify: Notify,
}

/// The class of a storage failure, with its message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FailureCause {
    /// The disk returned different data than was written.
    Damage(String),
    /// The disk was full during a write that cannot be postponed.
    Full(String),
    /// The log or checkpoint is intact, but needs another build.
    Unsupported(Unsupported),
    /// Any other I/O error.
    Failure(String),
}

impl StorageFailure {
    /// Records the error in `result`, if any, and returns `result`.
    ///
    /// # Errors
    /// Returns the error of `result` unchanged.
    pub fn track<T>(&self, result: io::Result<T>) -> io::Result<T> {
        if let Err(error) = &result {
            self.record(error);
        }
        result
    }

    /// Records an error.
    pub fn record(&self, error: &io::Error) {
        // These are not faults of this disk. For a detached file, the failed writer reports the real cause.
        let inner = error.get_ref().and_then(|inner| inner.downcast_ref::<StorageError>());
        if matches!(inner, Some(StorageError::BadChunk(_) | StorageError::Detached | StorageError::NewerFormat { .. }))
        {
            return;
        }
        // A slow snapshot reader is not a disk fault either.
        if matches!(inner, Some(StorageError::ReaderTooSlow)) {
            return;
        }
        let text = error.to_string();
        if let Some(StorageError::Damaged { .. }) = inner {
            self.0.checkpoint.lock().get_or_insert(text);
            self.0.notify.notify_one();
            return;
        }
        // A file shorter than what was written also counts as damage.
        let damage = matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof);
        let cause = if let Some(reason) = Unsupported::of(error) {
            FailureCause::Unsupported(reason)
        } else if damage {
            FailureCause::Damage(text)
        } else if is_full(error) {
            FailureCause::Full(text)
        } else {
            FailureCause::Failure(text)
        };
        self.0.first.lock().get_or_insert(cause);
        self.0.notify.notify_one();
    }

    /// Marks the state as unreliable although its checksums match. This is handled like a damaged checkpoint.
    pub fn mark_untrusted(&self, reason: &str) {
        self.0.checkpoint.lock().get_or_insert_with(|| reason.to_owned());
        self.0.notify.notify_one();
    }

    /// Returns the first recorded failure, which explains why Raft stopped if it did.
    pub fn cause(&self) -> Option<FailureCause> {
        let first = self.0.first.lock().clone();
        first.or_else(|| self.checkpoint_damage().map(FailureCause::Damage))
    }

    /// Returns whether the server must stop. Checkpoint damage is not fatal at once, because other servers may need this
    /// one's vote and log.
    pub fn is_fatal(&self) -> bool {
        self.0.first.lock().is_some()
    }

    /// Returns the damage found in the checkpoint, if any.
    pub fn checkpoint_damage(&self) -> Option<String> {
        self.0.checkpoint.lock().clone()
    }

    /// Waits until a failure is recorded. Cancel-safe.
    pub async fn wait(&self) {
        self.0.notify.notified().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_first_error_and_classifies_damage() {
        let failure = StorageFailure::default();
        assert!(failure.track(Err::<(), _>(StorageError::BadChunk("out of order").into())).is_err());
        assert_eq!(failure.cause(), None);
        let damage = StorageError::damaged(b"k", "bad");
        assert!(failure.track(Err::<(), _>(damage.into())).is_err());
        assert!(matches!(failure.cause(), Some(FailureCause::Damage(_))));
        assert!(!failure.is_fatal(), "checkpoint damage is not fatal");
        assert!(failure.track(Err::<(), _>(io::Error::from(io::ErrorKind::UnexpectedEof))).is_err());
        assert!(failure.track(Err::<(), _>(io::Error::other("input/output error"))).is_err());
        assert!(matches!(failure.cause(), Some(FailureCause::Damage(_))));
        assert!(failure.is_fatal(), "WAL damage is fatal");
    }
}
