//! Runs the fixed seeds and the saved plans. All must pass, and together they must hit every coverage probe.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use restante_sim::cluster::Cluster;
use restante_sim::plan::Plan;
use restante_sim::search::check::Checks;
use restante_sim::search::parallel::{all_cores, map_ordered};
use restante_sim::search::stats::RunSummary;
use restante_sim::trace::coverage::PROBES;
use restante_sim::transport::http_options;

/// The seeds `0..MIN_SEEDS` always run.
const MIN_SEEDS: u32 = 32;
/// Further seeds run, up to this one, until nothing is missing.
const MAX_SEEDS: u32 = 200;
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
    const STEP: u32 = 4;
    let checks = Checks::new(&Cluster);
    let mut coverage = checks.seeds(0, MIN_SEEDS).coverage;
    let mut seeds = MIN_SEEDS;
    loop {
        let report = coverage.report(&http_options());
        let missing = [coverage.probes.missed(), report.aspects.missing()].concat();
        if missing.is_empty() {
            return println!("{seeds} seeds:\n{report}");
        }
        assert!(seeds < MAX_SEEDS, "{seeds} seeds never reached {missing:?}");
        coverage.merge(&checks.seeds(seeds.into(), STEP).coverage);
        seeds += STEP;
    }
}

struct SavedPlan {
    path: PathBuf,
    plan: Plan,
    /// The probes on its `# Reaches:` lines.
    reaches: Vec<String>,
}

#[expect(clippy::disallowed_methods, reason = "plan files are read from the real file system")]
fn plans_in(directory: &str) -> Vec<SavedPlan> {
    let entries = Path::new(env!("CARGO_MANIFEST_DIR")).join(directory).read_dir().expect("the plans' directory");
    let paths: BTreeSet<PathBuf> = entries.map(|entry| entry.expect("an entry").path()).collect();
    let read = |path: PathBuf| {
        let text = std::fs::read_to_string(&path).expect("a plan");
        let plan = text.parse().unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        let reaches = text.lines().filter_map(|line| line.strip_prefix("# Reaches: ")).map(str::to_owned).collect();
        SavedPlan { path, plan, reaches }
    };
    paths.into_iter().map(read).collect()
}

/// Runs the plan with its own seed, and with further ones only until it has hit its probes.
fn check(SavedPlan { path, plan, reaches }: &SavedPlan) -> Result<(), String> {
    let mut missed = reaches.clone();
    for seed in plan.seed..plan.seed + MAX_SEEDS_PER_PLAN {
        let RunSummary { failure, coverage, .. } = RunSummary::measure(&Plan { seed, ..plan.clone() }, &Cluster);
        if let Some(failure) = failure {
            return Err(format!("{} with seed {seed}: {}", path.display(), failure.explanation));
        }
        missed.retain(|probe| coverage.probes.hits(probe) == 0);
        if missed.is_empty() {
            return Ok(());
        }
    }
    Err(format!("{} never hit {missed:?}", path.display()))
}

fn check_plans_in(directory: &str) {
    let results = map_ordered(plans_in(directory).into_iter(), all_cores(), check);
    assert!(!results.is_empty());
    let problems: Vec<String> = results.into_iter().filter_map(Result::err).collect();
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}

#[test]
fn regression_plans_pass() {
    check_plans_in("regressions");
}

#[test]
fn coverage_plans_hit_their_probes() {
    check_plans_in("coverage");
}

/// A plan that shows neither may have stopped reaching its fault without anyone noticing.
#[test]
#[expect(clippy::disallowed_methods, reason = "patches are read from the real file system")]
fn every_regression_plan_has_a_probe_or_an_injected_bug() {
    let files = Path::new(env!("CARGO_MANIFEST_DIR")).join("injected-bugs").read_dir().expect("the patches");
    let patches: String = files.flatten().flat_map(|file| std::fs::read_to_string(file.path())).collect();
    let named = Vec::from_iter(patches.lines().filter_map(|line| line.strip_prefix("Plan: sim/")));
    for SavedPlan { path, reaches, .. } in plans_in("regressions") {
        let has_bug = named.iter().any(|plan| path.ends_with(plan));
        assert!(has_bug || !reaches.is_empty(), "{} needs a `# Reaches:` line or an injected bug", path.display());
    }
}

#[test]
fn every_rare_probe_has_a_plan() {
    let plans = ["coverage", "regressions"].into_iter().flat_map(plans_in);
    let mut named: BTreeSet<String> = plans.flat_map(|saved| saved.reaches).collect();
    named.extend(UNREACHABLE_PROBES.iter().map(|(probe, _)| (*probe).to_owned()));
    for probe in PROBES.iter() {
        let is_named = named.remove(probe.name);
        assert!(is_named || probe.required, "{} needs a plan or an entry in UNREACHABLE_PROBES", probe.name);
    }
    assert!(named.is_empty(), "these are not probes: {named:?}");
}
