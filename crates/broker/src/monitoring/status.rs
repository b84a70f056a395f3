//! Builds this server's report: its status, and what else a view of the cluster needs from it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use openraft::ServerState as RaftRole;
use openraft_rt::watch::WatchReceiver as _;
use parking_lot::Mutex;
use restante_proto::monitoring::cluster::{ClusterTotals, PeerRecord, Problem, Report, ServerState, Severity};
use restante_proto::monitoring::health::Impairment;
use restante_proto::wire::client::{DiskCondition, DiskStatus, MemoryStatus, ServerInfo, Status, StatusDetail};
use restante_proto::{ErrorCode, ReplicaId, Time};
use restante_runtime as runtime;
use restante_runtime::Disk;
use restante_state::DigestProgress;
use restante_storage::{CheckpointUsage, DataDirectory};

use crate::cluster::bootstrap::BootstrapState;
use crate::config::settings::Settings;
use crate::monitoring::certificates::certificate_problems;
use crate::monitoring::health::{level_too_low, local_problems, problem, readiness, second_cluster, state};
use crate::monitoring::object_store;
use crate::monitoring::server_limits::reached_server_limits;
use crate::registry::SessionRegistry;
use crate::replica::Replica;
use crate::replica::servers::unstarted_server;

/// Records hashed per hold of the state lock, which takes a few milliseconds.
const DIGEST_SLICE_RECORDS: usize = 20_000;
/// Pause between slices, to let entries be applied.
const DIGEST_SLICE_PAUSE: Duration = Duration::from_millis(1);
/// The digest is abandoned after this long if the state keeps changing.
const DIGEST_TIMEOUT: Duration = Duration::from_secs(1);
const DISK_PROBE_TIMEOUT: Duration = Duration::from_millis(500);
const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The report of a server that belongs to no cluster yet. `bootstrap` is `None` while it is starting.
pub(crate) async fn startup_report(
    settings: &Settings,
    disk: Arc<dyn Disk>,
    bootstrap: Option<BootstrapState>,
    detail: StatusDetail,
) -> Report {
    let (role, problems) = match bootstrap {
        None => ("starting", Vec::new()),
        Some(state) if state.quarantined => ("joining", state.problems),
        Some(state) => ("bootstrapping", state.problems),
    };
    let rows = settings.servers().into_iter().map(|server| unstarted_server(server, false));
    let disk = if detail.disk {
        StatusProbe::default().probe(disk, DiskCondition::Healthy, CheckpointUsage::default).await
    } else {
        None
    };
    let waiting = |reason| {
        let message = format!("{} is waiting to bootstrap or join: {reason}", settings.name);
        let action = "If this server has run before, check that its volume is mounted. If it waits for other servers, start \
                      them, and check that the names and addresses in --cluster are right.";
        problem(Severity::Warning, "waiting_to_join", Some(&settings.name), message, action)
    };
    let local_problems = problems.iter().map(waiting).chain(certificate_problems(settings)).collect();
    let status = Status {
        server: settings.name.clone(),
        cluster: None,
        replica_id: None,
        role: role.to_owned(),
        leader: None,
        term: 0,
        last_index: 0,
        committed_index: 0,
        applied_index: 0,
        digest: None,
        time: Time(0),
        clients: 0,
        backlog: 0,
        checkpoint_index: 0,
        log_bytes: 0,
        servers: rows.collect(),
        max_voters: None,
        problems,
        sessions: 0,
        ready: false,
        feature_level: None,
        supported_feature_level: settings.max_feature_level,
        inbox_quota: None,
        memory: None,
        disk,
    };
    new_report(status, ServerState::Starting, local_problems)
}

/// The report of a cluster member.
pub(crate) async fn member_report(
    replica: &Replica,
    registry: &SessionRegistry,
    probe: &StatusProbe,
    detail: StatusDetail,
) -> Report {
    let disk = if detail.disk { probe_disk(replica, probe).await } else { None };
    let digest = if detail.digest { digest(replica, probe).await } else { None };
    let mut report = cached_report(replica, registry, disk);
    if let Some((index, digest)) = digest {
        report.status.applied_index = index;
        report.status.digest = Some(digest);
    }
    report
}

