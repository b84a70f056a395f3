//! The `run` subcommand.

use std::io::{self, Write};
use std::path::{Path, PathBuf};

use clap::Args;
use restante_sim::plan::Plan;
use restante_sim::run::run;
use restante_sim::search::parallel::cpu_time;

use super::{CommandError, SelectedScenario, now, trace_output};

/// Generate a plan from a seed and run it.
#[derive(Debug, Args)]
pub(super) struct Run {
    /// The seed to generate the plan from.
    #[arg(long)]
    seed: u64,
    /// Write every event to this file, one per line.
    #[arg(long)]
    trace: Option<PathBuf>,
    /// Print the plan instead of running it.
    #[arg(long)]
    plan: bool,
}

impl Run {
    pub(super) fn execute(self, selected: &SelectedScenario) -> Result<u8, CommandError> {
        let plan = selected.scenario.plan_for_seed(self.seed);
        if self.plan {
            write!(io::stdout().lock(), "{plan}")?;
            return Ok(0);
        }
        run_one(selected, &plan, self.trace.as_deref())
    }
}

/// Runs a plan, prints its statistics and verdict, and returns the exit code.
pub(super) fn run_one(selected: &SelectedScenario, plan: &Plan, trace: Option<&Path>) -> Result<u8, CommandError> {
    let lines = trace_output(trace)?;
    let (start, cpu) = (now(), cpu_time());
    let outcome = run(plan, &*selected.scenario, lines);
    let (wall, cpu) = (start.elapsed().as_secs_f64(), cpu_time().saturating_sub(cpu).as_secs_f64());
    let mut out = io::stdout().lock();
    writeln!(out, "trace {:016x}", outcome.hash)?;
    writeln!(out, "events {}", outcome.events)?;
    writeln!(out, "simulated {:.3} s", outcome.simulated.as_secs_f64())?;
    let speed = outcome.simulated.as_secs_f64() / cpu.max(f64::MIN_POSITIVE);
    writeln!(out, "wall {wall:.3} s")?;
    writeln!(out, "cpu {cpu:.3} s: {speed:.0} simulated seconds per second")?;
    for (kind, count) in &outcome.faults {
        writeln!(out, "fault {kind} {count}")?;
    }
    if outcome.operations_outside_blocking > 0 {
        writeln!(out, "disk operations outside of blocking {}", outcome.operations_outside_blocking)?;
    }
    writeln!(out, "{}", outcome.verdict)?;
    Ok(outcome.verdict.exit_code())
}
