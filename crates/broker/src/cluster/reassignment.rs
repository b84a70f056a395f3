//! Reassigns the clients of servers that are down, removed, drained or out of service.
//!
//! The leader proposes a command that spreads such a server's clients over the serving servers. The command expires
//! quickly and is safe to repeat, so a new leader continues with the remaining clients.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use restante_proto::monitoring::cluster::Severity;
use restante_proto::request::command::Command;
use restante_proto::{ErrorCode, Name};
use restante_runtime as runtime;
use restante_runtime::Probe;

use crate::controller::PeerVerdict;
use crate::registry::SessionRegistry;
use crate::replica::Replica;

const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// How long a proposed reassignment stays valid, in milliseconds of elapsed time.
const PROPOSAL_TTL_MS: u64 = 2000;
/// Number of checks for which a drained server may close its AMQP connections itself, and so commit their last commands.
const DRAIN_CHECKS: u32 = 10;
/// Timeout for the connection probe in [`is_down`].
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

/// Runs the reassignment loop until the task is aborted.
pub(crate) async fn reassign_clients(replica: Arc<Replica>, registry: Arc<SessionRegistry>) {
    let mut logged: BTreeSet<Name> = BTreeSet::new();
    // The batch of the last proposal for each server.
    let mut proposed: BTreeMap<Name, u64> = BTreeMap::new();
    // The number of checks for which each drained server has had AMQP connections.
    let mut closing: BTreeMap<Name, u32> = BTreeMap::new();
    loop {
        runtime::sleep(CHECK_INTERVAL).await;
        let Some(up) = servers_without(&replica, |peer| peer.is_down || peer.is_out_of_service) else { continue };
        let (assigned, serving) = {
            let state = replica.store.state_machine.lock();
            let assigned: Vec<Name> = state.assigned_servers().cloned().collect();
            let serving: BTreeSet<Name> = up.iter().filter(|name| !state.is_drained(name)).cloned().collect();
            // Clients can register with any server name, so prune names that are no longer in use to bound memory.
            let is_assigned = |name: &Name| assigned.binary_search(name).is_ok();
            logged.retain(|name| !serving.contains(name) && (is_assigned(name) || state.server(name).is_some()));
            proposed.retain(|name, _| is_assigned(name));
            let is_closing = |name: &&Name| !state.connections_at(name, None, 1).is_empty();
            let count = |name: &Name| (name.clone(), closing.get(name).map_or(0, |checks| checks.saturating_add(1)));
            closing = up.difference(&serving).filter(is_closing).map(count).collect();
            (assigned, serving)
        };
        // Drained servers serve when no other server can.
        let serving = if serving.is_empty() { &up } else { &serving };
        for server in assigned.iter().filter(|server| !serving.contains(*server)) {
            if closing.get(server).is_some_and(|checks| *checks < DRAIN_CHECKS) {
                continue;
            }
            let (probe, cause) = match up.contains(server) {
                true => (Probe::ClientsReassignedFromDrainedServer, "it is drained"),
                false => (Probe::ClientsReassignedFromDownServer, "it is down or out of service"),
            };
            runtime::probe(probe);
            if !up.contains(server)
                && servers_without(&replica, |peer| peer.is_down).is_some_and(|it| it.contains(server))
            {
                runtime::probe(Probe::ClientsReassignedFromUnservingServer);
            }
            if logged.insert(server.clone()) {
                let message = format!("the clients of {server} were reassigned to other servers: {cause}");
                replica.record(Severity::Info, "clients_reassigned", server, message);
            }
            let to = serving.iter().map(Name::as_str).collect();
            let Some(now) = replica.leader_time() else { break };
            let until = now.plus_ms(PROPOSAL_TTL_MS).elapsed;
            let last = proposed.entry(server.clone()).or_default();
            registry.propose_unless_pending(last, &Command::ReassignClients { from: server, to, until });
        }
    }
}

/// The servers that do not satisfy `is_lost`. Returns `None` unless this server is a working leader.
fn servers_without(replica: &Replica, is_lost: fn(&PeerVerdict) -> bool) -> Option<BTreeSet<Name>> {
    let verdict = replica.verdict();
    let stored = replica.membership();
    let up = stored.membership().nodes().filter(|(id, _)| !verdict.peers.get(id).is_some_and(is_lost));
    let is_working = verdict.leader == Some(replica.me.replica_id) && verdict.suspicion().is_none();
    is_working.then(|| up.map(|(_, member)| member.name.clone()).collect())
}

/// Answers, as the leader, whether `server` is down. It also tries to connect, which detects a dead process
/// immediately.
pub(crate) async fn is_down(replica: &Replica, server: &Name) -> Result<(), ErrorCode> {
    if *server == replica.me.name {
        return Err(ErrorCode::ServerIsUp);
    }
    let rows = replica.servers();
    let Some(row) = rows.iter().find(|row| row.server.name == *server) else { return Ok(()) };
    match runtime::timeout(CONNECT_TIMEOUT, replica.host.network.connect(&row.server.address)).await {
        Ok(Ok(_)) if row.reachable => Err(ErrorCode::ServerIsUp),
        // No process is listening.
        Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => Ok(()),
        // Inconclusive: the server may be hung, a packet may be lost, or the leader may be out of file descriptors.
        // Fall back to the controller, so that one lost packet cannot get a healthy replica replaced.
        _ => match servers_without(replica, |peer| peer.is_down) {
            Some(up) if up.contains(server) => Err(ErrorCode::ServerIsUp),
            Some(_) => Ok(()),
            None => Err(ErrorCode::NoLeader),
        },
    }
}
