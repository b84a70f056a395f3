//! Plans that run the API tour instead of the other workloads.

use rand::RngExt;

use crate::plan::{Fault, Mix, Plan};
use crate::rng::SeededRng;

/// One seed in this many runs the tour. A random choice could leave the fixed seeds without any.
const SEED_PERIOD: u64 = 20;
/// Time for the episodes that the faults prevented, which run when new sends are due.
const EXTRA_LIVENESS_MS: u64 = 120_000;

impl Plan {
    /// Sometimes replaces the mix with the tour. Must be the last draw, because the tour needs the default limits.
    pub(super) fn draw_api_tour(&mut self, rng: &mut SeededRng) {
        // An episode is sequential, and would take minutes at wide-area latency.
        if self.seed % SEED_PERIOD != SEED_PERIOD - 1 || self.latency.end().0 >= 50 {
            return;
        }
        self.mix = Mix { api_tour: 1, inbox_messages: rng.random_range(8..=16), ..self.mix.environment() };
        self.liveness.0 += EXTRA_LIVENESS_MS;
        // A clock that jumps by hours could end an episode's producers and idempotency keys between two steps.
        self.faults.retain(|interval| !matches!(interval.fault, Fault::Clock(_)));
    }
}
