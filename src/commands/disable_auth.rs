//! `restante auth disable`: lets a server start from a secured data directory without authentication.

use std::io;
use std::path::PathBuf;

use clap::Args;
use restante_runtime::RealDisk;
use restante_storage::{is_secured, set_secured};

use crate::commands::serve::location::DEFAULT_DATA;
use crate::common::failure::{Exit, Failure};
use crate::common::output;

/// Allow a server to start without --auth from a data directory that requires it.
///
/// A data directory requires authentication once a server has used it with --auth, or if it was restored from a backup of
/// such a server. Run this for each server, with write access to its data directory, and then restart the server without
/// --auth. Anyone who can reach it then has full access to all namespaces. Users, roles and tokens are kept.
///
/// A running server is not affected. If you have only lost the admin token, use `restante auth recover`.
#[derive(Debug, Args)]
pub struct DisableAuth {
    /// The server's data directory
    #[arg(long, value_name = "DIR", env = "RESTANTE_DATA", default_value = DEFAULT_DATA)]
    data: PathBuf,
}

impl DisableAuth {
    pub fn run(&self) -> Result<(), Failure> {
        let failed = |error: io::Error| {
            Failure::new(Exit::Failed, error.to_string())
                .hint("Run this on the server's machine, as its user and with its --data or --config.")
        };
        let data = self.data.display();
        if !RealDisk::read_only(&self.data).and_then(|disk| is_secured(&disk)).map_err(failed)? {
            return output::print(&format!("{data} does not require authentication; nothing was changed\n"));
        }
        RealDisk::new(&self.data).and_then(|disk| set_secured(&disk, false)).map_err(failed)?;
        output::print(&format!("{data} no longer requires authentication, until a server starts from it with --auth\n"))
    }
}
