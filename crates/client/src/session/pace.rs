//! Measures how fast a worker finishes the jobs of one queue, and derives how many it may prefetch.
//!
//! A worker that prefetches nothing waits a round trip for each job. That matters only for jobs that are about as short as
//! the round trip, and only those can be prefetched without keeping them from other workers for long.

use std::time::Duration;

/// The period over which jobs are measured.
pub(super) const WINDOW: Duration = Duration::from_millis(100);
/// The prefetch outlasts this many windows without a job, because a round trip can take several.
const IDLE_WINDOWS_MAX: u32 = 10;
/// Jobs are quick if their mean duration is at most this.
const QUICK: Duration = Duration::from_millis(10);
/// The prefetched jobs should all start within this time.
const BACKLOG_MAX: Duration = Duration::from_millis(25);

#[derive(Debug, Default)]
pub(super) struct Pace {
    /// When the current window ends. There is none while the worker is idle.
    pub(super) window_end: Option<Duration>,
    finished: u32,
    /// The total duration of the finished jobs.
    busy: Duration,
    /// Number of further windows without a job after which the worker is idle.
    windows_left: u32,
    /// Number of jobs to lease beyond the free concurrency. It is 0 or a power of two, so that it rarely changes.
    pub(super) extra: u32,
}

impl Pace {
    /// Records a job that has run for `duration`.
    pub(super) fn record(&mut self, now: Duration, duration: Duration) {
        self.window_end.get_or_insert(now + WINDOW);
        self.finished = self.finished.saturating_add(1);
        self.busy = self.busy.saturating_add(duration);
    }

    /// Whether the queue's jobs are prefetched, or may be after this window.
    pub(super) fn is_active(&self) -> bool {
        self.extra > 0 || self.finished > 0
    }

    /// Ends the window if it is due. `sharers` is the number of queues whose prefetched jobs share the `concurrency`.
    pub(super) fn tick(&mut self, now: Duration, concurrency: u32, sharers: usize) {
        if self.window_end.is_none_or(|end| end > now) {
            return;
        }
        let (extra, windows_left) = match (self.finished, self.windows_left) {
            (0, 0 | 1) => (0, 0),
            (0, left) => (self.extra, left - 1),
            _ => (self.next_extra(concurrency, sharers), IDLE_WINDOWS_MAX),
        };
        *self = Self { window_end: (windows_left > 0).then_some(now + WINDOW), windows_left, extra, ..Self::default() };
    }

    /// The prefetch after a window in which jobs have finished. It follows their number, so it stays small under a rate
    /// limit, and doubles with each round trip if it is what limits them.
    fn next_extra(&self, concurrency: u32, sharers: usize) -> u32 {
        let mean = self.busy / self.finished;
        let startable = (BACKLOG_MAX * concurrency).as_nanos() / (mean.as_nanos() * sharers as u128).max(1);
        let Some(bits) = startable.checked_ilog2().filter(|_| mean <= QUICK) else { return 0 };
        // If a round trip is longer than a window, the first windows have no more jobs than the concurrency.
        let is_limited = self.finished > concurrency || (self.finished == concurrency && self.windows_left > 0);
        let wanted = if is_limited { self.finished.min(1 << 16).next_power_of_two() } else { 0 };
        wanted.max(self.extra / 2).min(1 << bits.min(16))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn extra_after(jobs: u32, micros: u64, concurrency: u32, sharers: usize) -> u32 {
        let mut pace = Pace::default();
        (0..jobs).for_each(|_| pace.record(Duration::ZERO, Duration::from_micros(micros)));
        pace.tick(WINDOW, concurrency, sharers);
        pace.extra
    }

    #[test]
    fn prefetch_follows_the_rate_of_quick_jobs() {
        assert_eq!([1, 2, 50, 3000].map(|jobs| extra_after(jobs, 0, 1, 1)), [0, 2, 64, 4096]);
        assert_eq!(extra_after(8, 0, 8, 1), 0, "the concurrency is enough");
    }

    #[test]
    fn prefetch_is_limited_to_what_can_start_soon() {
        assert_eq!([1000, 10_000, 11_000].map(|micros| extra_after(1000, micros, 1, 1)), [16, 2, 0]);
        assert_eq!(extra_after(1000, 1000, 8, 1), 128);
        assert_eq!(extra_after(1000, 1000, 8, 4), 32);
    }

    #[test]
    fn prefetch_grows_over_a_slow_link_and_ends_with_the_timer_when_idle() {
        let mut pace = Pace::default();
        let mut now = Duration::ZERO;
        let mut extras = Vec::new();
        let mut pass = |pace: &mut Pace, jobs: u32, windows: u32| {
            (0..jobs).for_each(|_| pace.record(now, Duration::ZERO));
            for _ in 0..windows {
                now += WINDOW;
                pace.tick(now, 1, 1);
            }
        };
        for _ in 0..6 {
            let jobs = 1 + pace.extra;
            pass(&mut pace, jobs, 4);
            extras.push(pace.extra);
        }
        assert_eq!(extras, [0, 1, 2, 4, 8, 16]);
        pass(&mut pace, 0, IDLE_WINDOWS_MAX);
        assert_eq!((pace.extra, pace.window_end), (0, None));
    }
}
