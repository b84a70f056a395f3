//! `restante status`.

mod text;
mod view;
mod watch;

use std::time::Duration;

use clap::Args;
use restante_client::StatusDetail;

use crate::common::connection::ConnectArgs;
use crate::common::failure::{Exit, Failure};
use crate::common::output::Output;
use crate::common::status_query::{self, StatusResult};

pub use text::{role, serving};
pub use view::{Server, View};

/// Caps the per-server timeout, so one unresponsive server does not delay the output by the full `--timeout`.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// Show cluster health: leader, replication lag, disks, quarantined data and problems.
///
/// Each server is queried directly. If there is no leader, the command lists which servers cannot reach each other and
/// exits with 4.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Columns:
  SERVING   number of connected clients, or whether the server is drained
  LAG       log entries behind the leader
  REPLICA   Raft id of the server's disk; changes when the disk is replaced

Examples:
  restante status
  restante status --watch                                        refresh until Ctrl-C
  restante status --json | jq -r .leader
  restante status --digest                                       compare the servers' states
  until restante status >/dev/null 2>&1; do sleep 0.1; done      wait for a leader")]
pub struct Status {
    /// Refresh until Ctrl-C. If stdout is not a terminal, print the status whenever it changes
    #[arg(long)]
    watch: bool,
    /// Refresh interval
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = crate::common::values::duration, requires = "watch")]
    interval: Duration,
    /// Show a digest of each server's state, which is equal at equal applied indexes. Reads the entire state
    #[arg(long)]
    digest: bool,
    #[command(flatten)]
    output: Output,
}

impl Status {
    /// Prints the status. Fails if no server is reachable or there is no leader.
    pub async fn run(&self, connection: &ConnectArgs) -> Result<(), Failure> {
        if self.watch {
            return watch::watch(self.output, self.interval, || self.fetch_view(connection)).await;
        }
        let view = self.fetch_view(connection).await?;
        self.output.print(&view, text::text)?;
        match view.leader {
            Some(_) => Ok(()),
            None => Err(Failure::new(Exit::Unavailable, "there is no leader")),
        }
    }

    async fn fetch_view(&self, connection: &ConnectArgs) -> Result<View, Failure> {
        fetch_view(connection, StatusDetail { disk: true, digest: self.digest }).await
    }
}

/// Queries all servers and merges their statuses. Fails if none is reachable.
pub async fn fetch_view(connection: &ConnectArgs, detail: StatusDetail) -> Result<View, Failure> {
    let timeout = if detail.digest { connection.timeout } else { connection.timeout.min(STATUS_TIMEOUT) };
    let results = status_query::survey(&connection.servers.0, timeout, detail).await;
    if results.iter().all(|results| results.status.is_err()) {
        return Err(unreachable_failure(&results));
    }
    Ok(view::view(&results))
}

fn unreachable_failure(results: &[StatusResult]) -> Failure {
    let tried: Vec<String> = results
        .iter()
        .map(|results| format!("{}: {}", results.address, results.status.as_ref().err().map_or("", |e| e)))
        .collect();
    Failure::new(Exit::Unavailable, "no server is reachable").hint(format!(
        "{}\nCheck that the cluster is running, or choose other servers with --servers.",
        tried.join("\n")
    ))
}
