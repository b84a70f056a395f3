//! Builds this server's view of the cluster.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use openraft::ServerState;
use openraft_rt::watch::WatchReceiver as _;
use parking_lot::Mutex;
use restante_proto::client::{DiskCondition, DiskStatus, MemoryStatus, ServerInfo, Status, StatusDetail};
use restante_proto::{ErrorCode, FeatureLevel, ReplicaId, Time};
use restante_runtime as runtime;
use restante_runtime::Disk;
use restante_state::DigestProgress;
use restante_storage::{CheckpointUsage, DataDirectory};

use crate::cluster::bootstrap::BootstrapState;
use crate::config::settings::Settings;
use crate::registry::SessionRegistry;
use crate::replica::Replica;
use crate::replica::clock::SKEW_WARNING_MS;
use crate::replica::servers::unstarted_server;

/// Records hashed per hold of the state lock, which takes a few milliseconds.
const DIGEST_SLICE_RECORDS: usize = 20_000;
/// Pause between slices, to let entries be applied.
const DIGEST_SLICE_PAUSE: Duration = Duration::from_millis(1);
/// The digest is abandoned after this long if the state keeps changing.
const DIGEST_TIMEOUT: Duration = Duration::from_secs(1);
const DISK_PROBE_TIMEOUT: Duration = Duration::from_millis(500);
const LEADERS_KEEP_FAILING: &str =
    "one leader after another cannot commit or be reached; check firewalls and the MTU between the servers";

/// Whether this server serves clients and can get their commands committed.
///
/// # Errors
/// A sentence that explains why not.
pub(crate) fn readiness(replica: &Replica, registry: &SessionRegistry) -> Result<(), String> {
    let unavailable = registry.lock().unavailable.clone();
    match unavailable {
        Some(reason) => Err(reason.to_string()),
        // These two do not redirect clients, because reads still work and other servers may be no better off.
        None if !replica.can_append(0) => Err(ErrorCode::DiskFull.to_string()),
        None if replica.leaders_keep_failing() => Err(LEADERS_KEEP_FAILING.to_owned()),
        None => Ok(()),
    }
}

/// The status of a server that belongs to no cluster yet. `bootstrap` is `None` while it is starting.
pub(crate) async fn startup_status(
    settings: &Settings,
    disk: Arc<dyn Disk>,
    bootstrap: Option<BootstrapState>,
    detail: StatusDetail,
) -> Status {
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
    Status {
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
        problems,
        sessions: 0,
        ready: false,
        feature_level: None,
        supported_feature_level: FeatureLevel::SUPPORTED,
        inbox_quota: None,
        memory: None,
        disk,
    }
}

