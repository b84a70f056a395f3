//! `restante cluster`: runs a local cluster in one terminal.

mod control;
mod printer;
mod rolling;
mod supervisor;

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};

use crate::common::failure::Failure;
use crate::common::files;
use crate::common::interrupt::{Hangup, Interrupt};
use crate::common::logging::Logging;
use crate::common::output::{self, Output};
use crate::common::values::Ports;
use crate::local::process;
use control::Control;
use supervisor::Supervisor;

/// Run a local cluster in this terminal.
///
/// Each server runs as a separate `restante serve` process, and its output is prefixed with its name. If a server dies,
/// that is reported and the others keep running. Ctrl-C or closing the terminal stops all servers. SIGHUP makes
/// them reload their settings.
#[derive(Debug, Args)]
#[command(
    subcommand_negates_reqs = true,
    after_long_help = "\
Examples:
  restante cluster                      servers a, b and c on ports 8080, 8081 and 8082
  restante cluster --ports 9001,9002,9003,9004,9005 --data /tmp/five
  RESTANTE_VOTERS=3 restante cluster --ports 9001,9002,9003,9004     three voters and a non-voter
  RESTANTE_OBJECT_STORE=./store restante cluster     the servers take all settings from variables or --config
  restante cluster restart --rolling    from another terminal: restart the servers one at a time"
)]
pub struct Cluster {
    #[command(subcommand)]
    command: Option<Command>,
    /// Ports on 127.0.0.1, one per server. Servers are named a, b, c, …
    #[arg(long, value_name = "PORTS", env = "RESTANTE_PORTS", default_value = "8080,8081,8082")]
    ports: Ports,
    /// Parent of the servers' data directories; kept after they stop
    #[arg(long, value_name = "DIR", env = "RESTANTE_DATA", default_value = "restante-data")]
    data: PathBuf,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Restart the servers of a running `restante cluster`
    ///
    /// Each server in turn is drained, stopped, started and undrained, the leader last. Servers start from the
    /// executable currently on disk, so this also upgrades them. Clients pause briefly while their server restarts.
    Restart {
        /// Restart one server at a time, keeping the cluster available
        #[arg(long, required = true)]
        rolling: bool,
        /// Data directory of the running `restante cluster`
        #[arg(long, value_name = "DIR", env = "RESTANTE_DATA", default_value = "restante-data")]
        data: PathBuf,
        #[command(flatten)]
        output: Output,
    },
}

impl Cluster {
    /// Runs the servers until Ctrl-C or until all have exited, or requests a rolling restart.
    pub async fn run(&self, logging: &Logging, config: Option<&Path>) -> Result<(), Failure> {
        match &self.command {
            None => self.serve(logging, config).await,
            Some(Command::Restart { data, output, .. }) => {
                let mut interrupt = Interrupt::new()?;
                let request = control::request_restart(data, output::print_stderr);
                let restarted = tokio::select! {
                    biased;
                    _ = interrupt.next() => {
                        return Err(Failure::interrupted().hint("The restart continues. Follow it in the `restante cluster` terminal."));
                    }
                    restarted = request => restarted,
                };
                restarted.map_err(|failure| failure.context("rolling restart failed"))?;
                output.print(&serde_json::json!({ "restarted": true }), |_| "all servers were restarted".to_owned())
            }
        }
    }

    async fn serve(&self, logging: &Logging, config: Option<&Path>) -> Result<(), Failure> {
        let mut interrupt = Interrupt::new()?;
        let hangup = Hangup::new()?;
        process::check_ports(&self.ports, "cluster").await?;
        control::ensure_unused(&self.data).await?;
        files::create_for_data(&self.data)?;
        let servers = process::servers(&self.ports, &self.data)?;
        let (supervisor, ended) = Supervisor::new(servers, logging, config);
        for index in 0..supervisor.servers.len() {
            supervisor.start(index)?;
        }
        // A configuration file may turn on TLS or authentication.
        if let Some(first) = supervisor.servers.first().filter(|_| config.is_none()) {
            supervisor.printer.note(&format!("AMQP clients connect to amqp://guest:guest@{}/", first.address()));
        }
        supervisor.printer.note(&format!("data is in {}; press Ctrl-C to stop all servers", self.data.display()));
        let control = Control::serve(&self.data, supervisor.clone());
        if let Err(error) = &control {
            supervisor.printer.note(&format!(
                "cannot create the control socket, so `restante cluster restart` is unavailable: {error}"
            ));
        }
        let ended = supervisor.watch(ended, &mut interrupt, hangup).await;
        drop(control);
        supervisor.drain_output().await;
        ended
    }
}
