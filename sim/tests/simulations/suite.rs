//! Runs the fixed seeds. All must pass, and together they must hit every required coverage probe and draw
//! every option of every operation.

use std::collections::BTreeSet;

use restante_sim::options;
use restante_sim::plan::Plan;
use restante_sim::run::{Verdict, run};
use restante_sim::search::check::Checks;
use restante_sim::search::parallel::{all_cores, map_ordered};
use restante_sim::trace::TraceOutput;
use restante_sim::trace::coverage::{Coverage, PROBES};
use restante_sim::workloads::Cluster;

use crate::cluster::plans_in;

/// The seeds are `0..SEED_COUNT`.
const SEED_COUNT: u32 = 60;
/// A plan is tried with up to this many seeds to hit its probes, because any code change reshuffles every run.
const MAX_SEEDS_PER_PLAN: u64 = 60;

/// Probes that no plan hits, each with the reason.
const UNREACHABLE_PROBES: &[(&str, &str)] = &[
    ("ClusterRestored", "restores are checked outside the run, where probes are not counted"),
    ("AbandonedReplyInboxRemoved", "needs an hour of elapsed time"),
    ("HttpBatchRemainderResent", "needs more inboxes than one entry may reach"),
    ("SnapshotOfUnreadableCheckpoint", "a damaged leader hands over before a follower asks it for a snapshot"),
];

#[test]
fn fixed_seeds_pass_and_hit_every_required_probe() {
    let counters = Checks::new(&Cluster).seeds(0, SEED_COUNT);
    let missing = options::missing(&counters.coverage).join("\n");
    println!("{counters}options never drawn:\n{missing}");
    assert_eq!(counters.coverage.missed(), Vec::<&str>::new(), "probes that {SEED_COUNT} seeds never hit\n{counters}");
    // Every kind of fault that seeds can generate must have started at least once.
    let drawn: BTreeSet<&str> =
        (0..500).flat_map(|seed| Plan::from_seed(seed).faults).map(|interval| interval.fault.kind()).collect();
    let started: BTreeSet<&str> = counters.faults.keys().copied().collect();
    assert_eq!(
        drawn.difference(&started).collect::<Vec<_>>(),
        Vec::<&&str>::new(),
        "faults that never started\n{counters}"
    );
    assert!(missing.is_empty(), "options that no workload drew in {SEED_COUNT} seeds:\n{missing}");
}

#[test]
fn rare_probes_are_hit_by_their_plans() {
    let named = |text: &str| -> Vec<String> {
        text.lines().filter_map(|line| line.strip_prefix("# Reaches: ")).map(str::to_owned).collect()
    };
    let plans: Vec<_> = [plans_in("coverage"), plans_in("regressions")].concat();
    let mut expected: BTreeSet<String> = plans.iter().flat_map(|(_, text, _)| named(text)).collect();
    expected.extend(UNREACHABLE_PROBES.iter().map(|(probe, _)| (*probe).to_owned()));
    let rare = PROBES.iter().filter(|probe| !probe.required).map(|probe| probe.name.to_owned());
    assert_eq!(
        rare.collect::<BTreeSet<_>>(),
        expected,
        "each rare probe needs a plan or an entry in UNREACHABLE_PROBES"
    );
    map_ordered(plans.iter(), all_cores(), |(path, text, plan)| {
        let (mut missed, mut reach) = (named(text), Coverage::default());
        for seed in plan.seed..plan.seed + MAX_SEEDS_PER_PLAN {
            if missed.is_empty() {
                break;
            }
            let outcome = run(&Plan { seed, ..plan.clone() }, &Cluster, TraceOutput::Discard);
            assert_eq!(outcome.verdict, Verdict::Passed, "{} with seed {seed}", path.display());
            reach.merge(&outcome.coverage);
            missed.retain(|probe| reach.hits(probe) == 0);
        }
        assert!(missed.is_empty(), "{} never hit {missed:?}", path.display());
    });
}
