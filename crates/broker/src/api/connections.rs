//! Limits on the connections of all protocols.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use restante_proto::limits;
use restante_runtime as runtime;
use restante_runtime::{Event, Listener};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::api::broker::Broker;
use crate::lifecycle::peers::serve_peer;
use crate::lifecycle::process::Process;
use crate::metrics::limits::Limit;
use crate::raft::link::{FrameReader, FrameWriter};

/// Connections allowed beyond the limit, for peers and for clients that only get an error. Any more are closed
/// immediately.
const EXTRA_CONNECTIONS: usize = 2 * limits::SERVERS_MAX;

/// Permission to keep one SSE or WebSocket connection open.
pub type PushPermit = OwnedSemaphorePermit;

/// Counts one inbound connection until it is dropped.
pub struct ConnectionPermit {
    broker: Broker,
    over_limit: bool,
    is_http: bool,
}

impl ConnectionPermit {
    /// Whether the connection limit had been reached. Such a connection is served only if it is a peer or a monitor.
    pub fn is_over_limit(&self) -> bool {
        self.over_limit
    }

    /// Also counts the connection as an HTTP connection.
    pub fn mark_http(&mut self) {
        if !std::mem::replace(&mut self.is_http, true) {
            self.broker.0.http_connections.fetch_add(1, Ordering::Relaxed);
        }
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.broker.0.http_connections.fetch_sub(usize::from(self.is_http), Ordering::Relaxed);
        self.broker.0.connections.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Broker {
    /// Binds the listen address. The traffic of its connections is counted in the metrics.
    ///
    /// # Errors
    /// The address cannot be bound.
    pub async fn listen(&self) -> io::Result<Box<dyn Listener>> {
        let Process { settings, host, disk, .. } = &self.0.process;
        let port = host.network.listen(&settings.listen).await?;
        tracing::info!(name = %settings.name, address = port.address(), data = disk.describe(), "listening");
        if settings.resolves_to_loopback(&port.address()) {
            tracing::warn!(
                listen = settings.listen,
                address = port.address(),
                "the listen address resolves to loopback, so other machines cannot reach this server; \
                 pass --listen an IP address, or 0.0.0.0 for all interfaces"
            );
        }
        Ok(port)
    }

    /// Counts a new connection. Returns `None` if it must be dropped without even an error reply, to keep file
    /// descriptors free for the WAL.
    pub fn admit_connection(&self) -> Option<ConnectionPermit> {
        let max = self.max_connections().saturating_add(EXTRA_CONNECTIONS);
        let increment = |open| (open < max).then_some(open + 1);
        let Ok(open) = self.0.connections.fetch_update(Ordering::Relaxed, Ordering::Relaxed, increment) else {
            self.metrics().hit(Limit::Connections);
            return None;
        };
        runtime::observe(|| Event::ConnectionAccepted { counted: open + 1 });
        Some(ConnectionPermit { broker: self.clone(), over_limit: open >= self.max_connections(), is_http: false })
    }

    /// Serves a connection from another server, whose protocol magic has been read.
    ///
    /// # Errors
    /// The connection failed or broke the peer protocol.
    pub async fn serve_peer(&self, reader: FrameReader, writer: FrameWriter) -> io::Result<()> {
        serve_peer(&self.0.process, reader, writer).await
    }

    /// The memory budget for request bodies, one permit per byte.
    pub fn request_body_budget(&self) -> &Arc<Semaphore> {
        &self.0.request_body_budget
    }

    /// The connection limit.
    pub fn max_connections(&self) -> usize {
        self.settings().connections
    }

    /// Whether a connection beyond the limit may still be served for monitoring.
    pub fn accepts_monitoring(&self) -> bool {
        self.0.connections.load(Ordering::Relaxed) <= self.max_connections() + limits::METRICS_CONNECTIONS_RESERVED
    }

    /// Reserves a slot for an SSE or WebSocket connection, if one is free.
    pub fn try_open_push_connection(&self) -> Option<PushPermit> {
        let permit = self.0.push_slots.clone().try_acquire_owned().ok();
        if permit.is_none() {
            self.metrics().hit(Limit::PushConnections);
        }
        permit
    }
}
