//! Throttles sends when checkpoints fall behind.
//!
//! Payloads can leave memory only once they are in a checkpoint. If unconsumed messages arrive faster than checkpoints
//! are written, the process eventually runs out of memory. While cached payloads far exceed `--payload-cache`, sends
//! are therefore admitted at a rate that a slow disk can sustain.
//!
//! Sends never wait for the checkpoint itself: a damaged checkpoint is never written, and a full disk can delay one
//! indefinitely.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use restante_runtime as runtime;
use restante_runtime::Probe;
use tokio::sync::Mutex;

use crate::config::settings::Settings;

/// Admission rate while throttled, shared by all clients.
const BYTES_PER_SECOND: u64 = 8 << 20;
/// Upper bound on one send's delay. With very many waiters the rate is exceeded instead.
const WAIT_MAX: Duration = Duration::from_secs(2);
/// Sends pass without queueing until they add up to this many bytes. The one that reaches it waits for all of them, so
/// a sender of small messages rarely queues behind bulk senders.
const QUANTUM_BYTES: u64 = 32 << 10;

/// A rate limiter for sends, active only under memory pressure.
#[derive(Debug, Default)]
pub(crate) struct Throttle {
    is_active: AtomicBool,
    /// Bytes admitted since the last pause.
    admitted_bytes: AtomicU64,
    /// Queues the sends that pause, in FIFO order.
    queue: Mutex<()>,
}

impl Throttle {
    pub fn is_active(&self) -> bool {
        self.is_active.load(Ordering::Relaxed)
    }

    /// Turns the throttle on or off according to `cached`, the payload bytes in memory.
    pub fn update(&self, settings: &Settings, cached: u64) {
        let (limit, log) = (settings.unflushed_bytes, settings.checkpoint_interval_bytes);
        // Allow for payloads that arrive while a checkpoint is written or its file is compacted.
        let max = limit.saturating_mul(2).saturating_add(log.saturating_mul(4));

        let was_active = self.is_active.swap(cached > max, Ordering::Relaxed);
        if cached > max && !was_active {
            runtime::probe(Probe::SendsThrottled);
            tracing::warn!(cached, "checkpoints cannot keep up with incoming messages; throttling sends");
        }
    }

    /// Waits until `bytes` may be admitted.
    pub async fn wait(&self, bytes: usize) {
        if self.admitted_bytes.fetch_add(bytes as u64, Ordering::Relaxed) + (bytes as u64) < QUANTUM_BYTES {
            return;
        }
        let pause = Duration::from_millis(self.admitted_bytes.swap(0, Ordering::Relaxed) * 1000 / BYTES_PER_SECOND);
        let turn = async {
            let _first = self.queue.lock().await;
            if self.is_active() {
                runtime::sleep(pause).await;
            }
        };
        let _ = runtime::timeout(WAIT_MAX, turn).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn active_throttle_limits_the_rate_and_bounds_the_wait() {
        const PART: usize = BYTES_PER_SECOND as usize / 8;
        let throttle = Throttle::default();
        let start = runtime::now();
        let passed = || (runtime::now() - start).as_secs_f64();
        throttle.wait(PART).await;
        assert!(passed() < 0.01, "the throttle is inactive");
        throttle.is_active.store(true, Ordering::Relaxed);
        for _ in 0..4 {
            throttle.wait(PART).await;
        }
        assert!((0.5..0.6).contains(&passed()), "{}", passed());
        futures::future::join_all((0..100).map(|_| throttle.wait(PART))).await;
        assert!((2.5..2.7).contains(&passed()), "{}", passed());
    }

    #[tokio::test(start_paused = true)]
    async fn small_send_does_not_queue_behind_bulk_senders() {
        let throttle = Throttle::default();
        throttle.is_active.store(true, Ordering::Relaxed);
        let mut bulk = Box::pin(throttle.wait(1 << 20));
        assert!(futures::poll!(&mut bulk).is_pending());
        assert!(futures::poll!(Box::pin(throttle.wait(100))).is_ready());
    }
}
