//! Checks and actions that only the leader can perform, and how other servers request them.

use std::time::Duration;

use openraft_rt::watch::WatchReceiver as _;
use restante_proto::monitoring::health::Impairment;
use restante_proto::wire::client::ServerInfo;
use restante_proto::wire::peer;
use restante_proto::wire::peer::{LeaderRequest, Purpose};
use restante_proto::{ErrorCode, Name, ReplicaId};
use restante_runtime as runtime;
use restante_runtime::Probe;

use crate::cluster::reassignment::is_down;
use crate::controller::{ACK_LAG_ENTRIES, STATUS_INTERVAL, Verdict};
use crate::replica::Replica;

/// Timeout for a request to the leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(3);

/// Timeout for a leadership transfer, which takes about six round trips.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);

/// Sends a request to the leader, which may be this server.
pub(crate) async fn ask_leader(replica: &Replica, request: LeaderRequest) -> Result<(), ErrorCode> {
    let mut watch = replica.leader();
    let leader = watch.current().ok_or(ErrorCode::NoLeader)?;
    if leader == replica.me.replica_id {
        return answer_as_leader(replica, &request).await;
    }
    let member = replica.member(leader).ok_or(ErrorCode::NoLeader)?;
    let term = watch.term();
    let call = async {
        let link = tokio::select! {
            biased;
            link = replica.dialer.link(&member, Some(leader), Purpose::LeaderRequest) => link,
            _ = watch.changed() => return None,
        };
        let Ok(mut link) = link else {
            runtime::probe(Probe::LeaderRequestDialFailed);
            // A leader that accepts no new connections may still answer on the existing ones. Only probes reveal that.
            replica.signals.update_leader(term, |signals| signals.request_dial_failed_at = Some(runtime::now()));
            return None;
        };
        link.request::<_, peer::LeaderReply>(peer::LEADER_REQUEST, &request, peer::LEADER_REPLY).await.ok()
    };
    replica.within(LEADER_TIMEOUT, call).await.ok().flatten().unwrap_or(Err(ErrorCode::NoLeader))
}

/// Answers a request, or fails if this server is not the leader.
pub(crate) async fn answer_as_leader(replica: &Replica, request: &LeaderRequest) -> Result<(), ErrorCode> {
    if !replica.raft.is_leader() {
        return Err(ErrorCode::NoLeader);
    }
    match request {
        LeaderRequest::CanRemove { server } => settled(replica, || check_removal(replica, server)).await,
        LeaderRequest::TransferLeadership { server } => transfer_leadership(replica, server).await,
        LeaderRequest::IsDown { server } => is_down(replica, server).await,
        LeaderRequest::CanDrain { server } => settled(replica, || check_drain(replica, server)).await,
        LeaderRequest::CanQuarantine { server } => check_quarantine(replica, server).await,
    }
}

/// Repeats a check that fails for a moment, because the statuses may not show a very recent change yet.
async fn settled<T>(replica: &Replica, check: impl Fn() -> Result<T, ErrorCode>) -> Result<T, ErrorCode> {
    let is_final = || matches!(check(), Ok(_) | Err(ErrorCode::NoSuchServer | ErrorCode::DrainedCannotLead));
    let verdict = replica.await_verdict(STATUS_INTERVAL * 3, |_| is_final()).await;
    if verdict.leader == Some(replica.me.replica_id) { check() } else { Err(ErrorCode::NoLeader) }
}

/// Checks that a quorum remains reachable without `server`, whose vote may pass to a non-voter.
fn check_removal(replica: &Replica, server: &Name) -> Result<(), ErrorCode> {
    {
        let state = replica.store.state_machine.lock();
        // The removal command itself reports these cases.
        if state.server(server).is_none() || state.servers().count() == 1 {
            return Ok(());
        }
    }
    let metrics = replica.raft.metrics().borrow_watched().clone();
    let membership = metrics.membership_config.membership();
    let mut voters = 0;
    let mut reachable = 0;
    // Count every voter, including lost disks that are not yet replaced.
    for id in membership.voter_ids().filter(|id| membership.get_node(id).is_some_and(|m| m.name != *server)) {
        voters += 1;
        reachable += u64::from(id == replica.me.replica_id || replica.verdict().reaches(id));
    }
    let is_spare = |row: &ServerInfo| {
        let is_caught_up = row.reachable && !row.impairments.contains(&Impairment::Behind);
        let has_old_vote =
            membership.voter_ids().any(|id| membership.get_node(&id).is_some_and(|m| m.name == row.server.name));
        row.server.name != *server && is_caught_up && !has_old_vote
    };
    if voters < membership.voter_ids().count() as u64 && replica.servers().iter().any(is_spare) {
        voters += 1;
        reachable += 1;
    }
    if reachable > voters / 2 { Ok(()) } else { Err(ErrorCode::WouldLoseQuorum { voters, reachable }) }
}

