//! Bounds the threads and memory that verifying credentials may use.

use std::sync::Arc;

use restante_runtime as runtime;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::request_error::RequestError;

/// A few slots for slow computations, and a bounded queue for them.
pub(super) struct Workers {
    slots: Arc<Semaphore>,
    queue: Semaphore,
    queue_max: usize,
}

/// The right to run one computation at a time.
pub(super) struct Worker(Arc<OwnedSemaphorePermit>);

impl Workers {
    pub fn new(slots: usize, queue_max: usize) -> Self {
        Self { slots: Arc::new(Semaphore::new(slots)), queue: Semaphore::new(queue_max), queue_max }
    }

    /// Waits for a slot. Callers that have failed often may fill only a quarter of the queue.
    ///
    /// # Errors
    /// [`RequestError::Busy`] if the queue is full.
    pub async fn acquire(&self, has_failed_often: bool) -> Result<Worker, RequestError> {
        if has_failed_often && self.queue_max - self.queue.available_permits() >= self.queue_max / 4 {
            return Err(RequestError::Busy);
        }
        let _place = self.queue.try_acquire().or(Err(RequestError::Busy))?;
        self.slots.clone().acquire_owned().await.map(Arc::new).map(Worker).or(Err(RequestError::Busy))
    }
}

impl Worker {
    /// Runs `work` on a blocking thread. The slot stays taken until it ends, even if the caller is cancelled.
    pub async fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        let slot = self.0.clone();
        runtime::blocking(move || {
            let _slot = slot;
            work()
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn queue_is_bounded_and_keeps_room_for_callers_without_failures() {
        let workers = Workers::new(1, 4);
        let is_busy = |often| matches!(workers.acquire(often).now_or_never(), Some(Err(RequestError::Busy)));
        let running = workers.acquire(false).await.unwrap();
        let mut first = Box::pin(workers.acquire(true));
        assert!(futures::poll!(&mut first).is_pending());
        assert!(is_busy(true) && !is_busy(false));
        let mut others = [(); 3].map(|()| Box::pin(workers.acquire(false)));
        for other in &mut others {
            assert!(futures::poll!(other).is_pending());
        }
        assert!(is_busy(false));
        drop(running);
        assert_eq!(first.await.unwrap().run(|| 7).await, 7);
    }
}
