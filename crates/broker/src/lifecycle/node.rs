//! Builds the parts of a cluster member from its disk and runs their tasks.

use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use openraft::errors::Fatal;
use openraft_rt::watch::WatchReceiver as _;
use parking_lot::Mutex;
use restante_object_format::Store;
use restante_proto::{ErrorCode, Origin};
use restante_runtime as runtime;
use restante_runtime::{Disk, Event, Host, Probe};
use restante_storage::{DataDirectory, Identity, has_object_store};
use tokio::sync::mpsc;

use crate::cluster::announcer::publish_server_list;
use crate::cluster::membership::reconcile;
use crate::cluster::reassignment::reassign_clients;
use crate::config::settings::Settings;
use crate::delivery::dispatcher::Dispatcher;
use crate::delivery::fetch::run_fetches;
use crate::delivery::pull::Fetch;
use crate::error::{ExitReason, ServerError, StartError};
use crate::health::run_controller;
use crate::maintenance::admin_token::install_admin_tokens;
use crate::maintenance::checkpoints::run_compaction;
use crate::maintenance::reply_inboxes::reap_reply_inboxes;
use crate::maintenance::schedules::run_schedules;
use crate::maintenance::scrub::{quarantine_when_safe, run_scrub};
use crate::maintenance::space::watch_space;
use crate::maintenance::ticker::run_maintenance;
use crate::metrics::Metrics;
use crate::monitoring::history::exchange_history;
use crate::monitoring::pollers::report_pollers;
use crate::monitoring::status::StatusProbe;
use crate::object_store::cache::ObjectCache;
use crate::object_store::run_object_store;
use crate::pool::FairPool;
use crate::raft;
use crate::raft::{
    AddressBook, Dialer, HistoryGuard, LocalClock, LocalServer, LogStore, NetworkFactory, Raft, RaftLog,
    StateMachineHandle, StateStore,
};
use crate::recovery::RecoveredState;
use crate::registry::SessionRegistry;
use crate::replica::Replica;
use crate::replica::clock::ClusterClock;
use crate::replica::disk::LocalDisk;
use crate::replica::leadership::{Control, watch_role_changes};
use crate::replica::objects::Objects;
use crate::replication::apply::EffectRouter;
use crate::replication::blocked::resume_blocked_publishers;
use crate::replication::forwarder::run_forwarder;
use crate::replication::proposer::{Proposer, run_proposer};
use crate::replication::read_index::{ReadIndex, run_read_index};
use crate::replication::relay::{RelayLinks, run_relay_links};
use crate::replication::result_readers::announce_result_readers;
use crate::replication::trims::run_trims;
use crate::task::{AbortOnDrop, ExitSignal};

/// How long a stopping server waits for clients to disconnect.
const DISCONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// How long it waits if it has AMQP connections. Each needs several commits to finish, and its client may not resend.
const BOUND_DISCONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Minimum time between checks of Raft's health.
const HEALTH_CHECK_DELAY: Duration = Duration::from_millis(100);

/// See [`Replica::is_backup_stopped`].
async fn is_backup_stopped(settings: &Settings, host: &Host, disk: Arc<dyn Disk>) -> bool {
    let lacks_store = host.object_store.is_none() && settings.object_store.backup_retention.is_some();
    // Recovery reads the same directory, and reports an error there.
    lacks_store && runtime::blocking(move || has_object_store(&*disk)).await.unwrap_or(false)
}

/// Owns the parts of one cluster member. Each task receives only the parts that it uses, never the node itself.
pub(crate) struct Node {
    pub replica: Arc<Replica>,
    pub registry: Arc<SessionRegistry>,
    pub proposer: Arc<Proposer>,
    pub read_index: Arc<ReadIndex>,
    pub relay_links: Arc<RelayLinks>,
    pub dispatcher: Dispatcher,
    pub backups: FairPool,
    pub object_cache: Arc<ObjectCache>,
    pub status_probe: StatusProbe,
    fetch_queue: Mutex<Option<mpsc::UnboundedReceiver<Fetch>>>,
}

