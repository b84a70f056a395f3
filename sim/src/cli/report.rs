//! The `report` subcommand.

use std::path::PathBuf;

use anyhow::{Context as _, Result};
use clap::Args;
use restante_sim::cluster::Cluster;
use restante_sim::recording::record;
use restante_sim::report;
use restante_sim::timeline::Timeline;

use super::{read_plan, write_file};

/// Render a run as a self-contained HTML page, with a lane per host, messages as arrows and violations highlighted.
///
/// Exits with 0 even if the run fails.
#[derive(Debug, Args)]
pub(super) struct Report {
    /// Path of the plan file.
    plan: PathBuf,
    /// Path of the HTML file to write.
    #[arg(short, long, default_value = "report.html")]
    output: PathBuf,
}

impl Report {
    pub(super) fn execute(self) -> Result<u8> {
        let plan = read_plan(&self.plan)?;
        let (outcome, record) = record(&plan, &Cluster);
        let timeline = Timeline::new(&plan, &outcome, &record);
        let command = format!("restante-sim replay {}", self.plan.display());
        let page = report::page(&plan, &outcome, &record, &timeline, &command).context("cannot render the report")?;
        write_file(&self.output, &page)?;
        println!("{}\n{}", outcome.verdict, self.output.display());
        Ok(0)
    }
}
