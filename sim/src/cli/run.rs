//! The `run` subcommand.

use std::io::{self, Write};
use std::path::PathBuf;

use anyhow::Result;
use clap::Args;
use restante_sim::cluster::Cluster;
use restante_sim::explanation::Explanation;
use restante_sim::plan::Plan;
use restante_sim::run::run;
use restante_sim::search::failure_kind::symptom;
use restante_sim::search::stats::cpu_time;
use restante_sim::verdict::{Verdict, counted};

use super::{Generator, Overrides, now, trace_output, write_file};

/// Generate a plan from a seed and run it.
#[derive(Debug, Args)]
pub(super) struct Run {
    /// The seed to generate the plan from.
    #[arg(long)]
    seed: u64,
    #[command(flatten)]
    generator: Generator,
    #[command(flatten)]
    overrides: Overrides,
    #[command(flatten)]
    outputs: Outputs,
    /// Print the plan instead of running it.
    #[arg(long)]
    plan: bool,
}

/// The files that a run writes.
#[derive(Debug, Args)]
pub(super) struct Outputs {
    /// Write every event to this file, one per line.
    #[arg(long, value_name = "FILE")]
    trace: Option<PathBuf>,
    /// Write the clients' calls, the committed commands, the model's events and the faults to this file.
    #[arg(long, value_name = "FILE")]
    history: Option<PathBuf>,
}

impl Run {
    pub(super) fn execute(self) -> Result<u8> {
        let plan = self.overrides.apply(&self.generator.plan(self.seed))?;
        if self.plan {
            write!(io::stdout().lock(), "{plan}")?;
            return Ok(0);
        }
        run_one(&plan, &self.outputs)
    }
}

/// Runs a plan, prints its explanation and statistics, and returns the exit code.
pub(super) fn run_one(plan: &Plan, outputs: &Outputs) -> Result<u8> {
    let lines = trace_output(outputs.trace.as_deref())?;
    let start = now();
    let cpu = cpu_time();
    let outcome = run(plan, &Cluster, lines);
    let wall = start.elapsed().as_secs_f64();
    let cpu = cpu_time().saturating_sub(cpu).as_secs_f64();
    let explanation = Explanation::new(&outcome);
    if let Some(path) = &outputs.history {
        write_file(path, &explanation.transcript.to_string())?;
    }
    let mut out = io::stdout().lock();
    writeln!(out, "{explanation}")?;
    if let (Some(first), Verdict::Passed) = (outcome.slow.first(), &outcome.verdict) {
        writeln!(out, "{} overdue, but none for ever. The first: {}", counted(outcome.slow.len(), "wait"), first.text)?;
    }
    let budgets = if plan.has_budgets() { "with" } else { "without" };
    writeln!(out, "liveness bound {:.3} s, {budgets} latency budgets", plan.liveness_bound().as_secs_f64())?;
    writeln!(out, "trace {:016x}", outcome.hash)?;
    writeln!(out, "events {}", outcome.events)?;
    writeln!(out, "simulated {:.3} s", outcome.simulated.as_secs_f64())?;
    let speed = outcome.simulated.as_secs_f64() / cpu.max(f64::MIN_POSITIVE);
    writeln!(out, "wall {wall:.3} s")?;
    writeln!(out, "cpu {cpu:.3} s: {speed:.0} simulated seconds per second")?;
    if outcome.operations_outside_blocking > 0 {
        writeln!(out, "disk operations outside of blocking {}", outcome.operations_outside_blocking)?;
    }
    writeln!(out, "{}", symptom(&outcome.verdict).as_deref().unwrap_or("passed"))?;
    Ok(outcome.verdict.exit_code())
}