impl Node {
    /// Recovers the state from disk and starts Raft.
    pub async fn start(
        settings: &Settings,
        host: &Host,
        disk: &Arc<dyn Disk>,
        metrics: &Arc<Metrics>,
        directory: &DataDirectory,
        identity: &Identity,
    ) -> Result<Arc<Self>, StartError> {
        let is_backup_stopped = is_backup_stopped(settings, host, disk.clone()).await;
        let recovered = RecoveredState::open(disk.clone(), settings, directory.restore_info(), identity).await?;
        let RecoveredState { log, boot, checkpoint, state_machine, ballast } = recovered;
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
        registry.lock().restored_from = directory.restore_info().map(|info| info.from);
        registry.lock().batcher.time = state_machine.time();
        registry.set_access_revision(state_machine.access_revision());
        let clock = Arc::new(LocalClock::new(boot, state_machine.stamp()));

        metrics.forget_batches();
        let listener = EffectRouter::new(origin, registry.clone(), clock.clone(), metrics.clone());
        let state =
            StateStore::open(checkpoint, state_machine, disk.clone(), Arc::new(listener), settings.unflushed_bytes)?
                .with_ballast(ballast)
                .with_unflushed_max(settings.unflushed_bytes_max())
                .with_routed_effects(settings.batch_limits.routed_effects);
        state.halt_if_diverged();
        let index = state.applied().0.map_or(0, |id| id.index);
        runtime::observe(|| Event::StateLoaded { index });
        // An idle cluster may apply no entry after this start, and presence watchers need a cursor nevertheless.
        registry.lock().journal.installed(index);
        let state = Arc::new(state);
        let me =
            LocalServer { cluster: identity.cluster, name: identity.name.clone(), replica_id: identity.replica_id };
        let storage_failure = state.failure.clone();
        let addresses = Arc::new(AddressBook::new(settings.servers()));
        let network = NetworkFactory {
            dialer: Arc::new(Dialer::new(
                me.clone(),
                host.network.clone(),
                addresses.clone(),
                settings.connect_timeout(),
            )),
            signals: Arc::default(),
            raft_metrics: Arc::default(),
            overdue_purge_index: Arc::default(),
            failure: storage_failure.clone(),
            chunk_bytes: settings.snapshot_chunk_bytes,
        };
        let NetworkFactory { dialer, signals, raft_metrics, overdue_purge_index, .. } = network.clone();
        let config = raft::config(settings.election_timeout)
            .map_err(|e| StartError::Other(io::Error::new(io::ErrorKind::InvalidInput, e).into()))?;
        let mut store =
            LogStore::new(log.clone(), storage_failure.clone())?.with_read_bytes(settings.batch_limits.log_read_bytes);
        let state_machine = StateMachineHandle(state.clone());
        let replayed = async {
            store.replay_committed(&state).await?;
            store.unapplied_addresses(&state).await
        };
        let raft = match replayed.await {
            Ok(announced) => {
                for server in &announced {
                    addresses.set_reported(server);
                }
                Raft::new(identity.replica_id, config, network, store, state_machine).await.map_err(|e| e.to_string())
            }
            Err(error) => Err(error.to_string()),
        };
        if raft.is_err() {
            // Close the checkpoint and WAL before the directory is reused.
            state.checkpoint.release();
            log.release().await;
        }
        let raft = raft.map_err(|fatal| StartError::from(ExitReason::from_storage(&storage_failure, &fatal)))?;
        raft_metrics.get_or_init(|| raft.metrics());
        let raft_log = RaftLog { raft: raft.clone(), wal: log.clone(), signals: signals.clone() };
        let history = HistoryGuard::new(state.lineage.clone(), raft_log, settings.request_timeout() * 2);
        let replica = Arc::new(Replica {
            settings: settings.clone(),
            host: host.clone(),
            me,
            bootstrap_record: identity.bootstrap.clone(),
            role_changes: watch_role_changes(&raft),
            raft,
            store: state,
            wal: log,
            reached_level: 0.into(),
            disk: LocalDisk::new(disk.clone(), directory),
            objects: host.object_store.as_ref().map(|backend| {
                let store = Store::new(backend.clone(), settings.object_store.keys.clone(), identity.cluster);
                Objects::new(
                    store.with_retry(settings.object_store.retry),
                    backend.describe(),
                    directory.restore_info().is_some(),
                )
            }),
            is_backup_stopped,
            clock: ClusterClock::new(clock),
            addresses,
            dialer,
            signals,
            history,
            control: Control::new(),
            snapshots: Arc::default(),
            overdue_purge_index,
            metrics: metrics.clone(),
            scans: Default::default(),
            leaving: AtomicBool::new(false),
        });
        publish_server_list(&replica, &registry);
        // Do not serve before hearing from a leader: the state may be arbitrarily stale.
        registry.set_unavailable(Some(ErrorCode::NoLeader));
        if let Err(error) = replica.initialize_raft().await {
            let failed = match replica.store.failure.cause() {
                Some(_) => StartError::from(ExitReason::from_storage(&replica.store.failure, &error)),
                None => StartError::Other(error),
            };
            // Close the checkpoint and WAL before the directory is reused.
            replica.store.checkpoint.release();
            replica.wal.release().await;
            return Err(failed);
        }
        let (dispatcher, fetch_queue) = Dispatcher::new(replica.clone(), registry.clone());
        let backups = FairPool::new(replica.settings.backups);
        Ok(Arc::new(Self {
            replica,
            registry,
            proposer: Arc::new(Proposer::new()),
            read_index: Arc::default(),
            relay_links: Arc::default(),
            dispatcher,
            backups,
            object_cache: Arc::default(),
            status_probe: StatusProbe::default(),
            fetch_queue: Mutex::new(Some(fetch_queue)),
        }))
    }

