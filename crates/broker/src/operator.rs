//! Cluster administration: adding, removing and draining servers, and transferring leadership.
//!
//! Any server accepts these requests. Changes to the server list go through the log, and membership reconciliation
//! follows them. Checks and actions that need the leader are sent to it.

use std::sync::Arc;
use std::time::Duration;

use openraft_rt::watch::WatchReceiver as _;

use super::desk::CancelOnDrop;
use super::membership::CAUGHT_UP_LAG;
use super::node::Node;
use super::{moving, status};
use restante_proto::client::Request;
use restante_proto::command::Command;
use restante_proto::limits;
use restante_proto::peer::{self, LeaderRequest, Purpose};
use restante_proto::{ErrorCode, Name, ReplicaId, RequestId};
use restante_runtime as runtime;
use restante_state::Response;

/// Timeout for a command to be applied, and again for it to take effect. The client then retries on another server.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(4);
/// How long a forced removal waits for the membership change, which may be blocked until other servers return.
const FORCED_REMOVAL_TIMEOUT: Duration = Duration::from_millis(500);
/// Timeout for a question to the leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(2);
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Executes an administrative request. [`ErrorCode::NoLeader`] means that the outcome is unknown.
pub(super) async fn execute(node: &Arc<Node>, request: Request) -> Result<(), ErrorCode> {
    match request {
        Request::AddServer { request_id, server } => {
            if !is_address(&server.address) {
                return Err(ErrorCode::Malformed("invalid server address: expected HOST:PORT".to_owned()));
            }
            let command = Command::AddServer { request_id, server: &server.name, address: &server.address };
            propose(node, request_id, &command).await
        }
        Request::RemoveServer { request_id, server, force } => {
            if !force {
                ask_leader(node, LeaderRequest::CanRemove { server: server.clone() }).await?;
            }
            propose(node, request_id, &Command::RemoveServer { request_id, server: &server }).await?;
            let timeout = if force { FORCED_REMOVAL_TIMEOUT } else { COMMAND_TIMEOUT };
            match wait_until(timeout, || !has_removed_member(node, &server)).await {
                Err(_) if force => Ok(()),
                done => done,
            }
        }
        Request::SetDrained { request_id, server, drained } => {
            if drained {
                ask_leader(node, LeaderRequest::CanDrain { server: server.clone() }).await?;
            }
            propose(node, request_id, &Command::SetDrained { request_id, server: &server, drained }).await?;
            let has_stepped_down = || leader_name(node).is_some_and(|leader| leader != server);
            if drained { wait_until(COMMAND_TIMEOUT, has_stepped_down).await } else { Ok(()) }
        }
        Request::TransferLeadership { server, .. } => {
            ask_leader(node, LeaderRequest::TransferLeadership { server: server.clone() }).await?;
            wait_until(COMMAND_TIMEOUT, || leader_name(node).is_some_and(|leader| leader == server)).await
        }
        _ => Err(ErrorCode::Malformed("not an administrative request".to_owned())),
    }
}

/// Whether `text` is acceptable as a server address. Addresses are printed to terminals and in suggested commands, so
/// control and shell characters are excluded.
pub(super) fn is_address(text: &str) -> bool {
    let is_usual = |c: char| c.is_alphanumeric() || "-._:[]%".contains(c);
    (1..=limits::ADDRESS_BYTES_MAX).contains(&text.len()) && text.chars().all(is_usual)
}

async fn propose(node: &Node, request_id: RequestId, command: &Command<'_>) -> Result<(), ErrorCode> {
    // Cancel on timeout. Otherwise the command could be applied after a partition heals and undo later decisions.
    let mut cancel = CancelOnDrop { registry: &node.registry, request_id: Some(request_id) };
    let answered = runtime::timeout(COMMAND_TIMEOUT, node.registry.propose(request_id, command)).await;
    if matches!(answered, Ok(Ok(_))) {
        cancel.request_id = None;
    }
    match answered {
        Ok(Ok(Response::Rejected(code))) => Err(code),
        Ok(Ok(_)) => Ok(()),
        Ok(Err(_)) | Err(_) => Err(ErrorCode::NoLeader),
    }
}

fn leader_name(node: &Node) -> Option<Name> {
    node.leader().current().and_then(|id| node.member(id)).map(|member| member.name)
}

async fn wait_until(timeout: Duration, condition: impl Fn() -> bool) -> Result<(), ErrorCode> {
    let waiting = async {
        while !condition() {
            runtime::sleep(POLL_INTERVAL).await;
        }
    };
    runtime::timeout(timeout, waiting).await.map_err(|_| ErrorCode::NoLeader)
}

/// Whether a retired replica of `server` is still in the Raft membership.
fn has_removed_member(node: &Node, server: &Name) -> bool {
    let metrics = node.raft.metrics().borrow_watched().clone();
    let state = node.store.state_machine.lock();
    let retired = |id: ReplicaId, name: &Name| name == server && state.is_retired(id);
    [&metrics.membership_config, &metrics.committed_membership_config]
        .into_iter()
        .any(|config| config.membership().nodes().any(|(id, member)| retired(*id, &member.name)))
}

