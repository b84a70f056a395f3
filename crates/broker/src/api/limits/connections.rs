//! Limits on the connections of all protocols.

use restante_proto::security::auth::KeyFingerprint;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use restante_proto::limits;
use restante_runtime as runtime;
use restante_runtime::{Event, Listener, Network};

use crate::api::broker::Broker;
use crate::api::limits::admission::Admission;
use crate::lifecycle::peers::serve_peer;
use crate::lifecycle::process::Process;
use crate::metrics::limits::Limit;
use crate::pool::{Holder, PoolPermit};
use crate::raft::link::{FrameReader, FrameWriter};

/// How often a listen address is resolved while it cannot be bound.
const BIND_RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// The wait for a listen address is logged once per this many attempts.
const BIND_ATTEMPTS_PER_WARNING: u64 = 60;

/// Permission to keep one SSE or WebSocket connection open.
pub type PushPermit = PoolPermit;

/// One of a server's listening ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Port {
    /// The port for clients. It also serves other servers, unless they have their own.
    Clients,
    /// The port for other servers.
    Peers,
    /// A further port for clients, with its index among the listeners in the settings.
    Listener(usize),
}

impl Port {
    /// The index of the listener, if this is one.
    pub fn listener(self) -> Option<usize> {
        match self {
            Self::Listener(index) => Some(index),
            Self::Clients | Self::Peers => None,
        }
    }
}

/// Counts one inbound connection until it is dropped.
pub struct ConnectionPermit {
    broker: Broker,
    admission: Arc<Admission>,
    is_http: bool,
    is_mqtt: bool,
}

impl ConnectionPermit {
    /// The handle through which this connection must use the broker.
    pub fn broker(&self) -> &Broker {
        &self.broker
    }

    /// Admits the connection as another server's, which is never evicted. Returns `false` if there is no slot for it.
    #[must_use]
    pub fn admit_peer(&self) -> bool {
        let Broker(shared, holder, _) = &self.broker;
        let acquire =
            || shared.connection_slots.try_acquire_slot(holder).or_else(|| shared.extra_slots.try_acquire_slot(holder));
        let is_admitted = self.admission.admit(acquire);
        if is_admitted {
            self.admission.pin();
        }
        is_admitted
    }

    /// Whether the connection limit had been reached. Such a connection is served only if it is a peer or a monitor.
    pub fn is_over_limit(&self) -> bool {
        self.admission.over_limit
    }

    /// Releases the permit of a connection that has ended, and records its eviction, if any.
    pub fn close(self) {
        if self.broker.holder().is_evicted() {
            let limit = if self.admission.is_admitted() { Limit::FairShare } else { Limit::Unauthenticated };
            self.broker.hit(limit);
        }
    }