    fn spawn_tasks(&self, exit: &Arc<ExitSignal>) -> Vec<AbortOnDrop<()>> {
        let replica = || self.replica.clone();
        let registry = || self.registry.clone();
        let mut tasks = vec![
            exit.spawn_critical(run_controller(replica(), registry(), exit.clone())),
            exit.spawn_critical(run_forwarder(replica(), registry(), self.proposer.clone())),
            exit.spawn_critical(run_proposer(replica(), registry(), self.proposer.clone())),
            exit.spawn_critical(run_read_index(replica(), self.read_index.clone())),
            exit.spawn_critical(run_relay_links(replica(), self.relay_links.clone())),
            exit.spawn_critical(run_trims(replica(), registry())),
            exit.spawn_critical(reconcile(replica())),
            exit.spawn_critical(reassign_clients(replica(), registry())),
            exit.spawn_critical(reap_reply_inboxes(replica(), registry())),
            exit.spawn_critical(run_schedules(replica(), registry())),
            exit.spawn_critical(run_maintenance(replica(), registry(), self.backups.clone())),
            exit.spawn_critical(install_admin_tokens(replica(), registry())),
            exit.spawn_critical(exchange_history(replica())),
            exit.spawn_critical(report_pollers(replica(), registry())),
            exit.spawn_critical(announce_result_readers(replica(), registry())),
            exit.spawn_critical(resume_blocked_publishers(replica(), registry())),
            exit.spawn_critical(run_compaction(replica())),
            exit.spawn_critical(watch_space(replica())),
            exit.spawn_critical(run_scrub(replica(), exit.clone())),
        ];
        if self.replica.objects.is_some() {
            let cache = self.object_cache.clone();
            let loader = self.dispatcher.loader.clone();
            tasks.push(exit.spawn_critical(run_object_store(replica(), registry(), loader, cache)));
        }
        let fetch_queue = self.fetch_queue.lock().take();
        let loader = self.dispatcher.loader.clone();
        tasks.extend(fetch_queue.map(|queue| exit.spawn_critical(run_fetches(replica(), registry(), loader, queue))));
        tasks
    }

