//! Keeps this server's address and zone in the replicated server list up to date, and publishes that list to clients.
//!
//! This module also detects a data directory that was cloned or rolled back.

use std::sync::Arc;
use std::time::Duration;

use restante_proto::request::command::Command;
use restante_proto::wire::peer::Bootstrap;
use restante_proto::{ErrorCode, ServerAddress};
use restante_runtime as runtime;
use restante_runtime::Instant;

use crate::cluster::bootstrap::call_peer;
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
    /// The batch that holds the last update of the address, the zone or the key.
    last_batch: u64,
    /// Whether this process has declared a key that it has not seen in the state yet.
    is_declaring_key: bool,
}

impl AddressAnnouncer {
    /// The state on disk may be stale, so the first check waits for one interval, unless this server's address has changed.
    pub fn new() -> Self {
        Self { last_check: runtime::now(), logged: false, published_version: 0, last_batch: 0, is_declaring_key: false }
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
        let server = &replica.me.name;
        let address = replica.settings.address();
        let zone = replica.settings.zone.as_deref();
        let (address_matches, zone_matches) = {
            let state = replica.store.state_machine.lock();
            let own = state.server(server).filter(|listed| listed.replica_id == Some(replica.me.replica_id));
            own.map(|listed| (listed.address == address, listed.zone.as_deref() == zone)).unzip()
        };
        // Commit a new address at once. Until then, peers have it only in memory, and lose it if they restart.
        let is_urgent = address_matches == Some(false) && self.last_batch == 0 && !has_no_leader();
        if !is_urgent && runtime::now().saturating_duration_since(self.last_check) < ANNOUNCE_INTERVAL {
            return;
        }
        self.last_check = runtime::now();
        if is_cloned_disk(replica, registry) {
            // This replica may have forgotten votes, and its batches would be dropped as duplicates, so its clients
            // would hang.
            replica.store.failure.mark_untrusted(CLONED_DISK_REASON);
        }
        if address_matches == Some(false) && !std::mem::replace(&mut self.logged, true) {
            tracing::info!(%address, "this server's address has changed; announcing it to the cluster");
        }
        runtime::spawn(announce(replica.clone()));
        if has_no_leader() {
            return;
        }
        if address_matches == Some(false) {
            let join = Command::Join { server, address, disk: replica.disk.id };
            registry.propose_unless_pending(&mut self.last_batch, &join);
        } else if zone_matches == Some(false) {
            registry.propose_unless_pending(&mut self.last_batch, &Command::DeclareZone { zone });
        } else if let Some(declaration) = undeclared_key(replica).filter(|_| address_matches.is_some()) {
            registry.propose_unless_pending(&mut self.last_batch, &declaration);
            self.is_declaring_key = true;
        } else {
            if std::mem::take(&mut self.is_declaring_key) {
                tracing::info!("the cluster has recorded the key of this server's certificate");
            }
            // A snapshot may have changed the list.
            publish_server_list(replica, registry);
        }
    }
}

/// The command that declares the key of this server's certificate for peers, if the cluster lacks it and can store it.
fn undeclared_key(replica: &Replica) -> Option<Command<'static>> {
    let key = replica.settings.peer_tls()?.peer_key()?;
    let is_declared = replica.store.state_machine.lock().server_key(&replica.me.name) == Some(key);
    Some(Command::DeclareKey(key)).filter(|it| !is_declared && replica.check_feature_level(it.feature_level()).is_ok())
}

/// Whether the state contains batches from this replica that this process did not send.
fn is_cloned_disk(replica: &Replica, registry: &SessionRegistry) -> bool {
    let state = replica.store.state_machine.lock();
    let registry = registry.lock();
    registry.batcher.foreign_batch_seen || state.is_ahead_of(registry.batcher.origin, registry.batcher.next_sequence())
}

/// Sends a bootstrap probe, which carries this server's address, to each server that answers no status. Such a server
/// may have an empty disk, and know only an earlier address of this one.
async fn announce(replica: Arc<Replica>) {
    let others = replica.servers().into_iter().filter(|row| !row.reachable && row.server.name != replica.me.name);
    let probe = Bootstrap::Probe {
        disk: replica.disk.id,
        servers: replica.settings.servers(),
        is_secured: replica.settings.auth.is_some(),
    };
    let send = |other: ServerAddress| {
        let replica = &replica;
        let probe = &probe;
        async move { call_peer(&replica.host, &replica.me.name, &other, probe, ANNOUNCE_INTERVAL).await }
    };
    futures::future::join_all(others.flat_map(|row| replica.addresses.candidates_of(&row.server)).map(send)).await;
}

/// Publishes the current server list to clients and to the peer address book.
pub(crate) fn publish_server_list(replica: &Replica, registry: &SessionRegistry) {
    let rows = replica.servers();
    // Omit servers that were added but never started.
    let some_run = rows.iter().any(|row| row.replica_id.is_some());
    let servers = rows.into_iter().filter(|row| row.replica_id.is_some() || !some_run).map(|row| row.server);
    let servers: Vec<_> = servers.collect();
    servers.iter().for_each(|server| replica.addresses.set_listed(server));
    registry.set_servers(servers);
}
