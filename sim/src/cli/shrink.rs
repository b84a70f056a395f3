//! The `shrink` subcommand.

use std::io::{self, IsTerminal, Write};
use std::ops::ControlFlow;
use std::path::PathBuf;

use anyhow::{Result, bail};
use clap::Args;
use restante_sim::cluster::Cluster;
use restante_sim::run::run;
use restante_sim::search::failure::Failure;
use restante_sim::search::parallel::all_cores;
use restante_sim::search::shrink::{ShrinkProgress, size};
use restante_sim::trace::TraceOutput;

use super::{Interrupt, deadline, now, read_plan};

/// Minimize a failing plan while it keeps failing in the same way.
///
/// On Ctrl-C or after --minutes, the smallest plan so far is saved. The exit code is that of the plan's run.
#[derive(Debug, Args)]
pub(super) struct Shrink {
    /// Path of the plan file.
    plan: PathBuf,
    /// Path for the shrunk plan [default: NAME-shrunk.plan next to the input].
    #[arg(long, short)]
    output: Option<PathBuf>,
    /// Number of candidates to run in parallel [default: one per core].
    #[arg(long, short)]
    jobs: Option<usize>,
    /// Stop after this many minutes.
    #[arg(long)]
    minutes: Option<f64>,
}

impl Shrink {
    pub(super) fn execute(self) -> Result<u8> {
        let original = read_plan(&self.plan)?;
        let interrupt = Interrupt::install();
        let Some(failure) = Failure::of(&original, &run(&original, &Cluster, TraceOutput::Discard)) else {
            bail!("{}: the plan passes, so there is nothing to shrink", self.plan.display());
        };
        eprintln!("{}\n{}", failure.kind, size(&original));
        let start = now();
        let until = deadline(self.minutes);
        let terminal = io::stderr().is_terminal();
        let mut smallest = original;
        let on_progress = |progress: &ShrinkProgress| {
            if progress.plan != smallest {
                smallest = progress.plan.clone();
                eprintln!("{} after {} plans", size(&smallest), progress.tried);
            } else if terminal {
                eprint!("{} plans tried\r", progress.tried);
            }
            let expired = until.is_some_and(|until| now() >= until);
            if expired || interrupt.is_requested() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        };
        let jobs = self.jobs.unwrap_or_else(all_cores);
        let Some(minimized) = failure.shrink(&Cluster, jobs, on_progress) else {
            bail!("the simulation is not deterministic: the shrunk plan failed, then passed on a rerun");
        };
        eprintln!("{} {:.1} s", minimized.shrink_summary.as_deref().unwrap_or_default(), start.elapsed().as_secs_f64());
        let output = self.output.unwrap_or_else(|| {
            let name = self.plan.file_stem().unwrap_or_default().to_string_lossy();
            self.plan.with_file_name(format!("{name}-shrunk.plan"))
        });
        let saved = minimized.save_as(output)?;
        write!(io::stdout().lock(), "{saved}")?;
        Ok(minimized.verdict.exit_code())
    }
}
