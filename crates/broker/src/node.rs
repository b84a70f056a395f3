//! A cluster member: the Raft replica and the tasks that run around it.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use openraft::errors::Fatal;
use openraft_rt::watch::WatchReceiver as _;
use openraft_rt_sim::SimWatchReceiver as RaftWatchReceiver;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::sync::oneshot::error::RecvError;

use super::backup_export::BackupSlots;
use super::clock::ClusterClock;
use super::disk_watch::DiskHealth;
use super::ear::ApplyListener;
use super::ending::{self, ExitReason, StartError};
use super::hub::SessionRegistry;
use super::proposer::Proposer;
use super::status::StatusProbe;
use super::stored::{self, RecoveredState};
use super::{
    Server, ServerError, Settings, asking, delivery, forward, membership, moving, proposer, scrub, status, upkeep,
};
use crate::metrics::Metrics;
use crate::raft::{
    self, LeaderContact, LocalServer, LogStore, Member, NetworkFactory, Raft, Reachability, StateMachineHandle,
    StateStore, TypeConfig,
};
use restante_proto::command::Command;
use restante_proto::limits;
use restante_proto::peer::{BootstrapMember, BootstrapRecord, BootstrapReply, Hello, PeerRejection};
use restante_proto::{ErrorCode, Name, Origin, ReplicaId, RequestId};
use restante_runtime as runtime;
use restante_runtime::{Disk, Event, Host, Instant, Probe};
use restante_state::Response;
use restante_storage::{DataDirectory, Identity, Wal};

/// How long callers wait for [`Node::read_barrier`].
pub(super) const READ_BARRIER_TIMEOUT: Duration = Duration::from_secs(4);

/// Timeout for transferring leadership, and for stopping Raft.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a stopping server waits for clients to disconnect.
const DISCONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// Timeout for allocating a replica id through the log.
const JOIN_TIMEOUT: Duration = Duration::from_secs(4);

/// One replica of the cluster, from opening its disk until it stops.
pub(super) struct Node {
    pub settings: Settings,
    pub host: Host,
    pub me: LocalServer,
    /// The bootstrap record, if this disk is an initial member.
    pub bootstrap_record: Option<BootstrapRecord>,
    pub raft: Raft,
    pub store: Arc<StateStore>,
    pub log: Wal,
    pub registry: Arc<SessionRegistry>,
    /// Memory budget for large incoming frames, one permit per byte.
    pub frame_budget: Semaphore,
    pub clock: Arc<ClusterClock>,
    pub leader_contact: Arc<LeaderContact>,
    pub reachability: Arc<Reachability>,
    pub proposer: Proposer,
    pub disk: Arc<dyn Disk>,
    /// The id of the data directory.
    pub disk_id: RequestId,
    pub metrics: Arc<Metrics>,
    /// Whether the data directory holds quarantined data.
    pub has_quarantine: bool,
    pub health: DiskHealth,
    pub backups: BackupSlots,
    /// When this server became leader, if it leads.
    pub led_since: Mutex<Option<Instant>>,
    /// Serialises and caches the expensive parts of a status request.
    pub status_probe: StatusProbe,
    /// Numbers read barriers for simulator events.
    read_barriers: AtomicU64,
    failure: Mutex<Option<ExitReason>>,
    /// Set before self-quarantine. Peer handshakes then get `NotReady`.
    leaving: AtomicBool,
    failed: tokio::sync::Notify,
    fetches: tokio::sync::mpsc::UnboundedSender<delivery::Fetch>,
    fetch_queue: Mutex<Option<tokio::sync::mpsc::UnboundedReceiver<delivery::Fetch>>>,
}

/// Creates an empty WAL. Must happen before the identity is written.
///
/// # Errors
/// Existing WAL files are damaged, or the disk failed.
pub(super) async fn create_log(server: &Server) -> Result<(), StartError> {
    Wal::open(server.disk.clone(), stored::log_settings(&server.settings)).await?;
    Ok(())
}

/// Minimum time between checks of Raft's health.
const HEALTH_CHECK_DELAY: Duration = Duration::from_millis(10);

