//! The handle that protocol adapters hold, and what it reports about the server.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use parking_lot::Mutex;
use restante_proto::{ServerAddress, limits};
use restante_runtime as runtime;
use restante_runtime::tls::ServerTls;
use restante_runtime::{Instant, WatchReceiver};

use crate::api::limits::admission::Admission;
use crate::api::limits::quotas::NamespaceUsage;
use crate::api::limits::space::DiskAllowance;
use crate::auth::Authenticator;
use crate::auth::incidents::IncidentLog;
use crate::config::proxy::AllowLists;
use crate::config::settings::Settings;
use crate::lifecycle::node::Node;
use crate::lifecycle::process::Process;
use crate::metrics::Metrics;
use crate::metrics::amqp::Closed;
use crate::metrics::mqtt::Incident;
use crate::monitoring::health::{readiness, serving};
use crate::monitoring::usage::Usage;
use crate::pool::{FairPool, Holder, Turns};

/// Connections allowed beyond the limit, for peers and for clients that only get an error. Any more are closed
/// immediately. A non-voter keeps up to five open to a voter, and each of the few voters up to eight.
const EXTRA_CONNECTIONS: usize = 6 * limits::SERVERS_MAX;

/// Maximum number of connections to the peer port that have not authenticated.
const UNAUTHENTICATED_PEERS_MAX: usize = 64;

/// Maximum number of native reads of retained topics in progress. One that waits for a message takes about 2 KiB.
const READS_MAX: usize = 32_768;

/// A cheaply cloneable handle to a running server.
///
/// Each connection has [its own](crate::ConnectionPermit::broker), so that the shared pools know whom they serve.
#[derive(Clone)]
pub struct Broker(pub(super) Arc<Shared>, pub(super) Holder, pub(super) Option<Arc<Admission>>);

/// What all of a server's connections share.
pub(crate) struct Shared {
    pub process: Process,
    pub authenticator: Authenticator,
    pub incidents: IncidentLog,
    pub allow_lists: Mutex<Arc<AllowLists>>,
    pub started: Instant,
    pub started_unix_ms: u64,
    /// Counter for generating HTTP request ids.
    pub requests: AtomicU64,
    /// Becomes true when shutdown begins. HTTP connections then finish their current request.
    pub stopping: WatchReceiver<bool>,
    /// One slot per connection within the limit.
    pub connection_slots: FairPool,
    /// One slot per connection beyond the limit.
    pub extra_slots: FairPool,
    /// One slot per connection to the client port that has not authenticated.
    pub unauthenticated_slots: FairPool,
    /// The same for the peer port, so that a flood of the client port does not affect it.
    pub unauthenticated_peer_slots: FairPool,
    /// How many connections use HTTP.
    pub http_connections: AtomicUsize,
    /// How many connections use MQTT.
    pub mqtt_connections: AtomicUsize,
    /// One slot per SSE or WebSocket connection.
    pub push_slots: FairPool,
    /// One slot per native read of a retained topic that is in progress.
    pub read_slots: FairPool,
    /// Memory for HTTP request bodies, in bytes.
    pub request_pool: FairPool,
    /// Memory for messages in HTTP responses, in bytes.
    pub response_pool: FairPool,
    /// Memory for large incoming native frames, in bytes.
    pub frame_pool: FairPool,
    /// The connections and the message rate of each namespace.
    pub namespaces: NamespaceUsage,
    pub disk_allowance: DiskAllowance,
    /// Admits one new password per namespace to the queue for hashing, which logins need too.
    pub password_turns: Turns,
}

impl Shared {
    /// The number of open inbound connections.
    pub fn connections(&self) -> usize {
        self.connection_slots.used() + self.extra_slots.used() + self.unauthenticated_connections()
    }

    /// The number of inbound connections that have not authenticated.
    pub fn unauthenticated_connections(&self) -> usize {
        self.unauthenticated_slots.used() + self.unauthenticated_peer_slots.used()
    }
}

impl Broker {
    pub(crate) fn new(process: Process, stopping: WatchReceiver<bool>) -> Self {
        let connections = process.settings.connections;
        let pools = process.settings.batch_limits.pools;
        let shared = Shared {
            unauthenticated_slots: FairPool::new(process.settings.unauthenticated_connections()),
            unauthenticated_peer_slots: FairPool::new(UNAUTHENTICATED_PEERS_MAX),
            authenticator: Authenticator::new(&process.settings, process.disk.clone(), process.metrics.clone()),
            incidents: IncidentLog::default(),
            allow_lists: Mutex::new(Arc::new(process.settings.allow_lists.clone())),
            process,
            started: runtime::now(),
            started_unix_ms: runtime::unix_millis(),
            requests: AtomicU64::new(0),
            stopping,
            connection_slots: FairPool::new(connections),
            extra_slots: FairPool::new(EXTRA_CONNECTIONS),
            http_connections: AtomicUsize::new(0),
            mqtt_connections: AtomicUsize::new(0),
            push_slots: FairPool::new(limits::HTTP_PUSH_CONNECTIONS_MAX),
            read_slots: FairPool::new(READS_MAX),
            request_pool: FairPool::new(pools.request_bytes),
            response_pool: FairPool::new(pools.response_bytes),
            frame_pool: FairPool::new(pools.frame_bytes),
            namespaces: NamespaceUsage::default(),
            disk_allowance: DiskAllowance::default(),
            password_turns: Turns::default(),
        };
        Self(Arc::new(shared), Holder::default(), None)
    }

