//! A server's resource usage.

use std::time::Duration;

use restante_runtime::tls::Expiry;
use restante_state::Totals;

/// A snapshot of a server's resource usage.
#[derive(Debug, Clone, Default)]
pub struct Usage {
    /// Time since the server started.
    pub uptime: Duration,
    /// Open inbound connections of any protocol, including peers.
    pub connections: usize,
    /// How many of `connections` have not authenticated yet.
    pub unauthenticated_connections: usize,
    /// How many of `connections` use HTTP.
    pub http_connections: usize,
    /// How many of `connections` use MQTT, including those that are connecting or closing.
    pub mqtt_connections: usize,
    /// Open request sessions.
    pub requests: usize,
    /// Open SSE and WebSocket connections.
    pub push_connections: usize,
    /// Totals of the replicated state.
    pub totals: Totals,
    /// Bytes of commands that are not yet applied.
    pub pending_bytes: usize,
    /// Bytes of HTTP request and response bodies in memory.
    pub http_body_bytes: usize,
    /// When the certificates in use expire.
    pub certificates: Vec<Expiry>,
}
