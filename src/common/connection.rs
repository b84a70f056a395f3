//! Connection flags shared by client commands.

use std::time::Duration;

use clap::Args;
use restante_client::{Client, ClientSettings};
use restante_proto::Name;

use crate::common::failure::Failure;
use crate::common::values::{self, Servers};

/// Server addresses and timeouts.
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
    /// How long to wait for a server to answer before trying the next; must exceed the round-trip time
    #[arg(long, value_name = "DURATION", env = "RESTANTE_CONNECT_TIMEOUT", default_value = "500ms",
          value_parser = values::duration, global = true)]
    pub connect_timeout: Duration,
}

impl ConnectArgs {
    /// Connects to `preferred_server` if it is reachable, otherwise to any server.
    pub async fn connect(&self, preferred_server: Option<Name>) -> Result<Client, Failure> {
        let mut settings = self.settings(preferred_server);
        // Apply `--timeout` to sends too, so the command reports an outcome instead of retrying indefinitely.
        settings.send_timeout = Some(self.timeout);
        Ok(Client::connect_with(settings).await?)
    }

    /// Connects to any server, runs `work`, and closes the connection.
    pub async fn with_client(&self, work: impl AsyncFnOnce(&Client) -> Result<(), Failure>) -> Result<(), Failure> {
        let client = self.connect(None).await?;
        let done = work(&client).await;
        client.close().await;
        done
    }

    /// Returns the client settings for these flags. Failure detection depends on `--connect-timeout` only.
    pub fn settings(&self, preferred_server: Option<Name>) -> ClientSettings {
        let mut settings = settings(self.servers.0.clone(), preferred_server, self.timeout);
        settings.connect_timeout = self.connect_timeout;
        // A link that needs a long connect timeout also delays heartbeats.
        settings.heartbeat_timeout = settings.heartbeat_timeout.max(self.connect_timeout.saturating_mul(2));
        settings
    }

    /// How long to wait for a single server in an exchange that takes this many round trips.
    pub fn round_trips(&self, count: u32) -> Duration {
        self.connect_timeout.saturating_mul(count).min(self.timeout)
    }
}

/// Returns the CLI's base client settings, in which sends are retried without a time limit.
pub fn settings(servers: Vec<String>, preferred_server: Option<Name>, timeout: Duration) -> ClientSettings {
    let mut settings = ClientSettings::new(servers);
    settings.preferred_server = preferred_server;
    settings.timeout = timeout;
    settings.agent = concat!("restante-cli/", env!("CARGO_PKG_VERSION")).to_owned();
    settings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_detection_does_not_depend_on_the_request_timeout() {
        let detection = |timeout, connect_timeout| {
            let (timeout, connect_timeout) = (Duration::from_secs(timeout), Duration::from_millis(connect_timeout));
            let flags = ConnectArgs { servers: Servers(vec!["a:1".to_owned()]), timeout, connect_timeout };
            let settings = flags.settings(None);
            [settings.connect_timeout, settings.heartbeat_timeout, flags.round_trips(4)].map(|time| time.as_millis())
        };
        assert_eq!([detection(10, 500), detection(300, 500)], [[500, 1000, 2000]; 2]);
        assert_eq!(detection(300, 2000), [2000, 4000, 8000]);
    }
}
