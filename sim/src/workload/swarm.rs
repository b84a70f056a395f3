//! What a seed fixes for all clients: the pools of names, the emphasis on each kind of draw, and the schedule.

use std::time::Duration;

use rand::RngExt as _;
use rand::seq::{IndexedRandom as _, IteratorRandom as _};
use restante_proto::Name;
use restante_proto::security::auth::DEFAULT_NAMESPACE;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::name;
use crate::plan::{Feature, Plan};
use crate::rng::{SeededRng, seeded_rng};

// The pools share names and prefixes with each other, and have characters that URLs and MQTT topics must escape.
const CLIENTS: [&str; 6] = ["ann", "bob", "ann/1", "annex", "jobs", "a b+c%2F?é#"];
const QUEUES: [&str; 5] = ["jobs", "jobs.eu", "ann", "bob/1", "x y&z%41é"];
const TOPICS: [&str; 7] = ["jobs", "jobs.eu", "jobs.ann.new", "jobs.a%2En.new", "ann", "jobs..a/b+ é", "$sys.eu"];
const USERS: [&str; 5] = ["ann", "bob", "an", "a.n", "jobs.dlq"];

/// The time that bootstrap and the setup usually take, in milliseconds.
const SETUP_MS: u64 = 1000;

/// The parameters of a run's workload. Every namespace uses the same pools.
pub(super) struct Swarm {
    seed: u64,
    pub namespaces: Vec<Name>,
    pub clients: Vec<Name>,
    pub queues: Vec<Name>,
    pub topics: Vec<Name>,
    pub users: Vec<Name>,
    /// The probability of a boundary value or an invalid one.
    pub odd_share: f64,
    /// The probability of each option of a message.
    pub option_share: f64,
    /// Number of operations that start at about the same time.
    burst: u32,
    /// Whether few operations go to inboxes, which every plan has.
    avoids_inboxes: bool,
}

impl Swarm {
    pub fn new(plan: &Plan) -> Self {
        let mut rng = seeded_rng(plan.seed, "workload");
        let is_dense = plan.mix.dense > 0;
        let mut pool = |names: &[&str], sizes: std::ops::RangeInclusive<usize>| {
            let size = if is_dense { *sizes.start() } else { rng.random_range(sizes) };
            names.sample(&mut rng, size).map(|text| name(text)).collect::<Vec<_>>()
        };
        let mut namespaces = pool(&[DEFAULT_NAMESPACE, "red", "blue"], 2..=2);
        if !plan.has(Feature::Namespaces) {
            namespaces = vec![name(DEFAULT_NAMESPACE)];
        }
        let clients = pool(&CLIENTS, 2..=4);
        let queues = pool(&QUEUES, 1..=3);
        let mut topics = pool(&TOPICS, 1..=4);
        // This one has the most levels, and is longer than other names may be.
        topics.extend(plan.seed.is_multiple_of(7).then(|| name(&format!("jobs{}", ".eu".repeat(127)))));
        Self {
            seed: plan.seed,
            namespaces,
            clients,
            queues,
            topics,
            users: pool(&USERS, 2..=3),
            odd_share: rng.random_range(0.0..0.05),
            option_share: rng.random_range(0.08..0.4),
            burst: rng.random_range(1..=12),
            avoids_inboxes: is_dense && (plan.has(Feature::Queues) || plan.has(Feature::Topics)),
        }
    }

    /// The factor by which this seed multiplies the weight of a variant.
    pub fn emphasis(&self, variant: &str) -> u32 {
        let is_avoided =
            self.avoids_inboxes && ["Client", "Inbox", "AssignServer"].iter().any(|it| variant.ends_with(it));
        [1, 2, 3, 3, 3, 3, 4, 8][xxh3_64_with_seed(variant.as_bytes(), self.seed) as usize % 8]
            * if is_avoided { 1 } else { 6 }
    }

    /// Draws a namespace. One gets most of the traffic, so that operations still collide.
    pub fn namespace(&self, rng: &mut SeededRng) -> Name {
        self.namespaces[usize::from(rng.random_bool(0.3)) % self.namespaces.len()].clone()
    }

    /// When the burst of an operation starts. Each burst has a slot of time, and prefers the start of a fault in it.
    pub fn start_of(&self, plan: &Plan, operation: u32) -> Duration {
        let burst = u64::from(operation / self.burst);
        let bursts = u64::from(plan.operations.div_ceil(self.burst));
        let mut rng = seeded_rng(self.seed, &format!("burst {burst}"));
        let first = SETUP_MS.min(plan.duration.0 / 4);
        let [from, to] = [burst, burst + 1].map(|n| first + (plan.duration.0 - first) * n / (bursts + 1));
        let any = rng.random_range(from..=to);
        let lead = rng.random_range(0..=8 * plan.latency.end().0);
        let fault = plan.faults.iter().map(|fault| fault.at.0).filter(|at| (from..to).contains(at)).choose(&mut rng);
        Duration::from_millis(fault.map_or(any, |at| at.saturating_sub(lead)))
    }
}
