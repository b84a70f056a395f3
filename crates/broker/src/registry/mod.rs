//! The session registry: takes commands from this server's sessions and routes the results back to them.
//!
//! Commands from all sessions go into one [`Batcher`]. The results of commands go back to their submitters through
//! [`routes`], and deliveries are routed by inbox or consumer id. Routing only queues typed events and wakes sessions; it
//! encodes nothing and reads no messages.
//!
//! Routes are keyed by principal, so that a client cannot take over or disturb those of another; see
//! [`author`].
//!
//! One mutex guards the registry, because a command must be batched and its route recorded in one step. It is never
//! held across an await. When the state machine lock is also needed, take that one first.

pub(crate) mod accounting;
pub(crate) mod author;
pub(crate) mod backpressure;
pub(crate) mod batcher;
pub(crate) mod blocked;
mod bound;
pub(crate) mod commands;
pub(crate) mod consumers;
pub(crate) mod effects;
mod failures;
pub(crate) mod lingering;
pub(crate) mod outbox;
mod pace;
pub(crate) mod pollers;
pub(crate) mod presence;
pub(crate) mod producer_pool;
mod rate_credit;
pub(crate) mod relayed;
pub(crate) mod reserve;
pub(crate) mod routes;
pub(crate) mod send_window;
pub(crate) mod streams;
pub(crate) mod watchers;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use restante_proto::messaging::consumer::ConsumerLink;
use restante_proto::routing::ConnectionId;
use restante_proto::wire::client::{RelatedClusters, Reply};
use restante_proto::{ClusterId, ErrorCode, Id, Name, Origin, ServerAddress};
use restante_runtime::Instant;
use rustc_hash::FxHashMap;
use tokio::sync::Notify;

use crate::config::batch_limits::BatchLimits;
use crate::pool::{FairPool, Turns};
use crate::registry::author::{Author, ProducerKey};
use crate::registry::batcher::Batcher;
use crate::registry::blocked::BlockedPublishers;
use crate::registry::consumers::LocalConsumer;
use crate::registry::failures::FailureTracker;
use crate::registry::lingering::LingeringAcks;
use crate::registry::outbox::Outbox;
use crate::registry::pollers::Pollers;
use crate::registry::presence::PresenceJournal;
use crate::registry::producer_pool::ProducerPool;
use crate::registry::routes::Route;
use crate::registry::send_window::SendWindow;
use crate::registry::streams::Streams;
use crate::registry::watchers::Watchers;

/// How long a claim of another cluster counts. Its servers repeat it for as long as they run.
const CLAIM_LIFETIME: Duration = Duration::from_secs(5);

/// Identifies a session on this server. Later sessions have larger ids.
pub(crate) type SessionId = u64;

/// The registry's state and the notifications that tasks wait on.
pub(crate) struct SessionRegistry {
    state: Mutex<RegistryState>,
    /// When `state` is also needed, take this lock first.
    pool: Mutex<ProducerPool>,
    pub pollers: Pollers,
    pub blocked: BlockedPublishers,
    /// Notified when a reader starts to wait for a result of a queue that is not announced.
    pub result_reader_arrived: Notify,
    /// The memory of the relayed runs that sessions have not sent yet, in bytes.
    relayed_bytes: Arc<AtomicUsize>,
    /// Each request in progress outside a pipeline holds a clone.
    pub request_guard: Arc<()>,
    /// Notified when there may be a batch to forward.
    pub forward: Notify,
    /// Notified after each applied entry, which may free a slot on a pooled producer.
    pub applied: Notify,
    /// Notified when the pending bytes may have dropped below their limit.
    capacity_freed: Notify,
    /// Queues sessions that wait for capacity in FIFO order.
    capacity_queue: tokio::sync::Mutex<()>,
    /// Admits one session per namespace to `capacity_queue`.
    capacity_turns: Turns,
    /// Notified when a session whose reads were paused has drained its outbox.
    pub outbox_drained: Notify,
    /// Notified on presence changes.
    pub presence: Notify,
    /// Notified when the server starts to serve clients.
    pub started_serving: Notify,
    /// Notified when the server stops serving clients.
    pub stopped_serving: Notify,
    /// Notified after each applied entry that leaves an ack, purge, deletion or trim unfinished.
    pub trim_unfinished: Notify,
    /// The state's access revision after the last applied entry or snapshot.
    access_revision: AtomicU64,
    /// The state's last known revision of its bridges.
    bridge_revision: AtomicU64,
    /// Notified when the bridges to run may have changed.
    pub bridges_changed: Notify,
    /// Notified when [`Self::access_revision`] changes.
    pub access_changed: Notify,
}

