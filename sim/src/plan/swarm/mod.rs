//! Generates a plan from a seed, using swarm testing: each feature, protocol and kind of fault is switched on
//! independently, with a probability that the seed draws. Sparse plans go deep, and dense ones cover the pairs.
//!
//! There are two kinds of seed:
//!
//! * A **feature seed** is short. It has one or three servers, and dense traffic with a `focus`.
//! * A **cluster seed** has few clients, and [`RANDOM_FAULTS_MS`] of random `faults` and constructed `situations`. In many,
//!   one outage follows that is longer than the liveness bound. A quarter have the shipped limits and a single fault instead, so
//!   that latency budgets apply.

mod faults;
mod focus;
mod object_store;
mod settings;
mod situations;

use std::collections::BTreeSet;

use rand::RngExt;
use strum::VariantArray;

use super::{Fault, Feature, Interval, Millis, Neighbour, Plan, Protocol};
use crate::rng::{SeededRng, seeded_rng};

/// The length of the part of the fault phase in which faults overlap freely.
const RANDOM_FAULTS_MS: u64 = 9000;

/// The share of the seeds that are feature seeds.
const FEATURE_SEED_SHARE: f64 = 0.7;

/// The label of a step's own RNG, the shares of the cluster seeds and of the feature seeds that take the step, and what it does
/// to the plan.
type Step = (&'static str, [f64; 2], fn(&mut Plan, &mut SeededRng));

/// Later steps may depend on what earlier ones have drawn. Changing a label changes the plan of every seed.
const STEPS: &[Step] = &[
    ("cluster", [1.0, 0.0], settings::cluster),
    ("small cluster", [0.0, 1.0], settings::small_cluster),
    ("odd hosts", [1.0, 1.0], settings::odd_hosts),
    ("non-voters", [0.2, 0.0], settings::non_voters),
    ("workload", [1.0, 1.0], workload),
    ("amqp", [0.25, 0.0], |plan, _| _ = plan.features.insert(Feature::Amqp)),
    ("focus", [0.0, 1.0], focus::features),
    ("bridges", [0.3, 0.1], |plan, _| _ = plan.features.insert(Feature::Bridges)),
    ("topology", [0.3, 0.7], focus::topology),
    ("overlaps", [0.5, 0.0], |plan, _| plan.mix.overlaps = 1),
    ("deploys", [0.6, 0.6], |plan, _| plan.mix.deploys = 1),
    ("incidents", [0.5, 0.6], |plan, _| plan.mix.incidents = 1),
    ("relays", [0.3, 0.3], |plan, _| plan.mix.relays = 1),
    ("acls", [0.5, 0.5], |plan, _| plan.mix.acls = 1),
    ("delays", [1.0, 1.0], settings::delays),
    ("short timeouts", [0.25, 0.25], settings::short_timeouts),
    ("storage", [1.0, 1.0], settings::storage),
    ("slow cold reads", [0.1, 0.1], settings::slow_cold_reads),
    ("limits", [1.0, 1.0], settings::limits),
    ("quotas", [0.7, 0.7], settings::quotas),
    ("unusual network", [0.25, 0.0], settings::unusual_network),
    ("largest payloads", [0.02, 0.0], settings::largest_payloads),
    ("idle period", [0.02, 0.02], settings::idle_period),
    ("faults", [1.0, 1.0], faults::draw),
    ("damaged cold reads", [0.14, 0.0], situations::damaged_cold_reads),
    ("full disk", [0.06, 0.06], situations::full_disk),
    ("lagging follower", [0.3, 0.3], situations::lagging_follower),
    ("deposed leader", [0.2, 0.2], situations::deposed_leader),
    ("aborted join", [0.1, 0.0], situations::aborted_join),
    ("late answers", [0.2, 0.2], situations::late_answers),
    ("flapping connections", [0.15, 0.15], situations::flapping_connections),
    ("disturbed bootstrap", [0.12, 0.0], situations::disturbed_bootstrap),
    ("lost voter", [0.5, 0.0], situations::lost_voter),
    ("upgrade", [0.25, 0.25], situations::upgrade),
    ("work limit", [0.33, 0.33], settings::work_limit),
    ("follow-ups", [0.35, 0.35], situations::follow_ups),
    ("object store", [0.3, 0.3], object_store::draw),
    ("space", [1.0, 1.0], settings::space_for_full_disks),
    // Faults excuse delays, so only a run without them shows a missed wake-up.
    ("no faults", [0.0, 0.35], |plan, _| plan.faults.clear()),
    ("outage", [0.4, 0.0], situations::outage),
    ("core", [0.5, 0.0], situations::core),
    ("slow disks", [0.04, 0.0], situations::slow_disks),
    ("single fault", [0.25, 0.0], situations::single_fault),
    ("neighbour", [0.0, 0.08], focus::neighbour),
];

/// The features that are drawn together. Later ones are expensive, and have a step of their own.
const JOINT_FEATURES: &[Feature] = Feature::VARIANTS.split_at(Feature::Amqp as usize).0;

impl Plan {
    /// Generates the plan for `seed`. It has none of the [`Neighbour::KNOWN_FAILURES`].
    pub fn from_seed(seed: u64) -> Self {
        let plan = Self::from_seed_with_known_failures(seed);
        Self { neighbour: plan.neighbour.filter(|it| !Neighbour::KNOWN_FAILURES.contains(it)), ..plan }
    }

    /// Like [`Self::from_seed`], but the plan may have a situation that is known to fail.
    pub fn from_seed_with_known_failures(seed: u64) -> Self {
        let mut plan = Self { seed, election_timeout: None, duration: Millis(RANDOM_FAULTS_MS), ..Self::default() };
        let is_feature_seed = seeded_rng(seed, "plan: kind").random_bool(FEATURE_SEED_SHARE);
        for (label, shares, step) in STEPS {
            let mut rng = seeded_rng(seed, &format!("plan: {label}"));
            if rng.random_bool(shares[usize::from(is_feature_seed)]) {
                step(&mut plan, &mut rng);
            }
        }
        plan.faults.sort_by_key(|interval| interval.at);
        plan.limit_majority_clock_jumps();
        plan
    }

    /// Adds a fault for the part of its time that lies within the fault phase so far.
    fn schedule(&mut self, at_ms: u64, duration_ms: u64, fault: impl Into<Fault>) {
        if let left @ 1.. = self.duration.0.saturating_sub(at_ms) {
            self.faults.push(Interval {
                at: Millis(at_ms),
                duration: Millis(duration_ms.min(left)),
                fault: fault.into(),
            });
        }
    }

    /// The initial servers other than `server`.
    fn peers_of(&self, server: &str) -> Vec<String> {
        self.servers.iter().filter(|name| *name != server).cloned().collect()
    }
}

fn workload(plan: &mut Plan, rng: &mut SeededRng) {
    plan.features = subset(rng, JOINT_FEATURES, &[0.25, 0.5, 0.5, 0.75, 0.9]);
    plan.protocols = subset(rng, Protocol::VARIANTS, &[0.1, 0.3, 0.6]);
    plan.protocols.insert(pick(rng, Protocol::VARIANTS));
    // The library has the most operations, and is the only client that is itself under test.
    plan.protocols.extend(rng.random_bool(0.2).then_some(Protocol::Library));
    plan.clients = pick(rng, &[1, 1, 2, 2, 3, 4]);
    plan.operations = plan.clients * rng.random_range(40..=70);
    plan.payload = rng.random_range(0..=64)..=pick(rng, &[64, 400, 400, 400, 2000, 4000, 20_000]);
}

/// Includes each variant with the same probability, which is one of `densities`.
fn subset<T: Copy + Ord>(rng: &mut SeededRng, variants: &[T], densities: &[f64]) -> BTreeSet<T> {
    let density = pick(rng, densities);
    variants.iter().copied().filter(|_| rng.random_bool(density)).collect()
}

fn pick<T: Clone>(rng: &mut SeededRng, choices: &[T]) -> T {
    choices[rng.random_range(0..choices.len())].clone()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn three_thousand_seeds_plan_every_pair_several_times() {
        let mut pairs: BTreeMap<(String, String), u32> = BTreeMap::new();
        for plan in (0..3000).map(Plan::from_seed) {
            assert!(plan.warnings().is_empty(), "{:?}", plan.warnings());
            assert!(plan.disk_losses() <= plan.max_disk_losses(), "{plan}");
            assert_eq!(plan.to_string().parse().as_ref(), Ok(&plan));
            // Only the plans with an object store have its faults.
            let faults = plan.faults.iter().filter(|it| !matches!(it.fault, Fault::Store(_)));
            let mut names: BTreeSet<String> = faults.map(|it| it.fault.kind().to_owned()).collect();
            names.extend(
                plan.features.iter().map(Feature::to_string).chain(plan.protocols.iter().map(Protocol::to_string)),
            );
            for pair in names.iter().flat_map(|one| names.iter().map(move |other| (one.clone(), other.clone()))) {
                *pairs.entry(pair).or_default() += 1;
            }
        }
        let kinds: BTreeSet<_> = faults::FAULT_GENERATORS.iter().map(|(kind, _)| kind).collect();
        // Only a situation draws `old-release`.
        assert_eq!(pairs.len(), (kinds.len() + 1 + Feature::VARIANTS.len() + Protocol::VARIANTS.len()).pow(2));
        pairs.retain(|_, plans| !(4..2400).contains(plans));
        assert!(pairs.is_empty(), "these are too rare or too common: {pairs:?}");
    }
}
