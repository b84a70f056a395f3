//! Clients whose home server is down have another home, without being asked: the leader looks about once a second.
//!
//! A home is down when the leader, who hears from every server many times a second, has not done so for [`DOWN`], or
//! when it belongs to the cluster no more; one that is drained is left as well. What it proposes moves the clients in turn
//! to the servers that serve, counts only for a while, and may be repeated: another leader that comes in between finds who
//! is left and goes on.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use openraft_rt::watch::WatchReceiver as _;

use super::node::Node;
use super::status;
use restante_proto::command::Command;
use restante_proto::{Name, Refusal, Time};
use restante_runtime as runtime;
use restante_runtime::Instant;

/// A server that was not heard of for so long is down; at least four times the longest election timeout.
const DOWN: Duration = Duration::from_secs(1);
/// How often the leader looks.
const ROUND: Duration = Duration::from_millis(200);
/// For how long what it proposes counts, in milliseconds of the cluster's time.
const COUNTS_MS: u64 = 2000;
/// How long it may take to connect to a server that is asked about.
const CONNECT: Duration = Duration::from_millis(500);

/// Looks for ever.
pub(super) async fn move_clients(node: Arc<Node>) {
    let mut told: BTreeSet<Name> = BTreeSet::new();
    // What was proposed last for each home.
    let mut proposed: BTreeMap<Name, u64> = BTreeMap::new();
    loop {
        runtime::sleep(ROUND).await;
        let Some(up) = servers_up(&node) else { continue };
        let (homes, serving) = {
            let office = node.office.post_office.lock();
            let homes: Vec<Name> = office.homes().cloned().collect();
            let serving: BTreeSet<Name> = up.iter().filter(|name| !office.is_drained(name)).cloned().collect();
            // Whoever registers may name any home, so that there may be very many. What is neither a server nor
            // anybody's home any more is forgotten.
            let is_home = |name: &Name| homes.binary_search(name).is_ok();
            told.retain(|name| !up.contains(name) && (is_home(name) || office.server(name).is_some()));
            proposed.retain(|name, _| is_home(name));
            (homes, serving)
        };
        // Drained servers serve while nobody else can.
        let serving = if serving.is_empty() { &up } else { &serving };
        for home in homes.iter().filter(|home| !serving.contains(*home)) {
            if up.contains(home) {
                runtime::probe("clients moved away from a home that is drained");
                tracing::info!(%home, "clients' home is drained: they are at home elsewhere from now on");
            } else {
                if told.insert(home.clone()) {
                    let text = format!("{home} is down: its clients have other homes from now on");
                    node.metrics.chronicle.note(runtime::unix_millis(), "clients", true, text);
                    tracing::info!(%home, "clients' home is down: they are at home elsewhere from now on");
                }
                runtime::probe("clients moved away from a home that is down");
            }
            let to = serving.iter().map(Name::as_str).collect();
            let until = Time(node.clock.now().0 + COUNTS_MS);
            let last = proposed.entry(home.clone()).or_default();
            node.hub.tell_again(last, &Command::MoveClients { from: home, to, until });
        }
    }
}

/// The servers that are up, as the leader knows. `None` if this is none, or has not been one for long enough to tell, or
/// would not be one any more if it heard of the others.
fn servers_up(node: &Node) -> Option<BTreeSet<Name>> {
    let patience = DOWN.max(node.settings.patience());
    let led_since = (*node.led_since.lock())?;
    if runtime::now().saturating_duration_since(led_since) <= patience {
        return None;
    }
    let recent = |at: Instant| runtime::now().saturating_duration_since(at) <= patience;
    let metrics = node.raft.metrics();
    let metrics = metrics.borrow_watched();
    let membership = metrics.membership_config.membership();
    let is_up = |id| id == node.me.incarnation || node.reachability.of(id).0.is_some_and(recent);
    let voters: Vec<_> = membership.voter_ids().collect();
    if voters.iter().filter(|id| is_up(**id)).count() <= voters.len() / 2 {
        return None;
    }
    Some(membership.nodes().filter(|(id, _)| is_up(**id)).map(|(_, member)| member.name.clone()).collect())
}

/// Whether a server is down: an answer of the leader's. Other than by itself, the leader tries whether it can connect: who
/// asks has a reason to, and a process that is gone is found out at once.
pub(super) async fn is_down(node: &Node, server: &Name) -> Result<(), Refusal> {
    if *server == node.me.name {
        return Err(Refusal::ServerIsUp);
    }
    let rows = status::servers_of(node);
    let Some(row) = rows.iter().find(|row| row.server.name == *server) else { return Ok(()) };
    match runtime::timeout(CONNECT, node.host.network.connect(&row.server.address)).await {
        Ok(Ok(_)) if row.reachable => Err(Refusal::ServerIsUp),
        // Nobody listens there.
        Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => Ok(()),
        // It may hang. Or a single packet was lost, which takes longer than this: by that alone a disk would lose its
        // place to another one. Or it is the leader that cannot connect to anybody, such as for want of descriptors. A
        // new one cannot tell yet.
        _ => match servers_up(node) {
            Some(up) if up.contains(server) => Err(Refusal::ServerIsUp),
            Some(_) => Ok(()),
            None => Err(Refusal::NoLeader),
        },
    }
}
