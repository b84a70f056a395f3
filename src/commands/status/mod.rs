//! `restante status`.

mod text;
mod view;
mod watch;

use std::time::Duration;

use clap::Args;
use futures::future::join_all;
use restante_client::StatusDetail;
use restante_runtime as runtime;

use crate::common::connection::Connection;
use crate::common::failure::{Exit, Failure};
use crate::common::output::Output;
use crate::common::status_query::{self, StatusResult};

pub use text::{role, serving};
pub use view::{Server, View};

/// Connecting, the handshake and the request take one round trip each, and one more is spare.
const STATUS_ROUND_TRIPS: u32 = 4;

/// Show cluster health: leader, replication lag, disks, quarantined data and problems.
///
/// Each server is queried directly. If there is no leader, the command lists which servers cannot reach each other and
/// exits with 4. It also exits with 4 if no server is ready, as when nothing can be committed.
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
    /// Prints the status. Fails if there is no leader, or no server is reachable and ready.
    pub async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        if self.watch {
            return watch::watch(self.output, self.interval, || self.fetch_view(connection)).await;
        }
        let view = self.fetch_view(connection).await?;
        self.output.print(&view, text::text)?;
        let is_usable = |server: &view::Server| server.ready == Some(true) || (server.reachable && server.drained);
        match view.leader {
            Some(_) if view.servers.iter().any(is_usable) => Ok(()),
            Some(_) => Err(Failure::new(Exit::Unavailable, "no server is ready")),
            None => Err(Failure::new(Exit::Unavailable, "there is no leader")),
        }
    }

    async fn fetch_view(&self, connection: &Connection) -> Result<View, Failure> {
        let mut view = fetch_view(connection, StatusDetail { disk: true, digest: self.digest }).await?;
        view.queues = count_queues(connection, &view).await;
        Ok(view)
    }
}

/// Asks a ready server for the number of queues.
async fn count_queues(connection: &Connection, view: &View) -> Option<u64> {
    let ready = view.servers.iter().find(|server| server.ready == Some(true) && server.leader.is_some())?;
    let connection = Connection { servers: vec![ready.address.clone()], ..connection.clone() };
    let listing = connection.with_client(async |client| Ok(client.access().namespaces().await?));
    let namespaces = runtime::timeout(connection.round_trips(STATUS_ROUND_TRIPS), listing).await.ok()?.ok()?;
    Some(namespaces.iter().map(|namespace| namespace.queues).sum())
}

/// Fails if the servers that respond do not let this client read their status.
pub async fn check_access(connection: &Connection) -> Result<(), Failure> {
    match fetch_view(connection, StatusDetail::default()).await {
        Err(failure) if failure.exit != Exit::Unavailable => Err(failure),
        _ => Ok(()),
    }
}

/// Queries all servers and merges their statuses. Fails if none is reachable.
pub async fn fetch_view(connection: &Connection, detail: StatusDetail) -> Result<View, Failure> {
    let (timeout, quick) = (connection.round_trips(STATUS_ROUND_TRIPS), StatusDetail { digest: false, ..detail });
    let mut results = status_query::survey(&connection.security, &connection.servers, timeout, quick).await;
    if detail.digest {
        // A digest may take all of `--timeout`, so ask only the servers that have just responded.
        let with_digest = async |result: StatusResult| {
            let Ok(first) = &result.status else { return result };
            let again = status_query::query(&connection.security, &result.address, connection.timeout, detail).await;
            match again.status {
                Ok(other) if other.server != first.server => {
                    StatusResult { status: Err(format!("redirects clients to {}", other.server)), ..result }
                }
                _ => again,
            }
        };
        results = join_all(results.into_iter().map(with_digest)).await;
    }
    if results.iter().all(|results| results.status.is_err()) {
        let denial = results.iter().find_map(|result| result.denial.clone());
        return Err(denial.unwrap_or_else(|| unreachable_failure(&results)));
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
