//! Generates shell completions and man pages from the clap definition.

use std::path::PathBuf;

use clap::{Args, Command};
use clap_complete::Shell;

use crate::common::failure::{Exit, Failure};
use crate::common::files;
use crate::common::output;

/// Print a shell completion script.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  restante completions bash > ~/.local/share/bash-completion/completions/restante
  restante completions zsh > \"${fpath[1]}/_restante\"
  restante completions fish > ~/.config/fish/completions/restante.fish")]
pub struct Completions {
    /// Shell to generate completions for
    shell: Shell,
}

/// Generate a man page for each command.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Example:
  restante man ~/.local/share/man/man1 && man restante-serve")]
pub struct Man {
    /// Output directory; created if missing
    directory: PathBuf,
}

impl Completions {
    pub fn run(&self, mut command: Command) -> Result<(), Failure> {
        let mut script = Vec::new();
        clap_complete::generate(self.shell, &mut command, "restante", &mut script);
        output::print(&String::from_utf8_lossy(&script))
    }
}

impl Man {
    pub fn run(&self, command: Command) -> Result<(), Failure> {
        files::create(&self.directory)?;
        clap_mangen::generate_to(command, &self.directory).map_err(|error| {
            Failure::new(Exit::Failed, format!("cannot write to {}: {error}", self.directory.display()))
        })
    }
}