/// The state behind the registry's mutex.
pub(crate) struct RegistryState {
    /// Commands that are not yet applied.
    pub batcher: Batcher,
    pub lingering: LingeringAcks,
    /// Backpressure starts when unapplied commands exceed this many bytes.
    pending_bytes_max: usize,
    server_name: Name,
    next_session: SessionId,
    /// Boxed, because up to half of the table's slots are unused.
    sessions: FxHashMap<SessionId, Box<Outbox>>,
    /// The session that receives each producer's delivery receipts.
    producers: FxHashMap<ProducerKey, SessionId>,
    /// The session that holds each replicated connection.
    connections: FxHashMap<ConnectionId, SessionId>,
    /// Since when those sessions have waited for this server to find a leader.
    outage_since: Option<Instant>,
    /// See [`RelatedClusters::restored_from`].
    pub restored_from: Option<ClusterId>,
    /// The other cluster that has last taken this server for one of its members, and when.
    claim: Option<(ClusterId, Instant)>,
    /// The unapplied commands that have results, in batch order.
    routes: VecDeque<Route>,
    /// Consumers attached through this server's sessions, by the id of the inbox or of the queue consumer.
    pub consumers: FxHashMap<Id, LocalConsumer>,
    /// Whether the cluster may have been paused before the last applied entry.
    may_be_paused: bool,
    /// The open WebSockets and event streams of each polling consumer.
    streams: BTreeMap<ConsumerLink, Streams>,
    /// The long polls in progress.
    pub watchers: Watchers,
    /// Recent presence changes.
    pub journal: PresenceJournal,
    /// Size limits for deliveries.
    pub batch_limits: BatchLimits,
    /// Memory for large replies and messages in all outboxes, in bytes.
    pub outbox_pool: FairPool,
    send_window: SendWindow,
    /// Sessions with new output, to be woken by `wake`.
    dirty: Vec<SessionId>,
    /// Why this server is not serving clients, or `None` if it is.
    pub unavailable: Option<ErrorCode>,
    /// Tells when this process last failed its clients.
    pub failures: FailureTracker,
    /// The server list published to clients.
    servers: Vec<ServerAddress>,
}

impl SessionRegistry {
    pub fn new(
        origin: Origin,
        server_name: Name,
        pending_bytes_max: usize,
        batch_commands: usize,
        batch_limits: BatchLimits,
    ) -> Self {
        let pollers = Pollers::new(server_name.clone());
        let state = RegistryState {
            batcher: Batcher::new(origin, batch_commands),
            lingering: LingeringAcks::default(),
            pending_bytes_max,
            server_name,
            next_session: 1,
            sessions: FxHashMap::default(),
            producers: FxHashMap::default(),
            connections: FxHashMap::default(),
            outage_since: None,
            restored_from: None,
            claim: None,
            routes: VecDeque::new(),
            consumers: FxHashMap::default(),
            may_be_paused: true,
            streams: BTreeMap::new(),
            watchers: Watchers::default(),
            journal: PresenceJournal::new(&batch_limits),
            batch_limits,
            outbox_pool: FairPool::new(batch_limits.pools.outbox_bytes),
            send_window: SendWindow::default(),
            dirty: Vec::new(),
            unavailable: None,
            failures: FailureTracker::default(),
            servers: Vec::new(),
        };
        let [forward, applied, capacity_freed, outbox_drained, presence] = [(); 5].map(|()| Notify::new());
        Self {
            state: Mutex::new(state),
            pool: Mutex::default(),
            pollers,
            blocked: BlockedPublishers::default(),
            result_reader_arrived: Notify::new(),
            relayed_bytes: Arc::default(),
            request_guard: Arc::default(),
            forward,
            applied,
            capacity_freed,
            capacity_queue: tokio::sync::Mutex::default(),
            capacity_turns: Turns::default(),
            outbox_drained,
            presence,
            started_serving: Notify::new(),
            stopped_serving: Notify::new(),
            trim_unfinished: Notify::new(),
            access_revision: AtomicU64::new(0),
            bridge_revision: AtomicU64::new(0),
            bridges_changed: Notify::new(),
            access_changed: Notify::new(),
        }
    }

