//! What a request knows about its connection.

use std::future::Future;
use std::sync::Arc;

use axum::http::request::Parts;
use parking_lot::Mutex;
use restante_broker::Broker;
use restante_proto::ErrorCode;
use restante_runtime::BoxFuture;

use super::forwarded::Forwarded;
use super::link::ConnectionState;

/// The request extension that describes the connection. Most handlers extract the `Caller` instead.
#[derive(Clone)]
pub(crate) struct Context {
    pub broker: Broker,
    /// The index of the listener that accepted the connection, or `None` for the main port.
    pub listener: Option<usize>,
    /// Whether the server had too many connections when it accepted this one.
    pub over_limit: bool,
    pub upgrade: UpgradeSlot,
    pub link: Arc<ConnectionState>,
    pub forwarded: Forwarded,
    /// Whether the request's path started with the base path, which has been removed from its URI.
    pub is_under_base_path: bool,
}

impl Context {
    /// Returns the context of a request.
    pub fn of(head: &Parts) -> &Self {
        head.extensions.get().expect("`serve` adds a context to every request")
    }

    /// Whether the server requires credentials.
    pub fn authenticates(&self) -> bool {
        self.broker.settings().auth.is_some()
    }

    /// Whether the client connects over TLS, to this server or to a proxy in front of it.
    pub fn is_secure(&self) -> bool {
        self.link.tls.is_some() || self.forwarded.is_secure || self.broker.settings().tls_by_proxy
    }

    /// The client's address, as `host:port`, or without the port if a trusted proxy stated it.
    pub fn remote(&self) -> String {
        self.forwarded.client.map_or_else(|| self.link.remote.clone(), |client| client.to_string())
    }

    /// The base path if the request used it, or else the empty string.
    pub fn used_base_path(&self) -> &str {
        if self.is_under_base_path { self.broker.settings().base_path.as_str() } else { "" }
    }

    /// Whether requests may name this `host`.
    ///
    /// A foreign name that resolves to this server gains nothing if requests need credentials, and browsers do not
    /// accept the server's certificate for it. Any name is then allowed, unless the operator has listed some.
    pub fn allows_host(&self, host: &str) -> bool {
        let listed = &self.broker.allow_lists().hosts;
        let allows_any = listed.is_empty() && (self.authenticates() || self.link.tls.is_some());
        allows_any || listed.contains(host) || self.broker.is_cluster_host(host)
    }

    /// Whether pages of a foreign `origin` may use `/v1`.
    ///
    /// With authentication on they need a token, so any origin is allowed unless the operator has listed some.
    pub fn allows_origin(&self, origin: &str) -> bool {
        let listed = &self.broker.allow_lists().origins;
        (listed.is_empty() && self.authenticates()) || listed.contains(origin)
    }

    /// Rejects a request for `path` if the connection is over the server's limit.
    ///
    /// Health checks are exempt, so that a supervisor does not restart a server that is merely busy. So are metrics,
    /// which matter most under overload; they cost more than a rejection, so only a few extra connections get them.
    pub fn check_connection_limit(&self, path: &str) -> Result<(), ErrorCode> {
        let is_exempt = || path.starts_with("/health/") || (path == "/metrics" && self.broker.accepts_monitoring());
        if self.over_limit && !is_exempt() {
            return Err(ErrorCode::TooManyConnections { limit: self.broker.max_connections() as u64 });
        }
        Ok(())
    }
}

/// Holds the WebSocket session that continues after an upgrade. The connection's own task runs it, so that it keeps
/// counting towards the connection limit.
#[derive(Clone, Default)]
pub(crate) struct UpgradeSlot(Arc<Mutex<Option<BoxFuture<'static, ()>>>>);

impl UpgradeSlot {
    pub fn set(&self, session: impl Future<Output = ()> + Send + 'static) {
        *self.0.lock() = Some(Box::pin(session));
    }

    pub async fn run(self) {
        let session = self.0.lock().take();
        if let Some(session) = session {
            session.await;
        }
    }
}