    /// Also counts the connection as an HTTP connection.
    pub fn mark_http(&mut self) {
        if !std::mem::replace(&mut self.is_http, true) {
            self.broker.0.http_connections.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Also counts the connection as an MQTT connection.
    pub fn mark_mqtt(&mut self) {
        if !std::mem::replace(&mut self.is_mqtt, true) {
            self.broker.0.mqtt_connections.fetch_add(1, Ordering::Relaxed);
        }
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.broker.0.http_connections.fetch_sub(usize::from(self.is_http), Ordering::Relaxed);
        self.broker.0.mqtt_connections.fetch_sub(usize::from(self.is_mqtt), Ordering::Relaxed);
        self.admission.release();
    }
}

impl Broker {
    /// Binds the listen address, the listeners and any peer port. The traffic of their connections is counted in the metrics.
    /// If an address has a host name, this waits until the name resolves to an address of this machine.
    ///
    /// # Errors
    /// The address cannot be bound.
    pub async fn listen(&self) -> io::Result<Vec<(Port, Box<dyn Listener>)>> {
        let Process { settings, host, disk, .. } = &self.0.process;
        let port = bind(&*host.network, &settings.listen).await?;
        let mut ports = Vec::new();
        if let Some(peer_port) = &settings.peer_port {
            let listener = bind(&*host.network, &peer_port.listen).await?;
            tracing::info!(address = listener.address(), "accepting other servers on the peer port");
            ports.push((Port::Peers, listener));
        }
        for (index, further) in settings.listeners.iter().enumerate() {
            let listener = bind(&*host.network, &further.address).await?;
            let protocols = further.protocols.iter().map(|protocol| protocol.name()).collect::<Vec<_>>().join("+");
            let tls = settings.requires_tls(Some(index));
            tracing::info!(address = listener.address(), protocols, tls, "accepting clients");
            ports.push((Port::Listener(index), listener));
        }
        tracing::info!(name = %settings.name, address = port.address(), data = disk.describe(), "listening");
        if settings.resolves_to_loopback(&port.address()) {
            tracing::warn!(
                listen = settings.listen,
                address = port.address(),
                "the listen address resolves to loopback, so other machines cannot reach this server; \
                 pass --listen an IP address, or 0.0.0.0 for all interfaces"
            );
        }
        ports.push((Port::Clients, port));
        Ok(ports)
    }

    /// Counts a new connection from `peer` (`host:port`). Returns `None` if it must be dropped without even an error
    /// reply, to keep file descriptors free for the WAL.
    pub fn admit_connection(&self, peer: &str, port: Port) -> Option<ConnectionPermit> {
        let shared = &self.0;
        let holder = Holder::new(peer);
        let admission = if self.settings().auth.is_some() {
            let pool = match port {
                Port::Clients | Port::Listener(_) => &shared.unauthenticated_slots,
                Port::Peers => &shared.unauthenticated_peer_slots,
            };
            // Whether there is a slot for the connection depends on its user, which is not known yet.
            pool.displace_oldest(&holder).map(|slot| Admission::new(slot, false, false))
        } else {
            let slot = shared.connection_slots.try_acquire_slot(&holder);
            let over_limit = slot.is_none();
            let slot = slot.or_else(|| shared.extra_slots.try_acquire_slot(&holder));
            slot.map(|slot| Admission::new(slot, over_limit, true))
        };
        let Some(admission) = admission.map(Arc::new) else {
            self.hit(Limit::Connections);
            return None;
        };
        runtime::observe(|| Event::ConnectionAccepted { counted: shared.connections() });
        let broker = Self(shared.clone(), holder, Some(admission.clone()));
        Some(ConnectionPermit { broker, admission, is_http: false, is_mqtt: false })
    }

    /// Serves a connection from another server, whose protocol magic has been read. `key` is that of its certificate.
    ///
    /// # Errors
    /// The connection failed or broke the peer protocol.
    pub async fn serve_peer(
        &self,
        reader: FrameReader,
        writer: FrameWriter,
        key: Option<KeyFingerprint>,
    ) -> io::Result<()> {
        serve_peer(&self.0.process, reader, writer, key).await
    }

    /// This handle's connection, which must close once it is evicted.
    pub fn holder(&self) -> &Holder {
        &self.1
    }

    /// Reserves memory for `bytes` of an HTTP request body or WebSocket message. Returns `None` if none became free
    /// within [`limits::HTTP_PERMIT_TIMEOUT`].
    pub async fn reserve_request_body(&self, bytes: usize) -> Option<PoolPermit> {
        let acquired = self.0.request_pool.acquire(self.holder(), bytes);
        let permit = runtime::timeout(limits::HTTP_PERMIT_TIMEOUT, acquired).await;
        permit.inspect_err(|_| self.hit(Limit::HttpBodies)).ok()
    }

    /// Reserves memory for an incoming native frame of `bytes`.
    pub async fn reserve_frame(&self, bytes: usize) -> PoolPermit {
        if let Some(permit) = self.0.frame_pool.try_acquire(self.holder(), bytes) {
            return permit;
        }
        self.hit(Limit::Pending);
        self.0.frame_pool.acquire(self.holder(), bytes).await
    }

    /// Counts a hit of `limit` by this handle's connection.
    pub(in crate::api) fn hit(&self, limit: Limit) {
        self.metrics().limits.hit_in(limit, self.holder().account().map(|account| account.namespace));
    }

    /// The connection limit.
    pub fn max_connections(&self) -> usize {
        self.settings().connections
    }

    /// Whether a connection beyond the limit may still be served for monitoring.
    pub fn accepts_monitoring(&self) -> bool {
        self.0.extra_slots.used() <= limits::METRICS_CONNECTIONS_RESERVED
    }

    /// Reserves a slot for a native read of a retained topic, which may wait for a message. Returns `None` unless one is
    /// free or another client holds more than its share.
    pub fn try_start_read(&self) -> Option<PoolPermit> {
        let permit = self.0.read_slots.try_acquire_slot(self.holder());
        if permit.is_none() {
            self.hit(Limit::TopicReads);
        }
        permit
    }

    /// Reserves a slot for an SSE or WebSocket connection, if one is free or another client holds more than its share.
    pub fn try_open_push_connection(&self) -> Option<PushPermit> {
        let permit = self.0.push_slots.try_acquire_slot(self.holder());
        if permit.is_none() {
            self.hit(Limit::PushConnections);
        }
        permit
    }
}

/// Listens on `address`. A container's name often gets its DNS record, or its new IP address, after the start.
async fn bind(network: &dyn Network, address: &str) -> io::Result<Box<dyn Listener>> {
    let is_name = address.parse::<SocketAddr>().is_err();
    let mut attempts = 0_u64;
    loop {
        match network.listen(address).await {
            Err(error)
                if is_name && matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::AddrNotAvailable) =>
            {
                if attempts.is_multiple_of(BIND_ATTEMPTS_PER_WARNING) {
                    tracing::warn!(
                        %error,
                        "waiting for {address} to resolve to an address of this machine; to listen without DNS, pass \
                         --listen an IP address, or 0.0.0.0 for all interfaces"
                    );
                }
            }
            bound => return bound,
        }
        attempts += 1;
        runtime::sleep(BIND_RETRY_INTERVAL).await;
    }
}