    pub fn lock(&self) -> MutexGuard<'_, RegistryState> {
        self.state.lock()
    }

    /// A number that changes whenever a login may have ended, or permissions or quotas have changed. Reading it takes
    /// no lock.
    pub fn access_revision(&self) -> u64 {
        self.access_revision.load(Ordering::Acquire)
    }

    /// Notifies [`Self::bridges_changed`] if `revision` is new.
    pub fn set_bridge_revision(&self, revision: u64) {
        if self.bridge_revision.swap(revision, Ordering::AcqRel) != revision {
            self.bridges_changed.notify_waiters();
        }
    }

    /// Records the access revision of the state, whose lock the caller holds.
    pub fn set_access_revision(&self, revision: u64) {
        if self.access_revision.swap(revision, Ordering::AcqRel) != revision {
            self.access_changed.notify_waiters();
        }
    }

    /// Opens a session for `author` and queues its welcome, or fails if the server is unavailable.
    pub fn open_session(&self, cluster: ClusterId, author: &Author) -> Result<(SessionId, Arc<Notify>), ErrorCode> {
        let mut registry = self.lock();
        if let Some(reason) = &registry.unavailable {
            return Err(reason.clone());
        }
        let welcome = registry.welcome(cluster);
        let id = registry.next_session;
        registry.next_session += 1;
        let wake = Arc::new(Notify::new());
        let session = Outbox::new(wake.clone(), author.clone());
        registry.sessions.insert(id, Box::new(session));
        registry.reply(id, welcome);
        registry.wake();
        Ok((id, wake))
    }

    /// Closes a session and reports its consumers as lost, since it is unknown what they received. If it holds a
    /// replicated connection, they end with that instead.
    pub fn close_session(&self, id: SessionId) {
        let mut registry = self.lock();
        let Some(session) = registry.sessions.remove(&id) else { return };
        if let Some(connection) = session.connection.filter(|connection| registry.holds(*connection)) {
            registry.close_connection(session.author.namespace(), connection);
        }
        for producer in session.producers.keys().map(|producer| (session.author.principal(), *producer)) {
            if registry.producers.get(&producer) == Some(&id) {
                registry.producers.remove(&producer);
            }
        }
        for (key, ()) in session.consumers {
            if let Some(consumer) = registry.consumers.get(&key).filter(|consumer| consumer.session == id) {
                let link = consumer.link;
                registry.consumers.remove(&key);
                if session.connection.is_none() {
                    registry.report_lost([link], session.closed_by_client);
                }
            }
        }
        if session.closed_by_client
            && registry.routes.front().is_some_and(|first| first.batch <= session.pending.last_batch())
        {
            let routes = registry.routes.iter_mut().filter(|route| route.pipeline() == Some(id));
            routes.for_each(|route| route.closed_by_client = true);
        }
        drop(registry);
        self.forward.notify_one();
    }

    /// Queues the last reply of a session, unless it already has one.
    pub fn end_session(&self, id: SessionId, reply: Reply) {
        let mut registry = self.lock();
        if registry.session(id).is_some_and(|session| !session.ending) {
            registry.end_session(id, reply);
            registry.wake();
        }
    }

    /// Number of requests in progress outside pipelines.
    pub fn requests(&self) -> usize {
        Arc::strong_count(&self.request_guard) - 1
    }

    pub fn sessions(&self) -> usize {
        self.lock().sessions.len()
    }

    /// Records that this process is running, whether it keeps up with a leader, and whether its clients are better off at
    /// another server. Call it several times per second.
    pub fn observe_health(&self, is_current: bool, is_outranked: bool) {
        let registry = &mut *self.lock();
        let works = is_current && registry.unavailable.is_none();
        registry.failures.observe(restante_runtime::now(), registry.batcher.time, works, registry.next_session);
        registry.limit_outage(restante_runtime::now(), is_outranked);
    }

    /// With `Some`, redirects sessions and stops serving. With `None`, resumes serving.
    pub fn set_unavailable(&self, reason: Option<ErrorCode>) {
        let mut registry = self.lock();
        if let Some(reason) = &reason {
            if *reason == ErrorCode::NoLeader {
                registry.batcher.abandon_requests();
            }
            registry.stop_serving(reason);
            registry.wake();
            self.stopped_serving.notify_waiters();
        } else {
            self.started_serving.notify_waiters();
        }
        registry.unavailable = reason;
        registry.watchers.wake_all();
        self.presence.notify_waiters();
    }

    /// Pushes a changed server list to all sessions, so that clients can find the cluster even after all its original
    /// servers are replaced.
    pub fn set_servers(&self, servers: Vec<ServerAddress>) {
        let mut registry = self.lock();
        if registry.servers == servers {
            return;
        }
        registry.servers = servers;
        let reply = Reply::Servers { servers: registry.servers.clone() };
        let ids: Vec<_> = registry.sessions.keys().copied().collect();
        ids.into_iter().for_each(|id| registry.reply(id, reply.clone()));
        registry.wake();
    }
}