/// Checks that a majority is caught up and available without `server`. A replica that still needs a snapshot cannot help
/// to commit.
async fn check_quarantine(replica: &Replica, server: &Name) -> Result<(), ErrorCode> {
    let metrics = replica.raft.metrics().borrow_watched().clone();
    let voters = metrics.membership_config.membership().voter_ids().count() as u64;
    // The verdict also calls a follower caught up that has missed a short outage, however much was committed in it.
    let has_log = |id: &ReplicaId| {
        let acked = metrics.replication.as_ref().and_then(|it| *it.get(id)?).map_or(0, |it| it.index);
        let has_log = *id == replica.me.replica_id || acked + ACK_LAG_ENTRIES >= metrics.last_log_index.unwrap_or(0);
        if !has_log {
            runtime::probe(Probe::QuarantineAwaitedCatchUp);
        }
        has_log
    };
    let others = replica.caught_up_voters_except(server).into_iter().filter_map(|row| row.replica_id).filter(has_log);
    let answers = futures::future::join_all(others.map(|id| is_available(replica, id))).await;
    let reachable = answers.into_iter().filter(|is_available| *is_available).count() as u64;
    if reachable > voters / 2 { Ok(()) } else { Err(ErrorCode::WouldLoseQuorum { voters, reachable }) }
}

/// Whether the voter `id` accepts a handshake. A server with a replaced disk, or one about to quarantine itself,
/// rejects it. The leader counts as available, because it has just accepted the requester's handshake.
async fn is_available(replica: &Replica, id: ReplicaId) -> bool {
    if id == replica.me.replica_id {
        return true;
    }
    let Some(member) = replica.member(id) else { return false };
    runtime::timeout(replica.settings.request_timeout(), replica.dialer.accepts_connection(&member, id)).await
        == Ok(true)
}

/// Checks that another server could immediately lead and serve in place of `server`.
fn check_drain(replica: &Replica, server: &Name) -> Result<(), ErrorCode> {
    let (others, drained) = {
        let state = replica.store.state_machine.lock();
        if state.is_drained(server) {
            return Ok(());
        }
        state.server(server).ok_or(ErrorCode::NoSuchServer)?;
        let others = state.servers().filter(|(name, _)| *name != server);
        others.fold((0, 0), |(all, drained), (_, other)| (all + 1, drained + u64::from(other.drained)))
    };
    // A drained leader with free space still outranks a server without, so it would not hand over.
    let needs_space = *server == replica.me.name && !replica.verdict().has(Impairment::DiskFull);
    let is_obstacle = |it: &Impairment| *it == Impairment::Damaged || (needs_space && *it == Impairment::DiskFull);
    let is_ready = |row: &&ServerInfo| !row.drained && !row.impairments.iter().any(is_obstacle);
    let ready = replica.caught_up_voters_except(server).iter().filter(is_ready).count() as u64;
    if ready > 0 { Ok(()) } else { Err(ErrorCode::NoOtherServer { others, drained, ready }) }
}

async fn transfer_leadership(replica: &Replica, server: &Name) -> Result<(), ErrorCode> {
    if *server == replica.me.name {
        return Ok(());
    }
    replica.request_leader(settled(replica, || check_successor(replica, server)).await?);
    let has_left = |verdict: &Verdict| verdict.leader != Some(replica.me.replica_id);
    let timeout = TRANSFER_TIMEOUT + replica.verdict().request_allowance();
    if has_left(&*replica.await_verdict(timeout, has_left).await) { Ok(()) } else { Err(ErrorCode::NoLeader) }
}

/// Returns the replica of `server` if it is fit to lead.
fn check_successor(replica: &Replica, server: &Name) -> Result<ReplicaId, ErrorCode> {
    let row = replica.servers().into_iter().find(|row| row.server.name == *server).ok_or(ErrorCode::NoSuchServer)?;
    if row.drained {
        return Err(ErrorCode::DrainedCannotLead);
    }
    let id = row.replica_id.ok_or(ErrorCode::CannotLead(Impairment::Learner))?;
    let obstacle = replica.verdict().obstacle_to_leading(id);
    obstacle.map_or(Ok(id), |obstacle| Err(ErrorCode::CannotLead(obstacle)))
}