fn new_report(status: Status, state: ServerState, problems: Vec<Problem>) -> Report {
    Report { problems, ..Report::new(status, VERSION, state) }
}

/// Returns the applied index and the state's digest, computed in slices so that apply is not blocked.
async fn digest(replica: &Replica, probe: &StatusProbe) -> Option<(u64, u64)> {
    // One digest at a time: several would hold the state lock continuously.
    let _guard = runtime::timeout(DIGEST_TIMEOUT, probe.digesting.lock()).await.ok()?;
    let mut digesting = DigestProgress::default();
    let started = runtime::now();
    loop {
        {
            let state = replica.store.state_machine.lock();
            // Use Raft's applied index: membership entries change the state without passing through `apply_entry`.
            let applied = replica.store.applied().0.map_or(0, |id| id.index);
            if runtime::now() > started + DIGEST_TIMEOUT && digesting.is_stale(applied) {
                return None;
            }
            if let Some(digest) = state.digest_step(&mut digesting, applied, DIGEST_SLICE_RECORDS) {
                return Some((applied, digest));
            }
        }
        runtime::sleep(DIGEST_SLICE_PAUSE).await;
    }
}

/// Probes the disk, unless it is stalled.
async fn probe_disk(replica: &Replica, probe: &StatusProbe) -> Option<DiskStatus> {
    let condition =
        match (replica.disk.damage(), replica.verdict().has(Impairment::DiskStalled), replica.is_disk_full()) {
            (Some(reason), ..) => DiskCondition::Damaged(reason),
            (None, true, _) => DiskCondition::Stalled,
            (None, false, true) => DiskCondition::Full,
            (None, false, false) => DiskCondition::Healthy,
        };
    let disk = replica.disk.files.clone();
    let checkpoint = replica.store.checkpoint.clone();
    probe.probe(disk, condition, move || checkpoint.usage().unwrap_or_default()).await
}

/// Caches the last disk probe and serialises digests.
#[derive(Debug, Default)]
pub(crate) struct StatusProbe {
    last: Arc<Mutex<Option<DiskStatus>>>,
    probing: Arc<AtomicBool>,
    /// Held while a digest is computed.
    digesting: tokio::sync::Mutex<()>,
}

impl StatusProbe {
    /// Probes the disk. Returns the cached result if the disk is stalled or a probe is running, because each blocked
    /// probe holds a thread.
    async fn probe(
        &self,
        disk: Arc<dyn Disk>,
        condition: DiskCondition,
        usage: impl FnOnce() -> CheckpointUsage + Send + 'static,
    ) -> Option<DiskStatus> {
        if condition != DiskCondition::Stalled && !self.probing.swap(true, Ordering::Relaxed) {
            let last = self.last.clone();
            let guard = ProbeGuard(self.probing.clone());
            let probe = runtime::blocking(move || {
                let usage = usage();
                let seen = DiskStatus {
                    path: disk.describe(),
                    free_bytes: disk.free_bytes().ok(),
                    checkpoint_bytes: usage.bytes(),
                    segment_bytes: usage.segment_bytes,
                    segment_live_bytes: usage.segment_live_bytes,
                    condition: DiskCondition::Healthy,
                    quarantine: DataDirectory::list_quarantined(&*disk).unwrap_or_default(),
                };
                *last.lock() = Some(seen);
                drop(guard);
            });
            // The result of a slow probe appears in the next status.
            let _ = runtime::timeout(DISK_PROBE_TIMEOUT, probe).await;
        }
        let last = self.last.lock().clone();
        last.map(|seen| DiskStatus { condition, ..seen })
    }
}

/// Clears the `probing` flag on drop, even if the probe never ran.
struct ProbeGuard(Arc<AtomicBool>);