impl Node {
    /// Recovers the state from disk and starts Raft.
    pub async fn start(
        server: &Arc<Server>,
        directory: &DataDirectory,
        identity: &Identity,
    ) -> Result<Arc<Self>, StartError> {
        let settings = server.settings.clone();
        let stored =
            RecoveredState::open(server.disk.clone(), &settings, directory.restore_info(), identity.bootstrap.clone())
                .await?;
        let RecoveredState { log, boot, checkpoint, state_machine: post_office } = stored;
        let origin = Origin { replica_id: identity.replica_id, boot };
        runtime::observe(|| Event::ReplicaStarted {
            replica_id: identity.replica_id,
            boot,
            cluster: identity.cluster.0,
        });
        let registry = Arc::new(SessionRegistry::new(
            origin,
            identity.name.clone(),
            settings.max_pending_bytes,
            settings.batch_commands,
            settings.batch_limits,
        ));
        let clock = Arc::new(ClusterClock::new(post_office.time()));
        let (fetches, fetching) = tokio::sync::mpsc::unbounded_channel();
        let metrics = server.metrics.clone();
        metrics.forget_batches();
        let listener = ApplyListener::new(origin, registry.clone(), clock.clone(), fetches.clone(), metrics.clone());
        let payload_cache = settings.payload_cache_bytes;
        let state = StateStore::open(checkpoint, post_office, server.disk.clone(), Arc::new(listener), payload_cache)?;
        let state = Arc::new(state);
        let me =
            LocalServer { cluster: identity.cluster, name: identity.name.clone(), replica_id: identity.replica_id };
        let reachability = Arc::new(Reachability::new(settings.servers(), settings.connect_timeout()));
        let storage_failure = state.failure.clone();
        let network = NetworkFactory::new(
            me.clone(),
            server.host.clone(),
            reachability.clone(),
            storage_failure.clone(),
            server.settings.snapshot_chunk_bytes,
        );
        let config = raft::config(settings.heartbeat, settings.election_timeout, settings.log_entries_kept)
            .map_err(|e| StartError::Other(io::Error::new(io::ErrorKind::InvalidInput, e).into()))?;
        let store = LogStore::new(log.clone(), storage_failure.clone())?;
        let state_machine = StateMachineHandle(state.clone());
        let raft = Raft::new(identity.replica_id, config, network, store, state_machine).await;
        if raft.is_err() {
            // Close the WAL before the directory is reused.
            log.release().await;
        }
        let raft = raft.map_err(|fatal| StartError::from(ExitReason::from_storage(&storage_failure, &fatal)))?;
        let node = Arc::new(Self {
            settings,
            host: server.host.clone(),
            me,
            bootstrap_record: identity.bootstrap.clone(),
            raft,
            store: state,
            log,
            registry,
            frame_budget: Semaphore::new(limits::FRAMES_BYTES_MAX),
            clock,
            leader_contact: Arc::new(LeaderContact::default()),
            reachability,
            proposer: Proposer::new(),
            disk: server.disk.clone(),
            disk_id: directory.disk_id(),
            metrics,
            has_quarantine: directory.has_quarantined_data(),
            health: DiskHealth::default(),
            backups: BackupSlots::default(),
            led_since: Mutex::new(None),
            status_probe: StatusProbe::default(),
            read_barriers: AtomicU64::new(0),
            failure: Mutex::new(None),
            leaving: AtomicBool::new(false),
            failed: tokio::sync::Notify::new(),
            fetches,
            fetch_queue: Mutex::new(Some(fetching)),
        });
        node.publish_server_list();
        // Do not serve before hearing from a leader: the state may be arbitrarily stale.
        node.registry.set_unavailable(Some(ErrorCode::NoLeader));
        if let Err(error) = node.initialize_raft().await {
            let failed = match node.store.failure.cause() {
                Some(_) => StartError::from(ExitReason::from_storage(&node.store.failure, &error)),
                None => StartError::Other(error),
            };
            // Close the checkpoint and WAL before the directory is reused.
            node.store.checkpoint.release();
            node.log.release().await;
            return Err(failed);
        }
        Ok(node)
    }

