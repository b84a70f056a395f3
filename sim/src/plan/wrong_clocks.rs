//! How many clocks a plan makes wrong, and by how much a generated plan may do so.

use std::collections::BTreeSet;

use super::{ClockFault, Fault, LEADER, MembershipFault, Plan};

/// The most that the jumps of a generated plan add up to if they may affect a majority. It is well below the shortest
/// timer that workloads expect to outlast a run, the idempotency window of five minutes.
const MAJORITY_JUMPS_MAX_MS: u64 = 60_000;

impl Plan {
    /// Whether the clock faults affect only servers, and fewer than half of the fewest possible voters.
    pub(crate) fn wrong_clocks_are_minority(&self) -> bool {
        let mut named = BTreeSet::new();
        let mut leaders = 0;
        let mut removals = 0;
        for interval in &self.faults {
            match &interval.fault {
                Fault::Clock(ClockFault::Jump { host, .. } | ClockFault::Drift { host, .. }) => {
                    if host == LEADER {
                        leaders += 1;
                    } else if self.servers.contains(host) {
                        named.insert(host);
                    } else {
                        return false;
                    }
                }
                Fault::Membership(MembershipFault::Remove(_)) => removals += 1,
                _ => {}
            }
        }
        2 * (named.len() + leaders) + removals < self.fewest_voters()
    }

    /// Shortens the clock jumps unless they affect only a minority. Wrong clocks on a majority may fire timers early by
    /// their error, so a jump of hours could rightly end producers, idempotency keys and long TTLs.
    pub(crate) fn limit_majority_clock_jumps(&mut self) {
        if self.wrong_clocks_are_minority() {
            return;
        }
        let mut jumps = Vec::new();
        for interval in &mut self.faults {
            if let Fault::Clock(ClockFault::Jump { by, .. }) = &mut interval.fault {
                jumps.push(by);
            }
        }
        let count = jumps.len() as u64;
        for by in jumps {
            by.0 = by.0.min(MAJORITY_JUMPS_MAX_MS / count);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(first: &str, second: &str) -> Plan {
        let text = format!("servers a b c\nat 1s for 1s clock-jump {first}\nat 2s for 1s clock-jump {second}");
        text.parse().expect("a plan")
    }

    #[test]
    fn only_jumps_on_a_majority_are_shortened() {
        for (mut drawn, expected) in [
            (plan("b +9000s", "b -9000s"), plan("b +9000s", "b -9000s")),
            (plan("b +9000s", "c -9000s"), plan("b +30s", "c -30s")),
            (plan("b +9000s", "leader -2s"), plan("b +30s", "leader -2s")),
        ] {
            drawn.limit_majority_clock_jumps();
            assert_eq!(drawn, expected);
        }
    }
}
