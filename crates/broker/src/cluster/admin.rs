//! Cluster administration: adding, removing and draining servers, and transferring leadership.
//!
//! Any server accepts these requests. Changes to the server list go through the log, and membership reconciliation
//! follows them. Checks and actions that need the leader are sent to it.

use std::time::Duration;

use openraft_rt::watch::WatchReceiver as _;
use restante_proto::command::Command;
use restante_proto::peer::LeaderRequest;
use restante_proto::quota::ClusterQuota;
use restante_proto::{ErrorCode, InboxQuota, Name, NameKind, ReplicaId, RequestId, ServerAddress, limits};
use restante_runtime as runtime;
use restante_state::Response;

use crate::cluster::leader::ask_leader;
use crate::registry::SessionRegistry;
use crate::registry::author::Author;
use crate::registry::cancel::CancelOnDrop;
use crate::replica::Replica;

/// Timeout for a command to be applied, and again for it to take effect. The client then retries on another server.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(4);
/// How long a forced removal waits for the membership change, which may be blocked until other servers return.
const FORCED_REMOVAL_TIMEOUT: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A change to the cluster's servers or quotas.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AdminRequest {
    /// Adds a server to the list. It joins when it is started.
    AddServer {
        /// The new server's name and address.
        server: ServerAddress,
    },
    /// Removes a server.
    RemoveServer {
        /// The server to remove.
        server: Name,
        /// Skips the check that a quorum remains reachable.
        force: bool,
    },
    /// Drains a server, so that it neither leads nor serves clients, or ends its drain.
    SetDrained {
        /// The server to change.
        server: Name,
        /// Whether it is drained from now on.
        drained: bool,
    },
    /// Makes a server the leader.
    TransferLeadership {
        /// The server that should lead.
        server: Name,
    },
    /// Changes the limits for inboxes.
    SetInboxQuota {
        /// The new limits.
        quota: InboxQuota,
    },
    /// Changes some of the cluster's quotas. Needs feature level 2.
    UpdateQuotas {
        /// The new values.
        changes: Vec<ClusterQuota>,
    },
}

/// Executes an administrative request. [`ErrorCode::NoLeader`] means that the outcome is unknown.
pub(crate) async fn execute_admin(
    replica: &Replica,
    registry: &SessionRegistry,
    request_id: RequestId,
    request: AdminRequest,
) -> Result<(), ErrorCode> {
    match request {
        AdminRequest::AddServer { server } => {
            NameKind::Server.check(&server.name).map_err(|error| ErrorCode::Malformed(error.to_string()))?;
            if !is_address(&server.address) {
                return Err(ErrorCode::Malformed("invalid server address: expected HOST:PORT".to_owned()));
            }
            let command = Command::AddServer { request_id, server: &server.name, address: &server.address };
            propose(registry, request_id, &command).await
        }
        AdminRequest::RemoveServer { server, force } => {
            if !force {
                ask_leader(replica, LeaderRequest::CanRemove { server: server.clone() }).await?;
            }
            propose(registry, request_id, &Command::RemoveServer { request_id, server: &server }).await?;
            let timeout = if force { FORCED_REMOVAL_TIMEOUT } else { COMMAND_TIMEOUT };
            match wait_until(timeout, || !has_removed_member(replica, &server)).await {
                Err(_) if force => Ok(()),
                done => done,
            }
        }
        AdminRequest::SetDrained { server, drained } => {
            if drained {
                ask_leader(replica, LeaderRequest::CanDrain { server: server.clone() }).await?;
            }
            propose(registry, request_id, &Command::SetDrained { request_id, server: &server, drained }).await?;
            let has_stepped_down = || leader_name(replica).is_some_and(|leader| leader != server);
            if drained { wait_until(COMMAND_TIMEOUT, has_stepped_down).await } else { Ok(()) }
        }
        AdminRequest::SetInboxQuota { quota } => {
            if quota.max_bytes == 0 || quota.max_messages == Some(0) {
                return Err(ErrorCode::Malformed("an inbox quota must be at least 1".to_owned()));
            }
            propose(registry, request_id, &Command::SetInboxQuota { request_id, quota }).await
        }
        AdminRequest::UpdateQuotas { changes } => {
            let command = Command::UpdateQuotas { request_id, changes };
            replica.check_feature_level(command.feature_level())?;
            propose(registry, request_id, &command).await
        }
        AdminRequest::TransferLeadership { server } => {
            ask_leader(replica, LeaderRequest::TransferLeadership { server: server.clone() }).await?;
            wait_until(COMMAND_TIMEOUT, || leader_name(replica).is_some_and(|leader| leader == server)).await
        }
    }
}

/// Whether `text` is acceptable as a server address. Addresses are printed to terminals and in suggested commands, so
/// control and shell characters are excluded.
pub(crate) fn is_address(text: &str) -> bool {
    let is_usual = |c: char| c.is_alphanumeric() || "-._:[]%".contains(c);
    (1..=limits::ADDRESS_BYTES_MAX).contains(&text.len()) && text.chars().all(is_usual)
}

async fn propose(registry: &SessionRegistry, request_id: RequestId, command: &Command<'_>) -> Result<(), ErrorCode> {
    // Cancel on timeout. Otherwise the command could be applied after a partition heals and undo later decisions.
    let mut cancel = CancelOnDrop { registry, request: Some((Author::SERVER.principal(), request_id)) };
    let answered = runtime::timeout(COMMAND_TIMEOUT, registry.propose(Author::SERVER, command).response()).await;
    if matches!(answered, Ok(Some(_))) {
        cancel.request = None;
    }
    match answered {
        Ok(Some(Response::Rejected(code))) => Err(code),
        Ok(Some(_)) => Ok(()),
        Ok(None) | Err(_) => Err(ErrorCode::NoLeader),
    }
}

fn leader_name(replica: &Replica) -> Option<Name> {
    replica.leader().current().and_then(|id| replica.member(id)).map(|member| member.name)
}

pub(crate) async fn wait_until(timeout: Duration, condition: impl Fn() -> bool) -> Result<(), ErrorCode> {
    let waiting = async {
        while !condition() {
            runtime::sleep(POLL_INTERVAL).await;
        }
    };
    runtime::timeout(timeout, waiting).await.map_err(|_| ErrorCode::NoLeader)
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
