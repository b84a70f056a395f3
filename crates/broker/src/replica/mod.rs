//! This server's Raft replica: its storage, its clock and what it knows about the other servers.
//!
//! Nothing here knows about clients or sessions.

pub(crate) mod clock;
pub(crate) mod disk;
pub(crate) mod leadership;
pub(crate) mod servers;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use openraft::errors::Fatal;
use openraft_rt::watch::WatchReceiver as _;
use parking_lot::Mutex;
use restante_proto::cluster::Severity;
use restante_proto::peer::{BootstrapMember, BootstrapRecord, Hello, PeerRejection};
use restante_proto::{Name, ReplicaId};
use restante_runtime as runtime;
use restante_runtime::{Host, Instant};
use restante_storage::Wal;

use crate::config::settings::Settings;
use crate::error::{ExitReason, ServerError};
use crate::metrics::Metrics;
use crate::raft::{LeaderContact, LocalServer, Member, Raft, Reachability, StateStore, TypeConfig};
use crate::replica::clock::ClusterClock;
use crate::replica::disk::LocalDisk;
use crate::replica::leadership::FailedLeaders;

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
    pub store: Arc<StateStore>,
    pub wal: Wal,
    pub disk: LocalDisk,
    pub clock: ClusterClock,
    pub leader_contact: Arc<LeaderContact>,
    pub reachability: Arc<Reachability>,
    pub metrics: Arc<Metrics>,
    /// When this server became leader, if it leads.
    pub led_since: Mutex<Option<Instant>>,
    pub failed_leaders: Mutex<FailedLeaders>,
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
        let raft = self.raft.clone();
        // Spawned because `shutdown` is not cancel-safe: later calls into Raft would panic.
        let stopping = runtime::spawn(async move { raft.shutdown().await });
        // An error means that Raft has already stopped.
        let _ = runtime::timeout(SHUTDOWN_TIMEOUT, stopping).await;
    }

    /// Whether sends must be rejected: free space is below the reserve, or too little for a checkpoint that is due.
    pub fn is_disk_full(&self) -> bool {
        self.wal.disk_full() || self.store.is_waiting_for_space()
    }

    /// Whether `bytes` can be appended to the WAL now. False on a stalled disk, where writes would only pile up.
    pub fn can_append(&self, bytes: u64) -> bool {
        !self.disk.stalled() && self.wal.has_space_for(bytes)
    }

    /// Whether the leader's entries fit on disk. Rejecting committed entries means that this server is falling behind,
    /// which is recorded. Rejecting uncommitted ones does not: if a majority is full, no server is ahead and all can
    /// still serve reads.
    pub fn accept_entries(&self, bytes: u64, committed: bool) -> bool {
        let can_append = self.can_append(bytes);
        if can_append || committed {
            self.disk.set_append_rejected_at((!can_append).then(runtime::now));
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
        if hello.to != Some(self.me.replica_id) {
            let end = hello.from.and_then(|from| self.retirement_of(from, &hello.name));
            return end.or(Some(PeerRejection::WrongReplicaId { actual: self.me.replica_id }));
        }
        self.retirement_of(hello.from?, &hello.name)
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
