//! `restante quarantine`: lists and deletes the damaged data that a server has moved aside.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use restante_client::Timestamp;
use restante_proto::wire::client::QuarantineInfo;
use restante_runtime::RealDisk;
use restante_storage::DataDirectory;
use serde_json::json;

use crate::commands::health;
use crate::commands::serve::location::DEFAULT_DATA;
use crate::common::confirm::Confirm;
use crate::common::failure::{Exit, Failure};
use crate::common::files;
use crate::common::output::{Output, counted};
use crate::common::table::{Align, render};

/// List or delete a server's quarantined data.
///
/// A server that finds damage moves its data to `quarantine/` in its data directory, and copies the state from the others.
/// `restante status` reports that data until it is gone. Run this on the server's machine, while it runs.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  restante quarantine list --data /var/lib/restante
  restante quarantine delete --config /srv/restante/restante.toml
  kubectl exec restante-2 -- restante quarantine delete --yes")]
pub struct Quarantine {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Show when and why data was quarantined
    List(Target),
    /// Delete all quarantined data, once the server is serving again
    Delete {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        confirm: Confirm,
    },
}

#[derive(Debug, Args)]
struct Target {
    /// The server's data directory
    #[arg(long, value_name = "DIR", env = "RESTANTE_DATA", default_value = DEFAULT_DATA)]
    data: PathBuf,
    #[command(flatten)]
    output: Output,
}

impl Quarantine {
    pub async fn run(&self, timeout: Duration) -> Result<(), Failure> {
        let (Command::List(Target { data, output }) | Command::Delete { target: Target { data, output }, .. }) =
            &self.command;
        let failed = |error: std::io::Error| {
            Failure::new(Exit::Failed, error.to_string())
                .hint("Run this on the server's machine, as its user and with its --data or --config.")
        };
        let disk = RealDisk::read_only(data).map_err(failed)?;
        // Whatever the server quarantines after this listing is kept.
        let quarantined = DataDirectory::list_quarantined(&disk).map_err(failed)?;
        let Command::Delete { confirm, .. } = &self.command else {
            return output.print(&json!({ "quarantined": quarantined }), |_| list(&quarantined));
        };
        let sets = counted(quarantined.len() as u64, "quarantined data set");
        if !quarantined.is_empty() {
            // Until then, the quarantine may hold the last copy of a message, and prevents the bootstrap of a new cluster.
            let has_rejoined = match DataDirectory::peek_identity(&disk) {
                Some(_) => health::check_serving(data.clone(), timeout).await,
                None => Err(Failure::new(Exit::Failed, "the server has not rejoined its cluster")),
            };
            has_rejoined.map_err(|failure| {
                failure.hint("Nothing was deleted. Repeat this once the server has copied the state, and serves again.")
            })?;
            let effect = async { Ok(Some(format!("delete {sets}"))) };
            confirm.ask(format!("clearing the quarantine of {}", data.display()), effect).await?;
        }
        quarantined.iter().try_for_each(|set| files::remove(&data.join("quarantine").join(&set.directory)))?;
        output.print(&json!({ "action": "deleted", "quarantined": quarantined }), |_| format!("deleted {sets}"))
    }
}

fn list(quarantined: &[QuarantineInfo]) -> String {
    if quarantined.is_empty() {
        return "no quarantined data".to_owned();
    }
    let row = |set: &QuarantineInfo| {
        let time = set.unix_ms.map_or("unknown".to_owned(), |at| Timestamp(at).to_string());
        [set.directory.clone(), time, set.reason.escape_debug().to_string()]
    };
    let columns = ["DIRECTORY", "TIME", "REASON"].map(|title| (title, Align::Left));
    render(columns, &Vec::from_iter(quarantined.iter().map(row)))
}
