//! Plans that run the job pipeline or the retained topic beside their other workloads.

use rand::RngExt;

use crate::plan::{Mix, Plan};
use crate::rng::SeededRng;

/// Time for the leases, grace periods and retries that are still running when the faults end.
const EXTRA_LIVENESS_MS: u64 = 20_000;

impl Plan {
    /// Sometimes enables the job pipeline, the retained topic or both, in place of half of the plain sends.
    pub(super) fn draw_queues(&mut self, rng: &mut SeededRng) {
        let (mix, defaults) = (&self.mix, Mix::default());
        let is_quick = mix.client_bandwidth.min(mix.peer_bandwidth) == u64::MAX && self.latency.end().0 < 50;
        // These plans are sized for their own workloads.
        let is_exact =
            self.fills_disks() || mix.spare_clients < defaults.spare_clients || mix.slow_clients + mix.api_tour > 0;
        if !is_quick || is_exact || !rng.random_bool(if mix.fanout > 0 { 0.25 } else { 0.6 }) {
            return;
        }
        // Broadcasts and filters would reach these workloads, which the fan-out checker does not track.
        self.mix.fanout = 0;
        self.messages = self.messages.div_ceil(2);
        let choice = rng.random_range(0..10);
        if choice < 7 {
            self.mix.jobs = rng.random_range(30..=90) / u64::from(self.clients);
            self.core_liveness.0 += EXTRA_LIVENESS_MS;
            self.liveness.0 += EXTRA_LIVENESS_MS;
        }
        if choice >= 5 {
            self.mix.retained = rng.random_range(60..=150) / u64::from(self.clients);
        }
    }
}
