//! Waits for conditions by polling them.

use std::time::{Duration, Instant};

use super::TIMEOUT;

/// Interval between checks of a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Polls `check` until it returns a value. Returns `None` after [`TIMEOUT`].
pub fn poll<T>(mut check: impl FnMut() -> Option<T>) -> Option<T> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let found = check();
        if found.is_some() || Instant::now() >= deadline {
            return found;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Like [`poll`], for an asynchronous check. Returns `None` after `timeout`, even while a check is running.
pub async fn poll_async<T>(timeout: Duration, mut check: impl AsyncFnMut() -> Option<T>) -> Option<T> {
    let polling = async {
        loop {
            if let Some(found) = check().await {
                return found;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::time::timeout(timeout, polling).await.ok()
}

/// Polls `check` until it returns a value.
///
/// # Panics
/// After [`TIMEOUT`], with `what` in the message.
#[track_caller]
pub fn wait_for<T>(what: &str, check: impl FnMut() -> Option<T>) -> T {
    let Some(found) = poll(check) else { panic!("timed out after {TIMEOUT:?} waiting for {what}") };
    found
}

/// Polls the asynchronous `check` until it returns `true`.
///
/// # Panics
/// After [`TIMEOUT`], with `what` in the message.
pub async fn eventually(what: &str, mut check: impl AsyncFnMut() -> bool) {
    let found = poll_async(TIMEOUT, async || check().await.then_some(())).await;
    assert!(found.is_some(), "timed out after {TIMEOUT:?} waiting for {what}");
}