    /// Runs the node's tasks until it fails.
    pub async fn run(&self) -> ExitReason {
        let exit_signal = Arc::new(ExitSignal::default());
        let _tasks = self.spawn_tasks(&exit_signal);
        let replica = &self.replica;
        let mut role_changes = replica.role_changes.clone();
        let mut states = replica.raft.metrics();
        let mut role = None;
        let mut member_status = None;
        let mut leaving = None;
        let mut is_gone = false;
        loop {
            replica.report_role(&mut role);
            replica.report_member_status(&mut member_status);
            if let Some(exit) = exit_signal.take() {
                if matches!(exit, ExitReason::Damaged(_)) {
                    runtime::observe(|| Event::QuarantineDecided);
                }
                self.end(&exit).await;
                return exit;
            }
            let state = states.borrow_watched().running_state.clone();
            let fatal = state.err().or_else(|| is_gone.then_some(Fatal::Panicked));
            if let Some(exit) = replica.storage_failure(fatal) {
                self.end(&exit).await;
                return exit;
            }
            if let Some(fork) = replica.lost_fork() {
                self.shut_down().await;
                return ExitReason::Forked(fork);
            }
            if leaving.is_none()
                && let Some(reason) = replica.store.damage()
            {
                runtime::probe(Probe::CheckpointDamageFoundOnRead);
                leaving = Some(exit_signal.spawn_critical(quarantine_when_safe(
                    replica.clone(),
                    exit_signal.clone(),
                    reason,
                )));
            }
            let reported = replica.signals.retired.lock().clone();
            if let Some(rejection) = reported.or_else(|| replica.retirement_of(replica.me.replica_id, &replica.me.name))
            {
                self.shut_down().await;
                return ExitReason::Failed(ServerError::Retired(rejection));
            }
            tokio::select! {
                biased;
                () = exit_signal.raised() => {}
                () = replica.store.failure.wait() => {}
                () = next_state(&mut states) => {}
                // An error means that Raft has stopped. Its last metrics give the reason, unless it panicked.
                changed = role_changes.changed() => is_gone = changed.is_err(),
                // Poll for retirement and forks, which do not change any Raft metric.
                () = runtime::sleep(Duration::from_millis(500)) => {}
            }
        }
    }

    /// Stops the node. A damaged node will rejoin, so it shuts down gracefully.
    async fn end(&self, reason: &ExitReason) {
        match reason {
            ExitReason::Damaged(_) => self.stop().await,
            ExitReason::Forked(_) | ExitReason::Failed(_) => self.shut_down().await,
        }
    }

    /// Ends all sessions, and stops Raft.
    pub async fn shut_down(&self) {
        self.registry.set_unavailable(Some(ErrorCode::Stopping));
        self.registry.lock().end_bound_sessions(&ErrorCode::Stopping);
        self.replica.stop_raft().await;
    }

    /// Shuts down gracefully: transfers leadership, redirects clients, and waits for them to disconnect and for their acks to
    /// be committed.
    pub async fn stop(&self) {
        self.registry.flush();
        self.replica.step_down().await;
        self.registry.set_unavailable(Some(ErrorCode::Stopping));
        let disconnect = async {
            while self.registry.sessions() > 0 || self.registry.requests() > 0 {
                runtime::sleep(Duration::from_millis(10)).await;
            }
            self.registry.commit_lingering_acks().await;
        };
        let timeout = if self.registry.lock().holds_any() { BOUND_DISCONNECT_TIMEOUT } else { DISCONNECT_TIMEOUT };
        let _ = futures::future::join(runtime::timeout(timeout, disconnect), self.replica.announce_stop()).await;
        self.registry.lock().end_bound_sessions(&ErrorCode::Stopping);
        futures::future::join(self.replica.sync_commit_index(), self.replica.stop_raft()).await;
    }
}

/// Waits for Raft's metrics to change, rate-limited because they change several times per entry.
async fn next_state(states: &mut raft::MetricsReceiver) {
    runtime::sleep(HEALTH_CHECK_DELAY).await;
    // An error means that Raft has stopped, which the last metrics also show.
    let _ = states.changed().await;
}
