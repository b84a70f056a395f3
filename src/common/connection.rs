//! Connection flags shared by client commands.

use std::time::Duration;

use clap::Args;
use restante_client::{Client, ClientSettings};
use restante_proto::Name;

use crate::common::failure::Failure;
use crate::common::values::{self, Servers};

/// Server addresses and the request timeout.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Connection (client commands)")]
pub struct ConnectArgs {
    /// Server addresses, as HOST:PORT,…; one reachable server is enough
    #[arg(
        long,
        value_name = "ADDRESSES",
        env = "RESTANTE_SERVERS",
        default_value = "127.0.0.1:8080,127.0.0.1:8081,127.0.0.1:8082",
        global = true
    )]
    pub servers: Servers,
    /// How long to retry before failing, e.g. 500ms or 10s
    #[arg(long, value_name = "DURATION", env = "RESTANTE_TIMEOUT", default_value = "10s",
          value_parser = values::duration, global = true)]
    pub timeout: Duration,
}

impl ConnectArgs {
    /// Connects to `preferred_server` if it is reachable, otherwise to any server.
    pub async fn connect(&self, preferred_server: Option<Name>) -> Result<Client, Failure> {
        let mut settings = settings(self.servers.0.clone(), preferred_server, self.timeout);
        // Apply `--timeout` to sends too, so the command reports an outcome instead of retrying indefinitely.
        settings.send_timeout = Some(self.timeout);
        Ok(Client::connect_with(settings).await?)
    }
}

/// Returns the CLI's base client settings, in which sends are retried without a time limit.
pub fn settings(servers: Vec<String>, preferred_server: Option<Name>, timeout: Duration) -> ClientSettings {
    let mut settings = ClientSettings::new(servers);
    settings.preferred_server = preferred_server;
    settings.timeout = timeout;
    // Scale the connect timeout with the request timeout, for high-latency links.
    settings.connect_timeout = settings.connect_timeout.max(timeout / 10);
    settings.agent = concat!("restante-cli/", env!("CARGO_PKG_VERSION")).to_owned();
    settings
}
