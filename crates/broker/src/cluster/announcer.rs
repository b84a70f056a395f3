//! Announces this server's address when it restarts at a new one.
//!
//! The change goes through the log, but a leader that dials the old address cannot replicate to this server. So the
//! server first probes all peers that it knows, and they tell the leader where to find it.
//!
//! This module also detects a data directory that was cloned or rolled back.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use restante_proto::command::Command;
use restante_proto::peer::{Bootstrap, LeaderRequest};
use restante_proto::{ErrorCode, ServerAddress};
use restante_runtime as runtime;
use restante_runtime::Instant;

use crate::cluster::bootstrap::call_peer;
use crate::cluster::leader::ask_leader;
use crate::registry::SessionRegistry;
use crate::replica::Replica;

const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(1);

/// The quarantine reason for a cloned or rolled-back data directory.
const CLONED_DISK_REASON: &str = "the cluster has seen a later state of this disk: the data directory was rolled back, or another \
     server is running with a copy of it. Quarantine the data and rejoin";

/// The announcer's progress.
pub(crate) struct AddressAnnouncer {
    last_check: Instant,
    /// Whether the address change was logged.
    logged: bool,
    /// The version of the server list last published to clients.
    published_version: u64,
    /// The batch that holds the last address update.
    last_batch: u64,
}

impl AddressAnnouncer {
    /// The first check is delayed by one interval, because a freshly loaded state may be stale.
    pub fn new() -> Self {
        Self { last_check: runtime::now(), logged: false, published_version: 0, last_batch: 0 }
    }

    /// Announces this server's address if the cluster lists another, and publishes changed addresses to clients.
    pub fn tick(&mut self, replica: &Arc<Replica>, registry: &SessionRegistry) {
        let changes = replica.store.state_machine.lock().server_changes();
        let has_no_leader = || registry.lock().unavailable == Some(ErrorCode::NoLeader);
        // Publish immediately: if the other servers move soon after, clients would know no valid address.
        if changes != self.published_version && !has_no_leader() {
            self.published_version = changes;
            publish_server_list(replica, registry);
        }
        if runtime::now().saturating_duration_since(self.last_check) < ANNOUNCE_INTERVAL {
            return;
        }
        self.last_check = runtime::now();
        if is_cloned_disk(replica, registry) {
            // This replica may have forgotten votes, and its batches would be dropped as duplicates, so its clients
            // would hang.
            replica.store.failure.mark_untrusted(CLONED_DISK_REASON);
        }
        let (server, address) = (&replica.me.name, replica.settings.address());
        let address_matches = {
            let state = replica.store.state_machine.lock();
            let own = state.server(server).filter(|listed| listed.replica_id == Some(replica.me.replica_id));
            own.map(|listed| listed.address == address)
        };
        if address_matches == Some(false) && !std::mem::replace(&mut self.logged, true) {
            tracing::info!(%address, "this server's address has changed; announcing it to the cluster");
        }
        if has_no_leader() {
            // The leader may have moved. Its entries still arrive and carry the new address.
            let listed: Vec<_> = replica.servers().into_iter().map(|row| row.server).collect();
            replica.reachability.addresses.set_listed(&listed);
        } else if replica.raft.is_leader()
            && replica.member(replica.me.replica_id).is_some_and(|me| me.address != address)
        {
            // Servers normally learn the leader's new address from the log. Send it directly to those that may not
            // apply entries: a server that is still bootstrapping, or one with a damaged checkpoint.
            let is_damaged = |id| replica.reachability.storage_health(id).is_damaged;
            let mut uninformed = replica.servers();
            uninformed.retain(|row| !row.reachable || row.replica_id.is_some_and(is_damaged));
            runtime::spawn(announce(replica.clone(), uninformed.into_iter().map(|row| row.server).collect()));
        }
        match (address_matches, has_no_leader()) {
            // An initial member may have moved before receiving its first entry, so it is not listed yet.
            (Some(false) | None, true) => drop(runtime::spawn(announce(replica.clone(), other_servers(replica)))),
            (Some(false), false) => {
                let join = Command::Join { server, address, disk: replica.disk.id };
                registry.propose_unless_pending(&mut self.last_batch, &join);
            }
            // A snapshot may have changed the list.
            (Some(true) | None, false) => publish_server_list(replica, registry),
            (Some(true), true) => {}
        }
    }
}

/// Whether the state contains batches from this replica that this process did not send.
fn is_cloned_disk(replica: &Replica, registry: &SessionRegistry) -> bool {
    let state = replica.store.state_machine.lock();
    let registry = registry.lock();
    registry.batcher.foreign_batch_seen || state.is_ahead_of(registry.batcher.origin, registry.batcher.next_sequence())
}

/// Sends a bootstrap probe, which carries this server's address, to each of `others`. The replies are ignored.
async fn announce(replica: Arc<Replica>, others: Vec<ServerAddress>) {
    let probe = Bootstrap::Probe { disk: replica.disk.id, servers: replica.settings.servers() };
    let send = |other: ServerAddress| {
        let (replica, probe) = (&replica, &probe);
        async move { call_peer(&replica.host, &replica.me.name, &other, probe, ANNOUNCE_INTERVAL).await }
    };
    futures::future::join_all(others.into_iter().map(send)).await;
}

/// Records the address in a peer's probe, and passes it on to the leader if the cluster lists another. The peer cannot
/// reach a leader that has moved or joined in its absence.
pub(crate) fn accept_announcement(replica: &Arc<Replica>, server: ServerAddress) {
    replica.reachability.addresses.set_announced(&server);
    let has_moved =
        replica.store.state_machine.lock().server(&server.name).is_some_and(|listed| listed.address != server.address);
    if has_moved {
        let replica = replica.clone();
        // A failure needs no retry, because the peer repeats its probe until it has a leader.
        runtime::spawn(async move { ask_leader(&replica, LeaderRequest::TryAddress { server }).await });
    }
}

/// All other known servers, both configured and listed. The configured ones may all have been replaced.
pub(crate) fn other_servers(replica: &Replica) -> Vec<ServerAddress> {
    let known = replica.servers().into_iter().map(|row| row.server);
    let all: BTreeSet<ServerAddress> = replica.settings.servers().into_iter().chain(known).collect();
    all.into_iter().filter(|other| other.name != replica.me.name).collect()
}

/// Publishes the current server list to clients and to the peer address book.
pub(crate) fn publish_server_list(replica: &Replica, registry: &SessionRegistry) {
    let rows = replica.servers();
    // Omit servers that were added but never started.
    let some_run = rows.iter().any(|row| row.replica_id.is_some());
    let servers = rows.into_iter().filter(|row| row.replica_id.is_some() || !some_run).map(|row| row.server);
    let servers: Vec<_> = servers.collect();
    replica.reachability.addresses.set_listed(&servers);
    registry.set_servers(servers);
}
