//! How a running member admits a new replica.

use std::time::Duration;

use restante_proto::request::command::Command;
use restante_proto::wire::peer::{Bootstrap, BootstrapReply, LeaderRequest};
use restante_proto::{ErrorCode, Name, RequestId};
use restante_state::Response;

use crate::cluster::admin::is_address;
use crate::cluster::leader::ask_leader;
use crate::registry::SessionRegistry;
use crate::registry::author::Author;
use crate::replica::Replica;

/// Timeout for allocating a replica id through the log.
const JOIN_TIMEOUT: Duration = Duration::from_secs(4);

/// Answers a peer's bootstrap request as a member of a cluster.
pub(crate) async fn answer_as_member(
    replica: &Replica,
    registry: &SessionRegistry,
    peer_name: &Name,
    request: Bootstrap,
) -> BootstrapReply {
    match request {
        Bootstrap::Probe { .. } => {
            BootstrapReply::Member { cluster: replica.me.cluster, bootstrap: replica.bootstrap_record.clone() }
        }
        Bootstrap::Join { address, .. } if !is_address(&address) => {
            BootstrapReply::Rejected(format!("invalid address {address:?}: check --cluster"))
        }
        Bootstrap::Join { disk, address } => match may_replace(replica, peer_name, disk).await {
            Ok(()) => allocate_replica_id(replica, registry, peer_name, disk, &address).await,
            Err(reason) => BootstrapReply::Rejected(reason),
        },
    }
}

/// Checks that a new disk may replace the current replica of server `name`. If that replica is still up, the request
/// comes from a second process or a misconfigured cluster, and accepting it would evict a healthy server.
async fn may_replace(replica: &Replica, name: &Name, disk: RequestId) -> Result<(), String> {
    let has_another = {
        let state = replica.store.state_machine.lock();
        // A retired disk gets its answer from `allocate_replica_id`.
        state.retired_replica(disk).is_none() && state.server(name).is_some_and(|server| server.replica_id.is_some())
    };
    if !has_another {
        return Ok(());
    }
    let is_down = ask_leader(replica, LeaderRequest::IsDown { server: name.clone() }).await;
    is_down.map_err(|code| match code {
        ErrorCode::ServerIsUp => format!(
            "{name} was recently up with a different disk. If it is still running, stop it first, or \
                 check the names and addresses in --cluster"
        ),
        _ => format!("no leader is available to check whether {name} is still running with a different disk; retry"),
    })
}

/// Allocates a replica id for another server's new disk, through the log.
async fn allocate_replica_id(
    replica: &Replica,
    registry: &SessionRegistry,
    name: &Name,
    disk: RequestId,
    address: &str,
) -> BootstrapReply {
    let (retired, listed) = {
        let state = replica.store.state_machine.lock();
        (state.retired_replica(disk), state.server(name).is_some())
    };
    if let Some(replica_id) = retired {
        // The `Retired` reply makes the replica exit, so send it only once the committed Raft membership excludes that
        // replica. It may have been promoted to voter without learning of it, and the quorum may need its vote.
        return match replica.retirement_of(replica_id, name) {
            Some(_) => BootstrapReply::Retired,
            None => BootstrapReply::Rejected(format!("replica {replica_id} of {name} is still being removed; retry")),
        };
    }
    // The peer retries constantly, so do not log an entry for each hopeless attempt.
    if !listed {
        return BootstrapReply::Rejected(format!("{}: {name}", ErrorCode::NoSuchServer));
    }
    // Without a quorum the commands would pile up.
    let no_leader = BootstrapReply::Rejected("no leader is available to handle the join; retry".to_owned());
    if registry.lock().unavailable == Some(ErrorCode::NoLeader) {
        return no_leader;
    }
    let answer = registry.propose(Author::SERVER, &Command::Join { server: name, address, disk });
    match replica.within(JOIN_TIMEOUT, answer.response()).await {
        Ok(Some(Response::Joined { replica_id })) => BootstrapReply::Joined { cluster: replica.me.cluster, replica_id },
        Ok(Some(Response::Rejected(rejection))) => BootstrapReply::Rejected(rejection.to_string()),
        _ => no_leader,
    }
}