    /// Gives Raft its initial membership. All initial members do so with the same value, which openraft allows, because
    /// a single initializer's disk could be lost before it replicates. Does nothing once Raft has state.
    async fn initialize_raft(&self) -> Result<(), ServerError> {
        let stopped = |e: &dyn std::fmt::Display| ServerError::Stopped(e.to_string());
        let Some(bootstrap_record) = &self.bootstrap_record else { return Ok(()) };
        if self.raft.is_initialized().await.map_err(|e| stopped(&e))? {
            return Ok(());
        }
        let member = |f: &BootstrapMember| Member {
            name: f.server.name.clone(),
            address: f.server.address.clone(),
            quotas: Some(bootstrap_record.quotas),
        };
        let members: BTreeMap<ReplicaId, Member> =
            bootstrap_record.members.iter().map(|f| (f.replica_id, member(f))).collect();
        match self.raft.initialize(members).await {
            Ok(()) => Ok(()),
            Err(error) if error.fatal().is_none() => Ok(()),
            Err(error) => Err(stopped(&error)),
        }
    }

    /// Waits until every operation acked before now is applied here, which makes a following read linearizable.
    ///
    /// # Errors
    /// The server became unavailable, or a snapshot replaced the state.
    pub async fn read_barrier(&self) -> Result<(), RecvError> {
        let barrier_id = self.read_barriers.fetch_add(1, Ordering::Relaxed);
        runtime::observe(|| Event::ReadBarrierStarted { id: barrier_id });
        self.registry.barrier().await?;
        runtime::observe(|| Event::ReadBarrierPassed { id: barrier_id });
        Ok(())
    }

    /// Runs the node's tasks until it fails.
    pub async fn run(self: &Arc<Self>) -> ExitReason {
        let fetching = self.fetch_queue.lock().take();
        let _tasks = [
            ending::spawn_critical(self, forward::forward(self.clone())),
            ending::spawn_critical(self, proposer::propose(self.clone())),
            ending::spawn_critical(self, membership::reconcile(self.clone())),
            ending::spawn_critical(self, moving::reassign_clients(self.clone())),
            ending::spawn_critical(self, asking::reap_reply_inboxes(self.clone())),
            ending::spawn_critical(self, upkeep::run_maintenance(self.clone())),
            ending::spawn_critical(self, scrub::scrub(self.clone())),
            ending::spawn_critical(self, delivery::fetch_all(self.clone(), fetching)),
        ];
        let mut metrics = self.raft.server_metrics();
        let mut states = self.raft.metrics();
        let mut role = None;
        let mut member_status = None;
        let mut leaving = None;
        let mut is_gone = false;
        loop {
            self.report_role(&mut role);
            self.report_member_status(&mut member_status);
            // A separate statement, so that the guard is not held across the await below, where a failing task would
            // deadlock on it.
            let failure = self.failure.lock().take();
            if let Some(exit) = failure {
                self.end(&exit).await;
                return exit;
            }
            let state = states.borrow_watched().running_state.clone();
            let fatal = state.err().or_else(|| is_gone.then_some(Fatal::Panicked));
            if let Some(exit) = self.storage_failure(fatal) {
                self.end(&exit).await;
                return exit;
            }
            if leaving.is_none()
                && let Some(reason) = self.store.damage()
            {
                runtime::probe(Probe::CheckpointDamageFoundOnRead);
                leaving = Some(ending::spawn_critical(self, scrub::quarantine_when_safe(self.clone(), reason)));
            }
            if let Some(rejection) =
                self.reachability.retired().or_else(|| self.retirement_of(self.me.replica_id, &self.me.name))
            {
                self.shut_down().await;
                return ExitReason::Failed(ServerError::Retired(rejection));
            }
            tokio::select! {
                biased;
                () = self.failed.notified() => {}
                () = self.store.failure.wait() => {}
                () = next_state(&mut states) => {}
                // An error means that Raft has stopped. Its last metrics give the reason, unless it panicked.
                changed = metrics.changed() => is_gone = changed.is_err(),
                // Poll for retirement: a peer's rejection does not change any Raft metric.
                () = runtime::sleep(Duration::from_millis(500)) => {}
            }
        }
    }

