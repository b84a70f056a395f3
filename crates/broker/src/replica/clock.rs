//! This server's estimate of cluster time.

use parking_lot::Mutex;
use restante_proto::Time;
use restante_runtime as runtime;
use restante_runtime::Instant;

/// The cluster clock. A follower uses the time of the last applied entry plus the monotonic time since. The leader
/// stamps entries from its own monotonic clock. Wall-clock jumps have no effect.
#[derive(Debug)]
pub(crate) struct ClusterClock(Mutex<Reading>);

#[derive(Debug, Clone, Copy)]
struct Reading {
    /// Cluster time at the instant `at`.
    time: Time,
    at: Instant,
    /// Cluster time after the last applied entry.
    applied: Time,
    /// The last time this server stamped on an entry, and the term in which it did.
    stamped: Time,
    term: u64,
}

impl Reading {
    fn new(time: Time, now: Instant) -> Self {
        Self { time, at: now, applied: time, stamped: Time(0), term: 0 }
    }

    fn at(&self, now: Instant) -> Time {
        Time(self.time.0 + now.saturating_duration_since(self.at).as_millis() as u64)
    }

    fn applied(&mut self, time: Time, term: u64, now: Instant) {
        // Not every entry carries a timestamp.
        if time <= self.applied {
            return;
        }
        self.applied = time;
        // A later leader sets the clock, even backwards. Cluster time stops while a majority is down, but this clock
        // keeps running; if this server led again with it, cluster time would jump forward.
        let is_newer = term > self.term;
        // Ignore this server's own stamps. Resetting to them would lose the commit latency with every entry, and time
        // would run at half speed under load.
        if is_newer || time > self.stamped {
            (self.time, self.at, self.stamped) = (time, now, time);
        }
    }

    fn stamp(&mut self, term: u64, now: Instant) -> Time {
        (self.stamped, self.term) = (self.stamped.max(self.at(now)), term);
        self.stamped
    }
}

impl ClusterClock {
    pub fn new(time: Time) -> Self {
        Self(Mutex::new(Reading::new(time, runtime::now())))
    }

    /// Records the cluster time after applying an entry of `term`.
    pub fn applied(&self, time: Time, term: u64) {
        self.0.lock().applied(time, term, runtime::now());
    }

    /// The current cluster time.
    pub fn now(&self) -> Time {
        self.0.lock().at(runtime::now())
    }

    /// Returns the timestamp for an entry proposed now by the leader of `term`.
    pub fn stamp(&self, term: u64) -> Time {
        self.0.lock().stamp(term, runtime::now())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn leader_clock_does_not_lose_commit_latency() {
        let start = runtime::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut clock = Reading::new(Time(1000), start);
        // One entry per millisecond, each applied 5 ms after it is stamped.
        for ms in 1..10_000 {
            assert_eq!(clock.stamp(1, at(ms)), Time(1000 + ms));
            clock.applied(Time((1000 + ms).saturating_sub(5)), 1, at(ms));
        }
    }

    #[test]
    fn follower_clock_tracks_the_leader() {
        let start = runtime::now();
        let at = |ms| start + Duration::from_millis(ms);
        // A former leader whose clock runs slow or fast.
        let mut clock = Reading::new(Time(0), start);
        clock.stamp(1, at(100));
        clock.applied(Time(100), 1, at(110));
        assert_eq!(clock.at(at(110)), Time(110));
        for (ms, time) in [(1000, 1200), (2000, 2400), (3000, 2900)] {
            clock.applied(Time(time), 2, at(ms));
            assert_eq!(clock.at(at(ms + 1)), Time(time + 1));
        }
        // A new leader's first entry has no timestamp.
        clock.applied(Time(2900), 3, at(9000));
        assert_eq!(clock.at(at(9000)), Time(8900));
    }

    #[test]
    fn clock_is_reset_by_later_leaders_only() {
        let start = runtime::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut clock = Reading::new(Time(0), start);
        // The previous leader's entries are applied after this server starts leading.
        clock.stamp(2, at(500));
        clock.applied(Time(400), 1, at(510));
        assert_eq!(clock.stamp(2, at(600)), Time(600));
        // All other servers are down for a minute.
        clock.stamp(2, at(60_000));
        clock.applied(Time(700), 3, at(60_000));
        assert_eq!(clock.stamp(4, at(60_100)), Time(800));
    }
}
