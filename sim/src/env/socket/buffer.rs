//! Socket buffer and bandwidth limits. turmoil's sockets accept any amount of data at once, and deliver it in constant
//! time.
//!
//! With the plan's `socket-buffer` setting, writes are partial or block until the peer reads. A lost segment occupies
//! the buffer forever, so a writer on a cut connection eventually blocks.

use std::sync::Arc;
use std::task::{Context as TaskContext, Poll, Waker};
use std::time::Duration;

use parking_lot::Mutex;

/// How often a bandwidth-limited connection is polled for new bytes.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The buffers for both directions of a connection, shared by its two ends.
#[derive(Debug)]
pub(crate) struct SocketBuffers {
    capacity: usize,
    /// Bytes per second.
    bandwidth: u64,
    directions: Mutex<[Direction; 2]>,
}

#[derive(Debug, Default)]
struct Direction {
    /// Bytes written but not yet read.
    in_flight: usize,
    /// When the last written byte arrives, in simulated time (host clocks can drift).
    last_arrival: Duration,
    /// The reader is gone. Writes no longer block, and turmoil eventually fails them.
    is_closed: bool,
    writer: Option<Waker>,
}

impl SocketBuffers {
    pub(crate) fn new(bytes: usize, bandwidth: u64) -> Arc<Self> {
        Arc::new(Self { capacity: bytes, bandwidth, directions: Mutex::default() })
    }

    /// Whether the connection has a bandwidth limit.
    pub(crate) fn is_throttled(&self) -> bool {
        self.bandwidth < u64::MAX
    }

    /// Returns how many in-flight bytes have arrived by `now`, or as `Err` how long to wait before polling again.
    pub(crate) fn arrived(&self, direction: usize, now: Duration) -> Result<usize, Duration> {
        let direction = &self.directions.lock()[direction];
        let left = direction.last_arrival.saturating_sub(now);
        let in_transit = (left.as_secs_f64() * self.bandwidth as f64).ceil() as usize;
        match direction.in_flight.saturating_sub(in_transit) {
            0 if direction.in_flight > 0 => Err(left.min(POLL_INTERVAL)),
            // Nothing is in flight, so let the read through: it may see end-of-file.
            0 => Ok(usize::MAX),
            bytes => Ok(bytes),
        }
    }

    /// Returns how many bytes can be written now, or `Pending` if the buffer is full.
    pub(crate) fn poll_capacity(&self, direction: usize, task: &TaskContext<'_>) -> Poll<usize> {
        let direction = &mut self.directions.lock()[direction];
        match self.capacity.saturating_sub(direction.in_flight) {
            _ if direction.is_closed => Poll::Ready(usize::MAX),
            0 => {
                direction.writer = Some(task.waker().clone());
                Poll::Pending
            }
            free => Poll::Ready(free),
        }
    }

    pub(crate) fn wrote(&self, direction: usize, bytes: usize, now: Option<Duration>) {
        let direction = &mut self.directions.lock()[direction];
        if let Some(now) = now {
            let transfer_time = Duration::from_secs_f64(bytes as f64 / self.bandwidth as f64);
            direction.last_arrival = direction.last_arrival.max(now) + transfer_time;
        }
        direction.in_flight = direction.in_flight.saturating_add(bytes);
    }

    pub(crate) fn read(&self, direction: usize, bytes: usize) {
        self.change(direction, |direction| direction.in_flight = direction.in_flight.saturating_sub(bytes));
    }

    /// Records that the reader of `direction` was dropped.
    pub(crate) fn close(&self, direction: usize) {
        self.change(direction, |direction| direction.is_closed = true);
    }

    fn change(&self, direction: usize, change: impl FnOnce(&mut Direction)) {
        let writer = {
            let direction = &mut self.directions.lock()[direction];
            change(direction);
            direction.writer.take()
        };
        if let Some(writer) = writer {
            writer.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_socket_blocks_until_peer_reads() {
        let buffers = SocketBuffers::new(10, u64::MAX);
        let task = &TaskContext::from_waker(Waker::noop());
        assert_eq!(buffers.poll_capacity(0, task), Poll::Ready(10));
        buffers.wrote(0, 7, None);
        assert_eq!(buffers.poll_capacity(0, task), Poll::Ready(3));
        buffers.wrote(0, 3, None);
        assert_eq!(buffers.poll_capacity(0, task), Poll::Pending);
        assert_eq!(buffers.poll_capacity(1, task), Poll::Ready(10), "directions are independent");
        buffers.read(0, 4);
        assert_eq!(buffers.poll_capacity(0, task), Poll::Ready(4));
        buffers.wrote(0, 4, None);
        buffers.close(0);
        assert_eq!(buffers.poll_capacity(0, task), Poll::Ready(usize::MAX));
    }

    #[test]
    fn throttled_connection_delivers_gradually() {
        let buffers = SocketBuffers::new(usize::MAX, 1000);
        let at = Duration::from_millis;
        buffers.wrote(0, 500, Some(at(0)));
        buffers.wrote(0, 500, Some(at(0)));
        assert_eq!(buffers.arrived(0, at(0)), Err(at(20)));
        assert_eq!(buffers.arrived(0, at(250)), Ok(250));
        buffers.read(0, 250);
        assert_eq!(buffers.arrived(0, at(1000)), Ok(750));
        buffers.read(0, 750);
        assert_eq!(buffers.arrived(0, at(1000)), Ok(usize::MAX));
        assert_eq!(buffers.arrived(1, at(0)), Ok(usize::MAX), "directions are independent");
    }
}
