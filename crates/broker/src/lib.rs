//! One server: its port, its clients, its part in the cluster.
//!
//! Reading order: [`run`] here; [`bootstrap`] (founding, joining); [`node`] (what runs once there is an incarnation)
//! with what [`stored`] finds on the disk; [`listener`] and [`session`] (connections); [`hub`] and [`outbox`] (the
//! books of a home server: who waits for what); [`delivery`]; [`batches`], [`forward`] and [`proposer`] (commands on
//! their way into the log); [`desk`] and [`peek`] (clients without a session; [`clients`] and [`sharing`] for `/v1`),
//! whose part of the books is `hub::apart`; [`overview`] and [`observer`] (what is told and counted); [`membership`],
//! [`moving`] and [`operator`]; [`upkeep`], [`disk_watch`] and [`brake`]; [`scrub`]; [`ending`]; [`status`];
//! [`backup`], and [`restored`] for what came of one.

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

pub use asking::{Asked, request_headers};
pub use clients::{Outgoing, Placed};
pub use desk::Place;
pub use desk::{Desk, Failure, Moved, Visit};
pub use ending::StartError;
pub use listener::{HttpConnection, HttpHandler};
pub use overview::{Counts, FeedPermit};
pub use peek::Look;
pub use peek::Seen;
pub use portions::Portions;
pub use presence::Changed;
pub use settings::{BadSettings, Settings};
pub use stored::Stored;

use crate::metrics::Metrics;
use crate::metrics::traffic::Counted;
use restante_proto::ServerAddress;
use restante_proto::limits;
use restante_proto::peer::PeerRefusal;
use restante_runtime as runtime;
use restante_runtime::{Disk, Event, Host, Instant, WatchReceiver, watch};
use restante_storage::{DataDirectory, OpenError, is_full};

/// How long a server that stops waits for the answers that it gave by HTTP to be taken.
const ANSWERS: Duration = Duration::from_secs(3);
/// So many times a server starts anew at once when its data turns out damaged. Then it waits before it does, a second longer each time:
/// a disk that spoils whatever is written to it would soon be full of what was set aside, and the cluster's list of disks long.
const AT_ONCE: u32 = 8;
/// The longest of these waits, in seconds.
const PATIENT: u32 = 300;

/// Why a server stopped without having been asked to.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    /// The settings contradict each other.
    #[error(transparent)]
    Settings(#[from] BadSettings),
    /// The port could not be taken, or another system call that is not the disk's failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The data directory could not be opened.
    #[error(transparent)]
    Data(#[from] OpenError),
    /// The data directory belongs to a server of another name.
    #[error("the data directory {directory} belongs to server {owner}, not to {name}: check --name and --data")]
    OtherServer {
        /// The directory.
        directory: String,
        /// Whose it is.
        owner: String,
        /// Who was to use it.
        name: String,
    },
    /// The other servers go on without this disk: with another one under this name, or without this server.
    #[error("{0}; what it holds is kept. To join again, add the server if it was removed, and start with an empty one")]
    Retired(PeerRefusal),
    /// The disk failed: a write or a sync of the log or the checkpoint. It is not tried again.
    #[error("the disk failed: {0}; what was accepted is safe on the other servers")]
    Disk(String),
    /// Consensus stopped.
    #[error("the server cannot go on: {0}; what was accepted is safe on the other servers")]
    Stopped(String),
}

/// Serves until `shutdown` resolves or something makes it stop; never exits the process.
///
/// Stopping in good order hands leadership over and lets clients move first.
///
/// # Errors
/// [`ServerError`] says what made it stop.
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
    host.network = Arc::new(Counted::new(host.network, metrics.traffic.clone()));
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
    if settings.is_hidden_at(&port.address()) {
        tracing::warn!(
            listen = settings.listen,
            address = port.address(),
            "to this machine that name means the machine itself, so that no other one reaches this server: give --listen an IP address, \
             or 0.0.0.0 for all"
        );
    }
    let (closing, closed) = watch(false);
    let (leave, leaving) = watch(false);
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
        heard: Mutex::default(),
        known: Mutex::default(),
        refused: Mutex::default(),
        closed,
        leaving,
        connections: std::sync::atomic::AtomicUsize::new(0),
        visitors: std::sync::atomic::AtomicUsize::new(0),
        bodies: Arc::new(tokio::sync::Semaphore::new(limits::HTTP_BODIES_BYTES_MAX)),
        answers: Arc::new(tokio::sync::Semaphore::new(limits::HTTP_ANSWERS_BYTES_MAX)),
        feeds: Arc::new(tokio::sync::Semaphore::new(limits::HTTP_FEEDS_MAX)),
        keys: Mutex::default(),
    });
    let accepting = Abort(runtime::spawn(listener::accept(server.clone(), port)));
    let stopped = {
        let lives = live(&server, directory);
        futures::pin_mut!(lives, shutdown);
        match futures::future::select(lives, shutdown).await {
            futures::future::Either::Left((ended, _)) => ended,
            futures::future::Either::Right(((), _)) => {
                tracing::info!("stopping");
                let _ = openraft_rt::watch::WatchSender::send(&leave, true);
                if let Some(node) = server.node() {
                    node.stop().await;
                }
                // Answers that were given have yet to be taken.
                let _ = runtime::timeout(ANSWERS, listener::until_no_visitors(&server)).await;
                Ok(())
            }
        }
    };
    drop(accepting);
    let _ = openraft_rt::watch::WatchSender::send(&closing, true);
    match &stopped {
        Ok(()) => tracing::info!("stopped"),
        Err(error) => tracing::error!(%error, "stopped"),
    }
    stopped
}

