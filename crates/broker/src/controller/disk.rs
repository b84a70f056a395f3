//! Judges the speed of the local disk.

use std::time::Duration;

use super::time::{Stopwatch, Timing};
use super::view::View;

/// The ordinary timeouts allow for writes up to this long.
const SYNC_TIME_MIN: Duration = Duration::from_millis(200);
/// No timeout grows further for writes that take longer than this.
const SYNC_TIME_MAX: Duration = Duration::from_secs(15);
/// A disk whose writes take this long is reported to the operator, and is probed while it is idle.
pub(crate) const SLOW_SYNC_TIME: Duration = Duration::from_secs(1);
/// How long slow writes still count after a fast one, so that the work which they delayed can finish.
const RECOVERY_TIME: Duration = Duration::from_secs(1);
/// A measurement is forgotten once the disk has been idle for this many times as long.
const MEMORY_FACTOR: u32 = 10;

/// The timers of the WAL's writes.
#[derive(Debug, Default)]
pub(super) struct Disk {
    pending: Stopwatch<u64>,
    /// The last slow write, as the number of writes before it, and the time since it was last seen pending.
    slow_write: Option<(u64, Duration)>,
    /// The number of completed writes and the time of the pending one, as of the last step.
    last: (u64, Duration),
    /// How long the recent completed writes took, or zero if they were fast.
    usual: Duration,
    /// Number of the latest writes that all took [`SYNC_TIME_MIN`].
    streak: u32,
    recovered: Stopwatch,
    /// The time since the last write or probe.
    idle: Duration,
}

impl Disk {
    /// Returns how long the pending write has taken so far.
    pub fn write_time(&mut self, view: &View, timing: &Timing, elapsed: Duration) -> Duration {
        let time = self.pending.run(view.is_writing.then_some(view.writes), elapsed);
        // A disk stays slow until a later write has completed in time, or it has been idle for a while.
        let earlier = self.slow_write.map(|(write, age)| (write, age + elapsed));
        let earlier = earlier.filter(|(write, age)| view.writes < write + 2 && *age < timing.outage());
        self.slow_write = (time >= timing.answer).then_some((view.writes, Duration::ZERO)).or(earlier);
        self.measure(view, time, elapsed);
        time
    }

    fn measure(&mut self, view: &View, pending: Duration, elapsed: Duration) {
        let (writes, took) = std::mem::replace(&mut self.last, (view.writes, pending));
        let completed = view.writes.saturating_sub(writes);
        let was_slow = completed > 0 && took >= SYNC_TIME_MIN;
        if was_slow {
            self.usual = (took + elapsed).max(self.usual * 3 / 4).min(SYNC_TIME_MAX);
            self.streak = self.streak.saturating_add(1);
            self.recovered = Stopwatch::default();
        }
        if completed > u64::from(was_slow) {
            self.streak = 0;
        }
        self.idle = if view.is_writing || completed > 0 { Duration::ZERO } else { self.idle + elapsed };
        let is_fast = self.streak == 0 && pending < SYNC_TIME_MIN;
        if self.recovered.has_held(is_fast, RECOVERY_TIME, elapsed) || self.idle > self.usual * MEMORY_FACTOR {
            self.usual = Duration::ZERO;
            self.streak = 0;
        }
    }

    /// Whether a write is overdue, or recently was.
    pub fn is_slow(&self) -> bool {
        self.slow_write.is_some()
    }

    /// How long the recent completed writes took, or zero on a healthy disk.
    pub fn usual_time(&self) -> Duration {
        self.usual
    }

    /// Like [`Self::usual_time`], but includes the pending write, so that timeouts already allow for the first slow one.
    pub fn sync_time(&self) -> Duration {
        let (_, pending) = self.last;
        if pending < SYNC_TIME_MIN { self.usual } else { pending.clamp(self.usual, SYNC_TIME_MAX) }
    }

    /// Returns whether to write to an idle disk to learn whether it is still slow. A probe delays other writes, so it is
    /// prompt only after a single slow write, which may have been a stall that has ended.
    pub fn is_probe_due(&mut self) -> bool {
        let pause = if self.streak > 1 { self.usual * 2 } else { RECOVERY_TIME / 2 };
        let is_due = self.usual >= SLOW_SYNC_TIME && self.streak > 0 && self.idle >= pause;
        if is_due {
            self.idle = Duration::ZERO;
        }
        is_due
    }
}
