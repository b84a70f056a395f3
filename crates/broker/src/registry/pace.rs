//! Fits the deliveries that a session takes at once to the speed of its connection.
//!
//! A reply waits for all deliveries that were taken before it, and a lease that ends meanwhile is still delivered. So a
//! session takes only what its connection writes in about [`WRITE_TIME`].

use std::time::Duration;

use restante_runtime as runtime;
use restante_runtime::Instant;

/// How long a connection should need for one batch of events.
const WRITE_TIME: Duration = Duration::from_millis(250);
/// The allowance of a new or slow connection, in bytes.
const BYTES_MIN: usize = 32 << 10;

/// Measures how fast a connection writes its events.
#[derive(Debug, Default)]
pub(crate) struct Pace {
    bytes: usize,
    /// The size of the batch that is being written, and when it was taken.
    writing: Option<(usize, Instant)>,
}

impl Pace {
    /// How many bytes the next batch may have. Its last message may exceed that.
    pub fn allowance(&self) -> usize {
        self.bytes.max(BYTES_MIN)
    }

    /// Records that the connection has taken a batch. A small one says nothing about its speed.
    pub fn on_taken(&mut self, bytes: usize) {
        self.writing = (bytes >= BYTES_MIN / 2).then(|| (bytes, runtime::now()));
    }

    /// Records that the connection asks for more. The allowance at most doubles, because the socket accepts the first
    /// batches at once however slow the link is.
    pub fn on_written(&mut self) {
        let Some((bytes, since)) = self.writing.take() else { return };
        let took = runtime::now().saturating_duration_since(since).max(Duration::from_micros(1));
        let fitting = (bytes as f64 * WRITE_TIME.div_duration_f64(took)) as usize;
        self.bytes = self.bytes.max(2 * bytes).min(fitting);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn allowance_doubles_on_a_fast_link_and_follows_a_slow_one() {
        let mut pace = Pace::default();
        let mut write = async |kib: usize, millis| {
            pace.on_taken(kib << 10);
            runtime::sleep(Duration::from_millis(millis)).await;
            pace.on_written();
            pace.allowance() >> 10
        };
        assert_eq!([write(32, 0).await, write(64, 0).await, write(128, 0).await], [64, 128, 256]);
        assert_eq!(write(1, 5000).await, 256, "a small batch is not measured");
        assert_eq!([write(256, 1000).await, write(64, 2000).await], [64, 32]);
    }
}
