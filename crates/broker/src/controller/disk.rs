//! Judges the speed of the local disk.

use std::time::Duration;

use super::time::{Stopwatch, Timing};
use super::view::View;

/// The timers of the WAL's writes.
#[derive(Debug, Default)]
pub(super) struct Disk {
    pending: Stopwatch<u64>,
    /// The last slow write, as the number of writes before it, and the time since it was last seen pending.
    slow_write: Option<(u64, Duration)>,
}

impl Disk {
    /// Returns how long the pending write has taken so far.
    pub fn write_time(&mut self, view: &View, timing: &Timing, elapsed: Duration) -> Duration {
        let time = self.pending.run(view.is_writing.then_some(view.writes), elapsed);
        // A disk stays slow until a later write has completed in time, or it has been idle for a while.
        let earlier = self.slow_write.map(|(write, age)| (write, age + elapsed));
        let earlier = earlier.filter(|(write, age)| view.writes < write + 2 && *age < timing.outage());
        self.slow_write = (time >= timing.answer).then_some((view.writes, Duration::ZERO)).or(earlier);
        time
    }

    /// Whether it could not sync a vote before the candidate gives up.
    pub fn is_slow(&self) -> bool {
        self.slow_write.is_some()
    }
}
