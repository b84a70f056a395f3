//! Ties a background task to its owner.

use restante_runtime as runtime;

/// A task that is aborted when this handle is dropped.
pub(crate) struct AbortOnDrop<T>(pub runtime::JoinHandle<T>);

impl<T> Drop for AbortOnDrop<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}
