//! Remembers when this process was last frozen, cut off or otherwise unable to serve, because clients may have given up on it.

use std::time::Duration;

use restante_proto::Time;
use restante_runtime::Instant;

use crate::registry::SessionId;

/// This much time between two observations indicates a freeze. It is the shortest Keep Alive of an MQTT client.
const FREEZE_MIN: Duration = Duration::from_secs(1);
/// How long after a failure the server may still read input that was sent during it.
const RECOVERY_TIME: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy)]
struct Failure {
    /// The time of this server's state before the failure.
    began_at: Time,
    recovered_at: Instant,
    /// The first session that was opened after the failure.
    next_session: SessionId,
}

/// Derives this server's last failure from periodic observations.
#[derive(Debug, Default)]
pub(crate) struct FailureTracker {
    /// The last observation, and the time of the state at it.
    observed: Option<(Instant, Time)>,
    last: Option<Failure>,
}

impl FailureTracker {
    /// Records whether the server works, and the `time` of its state.
    pub fn observe(&mut self, now: Instant, time: Time, works: bool, next_session: SessionId) {
        if !works || self.is_late(now) {
            self.last = Some(Failure { began_at: self.worked_at(), recovered_at: now + RECOVERY_TIME, next_session });
        }
        self.observed = Some((now, time));
    }

    /// Whether a failure lasts or has just ended.
    pub fn is_recovering(&self, now: Instant) -> bool {
        self.is_late(now) || self.last.is_some_and(|it| now < it.recovered_at)
    }

    /// The start of a failure that `session` has met, unless its client was heard after the recovery.
    pub fn failed_at(&self, now: Instant, session: SessionId, heard_at: Instant) -> Option<Time> {
        let met = self.last.filter(|it| session < it.next_session && heard_at < it.recovered_at);
        // After a freeze, a connection may run before the next observation.
        met.map(|it| it.began_at).or_else(|| self.is_late(now).then(|| self.worked_at()))
    }

    /// The time of the state when the server last worked. A failure during a recovery continues the previous one.
    fn worked_at(&self) -> Time {
        let Some((at, time)) = self.observed else { return Time(0) };
        self.last.filter(|it| at < it.recovered_at).map_or(time, |it| it.began_at)
    }

    fn is_late(&self, now: Instant) -> bool {
        self.observed.is_some_and(|(at, _)| now >= at + FREEZE_MIN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_keeps_its_start_after_the_server_has_caught_up() {
        let start = restante_runtime::now();
        let at = |ms| start + Duration::from_millis(ms);
        for is_frozen in [true, false] {
            let mut tracker = FailureTracker::default();
            tracker.observe(at(0), Time(7), true, 2);
            assert_eq!(tracker.failed_at(at(100), 1, at(0)), None);
            if !is_frozen {
                tracker.observe(at(750), Time(8), false, 2);
            }
            assert_eq!(tracker.failed_at(at(1500), 1, at(1500)), Some(Time(7)));
            tracker.observe(at(1500), Time(1500), is_frozen, 2);
            assert!(tracker.is_recovering(at(1600)));
            for ms in [2000, 2500, 3000] {
                tracker.observe(at(ms), Time(ms), true, 3);
            }
            assert!(!tracker.is_recovering(at(3000)));
            assert_eq!(tracker.failed_at(at(3000), 1, at(1600)), Some(Time(7)));
            assert_eq!(tracker.failed_at(at(3000), 1, at(2900)), None, "the client has stayed");
            assert_eq!(tracker.failed_at(at(3000), 2, at(1600)), None, "the session is newer");
        }
    }
}