impl Drop for ProbeGuard {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Relaxed);
    }
}

/// The part of the report that needs no I/O.
fn cached_report(replica: &Replica, registry: &SessionRegistry, disk: Option<DiskStatus>) -> Report {
    let servers = replica.running_servers();
    let metrics = replica.raft.metrics().borrow_watched().clone();
    let unavailable = registry.lock().unavailable.clone();
    let has_contact = unavailable != Some(ErrorCode::NoLeader);
    let leader = metrics.current_leader.filter(|_| has_contact);
    let name_of = |id: ReplicaId| servers.iter().find(|s| s.replica_id == Some(id)).map(|s| s.server.name.clone());
    let role = match metrics.state {
        RaftRole::Leader => "leader",
        RaftRole::Follower => "follower",
        RaftRole::Candidate => "candidate",
        RaftRole::Learner => "non_voter",
        RaftRole::Shutdown => "stopping",
    };
    let mut local_problems = local_problems(replica, &servers, disk.as_ref());
    local_problems.extend(reached_server_limits(replica, registry));
    local_problems.extend(level_too_low(replica, registry));
    local_problems.extend(second_cluster(replica, registry));
    let mut problems: Vec<String> = local_problems.iter().map(|p| format!("{}. {}", p.message, p.action)).collect();
    problems.extend(servers.iter().filter_map(|row| Some(format!("{}: {}", row.server.name, row.problem.as_ref()?))));
    let peers = servers.iter().filter_map(|row| peer_record(replica, row)).collect();
    let time = replica.estimated_time();
    let (totals, applied_index, feature_level, inbox_quota, memory, max_voters) = {
        let state = replica.store.state_machine.lock();
        let (applied, _) = replica.store.applied();
        let memory = MemoryStatus {
            limit_bytes: replica.settings.memory_limit,
            unflushed_bytes: state.unflushed_bytes(),
            catalog_bytes: state.catalog_bytes(),
        };
        (
            state.visible_totals(),
            applied.map_or(0, |id| id.index),
            state.feature_level(),
            state.quotas().inbox(),
            memory,
            state.max_voters(),
        )
    };
    let status = Status {
        server: replica.me.name.clone(),
        cluster: Some(replica.me.cluster),
        replica_id: Some(replica.me.replica_id),
        role: role.to_owned(),
        leader: leader.and_then(name_of),
        term: metrics.current_term,
        last_index: metrics.last_log_index.unwrap_or(0),
        committed_index: metrics.local_committed.map_or(0, |id| id.index),
        applied_index,
        digest: None,
        time,
        clients: totals.clients,
        backlog: totals.backlog,
        checkpoint_index: replica.store.stored(),
        log_bytes: replica.wal.bytes_on_disk(),
        servers,
        max_voters: Some(max_voters),
        problems,
        sessions: registry.sessions() as u64,
        ready: readiness(replica, registry).is_ok(),
        disk,
        feature_level: Some(feature_level),
        supported_feature_level: replica.settings.max_feature_level,
        inbox_quota: Some(inbox_quota),
        memory: Some(memory),
    };
    let queues = totals.queues;
    let topics = totals.topics;
    let backlog_bytes = totals.backlog_bytes;
    let totals = Some(ClusterTotals { queues, topics, queue_backlog: 0, backlog_bytes });
    let object_store = object_store::status(replica);
    let verified_index = replica.store.comparison.lock().verified();
    Report {
        totals,
        object_store,
        peers,
        verified_index,
        ..new_report(status, state(replica, registry), local_problems)
    }
}

fn peer_record(replica: &Replica, row: &ServerInfo) -> Option<PeerRecord> {
    let id = row.replica_id?;
    let silent_for = replica.signals.heard_at(id).map(|at| runtime::now().saturating_duration_since(at));
    Some(PeerRecord {
        name: row.server.name.clone(),
        silent_ms: silent_for.map(|duration| duration.as_millis() as u64),
        declared_level: replica.store.state_machine.lock().declared_level(id),
    })
}
