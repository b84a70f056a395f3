//! `restante demo`: a self-checking failover demonstration.

mod bridge;
mod jobs;
mod journal;
mod line;
mod narrator;
mod players;
mod report;
mod scenario;

use std::path::PathBuf;

use clap::Args;

use crate::common::failure::{Exit, Failure};
use crate::common::files;
use crate::common::interrupt::Interrupt;
use crate::common::output::Output;
use crate::common::values::Ports;
use crate::local::process;
use crate::local::servers::Servers;
use narrator::Narrator;

/// Run a failover demo: kill the leader and a worker under load, and verify every message.
///
/// Starts three servers and six clients that send to each other, kills the leader with SIGKILL, and restarts it. Then
/// three workers share the jobs of a queue, while one of them and the leader are killed.
///
/// Prints how many messages were sent, accepted, delivered, lost, duplicated and reordered, as recorded by the clients,
/// and whether each job's result appeared exactly once. Exits with 8 if verification fails.
///
/// With --bridge, an edge server exchanges messages with the cluster instead, while their line is cut and both are killed.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  restante demo
  restante demo --ports 9001,9002,9003 --messages 100000
  restante demo --bridge
  restante demo --json | jq .counts                  progress goes to stderr")]
pub struct Demo {
    /// Ports on 127.0.0.1 for the three servers
    #[arg(long, value_name = "PORTS", default_value = "8080,8081,8082")]
    ports: Ports,
    /// Total number of messages to send
    #[arg(long, value_name = "N", default_value_t = 12_000, value_parser = clap::value_parser!(u64).range(60..=1_000_000))]
    messages: u64,
    /// Show bridges between an edge server, on a free port, and the cluster
    #[arg(long)]
    bridge: bool,

    /// Directory for the servers' data and logs; must be empty, and is kept afterwards [default: a temporary directory]
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    #[command(flatten)]
    output: Output,
}

/// Number of clients in the demo.
pub const PLAYERS: usize = 6;
/// Number of servers in the demo.
pub const SERVERS: usize = 3;

/// The report of the demo that has run.
enum Outcome {
    Failover(Box<report::Report>),
    Bridge(bridge::BridgeReport),
}

impl Demo {
    /// Runs the demo and prints its report. Fails if verification fails.
    pub async fn run(&self) -> Result<(), Failure> {
        let mut interrupt = Interrupt::new()?;
        if self.ports.0.len() != SERVERS {
            let given = self.ports.0.len();
            return Err(Failure::new(
                Exit::Usage,
                format!("--ports lists {given} ports, but the demo runs three servers"),
            )
            .hint("Example: restante demo --ports 9001,9002,9003"));
        }
        process::check_ports(&self.ports, "demo").await?;
        let (data, temporary) = files::data_directory(self.data.as_deref(), "restante-demo-")?;
        let mut narrator = Narrator::new(self.output.json);
        let mut servers = Servers::new(&self.ports, &data)?;
        let mut edge = None;
        let act = async {
            if !self.bridge {
                return scenario::run_scenario(&mut servers, &mut narrator, self.messages)
                    .await
                    .map(Box::new)
                    .map(Outcome::Failover);
            }
            let directory = data.join("edge");
            files::create_private(&directory)?;
            let edge = edge.insert(Servers::new(&process::free_ports(1).await?, &directory)?);
            bridge::run(edge, &mut servers, &narrator, self.messages).await.map(Outcome::Bridge)
        };
        let outcome = interrupt.race(act).await;
        narrator.end_traffic();
        // Always stop the servers, even after a failure or Ctrl-C.
        let stopping = async {
            let mut killed = 0;
            for servers in edge.iter_mut().chain([&mut servers]) {
                killed += servers.stop().await;
            }
            if killed > 0 {
                narrator.say(&format!("{killed} servers did not stop in time and were killed"));
            }
        };
        let interrupted_again = tokio::select! {
            biased;
            // Ctrl-C skips the graceful stop; dropping the servers kills them.
            _ = interrupt.next() => true,
            () = stopping => false,
        };
        drop((edge, servers));
        let result = match outcome {
            Ok(_) if interrupted_again => Err(Failure::interrupted()),
            Ok(Outcome::Failover(report)) => {
                self.output.print(&*report, report::Report::text).and_then(|()| report.check())
            }
            Ok(Outcome::Bridge(report)) => {
                self.output.print(&report, bridge::BridgeReport::text).and_then(|()| report.check())
            }
            Err(failure) if failure.exit == Exit::Interrupted => {
                let kept = if self.data.is_some() { "" } else { " and removed the temporary data" };
                Err(Failure::new(failure.exit, format!("interrupted: stopped the servers{kept}")))
            }
            Err(failure) => Err(failure),
        };
        finish(result, temporary, &data, &narrator)
    }
}

/// Removes the temporary directory, unless verification failed and it is needed for diagnosis.
fn finish(
    result: Result<(), Failure>,
    temporary: Option<tempfile::TempDir>,
    data: &std::path::Path,
    narrator: &Narrator,
) -> Result<(), Failure> {
    let Some(temporary) = temporary else { return result };
    if result.as_ref().is_err_and(|failure| failure.exit == Exit::VerificationFailed) {
        let _ = temporary.keep();
        narrator.line(&format!("The servers' logs and data are kept in {}", data.display()));
        return result;
    }
    let path = data.display().to_string();
    let removed = temporary.close();
    result?;
    removed.map_err(|error| Failure::new(Exit::Failed, format!("cannot remove {path}: {error}")))
}
