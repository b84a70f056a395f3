//! Clock readings, which followers attach to their replies to appends and heartbeats.

use parking_lot::Mutex;
use restante_proto::{Stamp, Time, Timestamp};
use restante_runtime as runtime;
use restante_runtime::Instant;
use serde::{Deserialize, Serialize};

/// The monotonic clock is taken to gain at most one part in this many on the cluster's time.
const DRIFT_DIVISOR: u64 = 1000;

/// One server's clocks at one moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockReading {
    /// The server's boot number. Uptimes are comparable only within one boot.
    pub boot: u64,
    /// The monotonic clock, in milliseconds since the boot.
    pub uptime_ms: u64,
    /// The wall clock.
    pub wall: Timestamp,
    /// The elapsed time of the last applied stamp.
    pub applied: Time,
    /// The uptime at which that stamp was applied or loaded.
    pub applied_at_ms: u64,
}

/// A follower's reading, which was taken between two instants of the leader's monotonic clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClockSample {
    /// The follower's clocks.
    pub reading: ClockReading,
    /// When the request was sent.
    pub sent: Instant,
    /// When the reply arrived.
    pub received: Instant,
}

/// The last stamp that a server applied.
#[derive(Debug, Clone, Copy)]
pub struct AppliedStamp {
    /// The stamp.
    pub stamp: Stamp,
    /// The uptime at which it was applied or loaded, in milliseconds.
    pub at_ms: u64,
    /// The term of the last applied entry, which need not carry a stamp; 0 if none was applied since the boot.
    pub term: u64,
    /// The elapsed time of the stamp that was applied with the least delay, and the uptime then.
    promptest: (Time, u64),
}

impl AppliedStamp {
    /// A lower bound on elapsed time at this uptime. Unlike the last stamp, it does not fall back when an entry is applied
    /// long after it was stamped.
    pub fn elapsed_at(&self, uptime_ms: u64) -> Time {
        let (elapsed, at_ms) = self.promptest;
        let since_ms = uptime_ms.saturating_sub(at_ms);
        Time(elapsed.0.saturating_add(since_ms - since_ms / DRIFT_DIVISOR))
    }
}

/// This server's own clocks.
#[derive(Debug)]
pub struct LocalClock {
    boot: u64,
    started: Instant,
    applied: Mutex<AppliedStamp>,
}

impl LocalClock {
    /// Starts the uptime of `boot`. `stamp` is the last one in the loaded state.
    pub fn new(boot: u64, stamp: Stamp) -> Self {
        let applied = AppliedStamp { stamp, at_ms: 0, term: 0, promptest: (stamp.elapsed, 0) };
        Self { boot, started: runtime::now(), applied: Mutex::new(applied) }
    }

    /// The uptime at `instant`, in milliseconds.
    pub fn uptime_ms(&self, instant: Instant) -> u64 {
        instant.saturating_duration_since(self.started).as_millis() as u64
    }

    /// Records the state's stamp after applying an entry of `term`.
    pub fn record_applied(&self, stamp: Stamp, term: u64) {
        let mut applied = self.applied.lock();
        if applied.stamp != stamp {
            applied.stamp = stamp;
            applied.at_ms = self.uptime_ms(runtime::now());
            // Elapsed time starts with the first stamp, so nothing before it can be extrapolated.
            if stamp.elapsed >= applied.elapsed_at(applied.at_ms) || applied.promptest.0 == Time(0) {
                applied.promptest = (stamp.elapsed, applied.at_ms);
            }
        }
        applied.term = term;
    }

    /// The last applied stamp.
    pub fn applied(&self) -> AppliedStamp {
        *self.applied.lock()
    }

    /// Reads the clocks.
    pub fn read(&self) -> ClockReading {
        let applied = self.applied();
        ClockReading {
            boot: self.boot,
            uptime_ms: self.uptime_ms(runtime::now()),
            wall: Timestamp(runtime::unix_millis()),
            applied: applied.stamp.elapsed,
            applied_at_ms: applied.at_ms,
        }
    }
}
