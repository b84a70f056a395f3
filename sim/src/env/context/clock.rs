//! Per-host clocks with offset and drift.

use std::time::Duration;

use super::{Context, HostIndex};

/// The difference between a host's clocks and simulated time.
#[derive(Debug, Clone, Copy)]
pub(super) struct Clock {
    /// Offset of the wall clock.
    ahead_ms: i64,
    /// Host seconds per simulated second.
    rate: f64,
    /// When `rate` was set. `drift_secs` is the drift accumulated before then.
    since: Duration,
    drift_secs: f64,
}

impl Clock {
    pub(super) const ACCURATE: Self = Self { ahead_ms: 0, rate: 1.0, since: Duration::ZERO, drift_secs: 0.0 };

    /// The accumulated drift at `now`, in seconds.
    fn drift_at(&self, now: Duration) -> f64 {
        self.drift_secs + now.saturating_sub(self.since).as_secs_f64() * (self.rate - 1.0)
    }
}

impl Context {
    /// The current host's wall clock, in milliseconds since the Unix epoch.
    pub(crate) fn unix_millis(&self) -> u64 {
        let now = self.elapsed();
        let clock = self.hosts.borrow()[self.current.get()].clock;
        let error_ms = clock.ahead_ms.saturating_add((clock.drift_at(now) * 1000.0) as i64);
        (crate::plan::EPOCH_MS + now.as_millis() as u64).saturating_add_signed(error_ms)
    }

    /// The current host's accumulated drift in seconds, and its clock rate.
    pub(crate) fn clock_drift(&self) -> (f64, f64) {
        let clock = self.hosts.borrow()[self.current.get()].clock;
        // Fast path: this is called very often, and most clocks do not drift.
        let drift_secs = if clock.rate == 1.0 { clock.drift_secs } else { clock.drift_at(self.elapsed()) };
        (drift_secs, clock.rate)
    }

    /// Sets a host's wall clock offset and clock rate from now on.
    pub(crate) fn set_clock(&self, host: HostIndex, ahead_ms: i64, rate: f64) {
        let since = self.elapsed();
        let clock = &mut self.hosts.borrow_mut()[host].clock;
        *clock = Clock { ahead_ms, rate, since, drift_secs: clock.drift_at(since) };
    }
}
