//! Background tasks and how they stop a node.

use std::future::Future;
use std::sync::Arc;

use parking_lot::Mutex;
use restante_runtime as runtime;
use tokio::sync::Notify;

use crate::error::{ExitReason, ServerError};

/// A task that is aborted when this handle is dropped.
pub(crate) struct AbortOnDrop<T>(pub runtime::JoinHandle<T>);

impl<T> Drop for AbortOnDrop<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Lets any of a node's tasks ask the node to exit. The first reason wins.
#[derive(Default)]
pub(crate) struct ExitSignal {
    reason: Mutex<Option<ExitReason>>,
    raised: Notify,
}

impl ExitSignal {
    pub fn raise(&self, reason: ExitReason) {
        self.reason.lock().get_or_insert(reason);
        self.raised.notify_one();
    }

    pub fn take(&self) -> Option<ExitReason> {
        self.reason.lock().take()
    }

    /// Waits until [`Self::take`] may return a reason.
    pub async fn raised(&self) {
        self.raised.notified().await;
    }

    /// Spawns a task that the node depends on. A panic stops the node, which would otherwise keep leading and look
    /// healthy.
    pub fn spawn_critical(self: &Arc<Self>, task: impl Future<Output = ()> + Send + 'static) -> AbortOnDrop<()> {
        let guard = PanicGuard(self.clone());
        AbortOnDrop(runtime::spawn(async move {
            let _guard = guard;
            task.await;
        }))
    }
}

struct PanicGuard(Arc<ExitSignal>);

impl Drop for PanicGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.raise(ExitReason::Failed(ServerError::Stopped("a background task panicked".to_owned())));
        }
    }
}