    /// The settings that the server was started with.
    pub fn settings(&self) -> &Settings {
        &self.0.process.settings
    }

    /// The server's metrics.
    pub fn metrics(&self) -> &Arc<Metrics> {
        &self.0.process.metrics
    }

    /// Generates an id for a request that has none, from the server name, start time and a counter.
    pub fn next_request_id(&self) -> String {
        let number = self.0.requests.fetch_add(1, Ordering::Relaxed) + 1;
        format!("{}-{:x}-{number}", self.settings().name, self.0.started_unix_ms)
    }

    /// Becomes true when shutdown begins.
    pub fn stopping(&self) -> WatchReceiver<bool> {
        self.0.stopping.clone()
    }

    /// Counts an incident of the MQTT client with the id `client` at the address `remote`, and logs it at a limited rate.
    pub fn report_mqtt(&self, incident: Incident, client: &str, remote: &str, reason: &str) {
        self.0.incidents.record(&self.metrics().mqtt, incident, client, remote, reason);
    }

    /// Counts a close of a connection or channel of the AMQP client at `remote` with a reply `code`, and logs it at a limited rate.
    pub fn report_amqp(&self, closed: Closed, code: u16, remote: &str, reason: &str) {
        self.metrics().amqp.count_close(closed, code);
        self.0.incidents.record_amqp(closed, code, remote, reason);
    }

    /// The current resource usage.
    pub fn usage(&self) -> Usage {
        let server = &*self.0;
        let mut usage = Usage {
            uptime: runtime::now().saturating_duration_since(server.started),
            connections: server.connections(),
            unauthenticated_connections: server.unauthenticated_connections(),
            certificates: self.settings().tls.as_ref().map(ServerTls::expiries).unwrap_or_default(),
            http_connections: server.http_connections.load(Ordering::Relaxed),
            mqtt_connections: server.mqtt_connections.load(Ordering::Relaxed),
            push_connections: server.push_slots.used(),
            http_body_bytes: server.request_pool.used() + server.response_pool.used(),
            ..Usage::default()
        };
        if let Some(node) = server.process.node() {
            usage.totals = node.replica.store.state_machine.lock().visible_totals();
            let registry = node.registry.lock();
            usage.pending_bytes = registry.batcher.bytes();
            usage.requests = node.registry.requests();
        }
        usage
    }

    /// The time of the last applied entry, which relates elapsed time to UTC. Zero before there is one.
    pub fn stamp(&self) -> restante_proto::Stamp {
        self.0.process.node().map(|node| node.replica.store.state_machine.lock().stamp()).unwrap_or_default()
    }

    /// The host names and web pages that may use the HTTP API now.
    pub fn allow_lists(&self) -> Arc<AllowLists> {
        self.0.allow_lists.lock().clone()
    }

    /// Replaces the allowed host names and web pages, from the next request on.
    pub fn set_allow_lists(&self, lists: AllowLists) {
        *self.0.allow_lists.lock() = Arc::new(lists);
    }

    /// Whether `host` is the host name of one of the cluster's servers, or a name in this server's certificate.
    pub fn is_cluster_host(&self, host: &str) -> bool {
        let is = |address: &str| address.rsplit_once(':').is_some_and(|(known, _)| known.eq_ignore_ascii_case(host));
        is(&self.settings().listen)
            || self.has_server_address(is)
            || self.settings().tls.as_ref().is_some_and(|tls| tls.is_valid_for(host))
    }

    /// Whether the address of any known server satisfies the predicate.
    fn has_server_address(&self, selects: impl Fn(&str) -> bool) -> bool {
        let selects = |server: &ServerAddress| selects(&server.address);
        self.0.process.node().is_some_and(|node| node.registry.lock().servers().iter().any(selects))
            || self.settings().cluster.iter().any(selects)
    }

    /// Whether the server is [serving](Self::serving) and accepts sends.
    ///
    /// # Errors
    /// A sentence that explains why it is not.
    pub fn readiness(&self) -> Result<(), String> {
        self.member().and_then(|node| readiness(&node.replica, &node.registry))
    }

    /// Whether clients should be routed to this server: it has a working leader, has caught up since its start, and is
    /// not drained. A full disk does not change this, because consumers must be able to remove the backlog.
    ///
    /// # Errors
    /// A sentence that explains why they should not.
    pub fn serving(&self) -> Result<(), String> {
        self.member().and_then(|node| serving(&node.replica, &node.registry))
    }

    /// Waits until the server accepts sessions.
    pub async fn until_serving(&self) {
        self.0.process.until_serving().await;
    }

    /// The running node, or why there is none.
    fn member(&self) -> Result<Arc<Node>, String> {
        let process = &self.0.process;
        match process.node() {
            Some(node) => Ok(node),
            None if let Some(forked) = process.forked.get() => Err(forked.problem.message.clone()),
            None if process.bootstrapper.state().is_some() => Err("the server belongs to no cluster yet".to_owned()),
            None => Err("the server is starting".to_owned()),
        }
    }
}
