//! Builds this server's view of the cluster.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use openraft::ServerState;
use openraft_rt::watch::WatchReceiver as _;
use parking_lot::Mutex;

use super::node::Node;
use super::{Phase, Server};
use crate::raft::{Member, TypeConfig};
use restante_proto::client::{DiskCondition, DiskStatus, ServerInfo, Status, StatusDetail};
use restante_proto::{ErrorCode, Name, ReplicaId, ServerAddress, Time};
use restante_runtime as runtime;
use restante_runtime::Disk;
use restante_state::{DigestProgress, ServerEntry};
use restante_storage::DataDirectory;

/// Records hashed per hold of the state lock, which takes a few milliseconds.
const DIGEST_SLICE_RECORDS: usize = 20_000;
/// Pause between slices, to let entries be applied.
const DIGEST_SLICE_PAUSE: Duration = Duration::from_millis(1);
/// The digest is abandoned after this long if the state keeps changing.
const DIGEST_TIMEOUT: Duration = Duration::from_secs(1);
const DISK_PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// The status of a server, which may not belong to a cluster yet.
pub(super) async fn of_server(server: &Server, detail: StatusDetail) -> Status {
    let phase = server.phase.lock().clone();
    let (role, problems) = match &phase {
        Phase::Running(node) => return of_node(node, detail).await,
        Phase::Starting => ("starting", Vec::new()),
        Phase::Bootstrapping(state) if state.quarantined => ("joining", state.problems.clone()),
        Phase::Bootstrapping(state) => ("bootstrapping", state.problems.clone()),
    };
    let rows = server.settings.servers().into_iter().map(|server| unstarted_server(server, false));
    let disk = if detail.disk { probe_empty_disk(server).await } else { None };
    Status {
        server: server.settings.name.clone(),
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
        disk,
    }
}

/// The status of a cluster member.
pub(super) async fn of_node(node: &Node, detail: StatusDetail) -> Status {
    let disk = if detail.disk { probe_disk(node).await } else { None };
    let digest = if detail.digest { digest(node).await } else { None };
    let mut status = cached_status(node);
    status.disk = disk;
    if let Some((index, digest)) = digest {
        (status.applied_index, status.digest) = (index, Some(digest));
    }
    status
}

