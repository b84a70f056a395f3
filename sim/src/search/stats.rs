//! What a search keeps of each run, and its totals.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use crate::coverage::Executed;
use crate::plan::Plan;
use crate::run::run;
use crate::scenario::Scenario;
use crate::search::failure::Failure;
use crate::search::failure_kind::symptom;
use crate::trace::TraceOutput;

/// Number of seeds that are listed for each symptom.
const SEEDS_LISTED: usize = 8;

/// The result of a run, without its history.
#[derive(Debug, Clone)]
pub struct RunSummary {
    /// How it failed, unless it passed.
    pub failure: Option<Failure>,
    /// The plan's seed, if the run passed although a wait was overdue.
    pub slow: Option<u64>,
    /// Simulated duration of the run.
    pub simulated: Duration,
    /// CPU time used.
    pub cpu: Duration,
    /// What it executed.
    pub coverage: Executed,
}

impl RunSummary {
    /// Runs `plan` and measures its CPU time on this thread.
    pub fn measure(plan: &Plan, scenario: &dyn Scenario) -> Self {
        let before = cpu_time();
        let outcome = run(plan, scenario, TraceOutput::Discard);
        let failure = Failure::of(plan, &outcome);
        let slow = (failure.is_none() && !outcome.slow.is_empty()).then_some(plan.seed);
        let simulated = outcome.simulated;
        let coverage = Executed::new(plan, &outcome.history, outcome.coverage);
        drop(outcome.history);
        Self { failure, slow, simulated, cpu: cpu_time().saturating_sub(before), coverage }
    }
}

/// The CPU time used by this thread, which includes all the work of its runs.
pub fn cpu_time() -> Duration {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    Duration::try_from(time).unwrap_or_default()
}

/// Totals over many runs.
#[derive(Debug, Clone, Default)]
pub struct SearchStats {
    /// Number of runs.
    pub runs: u64,
    /// Total simulated time.
    pub simulated: Duration,
    /// Total CPU time.
    pub cpu: Duration,
    /// What the runs executed.
    pub coverage: Executed,
    /// The seeds that passed although a wait was overdue.
    pub slow: Vec<u64>,
    /// The failing seeds, by their [`symptom`].
    pub failed: BTreeMap<String, Vec<u64>>,
}

impl SearchStats {
    /// Adds a run to the totals.
    pub fn add(&mut self, summary: &RunSummary) {
        self.runs += 1;
        self.simulated += summary.simulated;
        self.cpu += summary.cpu;
        self.slow.extend(summary.slow);
        self.coverage.merge(&summary.coverage);
        if let Some(failure) = &summary.failure {
            self.failed.entry(symptom(&failure.verdict).unwrap_or_default()).or_default().push(failure.plan.seed);
        }
    }
}

impl fmt::Display for SearchStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cpu = self.cpu.as_secs_f64().max(f64::MIN_POSITIVE);
        let simulated = self.simulated.as_secs_f64();
        let speed = self.runs as f64 / cpu;
        writeln!(f, "simulated {simulated:.0} s in {cpu:.1} s of CPU time: {speed:.2} seeds per CPU second")?;
        let slow = (!self.slow.is_empty()).then_some(("passed, but slow", &self.slow));
        for (symptom, seeds) in slow.into_iter().chain(self.failed.iter().map(|(symptom, seeds)| (&**symptom, seeds))) {
            let first: Vec<String> = seeds.iter().take(SEEDS_LISTED).map(u64::to_string).collect();
            let more = if seeds.len() > first.len() { " …" } else { "" };
            writeln!(f, "{:>6} × {symptom} (seeds {}{more})", seeds.len(), first.join(" "))?;
        }
        Ok(())
    }
}
