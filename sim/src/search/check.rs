//! Test helpers that run many plans, then shrink, save and report the first one that fails.
//!
//! ```no_run
//! use restante_sim::{search::check::{Checks, seed_from_env}, cluster::Cluster};
//!
//! Checks::new(&Cluster).seeds(seed_from_env(7), 100);
//! ```

use std::ops::ControlFlow;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use proptest::test_runner::{Config, RngAlgorithm, TestCaseError, TestError, TestRng, TestRunner};
use xxhash_rust::xxh3::xxh3_64;

use crate::plan::Plan;
use crate::run::run;
use crate::scenario::Scenario;
use crate::search::failure::Failure;
use crate::search::failure_kind::FailureKind;
use crate::search::parallel::{all_cores, run_ordered};
use crate::search::shrink::size;
use crate::search::stats::{RunSummary, SearchStats};
use crate::search::strategy::Plans;
use crate::trace::TraceOutput;

/// Default time limit for shrinking a failing plan.
const SHRINK_TIMEOUT: Duration = Duration::from_secs(120);

/// Returns and prints the seed in `RESTANTE_SIM_SEED`, or `default` if it is unset. A value that is not a number is
/// hashed.
pub fn seed_from_env(default: u64) -> u64 {
    let text = std::env::var("RESTANTE_SIM_SEED").ok().filter(|text| !text.is_empty());
    let seed = text.map_or(default, |text| text.parse().unwrap_or_else(|_| xxh3_64(text.as_bytes())));
    println!("RESTANTE_SIM_SEED={seed}");
    seed
}

/// Returns the run count in `RESTANTE_SIM_RUNS`, or `default` if it is unset.
pub fn runs_from_env(default: u32) -> u32 {
    std::env::var("RESTANTE_SIM_RUNS").ok().and_then(|text| text.parse().ok()).unwrap_or(default)
}

/// Settings for running a batch of plans in a test.
#[derive(Clone)]
pub struct Checks<'a> {
    scenario: &'a (dyn Scenario + Sync),
    /// Directory in which failing plans are saved.
    pub save_dir: PathBuf,
    /// Number of plans to run in parallel.
    pub jobs: usize,
    /// Time limit for shrinking a failing plan.
    pub shrink_timeout: Duration,
}

impl std::fmt::Debug for Checks<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Checks").field("save", &self.save_dir).finish_non_exhaustive()
    }
}

impl<'a> Checks<'a> {
    /// Uses all cores and saves failing plans in the workspace's `target/simulation`.
    pub fn new(scenario: &'a (dyn Scenario + Sync)) -> Self {
        let save = PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"), "/../target/simulation"));
        Self { scenario, save_dir: save, jobs: all_cores(), shrink_timeout: SHRINK_TIMEOUT }
    }

    /// Runs `runs` consecutive seeds, starting at `first`.
    ///
    /// # Panics
    /// If a seed fails. The message has the explanation, the shrunk plan, its path and the replay command.
    pub fn seeds(&self, first: u64, runs: u32) -> SearchStats {
        match self.try_seeds(first, runs) {
            Ok(stats) => stats,
            Err(failure) => self.fail(&failure),
        }
    }

    /// Runs `runs` plans under proptest, generated from `seed`.
    ///
    /// # Panics
    /// Like [`Checks::seeds`].
    pub fn random_plans(&self, plans: Plans, seed: u64, runs: u32) {
        if let Err(failure) = self.try_random_plans(plans, seed, runs) {
            self.fail(&failure);
        }
    }

    /// Like [`Checks::seeds`], but returns the failure.
    ///
    /// # Errors
    /// The shrunk failure of the first seed that fails.
    pub fn try_seeds(&self, first: u64, runs: u32) -> Result<SearchStats, Box<Failure>> {
        let mut stats = SearchStats::default();
        let mut failed = None;
        let run_plan = |plan: &Plan| RunSummary::measure(plan, self.scenario);
        let plans = (0..u64::from(runs)).map(|n| self.scenario.plan_for_seed(first.wrapping_add(n)));
        run_ordered(plans, self.jobs, run_plan, |_, summary| {
            stats.add(&summary);
            failed = summary.failure;
            if failed.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        let Some(failure) = failed else { return Ok(stats) };
        let start = now();
        let check_deadline = |_: &_| {
            if start.elapsed() < self.shrink_timeout { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        };
        Err(Box::new(failure.shrink(self.scenario, self.jobs, check_deadline).unwrap_or(failure)))
    }

    /// Like [`Checks::random_plans`], but returns the failure.
    ///
    /// # Errors
    /// The first failure, shrunk by proptest.
    ///
    /// # Panics
    /// If proptest aborts.
    pub fn try_random_plans(&self, plans: Plans, seed: u64, runs: u32) -> Result<(), Box<Failure>> {
        let config = Config {
            cases: runs,
            failure_persistence: None,
            // proptest reads `u32::MAX` as four times `cases`. Only the time limit should end shrinking.
            max_shrink_iters: u32::MAX - 1,
            max_shrink_time: u32::try_from(self.shrink_timeout.as_millis()).unwrap_or(u32::MAX),
            ..Config::default()
        };
        let seed: Vec<u8> = seed.to_le_bytes().repeat(4);
        let mut runner = TestRunner::new_with_rng(config, TestRng::from_seed(RngAlgorithm::ChaCha, &seed));
        // The kind of the first failure and the size of its plan. While shrinking, a different failure counts as a
        // pass.
        let first: Mutex<Option<(FailureKind, String)>> = Mutex::new(None);
        let result = runner.run(&plans, |plan| {
            let verdict = run(&plan, self.scenario, TraceOutput::Discard).verdict;
            let Some(kind) = FailureKind::of(&verdict) else { return Ok(()) };
            let mut first = first.lock();
            let (expected, _) = first.get_or_insert_with(|| (kind, size(&plan)));
            if expected.matches(&verdict) { Err(TestCaseError::fail(expected.to_string())) } else { Ok(()) }
        });
        let plan = match result {
            Ok(()) => return Ok(()),
            Err(TestError::Fail(_, plan)) => plan,
            Err(TestError::Abort(reason)) => panic!("proptest aborted: {reason}"),
        };
        let failure = Failure::of(&plan, &run(&plan, self.scenario, TraceOutput::Discard));
        let (Some((kind, original_size)), Some(failure)) = (first.into_inner(), failure) else {
            panic!("the simulation is not deterministic: this plan failed, then passed on a rerun\n{plan}")
        };
        let shrunk = format!("Shrunk by proptest from {original_size} to {}.", size(&plan));
        Err(Box::new(Failure { kind, shrink_summary: Some(shrunk), ..failure }))
    }

    fn fail(&self, failure: &Failure) -> ! {
        match failure.save(&self.save_dir) {
            Ok(saved) => panic!("{saved}"),
            Err(error) => panic!(
                "{}\ncannot save the plan: {error}",
                failure.text("save this text as FILE, then run `restante-sim replay FILE`")
            ),
        }
    }
}

#[expect(clippy::disallowed_methods, reason = "the shrink timeout is in real time")]
fn now() -> Instant {
    Instant::now()
}
