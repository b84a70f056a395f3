//! The `replay` subcommand.

use std::path::PathBuf;

use anyhow::Result;
use clap::Args;

use super::run::{Outputs, run_one};
use super::{Overrides, read_plan};

/// Run a plan from a file.
#[derive(Debug, Args)]
pub(super) struct Replay {
    /// Path of the plan file.
    plan: PathBuf,
    #[command(flatten)]
    overrides: Overrides,
    #[command(flatten)]
    outputs: Outputs,
}

impl Replay {
    pub(super) fn execute(self) -> Result<u8> {
        run_one(&self.overrides.apply(&read_plan(&self.plan)?)?, &self.outputs)
    }
}
