//! A proptest strategy for plans, which shrinks with [`crate::search::shrink`].
//!
//! The test decides whether a smaller plan fails in the same way, since only it sees the verdict; see
//! [`crate::search::check`].

use proptest::strategy::{NewTree, Strategy, ValueTree};
use proptest::test_runner::TestRunner;
use rand::{Rng, RngExt};

use crate::plan::{Fault, Plan};
use crate::rng::seeded_rng;
use crate::search::shrink::Shrinker;

/// Settings that can be copied between plans. Others depend on each other, such as the election timeout and the
/// latency.
const INDEPENDENT_SETTINGS: [&str; 8] = [
    "features",
    "protocols",
    "payload-cache",
    "segment-bytes",
    "cache-bytes",
    "retain-entries",
    "blocking-delay",
    "sync-time",
];

/// Generates plans from random seeds. About half are a crossover of two plans.
#[derive(Debug, Clone, Copy)]
pub struct Plans {
    /// Generates the plan for a seed.
    pub generate: fn(u64) -> Plan,
}

impl Default for Plans {
    fn default() -> Self {
        Self { generate: Plan::from_seed }
    }
}

impl Strategy for Plans {
    type Tree = PlanTree;
    type Value = Plan;

    fn new_tree(&self, runner: &mut TestRunner) -> NewTree<Self> {
        let seed = runner.rng().next_u64();
        let other = runner.rng().next_u64();
        // The lowest bit of the second seed decides whether to cross over.
        let plan = (self.generate)(seed);
        let plan = if other & 1 == 0 { plan } else { crossover(&plan, &(self.generate)(other)) };
        Ok(PlanTree { current: plan.clone(), shrinker: Shrinker::new(plan, Vec::new()), proposed: false })
    }
}

/// Returns `base` with some settings and faults of `other`. Only host, network and clock faults are copied, because any
/// plan tolerates any number of them.
fn crossover(base: &Plan, other: &Plan) -> Plan {
    let mut rng = seeded_rng(base.seed, "plan: crossing");
    let theirs = other.to_string();
    let mut text = String::new();
    for line in base.to_string().lines() {
        let word = line.split(' ').next().unwrap_or_default();
        let same_keyword = |line: &&str| line.split(' ').next() == Some(word);
        let line = match theirs.lines().find(same_keyword) {
            Some(theirs) if INDEPENDENT_SETTINGS.contains(&word) && rng.random_bool(0.5) => theirs,
            _ => line,
        };
        text.push_str(line);
        text.push('\n');
    }
    // Every line comes from a valid plan, so parsing should not fail.
    let mut plan = text.parse().unwrap_or_else(|_| base.clone());
    for interval in &other.faults {
        let is_safe = matches!(interval.fault, Fault::Host(_) | Fault::Network(_) | Fault::Clock(_));
        if is_safe && interval.at < plan.duration && rng.random_bool(0.5) {
            plan.faults.push(interval.clone());
        }
    }
    plan.faults.sort_by_key(|interval| interval.at);
    plan.limit_majority_clock_jumps();
    plan
}

/// A generated plan and its shrinking state.
#[derive(Debug, Clone)]
pub struct PlanTree {
    shrinker: Shrinker,
    current: Plan,
    /// Whether `current` is a candidate whose result is not known yet.
    proposed: bool,
}

impl PlanTree {
    /// Moves to the next candidate, or back to the smallest failing plan if none is left.
    fn advance(&mut self) -> bool {
        self.proposed = match self.shrinker.propose() {
            Some(plan) => {
                self.current = plan.clone();
                true
            }
            None => {
                self.current = self.shrinker.best().clone();
                false
            }
        };
        self.proposed
    }
}

impl ValueTree for PlanTree {
    type Value = Plan;

    fn current(&self) -> Plan {
        self.current.clone()
    }

    /// Called when the current plan failed.
    fn simplify(&mut self) -> bool {
        if self.proposed {
            self.shrinker.still_fails();
        }
        self.advance()
    }

    /// Called when the current plan passed.
    fn complicate(&mut self) -> bool {
        self.proposed && self.advance()
    }
}

#[cfg(test)]
mod tests {
    use proptest::test_runner::{Config, TestError, TestRng};

    use super::*;

    #[test]
    fn crossover_keeps_servers_and_disk_faults() {
        let mut runner = TestRunner::deterministic();
        let mut crossed = 0;
        for _ in 0..200 {
            let plan = Plans::default().new_tree(&mut runner).unwrap().current();
            let generated = Plan::from_seed(plan.seed);
            crossed += u32::from(plan != generated);
            let disks = |plan: &Plan| plan.faults.iter().filter(|i| matches!(i.fault, Fault::Disk(_))).count();
            assert_eq!((disks(&plan), &plan.servers), (disks(&generated), &generated.servers));
            assert_eq!(plan.to_string().parse::<Plan>(), Ok(plan));
        }
        assert!((50..150).contains(&crossed), "{crossed}");
    }

    #[test]
    fn proptest_shrinks_to_a_minimal_plan() {
        let config = Config { failure_persistence: None, max_shrink_iters: u32::MAX - 1, ..Config::default() };
        let rng = TestRng::deterministic_rng(config.rng_algorithm);
        let mut runner = TestRunner::new_with_rng(config, rng);
        let fails = |plan: &Plan| {
            plan.operations > 30 && !plan.skip.contains(&7) && plan.faults.iter().any(|i| i.fault.kind() == "pause")
        };
        let result = runner.run(&Plans::default(), |plan| {
            proptest::prop_assert!(!fails(&plan), "{plan}");
            Ok(())
        });
        let Err(TestError::Fail(_, plan)) = result else { panic!("{result:?}") };
        assert!(fails(&plan));
        assert_eq!((plan.faults.len(), plan.operations, plan.skip.len()), (1, 31, 30), "{plan}");
        assert_eq!((plan.features.len(), plan.protocols.len()), (0, 1), "{plan}");
    }
}