/// Opens the data directory. One whose own files are damaged is set aside like any other damage.
async fn open_directory(disk: Arc<dyn Disk>) -> Result<DataDirectory, OpenError> {
    runtime::blocking(move || match DataDirectory::open(disk.clone()) {
        Err(damaged @ OpenError::Damaged { .. }) => {
            runtime::probe("a damaged directory set aside");
            tracing::error!(%damaged, "setting the data aside");
            DataDirectory::open_set_aside(disk, &damaged.to_string())
        }
        opened => opened,
    })
    .await
}

/// Lives with one disk after another: a disk that turns out damaged is set aside, and the server starts anew on an
/// empty one.
async fn live(server: &Arc<Server>, mut directory: DataDirectory) -> Result<(), ServerError> {
    let mut spoilt = 0;
    loop {
        let identity = match directory.identity() {
            Some(identity) => identity.clone(),
            None => {
                let Some(identity) = bootstrap::find_identity(server, &directory).await? else {
                    let renewed = runtime::blocking(move || directory.renew().map(|()| directory));
                    directory = renewed.await.map_err(disk_failed)?;
                    continue;
                };
                // The log first: where there is an identity there has to be a log, so that a lost one is told from
                // a new one.
                match node::create_log(server).await {
                    Ok(()) => {}
                    // What was left there of an earlier life before its identity was written.
                    Err(ending::StartError::Damaged(reason)) => {
                        directory = set_aside(directory, reason, &mut spoilt).await?;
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
                // Until Raft answers, it says that nobody is a member. A server that is to be removed, and whose vote
                // is needed until then, would take that for its end. An error shows in what follows.
                let _ = node.raft.is_initialized().await;
                *server.phase.lock() = Phase::Running(node.clone());
                let asking = Abort(runtime::spawn(bootstrap::ask_whether_it_counts(node.clone(), directory.disk_id())));
                let ended = node.run().await;
                drop(asking);
                node.office.checkpoint.end();
                *server.phase.lock() = Phase::Starting;
                match ended {
                    ending::Ended::Damaged(reason) => {
                        let known = status::servers_of(&node).into_iter().map(|row| row.server);
                        *server.known.lock() = known.filter(|other| other.name != server.settings.name).collect();
                        // A connection may still have the node, and what that node does to its log is not to reach the next one.
                        node.log.end().await;
                        reason
                    }
                    ending::Ended::Failed(error) => return Err(error),
                }
            }
            Err(ending::StartError::Damaged(reason)) => reason,
            Err(ending::StartError::Other(error)) => return Err(error),
        };
        directory = set_aside(directory, reason, &mut spoilt).await?;
    }
}

/// `times`: how often that was done.
async fn set_aside(
    mut directory: DataDirectory,
    reason: String,
    times: &mut u32,
) -> Result<DataDirectory, ServerError> {
    runtime::probe("damaged data set aside");
    runtime::observe(|| Event {
        kind: "standing",
        who: None,
        detail: format!("incarnation=none votes=false: {reason}"),
    });
    tracing::error!(reason, "this server's data is damaged: setting it aside, joining again with an empty disk");
    let set = runtime::blocking(move || directory.set_aside(&reason).map(|()| directory));
    let directory = set.await.map_err(disk_failed)?;
    *times += 1;
    if *times > AT_ONCE {
        runtime::sleep(Duration::from_secs((*times - AT_ONCE).min(PATIENT).into())).await;
    }
    Ok(directory)
}

/// Whether it is enough to make room, or to give the server leave, and to start it again: then the disk has not failed.
fn can_be_helped(error: &io::Error) -> bool {
    is_full(error) || error.kind() == io::ErrorKind::PermissionDenied
}

fn disk_failed(error: io::Error) -> ServerError {
    if can_be_helped(&error) { OpenError::Io(error).into() } else { ServerError::Disk(error.to_string()) }
}

/// A number from 0 to 1.
fn draw_part() -> f64 {
    f64::from(rand::Rng::next_u32(&mut runtime::rng())) / f64::from(u32::MAX)
}

/// What all tasks of a server share.
struct Server {
    serve_http: HttpHandler,
    settings: Settings,
    host: Host,
    disk: Arc<dyn Disk>,
    /// What is counted since it started.
    metrics: Arc<Metrics>,
    started: Instant,
    started_unix_ms: u64,
    /// Requests by HTTP that came without an id.
    requests: std::sync::atomic::AtomicU64,
    phase: Mutex<Phase>,
    /// Where servers said that they are which were looked for elsewhere, while this one belonged to no cluster.
    heard: Mutex<Vec<ServerAddress>>,
    /// The other servers, as a disk knew them that was set aside since this one started.
    known: Mutex<Vec<ServerAddress>>,
    /// When it was logged last that another server is refused.
    refused: Mutex<Option<Instant>>,
    /// Turns true when the server has stopped: connections end.
    closed: WatchReceiver<bool>,
    /// Turns true when the server begins to stop: connections without a session finish what is under way.
    leaving: WatchReceiver<bool>,
    connections: std::sync::atomic::AtomicUsize,
    /// Those of them that speak HTTP.
    visitors: std::sync::atomic::AtomicUsize,
    /// A permit for each byte of HTTP bodies that may still be taken.
    bodies: Arc<tokio::sync::Semaphore>,
    /// A permit for each byte of messages that may still be shown by HTTP.
    answers: Arc<tokio::sync::Semaphore>,
    /// A permit for each feed that may be open.
    feeds: Arc<tokio::sync::Semaphore>,
    /// Idempotency keys that came by this server lately.
    keys: Mutex<keys::Keys>,
}

impl Server {
    /// The member that it is, once it belongs to a cluster.
    fn node(&self) -> Option<Arc<node::Node>> {
        match &*self.phase.lock() {
            Phase::Running(node) => Some(node.clone()),
            Phase::Starting | Phase::Bootstrapping(_) => None,
        }
    }

    /// Whether one of the cluster's servers has such an address.
    fn knows(&self, is_meant: impl Fn(&str) -> bool) -> bool {
        let is_meant = |server: &ServerAddress| is_meant(&server.address);
        self.node().is_some_and(|node| node.hub.lock().servers().iter().any(is_meant))
            || self.settings.cluster.iter().any(is_meant)
    }
}

/// How far a server is.
enum Phase {
    /// Opening its data.
    Starting,
    /// Without an incarnation: founding or joining.
    Bootstrapping(bootstrap::Standing),
    /// A member.
    Running(Arc<node::Node>),
}

impl Clone for Phase {
    fn clone(&self) -> Self {
        match self {
            Self::Starting => Self::Starting,
            Self::Bootstrapping(standing) => Self::Bootstrapping(standing.clone()),
            Self::Running(node) => Self::Running(node.clone()),
        }
    }
}

/// A task that ends with whoever holds it.
struct Abort<T>(runtime::JoinHandle<T>);

impl<T> Drop for Abort<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}
