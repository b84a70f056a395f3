//! Plans with MQTT clients.

use rand::RngExt;

use crate::plan::{Fault, Mix, Plan};
use crate::rng::SeededRng;

/// One seed in this many runs the MQTT clients. A random choice could leave the fixed seeds with too few.
const SEED_PERIOD: u64 = 20;
/// Time for the messages that follow the faults, and for the sessions to catch up.
const EXTRA_LIVENESS_MS: u64 = 90_000;

impl Plan {
    /// Sometimes replaces the mix with the MQTT clients, which need the default limits.
    pub(super) fn draw_mqtt(&mut self, rng: &mut SeededRng) {
        // Their timeouts are too short for wide-area latency.
        if self.seed % SEED_PERIOD != 2 || self.latency.end().0 >= 50 {
            return;
        }
        self.mix = Mix { mqtt: rng.random_range(100..=300) / u64::from(self.clients), ..self.mix.environment() };
        self.liveness.0 += EXTRA_LIVENESS_MS;
        // A clock that jumps by hours would expire the sessions.
        self.faults.retain(|interval| !matches!(interval.fault, Fault::Clock(_)));
    }
}
