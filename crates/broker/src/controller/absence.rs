//! Decides when a replica has been away for so long that its vote should go to another.

use std::time::Duration;

use super::time::Stopwatch;
use super::view::Standing;

/// The timers of one replica. Every server runs them, so a change of leader does not delay a replacement.
#[derive(Debug, Default)]
pub(super) struct Absence {
    away: Stopwatch,
    /// For how much longer a replica that was lost must stay caught up before it is trusted again.
    probation: Duration,
}

impl Absence {
    /// `elapsed` must exclude time without a working leader, in which no replica can be caught up.
    pub fn judge(&mut self, is_caught_up: bool, timeout: Duration, elapsed: Duration) -> Standing {
        if self.away.has_held(!is_caught_up, timeout, elapsed) {
            self.probation = timeout;
            return Standing::Lost;
        }
        self.probation = self.probation.saturating_sub(if is_caught_up { elapsed } else { Duration::ZERO });
        if self.probation.is_zero() { Standing::Steady } else { Standing::Returned }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The standing after each second, with a timeout of 3 s. The replica is away in the seconds marked `-`.
    fn standings(seconds: &str) -> String {
        let mut absence = Absence::default();
        let judge = |mark| match absence.judge(mark != '-', Duration::from_secs(3), Duration::from_secs(1)) {
            Standing::Steady => 's',
            Standing::Returned => 'r',
            Standing::Lost => 'L',
        };
        seconds.chars().map(judge).collect()
    }

    #[test]
    fn only_one_long_absence_loses_a_replica_and_it_needs_as_long_to_recover() {
        assert_eq!(standings("---+---+---+"), "ssssssssssss");
        assert_eq!(standings("-----++++"), "sssLLrrss");
        assert_eq!(standings("----+--+++"), "sssLrrrrss");
    }
}
