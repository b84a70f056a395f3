//! Cluster administration: adding, removing and draining servers, and transferring leadership.
//!
//! Any server accepts these requests. Changes to the server list go through the log, and membership reconciliation
//! follows them. Checks and actions that need the leader are sent to it.

use std::time::Duration;

use openraft_rt::watch::WatchReceiver as _;
use restante_proto::request::operation::{MembershipChange, Operation};
use restante_proto::wire::peer::LeaderRequest;
use restante_proto::{ErrorCode, Name, ReplicaId, RequestId, limits};
use restante_runtime as runtime;
use restante_state::Response;

use crate::cluster::leader::ask_leader;
use crate::registry::SessionRegistry;
use crate::registry::author::Author;
use crate::replica::Replica;

/// Timeout for a command to be applied, and again for it to take effect. The client then retries on another server.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(4);
/// How long a forced removal waits for the membership change, which may be blocked until other servers return.
const FORCED_REMOVAL_TIMEOUT: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Changes the membership, if the leader finds it safe, and waits until it has taken effect.
/// [`ErrorCode::NoLeader`] means that the outcome is unknown.
pub(crate) async fn change_membership(
    replica: &Replica,
    registry: &SessionRegistry,
    request_id: RequestId,
    change: &MembershipChange,
) -> Result<(), ErrorCode> {
    let propose = async || {
        let answer = registry.propose(Author::SERVER, &Operation::Membership(change.clone()).command(request_id));
        match replica.within(COMMAND_TIMEOUT, answer.response()).await {
            Ok(Some(Response::Rejected(code))) => Err(code),
            Ok(Some(_)) => Ok(()),
            Ok(None) | Err(_) => Err(ErrorCode::NoLeader),
        }
    };
    match change {
        MembershipChange::AddServer { address, .. } if !is_address(address) => {
            Err(ErrorCode::Malformed("invalid server address: expected HOST:PORT".to_owned()))
        }
        MembershipChange::AddServer { .. }
        | MembershipChange::SetDrained { drained: false, .. }
        | MembershipChange::SetVoters(_) => propose().await,
        MembershipChange::RemoveServer { server, force: true } => {
            propose().await?;
            wait_until(replica, FORCED_REMOVAL_TIMEOUT, || !has_removed_member(replica, server)).await.or(Ok(()))
        }
        MembershipChange::RemoveServer { server, force: false } => {
            ask_leader(replica, LeaderRequest::CanRemove { server: server.clone() }).await?;
            propose().await?;
            wait_until(replica, COMMAND_TIMEOUT, || !has_removed_member(replica, server)).await
        }
        MembershipChange::SetDrained { server, drained: true } => {
            ask_leader(replica, LeaderRequest::CanDrain { server: server.clone() }).await?;
            propose().await?;
            wait_until(replica, COMMAND_TIMEOUT, || leader_name(replica).is_some_and(|leader| leader != *server)).await
        }
    }
}

/// Makes `server` the leader. [`ErrorCode::NoLeader`] means that the outcome is unknown.
pub(crate) async fn transfer_leadership(replica: &Replica, server: &Name) -> Result<(), ErrorCode> {
    ask_leader(replica, LeaderRequest::TransferLeadership { server: server.clone() }).await?;
    wait_until(replica, COMMAND_TIMEOUT, || leader_name(replica).is_some_and(|leader| leader == *server)).await
}

/// Whether `text` is acceptable as a server address. Addresses are printed to terminals and in suggested commands, so
/// control and shell characters are excluded.
pub(crate) fn is_address(text: &str) -> bool {
    let is_usual = |c: char| c.is_alphanumeric() || "-._:[]%".contains(c);
    (1..=limits::ADDRESS_BYTES_MAX).contains(&text.len()) && text.chars().all(is_usual)
}

fn leader_name(replica: &Replica) -> Option<Name> {
    replica.leader().current().and_then(|id| replica.member(id)).map(|member| member.name)
}

async fn wait_until(replica: &Replica, timeout: Duration, condition: impl Fn() -> bool) -> Result<(), ErrorCode> {
    let waiting = async {
        while !condition() {
            runtime::sleep(POLL_INTERVAL).await;
        }
    };
    replica.within(timeout, waiting).await.map_err(|_| ErrorCode::NoLeader)
}

/// Whether a retired replica of `server` is still in the Raft membership.
fn has_removed_member(replica: &Replica, server: &Name) -> bool {
    let metrics = replica.raft.metrics().borrow_watched().clone();
    let state = replica.store.state_machine.lock();
    let retired = |id: ReplicaId, name: &Name| name == server && state.is_retired(id);
    [&metrics.membership_config, &metrics.committed_membership_config]
        .into_iter()
        .any(|config| config.membership().nodes().any(|(id, member)| retired(*id, &member.name)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_safe_for_terminals_and_shells() {
        assert!(is_address("server-1.example:8080") && is_address("[::1]:8080"));
        for bad in ["", "a b:1", "a:1\n", "a;b:1", "$(b):1", "\u{1b}[2Ja:1", "\u{9b}2Ja:1", &"a".repeat(256)] {
            assert!(!is_address(bad), "{bad:?}");
        }
    }
}