impl RegistryState {
    /// The server list published to clients.
    pub fn servers(&self) -> &[ServerAddress] {
        &self.servers
    }

    /// Builds the first reply of a session. The cluster id is omitted without leader contact: the bootstrap record may
    /// exist only on this disk, whereas a leader proves that a majority has it.
    pub fn welcome(&self, cluster: ClusterId) -> Reply {
        let cluster = (self.unavailable != Some(ErrorCode::NoLeader)).then_some(cluster);
        Reply::Welcome {
            versions: restante_proto::CLIENT_VERSIONS,
            cluster,
            server: self.server_name.clone(),
            servers: self.servers.clone(),
            related: Box::new(self.related_clusters()),
        }
    }

    /// Records that a server of the cluster `other` has taken this one for a member.
    pub fn record_claim(&mut self, other: ClusterId) {
        self.claim = Some((other, restante_runtime::now()));
    }

    pub fn related_clusters(&self) -> RelatedClusters {
        let claim = self.claim.filter(|(_, at)| restante_runtime::now() < *at + CLAIM_LIFETIME);
        RelatedClusters { restored_from: self.restored_from, claimed_by: claim.map(|(other, _)| other) }
    }

    pub fn redirect_session(&mut self, id: SessionId, reason: &ErrorCode) {
        self.end_session(id, Reply::Redirect { reason: reason.clone() });
    }

    /// Queues a session's last reply.
    pub fn end_session(&mut self, id: SessionId, reply: Reply) {
        self.reply(id, reply);
        if let Some(session) = self.sessions.get_mut(&id) {
            session.ending = true;
        }
    }

    pub fn redirect_sessions(&mut self, reason: &ErrorCode) {
        let ids: Vec<_> = self.sessions.keys().copied().collect();
        ids.into_iter().for_each(|id| self.redirect_session(id, reason));
    }
}

#[cfg(test)]
mod tests;
