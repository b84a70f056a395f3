//! Settings for MQTT clients.

use std::time::Duration;

/// Settings of the MQTT adapter. The main port always serves MQTT.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MqttSettings {
    /// How long the persistent session of an MQTT 3 client outlives its connection, or `None` if it never expires. MQTT 5 clients
    /// choose that themselves.
    pub session_expiry: Option<Duration>,
    /// Topic filters, in the MQTT spelling, that no client may subscribe to. They are compared as text.
    pub denied_filters: Vec<String>,
    /// Maximum number of topic aliases to send to a client that allows them.
    pub topic_aliases: u16,
    /// For how long a connection renews the lease of a message from a queue. It counts from the delivery, or from the
    /// client's last ack of an earlier message.
    pub max_lease: Duration,
}

impl Default for MqttSettings {
    fn default() -> Self {
        Self {
            session_expiry: None,
            denied_filters: Vec::new(),
            topic_aliases: 0,
            max_lease: Duration::from_secs(30 * 60),
        }
    }
}
