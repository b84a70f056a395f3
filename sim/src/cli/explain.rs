//! The `explain` subcommand.

use std::io::{self, BufWriter, Write as _};
use std::path::PathBuf;

use anyhow::{Result, bail};
use clap::Args;
use restante_sim::cluster::Cluster;
use restante_sim::plan::Millis;
use restante_sim::recording::record;
use restante_sim::report::text::{self, Options};
use restante_sim::timeline::Timeline;

use super::read_plan;

/// Print what went wrong in a run, then a timeline of what each server and client saw.
///
/// Routine calls and deliveries are summarized as counts. Events involved in a violation are printed
/// individually and marked with `!`. Exits with 0 even if the run fails.
#[derive(Debug, Args)]
pub(super) struct Explain {
    /// Path of the plan file.
    plan: PathBuf,
    /// Skip events before this time, e.g. `2.5s` or `800ms`.
    #[arg(long)]
    from: Option<Millis>,
    /// Skip events after this time.
    #[arg(long)]
    to: Option<Millis>,
    /// Show only faults and this host's events, without summarizing.
    #[arg(long)]
    host: Option<String>,
    /// Also show the model's events, coverage probes, passed recovery checks and scrubs.
    #[arg(long)]
    details: bool,
    /// Show every event and every network message.
    #[arg(long)]
    all: bool,
}

impl Explain {
    pub(super) fn execute(self) -> Result<u8> {
        if self.from.zip(self.to).is_some_and(|(from, to)| from > to) {
            bail!("`--from` must not be later than `--to`");
        }
        let plan = read_plan(&self.plan)?;
        let (outcome, record) = record(&plan, &Cluster);
        let timeline = Timeline::new(&plan, &outcome, &record);
        let from = self.from.map(Into::into);
        let to = self.to.map(Into::into);
        let options = Options { from, to, host: self.host, details: self.details, all: self.all };
        let mut out = BufWriter::new(io::stdout().lock());
        text::write(&mut out, &plan, &outcome, &record, &timeline, &options)?;
        out.flush()?;
        Ok(0)
    }
}