    /// Records and reports changes of term or leadership.
    fn report_role(&self, before: &mut Option<(u64, bool)>) {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let role = (metrics.current_term, metrics.state.is_leader());
        if *before != Some(role) {
            match (before.is_some_and(|(_, led)| led), role.1) {
                (false, true) => runtime::probe(Probe::LeaderElected),
                (true, false) => runtime::probe(Probe::LeaderSteppedDown),
                _ => {}
            }
            *before = Some(role);
            *self.led_since.lock() = role.1.then(runtime::now);
            runtime::observe(|| Event::Role { term: role.0, is_leader: role.1 });
        }
    }

    /// Reports changes of this replica's voter status.
    fn report_member_status(&self, before: &mut Option<bool>) {
        let votes = self.has_vote();
        if *before != Some(votes) {
            *before = Some(votes);
            let replica_id = self.me.replica_id;
            runtime::observe(|| Event::MemberStatus { replica_id, is_voter: votes });
        }
    }

    /// Whether this replica is a voter in the committed membership that it knows.
    pub fn has_vote(&self) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.committed_membership_config.membership().voter_ids().any(|id| id == self.me.replica_id)
    }

    /// Returns the exit reason if storage or Raft has failed.
    fn storage_failure(&self, fatal: Option<Fatal<TypeConfig>>) -> Option<ExitReason> {
        let storage_failure = &self.store.failure;
        if let Some(error) = self.log.poisoned() {
            storage_failure.record(&error);
        }
        if !storage_failure.is_fatal() && fatal.is_none() {
            return None;
        }
        let fatal = fatal.map_or_else(|| "storage failed".to_owned(), |fatal| fatal.to_string());
        Some(ExitReason::from_storage(storage_failure, &fatal))
    }

    /// Stops the node. A damaged node will rejoin, so it shuts down gracefully.
    async fn end(&self, reason: &ExitReason) {
        match reason {
            ExitReason::Damaged(_) => self.stop().await,
            ExitReason::Failed(_) => self.shut_down().await,
        }
    }

    async fn shut_down(&self) {
        self.registry.set_unavailable(Some(ErrorCode::Stopping));
        self.stop_raft().await;
    }

    /// Stops Raft with a timeout, so that a stalled disk cannot block shutdown.
    async fn stop_raft(&self) {
        let raft = self.raft.clone();
        // Spawned because `shutdown` is not cancel-safe: later calls into Raft would panic.
        let stopping = runtime::spawn(async move { raft.shutdown().await });
        // An error means that Raft has already stopped.
        let _ = runtime::timeout(TRANSFER_TIMEOUT, stopping).await;
    }

    /// Whether `bytes` can be appended to the WAL now. False on a stalled disk, where writes would only pile up.
    pub fn can_append(&self, bytes: u64) -> bool {
        !self.health.stalled() && self.log.has_space_for(bytes)
    }

    /// Whether the leader's entries fit on disk. Rejecting committed entries means that this server is falling behind,
    /// which is recorded. Rejecting uncommitted ones does not: if a majority is full, no server is ahead and all can
    /// still serve reads.
    pub fn accept_entries(&self, bytes: u64, committed: bool) -> bool {
        let can_append = self.can_append(bytes);
        if can_append || committed {
            self.health.set_append_rejected_at((!can_append).then(runtime::now));
        }
        can_append
    }

    /// Picks the most up-to-date voter as the next leader. A drained one is chosen only if no other is reachable.
    fn successor(&self) -> Option<ReplicaId> {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let progress = metrics.replication.as_ref();
        let membership = metrics.membership_config.membership();
        let state = self.store.state_machine.lock();
        let some_drained = state.servers().any(|(_, server)| server.drained);
        let preference = |v: &ReplicaId| match membership.get_node(v) {
            Some(member) if some_drained && status::is_reached(self, *v) => {
                2 - u8::from(state.is_drained(&member.name))
            }
            _ => 0,
        };
        let others = membership.voter_ids().filter(|v| *v != self.me.replica_id);
        let matched = |v: &ReplicaId| progress.and_then(|p| p.get(v)).cloned().flatten().map(|id| id.index);
        others.max_by_key(|v| (!state.is_retired(*v), preference(v), matched(v)))
    }

    /// Counts, as the leader, the voters other than `server` that could lead and serve immediately.
    pub fn ready_voters_except(&self, server: &Name) -> usize {
        let rows = status::servers_of(self);
        let others = rows.iter().filter(|row| row.server.name != *server && !row.drained);
        let able = others.filter(|row| row.voter && row.reachable);
        able.filter(|row| row.lag.is_some_and(|lag| lag <= membership::CAUGHT_UP_LAG)).count()
    }

    /// Makes one attempt to transfer leadership. This server stops proposing and sending heartbeats, so if the target
    /// fails a normal election follows.
    pub async fn transfer_leadership(&self) {
        if let Some(target) = self.successor() {
            // An error means that Raft has stopped, which `run` detects.
            let _ = self.raft.trigger().transfer_leader(target).await;
        }
    }

    /// Shuts down gracefully: transfers leadership, redirects clients, and waits for them to disconnect.
    pub async fn stop(&self) {
        let transfer = async {
            let metrics = self.raft.metrics();
            loop {
                if metrics.borrow_watched().current_leader != Some(self.me.replica_id) || self.successor().is_none() {
                    break;
                }
                self.transfer_leadership().await;
                // Retry, because the target may have fallen behind or died.
                runtime::sleep(self.settings.heartbeat).await;
            }
        };
        let _ = runtime::timeout(TRANSFER_TIMEOUT, transfer).await;
        self.registry.set_unavailable(Some(ErrorCode::Stopping));
        let disconnect = async {
            while self.registry.sessions() > 0 || self.registry.requests() > 0 {
                runtime::sleep(Duration::from_millis(10)).await;
            }
        };
        let _ = runtime::timeout(DISCONNECT_TIMEOUT, disconnect).await;
        self.stop_raft().await;
    }

    /// Sets whether this server is about to quarantine itself.
    pub fn set_leaving(&self, leaving: bool) {
        self.leaving.store(leaving, Ordering::Relaxed);
    }

    /// Makes `run` return `reason`.
    pub fn fail(&self, reason: ExitReason) {
        self.failure.lock().get_or_insert(reason);
        self.failed.notify_one();
    }

    /// Queues fetches for the background task.
    pub fn fetch(&self, fetches: Vec<delivery::Fetch>) {
        for fetch in fetches {
            let _ = self.fetches.send(fetch);
        }
    }

    /// Adds the registry's delivery statistics to the metrics.
    pub fn record_deliveries(&self, registry: &mut super::hub::RegistryState) {
        self.metrics.record_deliveries(&mut registry.delivered, self.clock.now());
    }

    /// Publishes the current server list to clients and to the peer address book.
    pub fn publish_server_list(&self) {
        let rows = status::servers_of(self);
        // Omit servers that were added but never started.
        let some_run = rows.iter().any(|row| row.replica_id.is_some());
        let servers = rows.into_iter().filter(|row| row.replica_id.is_some() || !some_run).map(|row| row.server);
        let servers: Vec<_> = servers.collect();
        self.reachability.addresses.set_listed(&servers);
        self.registry.set_servers(servers);
    }

    /// A member's name and address.
    pub fn member(&self, replica_id: ReplicaId) -> Option<Member> {
        self.raft.server_metrics().borrow_watched().membership_config.membership().get_node(&replica_id).cloned()
    }

    /// Returns a watcher of the current leader and term.
    pub fn leader(&self) -> LeaderWatch {
        let metrics = self.raft.server_metrics();
        let seen = LeaderWatch::read(&metrics);
        LeaderWatch { metrics, seen }
    }

    /// Returns why a peer's handshake must be rejected, if it must. A retired peer is told so even if it addresses an
    /// outdated replica id.
    pub fn check_hello(&self, hello: &Hello) -> Option<PeerRejection> {
        if self.leaving.load(Ordering::Relaxed) {
            return Some(PeerRejection::NotReady);
        }
        if hello.cluster != Some(self.me.cluster) {
            return Some(PeerRejection::WrongCluster { actual: self.me.cluster });
        }
        if hello.to != Some(self.me.replica_id) {
            let end = hello.from.and_then(|from| self.retirement_of(from, &hello.name));
            return end.or(Some(PeerRejection::WrongReplicaId { actual: self.me.replica_id }));
        }
        self.retirement_of(hello.from?, &hello.name)
    }

    /// Returns why a replica is retired: it was replaced or removed, and the committed membership no longer includes
    /// it. A replica that is merely unknown here is not retired.
    fn retirement_of(&self, replica_id: ReplicaId, name: &Name) -> Option<PeerRejection> {
        let by = {
            let state = self.store.state_machine.lock();
            if !state.is_retired(replica_id) {
                return None;
            }
            state.server(name).and_then(|server| server.replica_id)
        };
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        if metrics.committed_membership_config.membership().get_node(&replica_id).is_some() {
            return None;
        }
        Some(match by {
            Some(by) => PeerRejection::Retired { replica_id, by },
            None => PeerRejection::Removed { replica_id },
        })
    }

    /// Allocates a replica id for another server's new disk, through the log.
    pub async fn join(&self, name: &Name, disk: RequestId, address: &str) -> BootstrapReply {
        let (retired, listed) = {
            let state = self.store.state_machine.lock();
            (state.has_retired(disk), state.server(name).is_some())
        };
        if retired {
            return BootstrapReply::Retired;
        }
        // The peer retries constantly, so do not log an entry for each hopeless attempt.
        if !listed {
            return BootstrapReply::Rejected(format!("{}: {name}", ErrorCode::NoSuchServer));
        }
        // Without a quorum the commands would pile up.
        let no_leader = BootstrapReply::Rejected("no leader is available to handle the join; retry".to_owned());
        if self.registry.lock().unavailable == Some(ErrorCode::NoLeader) {
            return no_leader;
        }
        let answer = self.registry.propose(disk, &Command::Join { server: name, address, disk });
        match runtime::timeout(JOIN_TIMEOUT, answer).await {
            Ok(Ok(Response::Joined { replica_id })) => BootstrapReply::Joined { cluster: self.me.cluster, replica_id },
            Ok(Ok(Response::Rejected(ErrorCode::DiskRetired))) => BootstrapReply::Retired,
            Ok(Ok(Response::Rejected(rejection))) => BootstrapReply::Rejected(rejection.to_string()),
            _ => no_leader,
        }
    }
}

