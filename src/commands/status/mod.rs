//! `restante status`.

mod fetch;
mod text;
mod watch;

use std::time::Duration;

use clap::Args;
use restante_client::cluster::Health;
use restante_http::json;

use self::text::Layout;
use crate::common::connection::Connection;
use crate::common::failure::{Exit, Failure};
use crate::common::output::{self, Output};

pub use self::fetch::{View, Viewer, fetch_view};
pub use self::text::{role, severity, state};

/// Show the health of the servers and of the work, and each problem with what to do about it.
///
/// One server asks the others, so one reachable address is enough, such as that of a load balancer. The cluster is
/// healthy, degraded (a server or some work needs attention) or unavailable (no server accepts sends). The command exits with 4 if
/// it is unavailable. A user of another namespace than `default` sees only the problems of that namespace.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Columns:
  CONNECTIONS   open connections of the native protocol. A client, in contrast, is a registered name with an inbox
  LAG           log entries behind the leader
  LEVEL         the highest feature level that the server supports, or its --max-feature-level
  REPLICA       Raft id of the server's disk; changes when the disk is replaced

Examples:
  restante status
  restante status --watch                                        refresh until Ctrl-C
  restante status --events                                       show what has happened
  restante status --json | jq -r .health,.work_health            the verdicts on the servers and on the work
  restante status --digest                                       compare the servers' states
  until restante status >/dev/null 2>&1; do sleep 0.1; done      wait until sends are accepted")]
pub struct Status {
    /// Refresh until Ctrl-C. If stdout is not a terminal, print the status whenever it changes
    #[arg(long)]
    watch: bool,
    /// Refresh interval
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = crate::common::values::duration, requires = "watch")]
    interval: Duration,
    /// Also show each server's replica id, and its use of memory and disk
    #[arg(long)]
    wide: bool,
    /// List all recent events, such as elections. By default only the last few are listed, and none if all is well
    #[arg(long)]
    events: bool,
    /// Compare the digests of the servers' states at one log index, or say that this failed. Reads the entire state
    #[arg(long)]
    digest: bool,
    #[command(flatten)]
    output: Output,
}

impl Status {
    /// Prints the status. Fails if no server is reachable, or none accepts sends.
    pub async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        let viewer = Viewer::new(connection);
        let fetch = || viewer.fetch(self.digest);
        if self.watch {
            return watch::watch(self.output, self.interval, fetch, |view| self.render(view)).await;
        }
        let view = fetch().await?;
        output::print(&self.render(&view))?;
        match view.verdict() {
            (Health::Unavailable, headline) => Err(Failure::new(Exit::Unavailable, headline)),
            (Health::Healthy | Health::Degraded, _) => Ok(()),
        }
    }

    fn render(&self, view: &View) -> String {
        match (view, self.output.json) {
            (View::Cluster(view), true) => output::json(&json::Cluster::from(&**view)) + "\n",
            (View::Cluster(view), false) => {
                text::text(view, Layout { is_wide: self.wide, lists_all_events: self.events })
            }
            (View::Namespace(status), true) => output::json(&json::NamespaceStatus::from(status)) + "\n",
            (View::Namespace(status), false) => text::namespace_text(status),
        }
    }
}
