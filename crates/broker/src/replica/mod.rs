//! This server's Raft replica: its storage, its clock and what it knows about the other servers.
//!
//! Nothing here knows about clients or sessions.

pub(crate) mod clock;
pub(crate) mod disk;
mod forks;
pub(crate) mod leadership;
pub(crate) mod objects;
pub(crate) mod scans;
pub(crate) mod servers;

use restante_proto::security::auth::KeyFingerprint;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU64, Ordering};
use std::time::Duration;

use openraft::errors::Fatal;
use openraft_rt::watch::WatchReceiver as _;
use restante_proto::monitoring::cluster::Severity;
use restante_proto::monitoring::health::Impairment;
use restante_proto::wire::peer::{BootstrapMember, BootstrapRecord, Hello, PeerRejection, Purpose};
use restante_proto::{Name, ReplicaId};
use restante_runtime as runtime;
use restante_runtime::{Host, Probe};
use restante_storage::{MetaKey, Wal};

use crate::config::settings::Settings;
use crate::error::{ExitReason, ServerError};
use crate::metrics::Metrics;
use crate::raft::{
    AddressBook, Dialer, HistoryGuard, LocalServer, Member, Raft, Signals, SnapshotGate, StateStore, TypeConfig,
};
use crate::replica::clock::ClusterClock;
use crate::replica::disk::LocalDisk;
use crate::replica::leadership::Control;
use crate::replica::objects::Objects;
use crate::replica::scans::ScanTurns;

/// Timeout for stopping Raft.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// A running Raft instance and the storage under it.
pub(crate) struct Replica {
    pub settings: Settings,
    pub host: Host,
    pub me: LocalServer,
    /// The bootstrap record, if this disk is an initial member.
    pub bootstrap_record: Option<BootstrapRecord>,
    pub raft: Raft,
    /// See [`leadership::watch_role_changes`].
    pub role_changes: runtime::WatchReceiver<()>,
    pub store: Arc<StateStore>,
    pub wal: Wal,
    pub disk: LocalDisk,
    /// `None` without an object store.
    pub objects: Option<Objects>,
    /// Whether the cluster has used an object store, and this server has none although its backup is not turned off.
    pub is_backup_stopped: bool,
    pub clock: ClusterClock,
    pub addresses: Arc<AddressBook>,
    pub dialer: Arc<Dialer>,
    pub signals: Arc<Signals>,
    pub history: HistoryGuard,
    pub control: Control,
    pub snapshots: Arc<SnapshotGate>,
    /// See [`NetworkFactory::overdue_purge_index`](crate::raft::NetworkFactory::overdue_purge_index).
    pub overdue_purge_index: Arc<AtomicU64>,
    pub metrics: Arc<Metrics>,
    pub scans: ScanTurns,
    /// A feature level that the state has reached. It saves each new command a lock on the state.
    pub reached_level: AtomicU16,
    /// Set before self-quarantine. Peer handshakes then get `NotReady`.
    pub leaving: AtomicBool,
}

impl Replica {
    /// Gives Raft its initial membership. All initial members do so with the same value, which openraft allows, because
    /// a single initializer's disk could be lost before it replicates. Does nothing once Raft has state.
    pub async fn initialize_raft(&self) -> Result<(), ServerError> {
        let stopped = |e: &dyn std::fmt::Display| ServerError::Stopped(e.to_string());
        let Some(bootstrap_record) = &self.bootstrap_record else { return Ok(()) };
        if self.raft.is_initialized().await.map_err(|e| stopped(&e))? {
            return Ok(());
        }
        let member = |f: &BootstrapMember| Member {
            name: f.server.name.clone(),
            address: f.server.address.clone(),
            settings: Some(Box::new(bootstrap_record.settings)),
        };
        let members: BTreeMap<ReplicaId, Member> =
            bootstrap_record.members.iter().map(|f| (f.replica_id, member(f))).collect();
        match self.raft.initialize(members).await {
            Ok(()) => Ok(()),
            Err(error) if error.fatal().is_none() => Ok(()),
            Err(error) => Err(stopped(&error)),
        }
    }

    /// Logs an event that concerns `server`, and keeps it for the view of the cluster.
    pub fn record(&self, severity: Severity, code: &'static str, server: &Name, message: String) {
        self.metrics.events.record(severity, code, Some(server), message);
    }

