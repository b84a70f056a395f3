//! A server that was started again at another address says so: the cluster lists it there from then on, and everybody is told.
//!
//! That goes through the log, and a leader that looks for it at its old address cannot give it any. So it tells those first that its
//! settings name and that it knows; whoever leads looks for it there then.
//!
//! It also notices if there is, or was, another one with its disk.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use super::node::Node;
use super::{bootstrap, status};
use restante_proto::command::Command;
use restante_proto::peer::Bootstrap;
use restante_proto::{Refusal, ServerAddress};
use restante_runtime as runtime;
use restante_runtime::Instant;

/// How often it looks.
const ROUND: Duration = Duration::from_secs(1);

/// Why a disk is set aside that is a copy.
const COPY: &str = "\
the cluster knows of a later life of this disk: its directory was put back as it once was, or another server runs \
with a copy of it. Set the data aside and join anew";

/// What it has done so far.
pub(super) struct Whereabouts {
    looked: Instant,
    /// It was logged that this server has moved.
    logged: bool,
    /// Which list of servers clients were told.
    told: u64,
    /// What it said last of its address.
    said: u64,
}

impl Whereabouts {
    /// Looks after a while: a state that was only just opened may be old.
    pub fn new() -> Self {
        Self { looked: runtime::now(), logged: false, told: 0, said: 0 }
    }

    /// Says where this server is if the cluster has it elsewhere, and tells clients if another one has moved.
    pub fn look(&mut self, node: &Arc<Node>) {
        let changes = node.office.post_office.lock().server_changes();
        let out_of_touch = || node.hub.lock().closed_for == Some(Refusal::NoLeader);
        // Clients are told at once: the next server may move in a moment, and then they know nobody.
        if changes != self.told && !out_of_touch() {
            self.told = changes;
            node.tell_servers();
        }
        if runtime::now().saturating_duration_since(self.looked) < ROUND {
            return;
        }
        self.looked = runtime::now();
        if is_copy(node) {
            // It may have voted in terms that it has forgotten. And what its clients ask for passes for repeats: they
            // would wait for ever.
            node.office.trouble.distrust(COPY);
        }
        let (server, address) = (&node.me.name, node.settings.address());
        let is_there = {
            let office = node.office.post_office.lock();
            let own = office.server(server).filter(|listed| listed.incarnation == Some(node.me.incarnation));
            own.map(|listed| listed.address == address)
        };
        if is_there == Some(false) && !std::mem::replace(&mut self.logged, true) {
            tracing::info!(%address, "this server has another address than before: the others are told");
        }
        if out_of_touch() {
            // The leader may have moved. Its entries say so, and come all the same: this is the way back to it.
            let listed: Vec<_> = status::servers_of(node).into_iter().map(|row| row.server).collect();
            node.reachability.addresses.list(&listed);
        } else if node.raft.is_leader() && node.member(node.me.incarnation).is_some_and(|me| me.address != address) {
            // Who has no cluster yet takes no entries, and looks for everybody where they were at first.
            let missing = status::servers_of(node).into_iter().filter(|row| !row.reachable);
            runtime::spawn(tell_others(node.clone(), missing.map(|row| row.server).collect()));
        }
        match (is_there, out_of_touch()) {
            // A founder may have moved before it was given its first entry, which would say where it is looked for.
            (Some(false) | None, true) => drop(runtime::spawn(tell_others(node.clone(), others(node)))),
            (Some(false), false) => {
                let enroll = Command::Enroll { server, address, disk: node.disk_id };
                node.hub.tell_again(&mut self.said, &enroll);
            }
            // A snapshot may have brought another list.
            (Some(true) | None, false) => node.tell_servers(),
            (Some(true), true) => {}
        }
    }
}

/// Whether the state has batches of this server's disk that this server did not send. By now it may have sent as many
/// itself, so that was noted when they came.
fn is_copy(node: &Node) -> bool {
    let office = node.office.post_office.lock();
    let books = node.hub.lock();
    books.batches.foreign || office.is_ahead_of(books.batches.origin, books.batches.next_sequence())
}

/// Tells others where this server is, as those do that have no cluster yet. It matters only that they hear it.
async fn tell_others(node: Arc<Node>, others: Vec<ServerAddress>) {
    let probe = Bootstrap::Probe { disk: node.disk_id, servers: node.settings.servers() };
    let tell = |other: ServerAddress| {
        let (node, probe) = (&node, &probe);
        async move { bootstrap::ask(&node.host, &node.me.name, &other, probe, ROUND).await }
    };
    futures::future::join_all(others.into_iter().map(tell)).await;
}

/// All others that this server knows of. Those that its settings name may all be gone by now: it is told of one member when it joins.
pub(super) fn others(node: &Node) -> Vec<ServerAddress> {
    let known = status::servers_of(node).into_iter().map(|row| row.server);
    let all: BTreeSet<ServerAddress> = node.settings.servers().into_iter().chain(known).collect();
    all.into_iter().filter(|other| other.name != node.me.name).collect()
}
