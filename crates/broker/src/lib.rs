//! A Restante server: startup, shutdown and the state shared by its tasks.

mod asking;
pub mod backup;
mod backup_export;
mod batches;
mod bootstrap;
mod brake;
mod clients;
mod clock;
mod delivery;
mod desk;
mod disk_watch;
mod ear;
mod ending;
mod follow;
mod forward;
mod ghosts;
mod hub;
mod keys;
mod listener;
mod membership;
pub mod metrics;
mod moving;
mod node;
mod observer;
mod operator;
mod outbox;
mod overview;
mod peek;
mod portions;
mod presence;
mod proposer;
pub mod raft;
mod restored;
mod scrub;
mod session;
mod settings;
mod sharing;
mod status;
mod stored;
mod upkeep;
mod whereabouts;

use std::future::Future;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

pub use asking::{RequestOutcome, request_headers};
pub use clients::{OutgoingMessage, Placement};
pub use desk::ServerSelector;
pub use desk::{Broker, MoveOutcome, RequestError, Session};
pub use ending::StartError;
pub use listener::{HttpConnection, HttpHandler};
pub use overview::{PushPermit, Usage};
pub use peek::InboxPage;
pub use peek::PeekOptions;
pub use portions::BatchLimits;
pub use presence::PresenceChanges;
pub use settings::{Settings, SettingsError};
pub use stored::RecoveredState;

use crate::metrics::Metrics;
use crate::metrics::traffic::CountingNetwork;
use restante_proto::ServerAddress;
use restante_proto::limits;
use restante_proto::peer::PeerRejection;
use restante_runtime as runtime;
use restante_runtime::{Disk, Event, Host, Instant, Probe, WatchReceiver, watch};
use restante_storage::{DataDirectory, OpenError, is_full};

/// How long a stopping server waits for HTTP responses to be read.
const HTTP_DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
/// Restarts after a quarantine that happen without delay. Each further one waits a second longer, so that a disk that
/// corrupts every write does not fill up with quarantined data or flood the cluster with replicas.
const IMMEDIATE_RESTARTS: u32 = 8;
/// Upper bound on that delay.
const RESTART_DELAY_MAX_SECS: u32 = 300;

/// Why a server stopped without being asked to.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    /// The settings are invalid.
    #[error(transparent)]
    Settings(#[from] SettingsError),
    /// Binding the port, or another system call unrelated to the disk, failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The data directory could not be opened.
    #[error(transparent)]
    Data(#[from] OpenError),
    /// The data directory belongs to a server with a different name.
    #[error("the data directory {directory} belongs to server {owner}, not to {name}: check --name and --data")]
    OtherServer {
        /// The directory's path.
        directory: String,
        /// The server that owns the directory.
        owner: String,
        /// The name that this server was started with.
        name: String,
    },
    /// This replica was replaced, or its server was removed from the cluster.
    #[error(
        "{0}; its data is left untouched. To rejoin, add the server again if it was removed, and start it \
         with an empty data directory"
    )]
    Retired(PeerRejection),
    /// A write or fsync of the WAL or checkpoint failed. Such failures are never retried.
    #[error("disk failure: {0}; acked messages are safe on the other servers")]
    Disk(String),
    /// Raft or a background task stopped.
    #[error("fatal error: {0}; acked messages are safe on the other servers")]
    Stopped(String),
}

