//! A one-shot flag shared between the runner and simulated tasks.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};

use parking_lot::Mutex;

/// A one-shot flag that tasks can wait for.
#[derive(Debug, Clone, Default)]
pub struct Signal(Arc<Mutex<(bool, Vec<Waker>)>>);

impl Signal {
    pub(crate) fn raise(&self) {
        let wakers = {
            let mut state = self.0.lock();
            state.0 = true;
            std::mem::take(&mut state.1)
        };
        wakers.into_iter().for_each(Waker::wake);
    }

    /// Whether the signal has been raised.
    pub fn is_raised(&self) -> bool {
        self.0.lock().0
    }

    /// Waits until the signal is raised.
    pub async fn raised(&self) {
        poll_fn(|task| {
            let mut state = self.0.lock();
            if state.0 {
                return Poll::Ready(());
            }
            if !state.1.iter().any(|waker| waker.will_wake(task.waker())) {
                state.1.push(task.waker().clone());
            }
            Poll::Pending
        })
        .await;
    }
}