/// Waits for Raft's metrics to change, rate-limited because they change several times per entry.
async fn next_state(states: &mut RaftWatchReceiver<openraft::RaftMetrics<TypeConfig>>) {
    runtime::sleep(HEALTH_CHECK_DELAY).await;
    // An error means that Raft has stopped, which the last metrics also show.
    let _ = states.changed().await;
}

/// Watches the leader and term. It uses the server metrics, because the full metrics change several times per entry and
/// are published later.
pub(super) struct LeaderWatch {
    metrics: RaftWatchReceiver<openraft::metrics::RaftServerMetrics<TypeConfig>>,
    seen: (Option<ReplicaId>, u64),
}

impl LeaderWatch {
    fn read(metrics: &RaftWatchReceiver<openraft::metrics::RaftServerMetrics<TypeConfig>>) -> (Option<ReplicaId>, u64) {
        let metrics = metrics.borrow_watched();
        (metrics.current_leader, metrics.vote.leader_id.term)
    }

    /// Reloads the leader and term, and returns whether they changed.
    pub fn refresh(&mut self) -> bool {
        let now = Self::read(&self.metrics);
        std::mem::replace(&mut self.seen, now) != now
    }

    /// The leader as of the last refresh.
    pub fn current(&self) -> Option<ReplicaId> {
        self.seen.0
    }

    /// Waits for the leader or term to change. Returns `false` if Raft has stopped.
    pub async fn changed(&mut self) -> bool {
        loop {
            if self.refresh() {
                return true;
            }
            if self.metrics.changed().await.is_err() {
                return false;
            }
        }
    }
}