/// Returns the applied index and the state's digest, computed in slices so that apply is not blocked.
async fn digest(node: &Node) -> Option<(u64, u64)> {
    // One digest at a time: several would hold the state lock continuously.
    let _turn = runtime::timeout(DIGEST_TIMEOUT, node.status_probe.digesting.lock()).await.ok()?;
    let mut digesting = DigestProgress::default();
    let started = runtime::now();
    loop {
        {
            let state = node.store.state_machine.lock();
            // Use Raft's applied index: membership entries change the state without passing through `apply_entry`.
            let applied = node.store.applied().0.map_or(0, |id| id.index);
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
async fn probe_disk(node: &Node) -> Option<DiskStatus> {
    let condition = match (node.health.damage(), node.health.stalled(), node.log.disk_full()) {
        (Some(reason), ..) => DiskCondition::Damaged(reason),
        (None, true, _) => DiskCondition::Stalled,
        (None, false, true) => DiskCondition::Full,
        (None, false, false) => DiskCondition::Healthy,
    };
    let (disk, checkpoint) = (node.disk.clone(), node.store.checkpoint.clone());
    let checkpoint_bytes = move || checkpoint.bytes_on_disk().unwrap_or(0);
    node.status_probe.probe(disk, condition, checkpoint_bytes).await
}

async fn probe_empty_disk(server: &Server) -> Option<DiskStatus> {
    StatusProbe::default().probe(server.disk.clone(), DiskCondition::Healthy, || 0).await
}

/// Caches the last disk probe and serialises digests.
#[derive(Debug, Default)]
pub(super) struct StatusProbe {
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
        checkpoint_bytes: impl FnOnce() -> u64 + Send + 'static,
    ) -> Option<DiskStatus> {
        if condition != DiskCondition::Stalled && !self.probing.swap(true, Ordering::Relaxed) {
            let (last, guard) = (self.last.clone(), ProbeGuard(self.probing.clone()));
            let probe = runtime::blocking(move || {
                let seen = DiskStatus {
                    path: disk.describe(),
                    free_bytes: disk.free_bytes().ok(),
                    checkpoint_bytes: checkpoint_bytes(),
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
fn cached_status(node: &Node) -> Status {
    let servers = servers_of(node);
    let metrics = node.raft.metrics().borrow_watched().clone();
    let unavailable = node.registry.lock().unavailable.clone();
    let in_touch = unavailable != Some(ErrorCode::NoLeader);
    let leader = metrics.current_leader.filter(|_| in_touch);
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
        let is_heard = node.leader_contact.last().is_some_and(|at| is_recent(node, at));
        let heard = metrics.current_leader.filter(|_| is_heard && node.leader_contact.unreachable_since().is_some());
        problems.push(match heard.and_then(name_of) {
            Some(leader) => {
                format!("{} receives heartbeats from the leader, {leader}, but cannot connect to it", node.me.name)
            }
            None => explain_no_leader(node, &servers),
        });
    }
    // A follower talks only to the leader, so its knowledge of other servers may be stale.
    let knows = metrics.state == ServerState::Leader || leader.is_none();
    for row in servers.iter().filter(|_| knows) {
        if let Some(problem) = &row.problem {
            problems.push(format!("{}: {problem}", row.server.name));
        }
    }
    if node.log.disk_full() {
        problems.push(format!("{}: {}", node.disk.describe(), ErrorCode::DiskFull));
    }
    if node.health.stalled() {
        problems
            .push(format!("{} is stalled: this server has stopped leading and serving clients", node.disk.describe()));
    }
    if let Some(reason) = node.health.damage() {
        problems.push(format!(
            "{reason}. The server does this automatically once the cluster has a quorum without it; \
                 do not restart it before then"
        ));
    }
    if node.has_quarantine {
        let directory = node.disk.describe();
        problems.push(format!(
            "damaged data was quarantined in {directory}/quarantine; inspect it, then move it out of \
                 the data directory"
        ));
    }
    let (time, totals, applied_index) = {
        let state = node.store.state_machine.lock();
        let (applied, _) = node.store.applied();
        (node.clock.now(), state.totals(), applied.map_or(0, |id| id.index))
    };
    Status {
        server: node.me.name.clone(),
        cluster: Some(node.me.cluster),
        replica_id: Some(node.me.replica_id),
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
        checkpoint_index: node.store.stored(),
        log_bytes: node.log.bytes_on_disk(),
        servers,
        problems,
        sessions: node.registry.sessions() as u64,
        ready: unavailable.is_none(),
        disk: None,
    }
}

/// The cluster's servers as this one knows them, sorted by name.
pub(super) fn servers_of(node: &Node) -> Vec<ServerInfo> {
    let metrics = node.raft.metrics().borrow_watched().clone();
    let membership = metrics.membership_config.membership().clone();
    let voters = voters_of(&metrics);
    let listed: Vec<(Name, ServerEntry)> = {
        let state = node.store.state_machine.lock();
        state.servers().map(|(name, server)| (name.clone(), server.clone())).collect()
    };
    let is_drained = |name: &Name| listed.iter().any(|(known, server)| known == name && server.drained);
    // Prefer the listed address: the server may have moved since it became a member.
    let address_of = |id, member: &Member| {
        let is = |server: &&(Name, ServerEntry)| server.0 == member.name && server.1.replica_id == Some(id);
        listed.iter().find(is).map_or(&member.address, |(_, server)| &server.address).clone()
    };
    let mut rows: Vec<ServerInfo> = Vec::new();
    for (&id, member) in membership.nodes() {
        let me = id == node.me.replica_id;
        let (reached, problem) = node.reachability.status(id);
        // A follower knows only whether it hears the leader. The leader knows about all servers.
        let heard =
            metrics.current_leader == Some(id) && node.leader_contact.last().is_some_and(|at| is_recent(node, at));
        let reachable = me || heard || reached.is_some_and(|at| is_recent(node, at));
        let matched = metrics.replication.as_ref().and_then(|r| r.get(&id)).cloned().flatten();
        let lag = metrics
            .replication
            .as_ref()
            .filter(|_| !me)
            .map(|_| metrics.last_log_index.unwrap_or(0).saturating_sub(matched.map_or(0, |id| id.index)));
        let row = ServerInfo {
            server: ServerAddress { name: member.name.clone(), address: address_of(id, member) },
            replica_id: Some(id),
            voter: voters.contains(&id),
            reachable,
            lag: if me && metrics.state == ServerState::Leader { Some(0) } else { lag },
            // Report only recent errors: a follower rarely contacts its peers.
            problem: problem.filter(|(at, _)| !reachable && is_recent(node, *at)).map(|(_, text)| text),
            drained: is_drained(&member.name),
        };
        // A server has two replica ids while a new disk catches up. Report the newer.
        match rows.iter_mut().find(|r| r.server.name == row.server.name) {
            Some(known) if known.replica_id < row.replica_id => *known = row,
            Some(_) => {}
            None => rows.push(row),
        }
    }
    // Servers that were added but never started.
    for (name, server) in &listed {
        if rows.iter().all(|row| row.server.name != *name) {
            let address = ServerAddress { name: name.clone(), address: server.address.clone() };
            rows.push(unstarted_server(address, server.drained));
        }
    }
    if rows.is_empty() {
        rows = node.settings.servers().into_iter().map(|server| unstarted_server(server, false)).collect();
    }
    rows.sort_by(|a, b| a.server.cmp(&b.server));
    rows
}

/// A listed server about which nothing else is known.
fn unstarted_server(server: ServerAddress, drained: bool) -> ServerInfo {
    ServerInfo { server, replica_id: None, voter: false, reachable: false, lag: None, problem: None, drained }
}

/// Whether the replica responded recently.
pub(super) fn is_reached(node: &Node, replica_id: ReplicaId) -> bool {
    node.reachability.status(replica_id).0.is_some_and(|at| is_recent(node, at))
}

/// The replicas that vote however a pending membership change ends. A replacement counts only once the change is
/// complete.
fn voters_of(metrics: &openraft::RaftMetrics<TypeConfig>) -> BTreeSet<ReplicaId> {
    let effective = metrics.membership_config.membership();
    let committed = metrics.committed_membership_config.membership();
    intersection(committed.get_joint_config().iter().chain(effective.get_joint_config()))
}

/// Intersects the non-empty configurations. A server that just started has an empty committed membership.
fn intersection<'a>(configs: impl Iterator<Item = &'a BTreeSet<ReplicaId>>) -> BTreeSet<ReplicaId> {
    let mut configs = configs.filter(|config| !config.is_empty());
    let first = configs.next().cloned().unwrap_or_default();
    configs.fold(first, |both, config| &both & config)
}

pub(super) fn is_recent(node: &Node, at: restante_runtime::Instant) -> bool {
    runtime::now().saturating_duration_since(at) <= node.settings.contact_timeout()
}

fn explain_no_leader(node: &Node, servers: &[ServerInfo]) -> String {
    let voters: Vec<_> = servers.iter().filter(|s| s.voter).collect();
    let needed = voters.len() / 2 + 1;
    let (reached, missing): (Vec<_>, Vec<_>) = voters.into_iter().partition(|s| s.reachable);
    let names = |rows: &[&ServerInfo]| rows.iter().map(|r| r.server.name.as_str()).collect::<Vec<_>>().join(", ");
    if reached.len() >= needed {
        format!(
            "no leader: {} reaches {} servers and a quorum is {needed}; election in progress",
            node.me.name,
            reached.len()
        )
    } else {
        format!(
            "no leader: a quorum is {needed} of {} servers, but {} reaches only {}; unreachable: {}",
            reached.len() + missing.len(),
            node.me.name,
            names(&reached),
            names(&missing)
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_replica_votes_only_after_the_change_completes() {
        let set = |ids: &[u64]| ids.iter().copied().collect::<BTreeSet<ReplicaId>>();
        let (before, after, none) = (set(&[1, 2, 3]), set(&[1, 3, 9]), set(&[]));
        let votes = |configs: &[&BTreeSet<ReplicaId>]| intersection(configs.iter().copied());
        assert_eq!(votes(&[&before, &before, &after]), set(&[1, 3]), "an uncommitted joint configuration");
        assert_eq!(votes(&[&none, &before, &after]), set(&[1, 3]), "no committed configuration is known");
        assert_eq!(votes(&[&before, &after]), set(&[1, 3]));
        assert_eq!(votes(&[&after, &after]), after);
        assert_eq!(votes(&[&none]), none);
    }
}