/// Runs a server until `shutdown` resolves or a fatal error occurs. Never exits the process.
///
/// A graceful shutdown transfers leadership and redirects clients first.
///
/// # Errors
/// The [`ServerError`] that stopped the server.
pub async fn run(
    settings: Settings,
    mut host: Host,
    serve_http: HttpHandler,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> Result<(), ServerError> {
    settings.check()?;
    let Some(disk) = host.disk.clone() else {
        return Err(io::Error::other("a server needs a disk").into());
    };
    let metrics = Arc::new(Metrics::default());
    host.network = Arc::new(CountingNetwork::new(host.network, metrics.traffic.clone()));
    let directory = open_directory(disk.clone()).await?;
    if let Some(identity) = directory.identity()
        && identity.name != settings.name
    {
        return Err(ServerError::OtherServer {
            directory: disk.describe(),
            owner: identity.name.to_string(),
            name: settings.name.to_string(),
        });
    }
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
    let (closing, closed) = watch(false);
    let (stop, stopping) = watch(false);
    let server = Arc::new(Server {
        serve_http,
        settings,
        host,
        disk,
        metrics,
        started: runtime::now(),
        started_unix_ms: runtime::unix_millis(),
        requests: std::sync::atomic::AtomicU64::new(0),
        phase: Mutex::new(Phase::Starting),
        announced_addresses: Mutex::default(),
        known_servers: Mutex::default(),
        rejection_logged_at: Mutex::default(),
        closed,
        stopping,
        connections: std::sync::atomic::AtomicUsize::new(0),
        http_connections: std::sync::atomic::AtomicUsize::new(0),
        request_body_budget: Arc::new(tokio::sync::Semaphore::new(limits::HTTP_BODIES_BYTES_MAX)),
        response_body_budget: Arc::new(tokio::sync::Semaphore::new(limits::HTTP_RESPONSES_BYTES_MAX)),
        push_slots: Arc::new(tokio::sync::Semaphore::new(limits::HTTP_PUSH_CONNECTIONS_MAX)),
        keys: Mutex::default(),
    });
    let accepting = AbortOnDrop(runtime::spawn(listener::accept(server.clone(), port)));
    let stopped = {
        let supervisor = supervise(&server, directory);
        futures::pin_mut!(supervisor, shutdown);
        match futures::future::select(supervisor, shutdown).await {
            futures::future::Either::Left((ended, _)) => ended,
            futures::future::Either::Right(((), _)) => {
                tracing::info!("stopping");
                let _ = stop.send(true);
                if let Some(node) = server.node() {
                    node.stop().await;
                }
                // Let HTTP clients read their last responses.
                let _ = runtime::timeout(HTTP_DRAIN_TIMEOUT, listener::wait_for_http_connections(&server)).await;
                Ok(())
            }
        }
    };
    drop(accepting);
    let _ = closing.send(true);
    match &stopped {
        Ok(()) => tracing::info!("stopped"),
        Err(error) => tracing::error!(%error, "stopped"),
    }
    stopped
}

/// Opens the data directory, quarantining it if its metadata files are damaged.
async fn open_directory(disk: Arc<dyn Disk>) -> Result<DataDirectory, OpenError> {
    runtime::blocking(move || match DataDirectory::open(disk.clone()) {
        Err(damaged @ OpenError::Damaged { .. }) => {
            runtime::probe(Probe::DirectoryQuarantined);
            tracing::error!(%damaged, "the data directory is damaged; quarantining it");
            DataDirectory::quarantine_and_open(disk, &damaged.to_string())
        }
        opened => opened,
    })
    .await
}

/// Runs one node after another. When a node's data is damaged it is quarantined, and the server rejoins with an empty
/// disk.
async fn supervise(server: &Arc<Server>, mut directory: DataDirectory) -> Result<(), ServerError> {
    let mut quarantines = 0;
    loop {
        let identity = match directory.identity() {
            Some(identity) => identity.clone(),
            None => {
                let Some(identity) = bootstrap::find_identity(server, &directory).await? else {
                    let renewed = runtime::blocking(move || directory.renew_disk_id().map(|()| directory));
                    directory = renewed.await.map_err(disk_failed)?;
                    continue;
                };
                // Create the WAL before the identity, so that an identity without a WAL always means data loss.
                match node::create_log(server).await {
                    Ok(()) => {}
                    // Leftovers of an earlier start that never wrote its identity.
                    Err(ending::StartError::Damaged(reason)) => {
                        directory = quarantine(directory, reason, &mut quarantines).await?;
                        continue;
                    }
                    Err(ending::StartError::Other(error)) => return Err(error),
                }
                let made = identity.clone();
                let set = runtime::blocking(move || directory.set_identity(made).map(|()| directory));
                directory = set.await.map_err(disk_failed)?;
                identity
            }
        };
        let reason = match node::Node::start(server, &directory, &identity).await {
            Ok(node) => {
                // Raft reports an empty membership until it has started. A removed server whose vote is still needed
                // would mistake that for its retirement. Errors surface in `run`.
                let _ = node.raft.is_initialized().await;
                *server.phase.lock() = Phase::Running(node.clone());
                let retirement_watch =
                    AbortOnDrop(runtime::spawn(bootstrap::watch_for_retirement(node.clone(), directory.disk_id())));
                let ended = node.run().await;
                drop(retirement_watch);
                node.store.checkpoint.release();
                *server.phase.lock() = Phase::Starting;
                match ended {
                    ending::ExitReason::Damaged(reason) => {
                        let known = status::servers_of(&node).into_iter().map(|row| row.server);
                        *server.known_servers.lock() =
                            known.filter(|other| other.name != server.settings.name).collect();
                        // A connection may still hold the old node. Close its WAL so that it cannot touch the next
                        // node's files.
                        node.log.release().await;
                        reason
                    }
                    ending::ExitReason::Failed(error) => return Err(error),
                }
            }
            Err(ending::StartError::Damaged(reason)) => reason,
            Err(ending::StartError::Other(error)) => return Err(error),
        };
        directory = quarantine(directory, reason, &mut quarantines).await?;
    }
}

/// Quarantines the directory's contents. `count` tracks how often this has happened.
async fn quarantine(
    mut directory: DataDirectory,
    reason: String,
    count: &mut u32,
) -> Result<DataDirectory, ServerError> {
    runtime::probe(Probe::DataQuarantined);
    runtime::observe(|| Event::Quarantining { reason: reason.clone() });
    tracing::error!(reason, "this server's data is damaged; quarantining it and rejoining with an empty disk");
    let set = runtime::blocking(move || directory.quarantine(&reason).map(|()| directory));
    let directory = set.await.map_err(disk_failed)?;
    *count += 1;
    if *count > IMMEDIATE_RESTARTS {
        runtime::sleep(Duration::from_secs((*count - IMMEDIATE_RESTARTS).min(RESTART_DELAY_MAX_SECS).into())).await;
    }
    Ok(directory)
}

/// Whether the error is a full disk or missing permission, which the operator can fix, rather than a disk failure.
fn is_operator_fixable(error: &io::Error) -> bool {
    is_full(error) || error.kind() == io::ErrorKind::PermissionDenied
}

fn disk_failed(error: io::Error) -> ServerError {
    if is_operator_fixable(&error) { OpenError::Io(error).into() } else { ServerError::Disk(error.to_string()) }
}

/// Returns a uniformly random number in `0.0..=1.0`.
fn random_fraction() -> f64 {
    f64::from(rand::Rng::next_u32(&mut runtime::rng())) / f64::from(u32::MAX)
}

/// Process-wide state, which outlives any one node.
struct Server {
    serve_http: HttpHandler,
    settings: Settings,
    host: Host,
    disk: Arc<dyn Disk>,
    metrics: Arc<Metrics>,
    started: Instant,
    started_unix_ms: u64,
    /// Counter for generating HTTP request ids.
    requests: std::sync::atomic::AtomicU64,
    phase: Mutex<Phase>,
    /// Addresses that peers announced during bootstrap, where they differ from the configured ones.
    announced_addresses: Mutex<Vec<ServerAddress>>,
    /// The other servers known to the last quarantined node.
    known_servers: Mutex<Vec<ServerAddress>>,
    /// When a rejected peer was last logged.
    rejection_logged_at: Mutex<Option<Instant>>,
    /// Becomes true when the server has stopped, which closes all connections.
    closed: WatchReceiver<bool>,
    /// Becomes true when shutdown begins. HTTP connections then finish their current request.
    stopping: WatchReceiver<bool>,
    connections: std::sync::atomic::AtomicUsize,
    /// How many of `connections` use HTTP.
    http_connections: std::sync::atomic::AtomicUsize,
    /// Memory budget for HTTP request bodies, one permit per byte.
    request_body_budget: Arc<tokio::sync::Semaphore>,
    /// Memory budget for messages in HTTP responses, one permit per byte.
    response_body_budget: Arc<tokio::sync::Semaphore>,
    /// One permit per SSE or WebSocket connection.
    push_slots: Arc<tokio::sync::Semaphore>,
    /// Idempotency keys recently used through this server.
    keys: Mutex<keys::IdempotencyKeys>,
}

impl Server {
    /// The running node, once the server belongs to a cluster.
    fn node(&self) -> Option<Arc<node::Node>> {
        match &*self.phase.lock() {
            Phase::Running(node) => Some(node.clone()),
            Phase::Starting | Phase::Bootstrapping(_) => None,
        }
    }

    /// Whether the address of any known server satisfies the predicate.
    fn has_server_address(&self, selects: impl Fn(&str) -> bool) -> bool {
        let selects = |server: &ServerAddress| selects(&server.address);
        self.node().is_some_and(|node| node.registry.lock().servers().iter().any(selects))
            || self.settings.cluster.iter().any(selects)
    }
}

/// The server's lifecycle phase.
enum Phase {
    /// Opening the data directory.
    Starting,
    /// Without a replica id: bootstrapping or joining.
    Bootstrapping(bootstrap::BootstrapState),
    /// A member of a cluster.
    Running(Arc<node::Node>),
}

impl Clone for Phase {
    fn clone(&self) -> Self {
        match self {
            Self::Starting => Self::Starting,
            Self::Bootstrapping(state) => Self::Bootstrapping(state.clone()),
            Self::Running(node) => Self::Running(node.clone()),
        }
    }
}

/// A task that is aborted when this handle is dropped.
struct AbortOnDrop<T>(runtime::JoinHandle<T>);

impl<T> Drop for AbortOnDrop<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}
