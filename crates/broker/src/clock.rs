//! The cluster's time, as a server knows it.

use parking_lot::Mutex;

use restante_proto::Time;
use restante_runtime as runtime;
use restante_runtime::Instant;

/// The cluster's clock on this server. Who follows has the time of the last entry applied, and its own time since then; who
/// leads stamps the entries, and only its own time counts. Clocks that jump change nothing, since nobody looks at them.
#[derive(Debug)]
pub(super) struct Clock(Mutex<Reading>);

#[derive(Debug, Clone, Copy)]
struct Reading {
    /// What the time was at that instant.
    time: Time,
    at: Instant,
    /// The time behind the last entry applied.
    applied: Time,
    /// The last time that this server put on an entry, and the term in which it led.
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
        // Not every entry has a time of its own.
        if time <= self.applied {
            return;
        }
        self.applied = time;
        // Whoever was elected since sets the clock, even back. While all others were down, the cluster's time stood
        // still and this server's went on: if it led again before the others' had caught up, the cluster's would leap
        // by as much.
        let is_newer = term > self.term;
        // An entry takes a while from its stamp to here. Whoever set the clock by its own ones would lose that with each of
        // them, and under load time would pass at half its speed.
        if is_newer || time > self.stamped {
            (self.time, self.at, self.stamped) = (time, now, time);
        }
    }

    fn stamp(&mut self, term: u64, now: Instant) -> Time {
        (self.stamped, self.term) = (self.stamped.max(self.at(now)), term);
        self.stamped
    }
}

impl Clock {
    pub fn new(time: Time) -> Self {
        Self(Mutex::new(Reading::new(time, runtime::now())))
    }

    /// An entry of that term was applied, and the cluster's time behind it is this.
    pub fn applied(&self, time: Time, term: u64) {
        self.0.lock().applied(time, term, runtime::now());
    }

    /// The time now.
    pub fn now(&self) -> Time {
        self.0.lock().at(runtime::now())
    }

    /// The time of an entry that is proposed now, by the leader of that term.
    pub fn stamp(&self, term: u64) -> Time {
        self.0.lock().stamp(term, runtime::now())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn who_leads_loses_no_time_however_long_its_entries_take() {
        let start = runtime::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut clock = Reading::new(Time(1000), start);
        // An entry every millisecond, each of which is applied 5 ms after its stamp.
        for ms in 1..10_000 {
            assert_eq!(clock.stamp(1, at(ms)), Time(1000 + ms));
            clock.applied(Time((1000 + ms).saturating_sub(5)), 1, at(ms));
        }
    }

    #[test]
    fn who_follows_goes_by_the_leader() {
        let start = runtime::now();
        let at = |ms| start + Duration::from_millis(ms);
        // It led once, and its own clock is slow or fast.
        let mut clock = Reading::new(Time(0), start);
        clock.stamp(1, at(100));
        clock.applied(Time(100), 1, at(110));
        assert_eq!(clock.at(at(110)), Time(110));
        for (ms, time) in [(1000, 1200), (2000, 2400), (3000, 2900)] {
            clock.applied(Time(time), 2, at(ms));
            assert_eq!(clock.at(at(ms + 1)), Time(time + 1));
        }
        // An entry without a time: so a leader begins.
        clock.applied(Time(2900), 3, at(9000));
        assert_eq!(clock.at(at(9000)), Time(8900));
    }

    #[test]
    fn who_is_ahead_goes_by_the_next_leader_and_not_by_the_one_before() {
        let start = runtime::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut clock = Reading::new(Time(0), start);
        // It has yet to apply what the leader before it has stamped.
        clock.stamp(2, at(500));
        clock.applied(Time(400), 1, at(510));
        assert_eq!(clock.stamp(2, at(600)), Time(600));
        // For a minute it reaches nobody, and all others are down.
        clock.stamp(2, at(60_000));
        clock.applied(Time(700), 3, at(60_000));
        assert_eq!(clock.stamp(4, at(60_100)), Time(800));
    }
}