/// The status of a cluster member.
pub(crate) async fn member_status(
    replica: &Replica,
    registry: &SessionRegistry,
    probe: &StatusProbe,
    detail: StatusDetail,
) -> Status {
    let disk = if detail.disk { probe_disk(replica, probe).await } else { None };
    let digest = if detail.digest { digest(replica, probe).await } else { None };
    let mut status = cached_status(replica, registry);
    status.disk = disk;
    if let Some((index, digest)) = digest {
        (status.applied_index, status.digest) = (index, Some(digest));
    }
    status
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
    let condition = match (replica.disk.damage(), replica.disk.stalled(), replica.is_disk_full()) {
        (Some(reason), ..) => DiskCondition::Damaged(reason),
        (None, true, _) => DiskCondition::Stalled,
        (None, false, true) => DiskCondition::Full,
        (None, false, false) => DiskCondition::Healthy,
    };
    let (disk, checkpoint) = (replica.disk.files.clone(), replica.store.checkpoint.clone());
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
            let (last, guard) = (self.last.clone(), ProbeGuard(self.probing.clone()));
            let probe = runtime::blocking(move || {
                let usage = usage();
                let seen = DiskStatus {
                    path: disk.describe(),
                    free_bytes: disk.free_bytes().ok(),
                    checkpoint_bytes: usage.index_bytes + usage.segment_bytes,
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

/// The part of the status that needs no I/O.
fn cached_status(replica: &Replica, registry: &SessionRegistry) -> Status {
    let servers = replica.servers();
    let metrics = replica.raft.metrics().borrow_watched().clone();
    let unavailable = registry.lock().unavailable.clone();
    let has_contact = unavailable != Some(ErrorCode::NoLeader);
    let leader = metrics.current_leader.filter(|_| has_contact);
    let name_of = |id: ReplicaId| servers.iter().find(|s| s.replica_id == Some(id)).map(|s| s.server.name.clone());
    let role = match metrics.state {
        ServerState::Leader => "leader",
        ServerState::Follower => "follower",
        ServerState::Candidate => "candidate",
        ServerState::Learner => "learner",
        ServerState::Shutdown => "stopping",
    };
    let mut problems = Vec::new();
    if leader.is_none() {
        let other_leader = metrics.current_leader.filter(|id| *id != replica.me.replica_id).and_then(name_of);
        problems.push(match other_leader.zip(replica.leader_problem()) {
            Some((leader, problem)) => format!("{} is not serving: the leader, {leader}, {problem}", replica.me.name),
            None => explain_no_leader(replica, &servers),
        });
        problems.extend(replica.slow_link());
    }
    if replica.leaders_keep_failing() {
        problems.push(LEADERS_KEEP_FAILING.to_owned());
    }
    // A follower talks only to the leader, so its knowledge of other servers may be stale.
    let has_fresh_view = metrics.state == ServerState::Leader || leader.is_none();
    for row in servers.iter().filter(|_| has_fresh_view) {
        if let Some(problem) = &row.problem {
            problems.push(format!("{}: {problem}", row.server.name));
        }
    }
    if replica.is_disk_full() {
        problems.push(format!("{}: {}", replica.disk.files.describe(), ErrorCode::DiskFull));
    }
    if replica.disk.stalled() {
        problems.push(format!(
            "{} is stalled: this server has stopped leading and serving clients",
            replica.disk.files.describe()
        ));
    }
    if let Some(reason) = replica.disk.damage() {
        problems.push(format!(
            "{reason}. The server does this automatically once the cluster has a quorum without it; \
                 do not restart it before then"
        ));
    }
    if replica.disk.has_quarantine {
        let directory = replica.disk.files.describe();
        problems.push(format!(
            "damaged data was quarantined in {directory}/quarantine; inspect it, then move it out of \
                 the data directory"
        ));
    }
    problems.extend(servers.iter().filter_map(describe_skew));
    let time = replica.estimated_time();
    let (totals, applied_index, feature_level, inbox_quota, memory) = {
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
        )
    };
    Status {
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
        problems,
        sessions: registry.sessions() as u64,
        ready: readiness(replica, registry).is_ok(),
        disk: None,
        feature_level: Some(feature_level),
        supported_feature_level: replica.settings.max_feature_level,
        inbox_quota: Some(inbox_quota),
        memory: Some(memory),
    }
}

fn describe_skew(row: &ServerInfo) -> Option<String> {
    let skew_ms = row.clock_skew_ms.filter(|skew_ms| skew_ms.unsigned_abs() > SKEW_WARNING_MS)?;
    Some(format!(
        "the clock of {} is {:.1} s {} the cluster's time; synchronize the servers' clocks, for example with NTP",
        row.server.name,
        skew_ms.unsigned_abs() as f64 / 1000.0,
        if skew_ms > 0 { "ahead of" } else { "behind" },
    ))
}

fn explain_no_leader(replica: &Replica, servers: &[ServerInfo]) -> String {
    let voters: Vec<_> = servers.iter().filter(|s| s.voter).collect();
    let needed = voters.len() / 2 + 1;
    let (reached, missing): (Vec<_>, Vec<_>) = voters.into_iter().partition(|s| s.reachable);
    let names = |rows: &[&ServerInfo]| rows.iter().map(|r| r.server.name.as_str()).collect::<Vec<_>>().join(", ");
    if reached.len() >= needed && replica.reachability.is_leader_stalled() {
        format!("{} leads and reaches a quorum, but cannot commit; it has asked to be replaced", replica.me.name)
    } else if reached.len() >= needed {
        format!(
            "no leader: {} reaches {} servers and a quorum is {needed}; election in progress",
            replica.me.name,
            reached.len()
        )
    } else {
        format!(
            "no leader: a quorum is {needed} of {} servers, but {} reaches only {}; unreachable: {}",
            reached.len() + missing.len(),
            replica.me.name,
            names(&reached),
            names(&missing)
        )
    }
}
