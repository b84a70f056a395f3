//! How far the cluster's time may be from true time, given a plan's faults.

use crate::plan::{ClockFault, Fault, HostFault, Interval, Plan};

/// The largest drift that a leader remembers of a voter, and can pass on to elapsed time later.
const DRIFT_MEMORY_MS: u64 = 1000;

/// By how much a timer may fire early or late. A timestamp may be as far ahead or behind.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(in crate::checkers) struct Tolerance {
    pub early_ms: u64,
    pub late_ms: u64,
}

impl Tolerance {
    /// With correct clocks, only rounding is allowed, whatever else fails. Wrong clocks on a minority add what the
    /// leader cannot measure. They can also make timers late, but only together with other faults. Wrong clocks on a
    /// majority add their whole error.
    pub(in crate::checkers) fn of(plan: &Plan) -> Self {
        let rounding = 50 + 10 * plan.tick.0;
        let (clocks, others): (Vec<&Interval>, Vec<&Interval>) =
            plan.faults.iter().partition(|interval| matches!(interval.fault, Fault::Clock(_)));
        // A clock error is paid when it starts and when it ends, and again in each new term.
        let repeats = 2 + others.len() as u64;
        let total = |limit: &dyn Fn(&Interval) -> u64| {
            let errors = clocks.iter().map(|interval| error_ms(plan, interval).min(limit(interval)));
            errors.fold(0, u64::saturating_add)
        };
        let whole = total(&|_| u64::MAX).saturating_mul(repeats).saturating_add(rounding);
        if !plan.wrong_clocks_are_minority() {
            return Self { early_ms: whole, late_ms: whole };
        }
        let round_trip = longest_round_trip_ms(plan, &others);
        // A leader corrects its drift once the voters that it has lost no longer count.
        let contact_timeout = plan.election_timeout.as_ref().map_or(3000, |timeout| 2 * timeout.end().0).max(1000);
        let unmeasured = total(&|interval| match &interval.fault {
            Fault::Clock(ClockFault::Drift { by, .. }) => {
                round_trip.saturating_add(DRIFT_MEMORY_MS + (by.probability() * contact_timeout as f64) as u64)
            }
            _ => round_trip,
        });
        let early_ms = unmeasured.saturating_add(rounding);
        // A clock fault in the first two seconds can make timers late: the first leader may start cluster time from the
        // faulty server's clock before a correct one has been reported.
        let is_undisturbed = others.is_empty() && clocks.iter().all(|interval| interval.at.0 >= 2000);
        Self { early_ms, late_ms: if is_undisturbed { early_ms } else { whole } }
    }

    /// Whether a clock may be `error_ms` ahead, or behind if negative.
    pub(in crate::checkers) fn allows(self, error_ms: i128) -> bool {
        (-i128::from(self.late_ms)..=i128::from(self.early_ms)).contains(&error_ms)
    }
}

/// How far the clock of any host, or that of the cluster, may be from true time in either direction.
pub(in crate::checkers) fn clock_error_ms(plan: &Plan) -> u64 {
    let Tolerance { early_ms, late_ms } = Tolerance::of(plan);
    plan.faults.iter().map(|interval| error_ms(plan, interval)).fold(early_ms.max(late_ms), u64::saturating_add)
}

/// The error that a clock fault builds up.
fn error_ms(plan: &Plan, interval: &Interval) -> u64 {
    match &interval.fault {
        Fault::Clock(ClockFault::Jump { by, .. }) => by.0,
        Fault::Clock(ClockFault::Drift { by, .. }) => {
            (by.probability() * longest_ms(plan, interval) as f64).ceil() as u64
        }
        _ => 0,
    }
}

/// The longest that a fault may last. A freeze keeps it from ending.
fn longest_ms(plan: &Plan, interval: &Interval) -> u64 {
    let frozen = plan.freezes_at().map_or(0, |_| plan.outlasting_time().as_millis() as u64);
    interval.duration.0.saturating_add(frozen)
}

/// An upper bound on the time from an append to its reply.
fn longest_round_trip_ms(plan: &Plan, faults: &[&Interval]) -> u64 {
    if plan.mix.peer_bandwidth < u64::MAX {
        return u64::MAX;
    }
    let can_delay = |interval: &&&Interval| {
        !matches!(
            interval.fault,
            Fault::Membership(_)
                | Fault::Store(_)
                | Fault::Host(HostFault::Crash(_) | HostFault::Bounce(_) | HostFault::Stop(_) | HostFault::PowerCut)
        )
    };
    // A delayed packet or a slow sync can outlast its fault, by up to the timeout of an append.
    let delays = faults.iter().filter(can_delay).map(|interval| longest_ms(plan, interval).saturating_add(2000));
    delays.fold(250 + 4 * (plan.latency.end().0 + plan.sync_time.end().0), u64::saturating_add)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(faults: &str) -> (u64, u64) {
        let tolerance = Tolerance::of(&format!("servers a b c\n{faults}").parse().expect("a plan"));
        (tolerance.early_ms, tolerance.late_ms)
    }

    #[test]
    fn only_wrong_clocks_widen_the_tolerance() {
        assert_eq!(of("at 1s for 5s power-cut\nat 7s for 1s pause leader"), (60, 60));
        let jump = "at 3s for 5s clock-jump a +1000s";
        assert!(matches!(of(jump), (..500, ..500)));
        assert!(matches!(of(&format!("{jump}\nat 4s for 1s power-cut")), (..500, 1_000_000..)));
        assert!(matches!(of(&format!("{jump}\nat 3s for 5s clock-jump b +1000s")), (1_000_000.., 1_000_000..)));
    }
}
