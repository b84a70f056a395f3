//! Generates joins that are aborted and retried.

use rand::RngExt;
use rand::seq::IndexedRandom;

use super::super::{DiskFault, Fault, HostFault, Interval, MembershipFault, Millis, NetworkFault, Plan};
use crate::rng::SeededRng;

impl Plan {
    /// Sometimes adds a spare, disrupts it while it joins or catches up, removes it, and usually adds it again. The
    /// first attempt must leave nothing behind that blocks the second. The initial servers stay members throughout.
    pub(super) fn draw_aborted_joins(&mut self, rng: &mut SeededRng) {
        // Skip plans with a core: after a membership change, the plan cannot tell whether the core is a majority.
        if self.servers.len() < 3 || !self.core.is_empty() || self.fills_disks() || rng.random_bool(0.75) {
            return;
        }
        if self.spares.is_empty() {
            self.spares.push("v".to_owned());
        }
        let mut at = rng.random_range(800..=2500);
        for _ in 0..rng.random_range(1..=2) {
            let server = self.spares.choose(rng).cloned().unwrap_or_default();
            at = self.draw_aborted_join(rng, &server, at);
        }
        self.faults.retain(|interval| interval.at < self.duration);
        self.faults.sort_by_key(|interval| interval.at);
        // An interrupted snapshot blocks the next one for 10 s.
        self.liveness.0 += 20_000;
    }

    /// Schedules one aborted join at `at`, and returns the earliest time for the next.
    fn draw_aborted_join(&mut self, rng: &mut SeededRng, server: &str, at: u64) -> u64 {
        let server = || server.to_owned();
        let mut push = |at: u64, duration: u64, fault: Fault| {
            self.faults.push(Interval { at: Millis(at), duration: Millis(duration), fault });
        };
        push(at, 3000, Fault::Membership(MembershipFault::Add(server())));
        // Slow syncs widen the gap between the server learning something and persisting it.
        if rng.random_bool(0.6) {
            let delay = Millis(rng.random_range(50..=400));
            push(at, 3000, Fault::Disk(DiskFault::SlowSync(server(), delay)));
        }
        let fault_at = at + rng.random_range(100..=1000);
        let fault = match rng.random_range(0..6) {
            0 | 1 => Fault::Host(HostFault::Crash(server())),
            2 | 3 => Fault::Host(HostFault::Bounce(server())),
            4 => Fault::Host(HostFault::Pause(server())),
            _ => Fault::Network(NetworkFault::Isolate(server())),
        };
        push(fault_at, rng.random_range(300..=2500), fault);
        let removed_at = fault_at + rng.random_range(50..=500);
        push(removed_at, 3000, Fault::Membership(MembershipFault::Remove(server())));
        let readded_at = removed_at + rng.random_range(300..=1500);
        if rng.random_bool(0.8) {
            push(readded_at, 4000, Fault::Membership(MembershipFault::Add(server())));
        }
        readded_at + rng.random_range(1000..=2000)
    }
}
