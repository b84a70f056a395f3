//! Plans with authentication, namespaces or tenants.

use rand::RngExt;

use crate::plan::{Fault, Mix, Plan};
use crate::rng::SeededRng;

/// One seed in this many runs the tenants. A random choice could leave the fixed seeds with too few.
const SEED_PERIOD: u64 = 10;
/// Time for the administrator's initial changes.
const SET_UP_MS: u64 = 4000;
/// Time for the episodes and the cleanup that follow the faults.
const EXTRA_LIVENESS_MS: u64 = 60_000;

impl Plan {
    /// Sometimes runs the workloads as users, in another namespace, or both.
    pub(super) fn draw_logins(&mut self, rng: &mut SeededRng) {
        let mix = &mut self.mix;
        // Every other tour authenticates, so that the fixed seeds have both kinds.
        let authenticates = if mix.api_tour > 0 { self.seed % 40 < 20 } else { rng.random_bool(0.35) };
        mix.namespace = rng.random_bool(if authenticates { 0.5 } else { 0.1 }).into();
        if authenticates {
            // These workloads use the ids and cursors of other clients.
            mix.auth = if mix.fuzz + mix.retained > 0 { 1 } else { 2 };
        }
        // Each client may also connect as the administrator, and every fault may leave that connection half open.
        if mix.auth + mix.namespace > 0 && mix.max_connections < Mix::default().max_connections {
            mix.max_connections += u64::from(self.clients) * (1 + self.faults.len() as u64);
        }
    }

    /// Sometimes replaces the mix with the tenants, which need the default limits.
    pub(super) fn draw_tenants(&mut self, rng: &mut SeededRng) {
        // An episode is sequential, and would time out at wide-area latency.
        if self.seed % SEED_PERIOD != 6 || self.latency.end().0 >= 50 {
            return;
        }
        self.mix = Mix { tenants: rng.random_range(100..=200) / u64::from(self.clients), ..self.mix.environment() };
        self.liveness.0 += EXTRA_LIVENESS_MS;
        // Usually let the administrator create the users before the faults begin.
        if rng.random_bool(0.75) {
            self.duration.0 += SET_UP_MS;
            self.faults.iter_mut().for_each(|interval| interval.at.0 += SET_UP_MS);
        }
        // The checker compares the expiry of tokens with true time.
        self.faults.retain(|interval| !matches!(interval.fault, Fault::Clock(_)));
    }
}