    /// Returns the exit reason if storage or Raft has failed.
    pub fn storage_failure(&self, fatal: Option<Fatal<TypeConfig>>) -> Option<ExitReason> {
        let storage_failure = &self.store.failure;
        if let Some(error) = self.wal.poisoned() {
            storage_failure.record(&error);
        }
        if !storage_failure.is_fatal() && fatal.is_none() {
            return None;
        }
        let fatal = fatal.map_or_else(|| "storage failed".to_owned(), |fatal| fatal.to_string());
        Some(ExitReason::from_storage(storage_failure, &fatal))
    }

    /// Stops Raft with a timeout, so that a stalled disk cannot block shutdown.
    pub async fn stop_raft(&self) {
        if runtime::timeout(SHUTDOWN_TIMEOUT, self.raft.shutdown()).await.is_err() {
            runtime::probe(Probe::RaftShutdownTimedOut);
        }
    }

    /// Makes the commit index durable, which otherwise waits for the next entry. A restarted server notices a
    /// [fork](Self::lost_fork) only in entries that it knows to be committed.
    pub fn sync_commit_index(&self) -> impl Future<Output = ()> + use<> {
        // The space of a full disk is needed for votes and for the entries that free some.
        let wal = Some(self.wal.clone()).filter(|wal| !wal.disk_full());
        async move {
            if let Some(wal) = wal {
                // A failed write poisons the WAL, which stops the node.
                let _ = runtime::timeout(SHUTDOWN_TIMEOUT, wal.sync_lazy(MetaKey::Committed)).await;
            }
        }
    }

    /// The last log index that the continuous backup does not need any more. `None` if there is no such backup.
    pub fn backed_up(&self) -> Option<u64> {
        self.settings.object_store.backup_retention.and(self.objects.as_ref()).map(Objects::backed_up)
    }

    /// Whether Raft has not stopped.
    pub fn is_running(&self) -> bool {
        self.raft.metrics().borrow_watched().running_state.is_ok()
    }

    /// Whether this server, or every quorum, lacks the disk space for new messages.
    pub fn rejects_sends(&self) -> bool {
        self.is_disk_full() || self.verdict().is_quorum_full
    }

    /// Whether free space is below the reserve, or too little for a checkpoint that is due.
    pub fn is_disk_full(&self) -> bool {
        self.wal.disk_full() || self.store.is_waiting_for_space()
    }

    /// Whether `bytes` can be appended to the WAL now. False on a stalled disk, where writes would only pile up.
    pub fn can_append(&self, bytes: u64) -> bool {
        !self.verdict().has(Impairment::DiskStalled) && self.wal.has_space_for(bytes)
    }

    /// Whether entries fit on disk. If they do not and that `is_final`, the server is out of space.
    pub fn accept_entries(&self, bytes: u64, is_final: bool) -> bool {
        let can_append = self.can_append(bytes);
        if !can_append && is_final {
            self.disk.record_rejection(bytes);
        }
        can_append
    }

    /// Sets whether this server is about to quarantine itself.
    pub fn set_leaving(&self, leaving: bool) {
        self.leaving.store(leaving, Ordering::Relaxed);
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
        if hello.to != Some(self.me.replica_id) && hello.purpose != Purpose::Status {
            let end = hello.from.and_then(|from| self.retirement_of(from, &hello.name));
            return end.or(Some(PeerRejection::WrongReplicaId { actual: self.me.replica_id }));
        }
        self.retirement_of(hello.from?, &hello.name)
    }

    /// Returns why a peer whose certificate has this `key` must be rejected, if it must.
    pub fn check_key(&self, key: KeyFingerprint) -> Option<PeerRejection> {
        let server = self.store.state_machine.lock().removed_server_with_key(key)?.clone();
        // Servers may share one certificate. After a renewal, the log may record its key only for the removed server, so
        // this server always accepts the key that it uses itself.
        let is_own = self.settings.peer_tls().and_then(|tls| tls.peer_key()) == Some(key);
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        // The quorum may need a removed server until Raft has dropped it.
        let is_needed = metrics.committed_membership_config.membership().nodes().any(|(_, node)| node.name == server);
        (!is_own && !is_needed).then_some(PeerRejection::RemovedCertificate { server })
    }

    /// Returns why a replica is retired: it was replaced or removed, and the committed membership no longer includes
    /// it. A replica that is merely unknown here is not retired.
    pub fn retirement_of(&self, replica_id: ReplicaId, name: &Name) -> Option<PeerRejection> {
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
}
