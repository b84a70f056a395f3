//! Finds out whether an overdue wait ever ends.
//!
//! A run is deterministic, so it can be repeated up to the moment at which a wait became overdue. From there the faults neither
//! start nor end, and the clients start no operation. Nothing but the cluster's own recovery can then end the wait.

use super::{Outcome, Runner, Verdict, run_once};
use crate::guarantee::Violation;
use crate::plan::Plan;
use crate::scenario::Scenario;
use crate::trace::TraceOutput;

/// Freezes `plan` at the times of its `overdue` waits, and returns the first run that fails. Those within one bound share a run.
pub(super) fn find_failure(plan: &Plan, scenario: &dyn Scenario, overdue: &[Violation]) -> Option<Outcome> {
    let mut times = Vec::from_iter(overdue.iter().filter_map(|wait| wait.at));
    times.dedup_by(|later, earlier| *later < *earlier + plan.liveness_bound());
    times.into_iter().find_map(|at| {
        let mut frozen = plan.clone();
        frozen.mix.freeze_ms = at.as_millis() as u64;
        Some(run_once(&frozen, scenario, TraceOutput::Discard)).filter(|outcome| outcome.verdict != Verdict::Passed)
    })
}

impl Runner<'_> {
    /// Freezes the faults and the workload, and steps until the waits that had begun by then have ended.
    pub(super) fn run_frozen(&mut self) -> Result<(), Verdict> {
        self.stages.freeze();
        let frozen_at = self.sim.elapsed();
        let bound = self.plan.liveness_bound();
        loop {
            let until = self.sim.elapsed() + bound;
            while self.sim.elapsed() < until {
                self.force_overdue_power_cuts(self.sim.elapsed());
                self.step()?;
            }
            let mut overdue = self.oracle.long_waits(&self.history(false)).overdue.into_iter();
            let Some(open) = overdue.find(|it| it.is_open && it.violation.at <= Some(frozen_at + bound)) else {
                return Ok(());
            };
            if until >= frozen_at + self.plan.frozen_time() {
                let freeze_ms = self.plan.mix.freeze_ms;
                let text = format!(
                    "{}. It never ends in the frozen run, which `--set 'freeze-ms {freeze_ms}'` repeats",
                    open.violation.text
                );
                return Err(Verdict::Liveness(Violation { text, ..open.violation }));
            }
        }
    }
}
