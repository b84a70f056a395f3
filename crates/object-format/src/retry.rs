//! When a failed request is repeated. Uploads, reads and restores all follow this policy, and the backends never retry.

use std::time::Duration;

use parking_lot::Mutex;
use restante_runtime::{self as runtime, Instant};

use crate::error::{ObjectError, ObjectErrorKind};

const DELAY_MIN: Duration = Duration::from_millis(100);
/// A request that has been failing for this long is logged, once.
const WARN_AFTER: Duration = Duration::from_secs(3);

/// How a [`Store`](crate::Store) repeats requests that fail with [`ObjectErrorKind::Unavailable`]. It returns other errors
/// at once, because they last until an operator acts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RetryPolicy {
    /// The error is returned once requests of its type have been failing for this long.
    pub timeout: Duration,
    /// The longest delay between two attempts.
    pub delay_max: Duration,
}

impl RetryPolicy {
    /// For work that would have to start again, such as a restore.
    pub const LONG: Self = Self { timeout: Duration::from_secs(120), delay_max: Duration::from_secs(15) };
    /// For the first request of a command, whose endpoint may simply be wrong.
    pub(crate) const FIRST_CONTACT: Self = Self { timeout: Duration::from_secs(10), ..Self::LONG };

    /// Repeats `attempt`. `outage` says since when all requests of this type have failed. Sharing it keeps a caller that
    /// repeats its work from causing a burst of retries each time.
    pub(crate) async fn run<T, F: Future<Output = Result<T, ObjectError>>>(
        self,
        outage: &Mutex<Option<Instant>>,
        mut attempt: impl FnMut() -> F,
    ) -> Result<T, ObjectError> {
        let mut backoff = Backoff::default();
        let mut failing_since = None;
        let mut has_warned = false;
        loop {
            let error = match attempt().await {
                Err(error) if error.kind == ObjectErrorKind::Unavailable => error,
                result => {
                    *outage.lock() = None;
                    return result;
                }
            };
            let now = runtime::now();
            let since = *failing_since.get_or_insert(*outage.lock().get_or_insert(now));
            if now >= since + self.timeout {
                return Err(error);
            }
            if now >= since + WARN_AFTER && !std::mem::replace(&mut has_warned, true) {
                tracing::warn!(%error, "retrying for up to {:?}", self.timeout);
            }
            runtime::sleep(backoff.delay(self.delay_max)).await;
        }
    }
}

/// Exponential backoff. Each delay is 0.4 of the sum of those before it, so a retry follows the end of an outage within
/// that share of its length.
#[derive(Debug, Default)]
pub struct Backoff {
    waited: Duration,
}

impl Backoff {
    /// The delay before the next attempt, from 100 ms up to `max`.
    pub fn delay(&mut self, max: Duration) -> Duration {
        let delay = (self.waited * 2 / 5).max(DELAY_MIN).min(max);
        self.waited += delay;
        delay
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_grows_to_its_limit_while_an_error_lasts() {
        let mut backoff = Backoff::default();
        let max = Duration::from_secs(60);
        let delays = Vec::from_iter((0..25).map(|_| backoff.delay(max)));
        assert!(delays.is_sorted());
        assert_eq!((delays[0], delays[24]), (DELAY_MIN, max));
    }
}