/// Sends a question to the leader, which may be this server.
pub(super) async fn ask_leader(node: &Arc<Node>, question: LeaderRequest) -> Result<(), ErrorCode> {
    let leader = node.leader().current().ok_or(ErrorCode::NoLeader)?;
    if leader == node.me.replica_id {
        return answer_as_leader(node, &question).await;
    }
    let member = node.member(leader).ok_or(ErrorCode::NoLeader)?;
    let hello = node.me.hello(leader, Purpose::LeaderRequest);
    let call = async {
        let mut link =
            node.reachability.addresses.dial(&*node.host.network, &member, &hello, LEADER_TIMEOUT).await.ok()?;
        link.request::<_, peer::LeaderReply>(peer::LEADER_REQUEST, &question, peer::LEADER_REPLY).await.ok()
    };
    runtime::timeout(LEADER_TIMEOUT, call).await.ok().flatten().unwrap_or(Err(ErrorCode::NoLeader))
}

/// Answers a question, or fails if this server is not the leader.
pub(super) async fn answer_as_leader(node: &Node, question: &LeaderRequest) -> Result<(), ErrorCode> {
    if !node.raft.is_leader() {
        return Err(ErrorCode::NoLeader);
    }
    match question {
        LeaderRequest::CanRemove { server } => check_removal(node, server),
        LeaderRequest::TransferLeadership { server } => transfer_leadership(node, server).await,
        LeaderRequest::IsDown { server } => moving::is_down(node, server).await,
        LeaderRequest::CanDrain { server } => check_drain(node, server),
        LeaderRequest::CanQuarantine { server } => check_quarantine(node, server),
    }
}

/// Checks that a quorum remains reachable without `server`.
fn check_removal(node: &Node, server: &Name) -> Result<(), ErrorCode> {
    {
        let state = node.store.state_machine.lock();
        // The removal command itself reports these cases.
        if state.server(server).is_none() || state.servers().count() == 1 {
            return Ok(());
        }
    }
    let metrics = node.raft.metrics().borrow_watched().clone();
    let membership = metrics.membership_config.membership();
    let (mut voters, mut reachable) = (0, 0);
    // Count every voter, including lost disks that are not yet replaced.
    for id in membership.voter_ids().filter(|id| membership.get_node(id).is_some_and(|m| m.name != *server)) {
        voters += 1;
        reachable += u64::from(id == node.me.replica_id || status::is_reached(node, id));
    }
    let led_since = *node.led_since.lock();
    match reachable > voters / 2 {
        true => Ok(()),
        // A new leader has not yet heard from all servers.
        false if led_since.is_none_or(|since| status::is_recent(node, since)) => Err(ErrorCode::NoLeader),
        false => Err(ErrorCode::WouldLoseQuorum { voters, reachable }),
    }
}

/// Checks that a majority is caught up without `server`. A replica that still needs a snapshot cannot help to commit.
fn check_quarantine(node: &Node, server: &Name) -> Result<(), ErrorCode> {
    let voters = node.raft.metrics().borrow_watched().membership_config.membership().voter_ids().count() as u64;
    let rows = status::servers_of(node);
    let others = rows.iter().filter(|row| row.server.name != *server && row.voter && row.reachable);
    let reachable = others.filter(|row| row.lag.is_some_and(|lag| lag <= CAUGHT_UP_LAG)).count() as u64;
    if reachable > voters / 2 { Ok(()) } else { Err(ErrorCode::WouldLoseQuorum { voters, reachable }) }
}

/// Checks that another server could immediately lead and serve in place of `server`.
fn check_drain(node: &Node, server: &Name) -> Result<(), ErrorCode> {
    let (others, drained) = {
        let state = node.store.state_machine.lock();
        if state.is_drained(server) {
            return Ok(());
        }
        state.server(server).ok_or(ErrorCode::NoSuchServer)?;
        let others = state.servers().filter(|(name, _)| *name != server);
        others.fold((0, 0), |(all, drained), (_, other)| (all + 1, drained + u64::from(other.drained)))
    };
    let ready = node.ready_voters_except(server) as u64;
    if ready > 0 { Ok(()) } else { Err(ErrorCode::NoOtherServer { others, drained, ready }) }
}

async fn transfer_leadership(node: &Node, server: &Name) -> Result<(), ErrorCode> {
    if *server == node.me.name {
        return Ok(());
    }
    let rows = status::servers_of(node);
    let row = rows.iter().find(|row| row.server.name == *server).ok_or(ErrorCode::NoSuchServer)?;
    if row.drained {
        return Err(ErrorCode::DrainedCannotLead);
    }
    let target = row.replica_id.filter(|_| row.voter && row.reachable).ok_or(ErrorCode::CannotLead)?;
    if row.lag.is_none_or(|lag| lag > CAUGHT_UP_LAG) {
        return Err(ErrorCode::CannotLead);
    }
    tracing::info!(to = %server, "transferring leadership on request");
    let transfer = async {
        while node.raft.is_leader() {
            if node.raft.trigger().transfer_leader(target).await.is_err() {
                return;
            }
            // Retry, because the target may have fallen behind. Cap the interval so that a long heartbeat cannot hide
            // success until after the timeout.
            runtime::sleep(node.settings.heartbeat.min(TRANSFER_TIMEOUT / 4)).await;
        }
    };
    runtime::timeout(TRANSFER_TIMEOUT, transfer).await.map_err(|_| ErrorCode::CannotLead)
}

#[cfg(test)]
mod tests {
    use super::is_address;

    #[test]
    fn addresses_are_safe_for_terminals_and_shells() {
        assert!(is_address("server-1.example:8080") && is_address("[::1]:8080"));
        for bad in ["", "a b:1", "a:1\n", "a;b:1", "$(b):1", "\u{1b}[2Ja:1", "\u{9b}2Ja:1", &"a".repeat(256)] {
            assert!(!is_address(bad), "{bad:?}");
        }
    }
}
