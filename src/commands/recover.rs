//! `restante auth recover`: creates an admin token through a server's disk.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use restante_broker::{ADMIN_TOKEN_FILE, hash_token};
use restante_runtime as runtime;
use restante_runtime::RealDisk;
use restante_storage::{DataDirectory, OpenError};

use crate::commands::serve::location::DEFAULT_DATA;
use crate::common::cluster_directory::new_token;
use crate::common::failure::{Exit, Failure};
use crate::common::{files, output};

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Create a token for the user `admin`, when no admin credential is left.
///
/// Run it on a server's machine, as the server's user or as root. It prints the token and leaves the token's hash
/// in the data directory. The server installs it as soon as it runs with --auth and the cluster has a leader. No restart
/// is needed. Other tokens stay valid, so revoke the lost one afterwards.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  restante auth recover --config /etc/restante/restante.toml
  restante auth recover --data /var/lib/restante")]
pub struct Recover {
    /// The server's data directory
    #[arg(long, value_name = "DIR", env = "RESTANTE_DATA", default_value = DEFAULT_DATA)]
    data: PathBuf,
    /// How long to wait for the server to install the token
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = humantime::parse_duration)]
    wait: Duration,
}

impl Recover {
    pub async fn run(&self) -> Result<(), Failure> {
        let disk = RealDisk::read_only(&self.data).map_err(OpenError::from);
        disk.and_then(|disk| DataDirectory::check(&disk)).map_err(|error| {
            let cause = if let OpenError::Io(error) = error { format!(": {error}") } else { String::new() };
            let text = format!("{} is not the data directory of a cluster's member{cause}", self.data.display());
            Failure::new(Exit::Usage, text)
                .hint("Run this on a server's machine, with that server's --data or --config.")
        })?;
        let token = new_token();
        let path = self.data.join(ADMIN_TOKEN_FILE);
        // The server may run as another user than this command, and the directory may belong to a third.
        files::replace_for_owner_of(&path, &format!("{}\n", hash_token(&token)), &self.data.join("manifest"))?;
        output::print(&format!("{}\n", token.expose()))?;
        let installed = async {
            while path.exists() {
                runtime::sleep(POLL_INTERVAL).await;
            }
        };
        output::print_stderr(match runtime::timeout(self.wait, installed).await {
            Ok(()) => {
                "The token is valid now, and is not shown again. Store it with `restante context set NAME --token-stdin`."
            }
            Err(_) => "The token becomes valid once this server runs with --auth and the cluster has a leader.",
        });
        Ok(())
    }
}
