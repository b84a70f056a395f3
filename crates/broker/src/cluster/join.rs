//! How a running member admits a new replica, and how a replica learns that it was removed.

use std::sync::Arc;
use std::time::Duration;

use restante_proto::command::Command;
use restante_proto::peer::{Bootstrap, BootstrapReply, LeaderRequest, PeerRejection, Purpose};
use restante_proto::{ErrorCode, Name, ReplicaId, RequestId};
use restante_runtime as runtime;
use restante_runtime::Probe;
use restante_state::Response;

use crate::cluster::admin::is_address;
use crate::cluster::announcer::{accept_announcement, other_servers};
use crate::cluster::bootstrap::call_peer;
use crate::cluster::leader::ask_leader;
use crate::raft::link::LinkError;
use crate::registry::SessionRegistry;
use crate::registry::author::Author;
use crate::replica::Replica;

/// Timeout for allocating a replica id through the log.
const JOIN_TIMEOUT: Duration = Duration::from_secs(4);

/// How often a replica checks whether it was removed, while it is not a member or has no leader.
const RETIREMENT_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Answers a peer's bootstrap request as a member of a cluster.
pub(crate) async fn answer_as_member(
    replica: &Arc<Replica>,
    registry: &SessionRegistry,
    peer_name: &Name,
    request: Bootstrap,
) -> BootstrapReply {
    match request {
        Bootstrap::Probe { servers, .. } => {
            // The peer may be a member that restarted at a new address.
            if let Some(announced) = servers.into_iter().find(|server| server.name == *peer_name) {
                accept_announcement(replica, announced);
            }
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
    match runtime::timeout(JOIN_TIMEOUT, answer.response()).await {
        Ok(Some(Response::Joined { replica_id })) => BootstrapReply::Joined { cluster: replica.me.cluster, replica_id },
        Ok(Some(Response::Rejected(rejection))) => BootstrapReply::Rejected(rejection.to_string()),
        _ => no_leader,
    }
}

/// Detects that this replica was removed or replaced. No leader contacts it then, and Raft may not contact anyone
/// either: a non-voter never campaigns, and a deposed leader without a quorum stops sending heartbeats. So it asks its
/// peers until it is a member, and afterwards whenever it has no leader.
pub(crate) async fn watch_for_retirement(replica: Arc<Replica>, registry: Arc<SessionRegistry>) {
    // An initial member votes from the start. Its disk never joined, so it must not send a join request.
    let mut has_voted = replica.bootstrap_record.is_some();
    loop {
        runtime::sleep(RETIREMENT_CHECK_INTERVAL).await;
        has_voted |= replica.has_vote();
        let has_leader = registry.lock().unavailable != Some(ErrorCode::NoLeader);
        if has_leader && replica.member(replica.me.replica_id).is_some() {
            continue;
        }
        let rejection = if has_voted { greet_members(&replica).await } else { repeat_join(&replica).await };
        if let Some(rejection) = rejection {
            replica.reachability.retire(rejection);
        }
    }
}

/// Performs a handshake with every other member, and returns the rejection if one knows this replica as retired.
async fn greet_members(replica: &Replica) -> Option<PeerRejection> {
    let greet = |replica_id: ReplicaId| async move {
        let (member, hello) = (replica.member(replica_id)?, replica.me.hello(replica_id, Purpose::LeaderRequest));
        match replica
            .reachability
            .addresses
            .dial(&*replica.host.network, &member, &hello, replica.settings.request_timeout())
            .await
        {
            Err(LinkError::Rejected {
                reason: reason @ (PeerRejection::Retired { .. } | PeerRejection::Removed { .. }),
                ..
            }) => Some(reason),
            _ => None,
        }
    };
    let others = replica.servers().into_iter().filter_map(|row| row.replica_id);
    let greetings: Vec<_> = others.filter(|replica_id| *replica_id != replica.me.replica_id).map(greet).collect();
    futures::future::join_all(greetings).await.into_iter().flatten().next()
}

/// Repeats the join request of a replica that may not know any member yet. Returns a rejection if its disk is retired.
async fn repeat_join(replica: &Replica) -> Option<PeerRejection> {
    let join = Bootstrap::Join { disk: replica.disk.id, address: replica.settings.address().to_owned() };
    for other in other_servers(replica) {
        let answer =
            call_peer(&replica.host, &replica.me.name, &other, &join, replica.settings.request_timeout()).await;
        if matches!(answer, Ok(BootstrapReply::Retired)) {
            runtime::probe(Probe::NonVoterLearnedOfRemoval);
            return Some(PeerRejection::Removed { replica_id: replica.me.replica_id });
        }
    }
    None
}
