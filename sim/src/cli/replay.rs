//! The `replay` subcommand.

use std::path::PathBuf;

use clap::Args;

use super::run::run_one;
use super::{CommandError, SelectedScenario, read_plan};

/// Run a plan from a file.
#[derive(Debug, Args)]
pub(super) struct Replay {
    /// Path of the plan file.
    plan: PathBuf,
    /// Write every event to this file, one per line.
    #[arg(long)]
    trace: Option<PathBuf>,
}

impl Replay {
    pub(super) fn execute(self, selected: &SelectedScenario) -> Result<u8, CommandError> {
        run_one(selected, &read_plan(&self.plan)?, self.trace.as_deref())
    }
}
