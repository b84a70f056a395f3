//! The flags of `restante serve` for MQTT clients.

use std::time::Duration;

use clap::Args;
use restante_broker::{MqttSettings, Settings};

use crate::common::settings::{self, Optional};
use crate::common::values::{self, Ports};

/// Further ports, and the rules that MQTT leaves to the server.
#[derive(Debug, Args)]
#[command(next_help_heading = "MQTT")]
pub struct MqttArgs {
    /// Further ports for MQTT on the host of --listen, e.g. 1883, or 8883 with --tls-cert. See also --listener
    #[arg(long, value_name = "PORTS", env = "RESTANTE_MQTT_PORTS")]
    mqtt_ports: Option<Ports>,
    /// How long the persistent session of an MQTT 3.1 or 3.1.1 client outlives its connection, or `never` for no expiry
    #[arg(long, value_name = "DURATION", env = "RESTANTE_MQTT_SESSION_EXPIRY", default_value = "never",
          value_parser = settings::duration_or_never)]
    mqtt_session_expiry: Optional<Duration>,
    /// Topic filters that no MQTT client may subscribe to, as FILTER,… They are compared as text, e.g. '#'
    #[arg(long, value_name = "FILTERS", env = "RESTANTE_MQTT_DENY_FILTERS")]
    mqtt_deny_filters: Option<String>,
    /// How many topic aliases to send to an MQTT 5 client that allows them. Some libraries do not resolve them
    #[arg(long, value_name = "COUNT", env = "RESTANTE_MQTT_TOPIC_ALIASES", default_value = "0")]
    mqtt_topic_aliases: u16,
    /// How long an MQTT client may work on one message from a queue. Until then, the server renews its lease
    #[arg(long, value_name = "DURATION", env = "RESTANTE_MQTT_MAX_LEASE", default_value = "30m",
          value_parser = values::duration)]
    mqtt_max_lease: Duration,
}

impl MqttArgs {
    pub fn ports(&self) -> &[u16] {
        self.mqtt_ports.as_ref().map(|ports| ports.0.as_slice()).unwrap_or_default()
    }

    pub fn apply(&self, settings: &mut Settings) {
        settings.mqtt = MqttSettings {
            session_expiry: self.mqtt_session_expiry.0,
            denied_filters: self.mqtt_deny_filters.iter().flat_map(|list| list.split(',')).map(str::to_owned).collect(),
            topic_aliases: self.mqtt_topic_aliases,
            max_lease: self.mqtt_max_lease,
        };
    }
}
