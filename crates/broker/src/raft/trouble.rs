//! What the storage said when it failed. openraft passes on a text only, and not every error is told to it.

use std::io;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;

use restante_storage::{StorageError, is_full};

/// The first error of the disk that the log or the state met, for whoever decides what becomes of the server. Clones
/// share it.
#[derive(Debug, Clone, Default)]
pub struct Trouble(Arc<Inner>);

#[derive(Debug, Default)]
struct Inner {
    first: Mutex<Option<Cause>>,
    checkpoint: Mutex<Option<String>>,
    noted: Notify,
}

/// What the disk did.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Cause {
    /// It gave back something else than was written: the text says what.
    Damage(String),
    /// It had no room for what cannot wait: the text says for what.
    Full(String),
    /// It failed: the text says at what.
    Failure(String),
}

impl Trouble {
    /// Keeps what went wrong, if something did, and gives the result on.
    ///
    /// # Errors
    /// Those of `result`.
    pub fn note<T>(&self, result: io::Result<T>) -> io::Result<T> {
        if let Err(error) = &result {
            self.meet(error);
        }
        result
    }

    /// Keeps an error.
    pub fn meet(&self, error: &io::Error) {
        // A snapshot that came out of order is no fault of this disk, and whoever writes to a file that is given up says why.
        let inner = error.get_ref().and_then(|inner| inner.downcast_ref::<StorageError>());
        if matches!(inner, Some(StorageError::BadChunk(_) | StorageError::GivenUp | StorageError::NewerFormat { .. })) {
            return;
        }
        // Nor is it one that somebody else was too slow for it.
        if matches!(inner, Some(StorageError::TooSlow)) {
            return;
        }
        let text = error.to_string();
        if let Some(StorageError::Damaged { .. }) = inner {
            self.0.checkpoint.lock().get_or_insert(text);
            self.0.noted.notify_one();
            return;
        }
        // A file that ends before what was written to it is damage, too.
        let damage = matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof);
        let cause = if damage {
            Cause::Damage(text)
        } else if is_full(error) {
            Cause::Full(text)
        } else {
            Cause::Failure(text)
        };
        self.0.first.lock().get_or_insert(cause);
        self.0.noted.notify_one();
    }

    /// Keeps why the state on this disk is not to be relied on, though it is as it was written. That counts as a
    /// damaged checkpoint.
    pub fn distrust(&self, reason: &str) {
        self.0.checkpoint.lock().get_or_insert_with(|| reason.to_owned());
        self.0.noted.notify_one();
    }

    /// What was met first, if anything was: why Raft has stopped, if it has.
    pub fn met(&self) -> Option<Cause> {
        let first = self.0.first.lock().clone();
        first.or_else(|| self.checkpoint_damage().map(Cause::Damage))
    }

    /// Whether the server can only end. It can go on for a while with a damaged checkpoint, since the state is in memory but for bodies that have left it.
    pub fn is_final(&self) -> bool {
        self.0.first.lock().is_some()
    }

    /// What was found damaged in the checkpoint, if anything was.
    pub fn checkpoint_damage(&self) -> Option<String> {
        self.0.checkpoint.lock().clone()
    }

    /// Waits until something is met. May be dropped and called again.
    pub async fn noted(&self) {
        self.0.noted.notified().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_error_of_the_disk_counts_and_damage_is_told_from_failure() {
        let trouble = Trouble::default();
        assert!(trouble.note(Err::<(), _>(StorageError::BadChunk("out of order").into())).is_err());
        assert_eq!(trouble.met(), None);
        let damage = StorageError::damaged(b"k", "bad");
        assert!(trouble.note(Err::<(), _>(damage.into())).is_err());
        assert!(matches!(trouble.met(), Some(Cause::Damage(_))));
        assert!(!trouble.is_final(), "the state in memory is whole");
        assert!(trouble.note(Err::<(), _>(io::Error::from(io::ErrorKind::UnexpectedEof))).is_err());
        assert!(trouble.note(Err::<(), _>(io::Error::other("input/output error"))).is_err());
        assert!(matches!(trouble.met(), Some(Cause::Damage(_))));
        assert!(trouble.is_final(), "it is the log's");
    }
}
