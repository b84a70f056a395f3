//! Further addresses on which a server accepts clients.

use std::collections::BTreeSet;

/// A protocol that a listener can serve.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ClientProtocol {
    /// MQTT over TCP or TLS.
    Mqtt,
    /// MQTT over WebSocket, at any path.
    WebSocket,
    /// The HTTP API and the console.
    Http,
    /// The protocol of the Rust and Python clients and the CLI.
    Native,
    /// AMQP 0-9-1.
    Amqp,
}

impl ClientProtocol {
    /// Every protocol.
    pub const ALL: [Self; 5] = [Self::Mqtt, Self::WebSocket, Self::Http, Self::Native, Self::Amqp];

    /// The name in settings and logs.
    pub fn name(self) -> &'static str {
        match self {
            Self::Mqtt => "mqtt",
            Self::WebSocket => "websocket",
            Self::Http => "http",
            Self::Native => "native",
            Self::Amqp => "amqp",
        }
    }
}

/// A further address for clients. It never serves other servers.
///
/// It requires TLS if the server's TLS settings have a certificate for its index among the listeners.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListenerSettings {
    /// The listen address, as `host:port`.
    pub address: String,
    /// The protocols that it serves.
    pub protocols: BTreeSet<ClientProtocol>,
    /// The user, as `[NAMESPACE/]USER`, whom an MQTT client without a password or a certificate is logged in as. With `None`,
    /// such a client is rejected while authentication is on.
    pub anonymous_user: Option<String>,
}
