//! Detects changes to this server and its cluster and records them in the event log.

use std::collections::BTreeMap;

use openraft_rt::watch::WatchReceiver as _;
use restante_proto::client::ServerInfo;
use restante_proto::{ErrorCode, Name, ReplicaId};
use restante_runtime as runtime;

use crate::registry::SessionRegistry;
use crate::replica::Replica;

/// The server list is costlier to compute, so it is compared only once per this many ticks.
const SERVER_CHECK_TICKS: u32 = 25;

/// The state seen at the previous tick.
#[derive(Debug, Default)]
pub(crate) struct EventRecorder {
    ticks: u32,
    started: bool,
    last_leader: Option<(ReplicaId, u64)>,
    leaderless: bool,
    unavailable: Option<Option<ErrorCode>>,
    stalled: bool,
    full: bool,
    damaged: bool,
    servers: Option<BTreeMap<Name, ServerState>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct ServerState {
    replica_id: Option<ReplicaId>,
    voter: bool,
    drained: bool,
    /// Known only on the leader.
    reachable: Option<bool>,
}

impl EventRecorder {
    /// Records everything that changed since the previous tick.
    pub fn tick(&mut self, replica: &Replica, registry: &SessionRegistry) {
        let record =
            |kind, serious, text: String| replica.metrics.events.record(runtime::unix_millis(), kind, serious, text);
        if !self.started {
            self.started = true;
            let directory = replica.disk.files.describe();
            record("start", false, format!("{} started with replica id {}", replica.me.name, replica.me.replica_id));
            if replica.disk.has_quarantine {
                record("damage", true, format!("damaged data was quarantined in {directory}/quarantine"));
            }
        }
        self.check_leader(replica, &record);
        self.check_service(replica, registry, &record);
        self.check_disk(replica, &record);
        if self.ticks.is_multiple_of(SERVER_CHECK_TICKS) {
            self.check_servers(replica, &record);
        }
        self.ticks = self.ticks.wrapping_add(1);
    }

    fn check_leader(&mut self, replica: &Replica, record: &impl Fn(&'static str, bool, String)) {
        let (leader, term) = {
            let metrics = replica.raft.metrics();
            let metrics = metrics.borrow_watched();
            (metrics.current_leader, metrics.current_term)
        };
        match leader {
            Some(leader) if self.last_leader != Some((leader, term)) => {
                let name = replica.member(leader).map_or_else(|| format!("replica {leader}"), |m| m.name.to_string());
                replica.metrics.elections.inc();
                if leader == replica.me.replica_id {
                    replica.metrics.elections_won.inc();
                }
                self.last_leader = Some((leader, term));
                record("election", false, format!("{name} is the leader in term {term}"));
            }
            Some(_) => {}
            None if !self.leaderless && self.last_leader.is_some() => {
                record("election", true, format!("no leader since term {term}; election in progress"));
            }
            None => {}
        }
        self.leaderless = leader.is_none();
    }

    fn check_service(
        &mut self,
        replica: &Replica,
        registry: &SessionRegistry,
        record: &impl Fn(&'static str, bool, String),
    ) {
        let unavailable = registry.lock().unavailable.clone();
        if self.unavailable.as_ref() == Some(&unavailable) {
            return;
        }
        let name = &replica.me.name;
        match &unavailable {
            None => record("service", false, format!("{name} is serving clients")),
            // Every server starts in this state.
            Some(ErrorCode::NoLeader) if self.unavailable.is_none() => {}
            Some(ErrorCode::NoLeader) => {
                record("service", true, format!("{name} lost contact with the leader; redirecting its clients"));
            }
            Some(ErrorCode::Drained) => record("service", false, format!("{name} is drained; redirecting its clients")),
            Some(reason) => record("service", false, format!("{name} is not serving clients: {reason}")),
        }
        self.unavailable = Some(unavailable);
    }

    fn check_disk(&mut self, replica: &Replica, record: &impl Fn(&'static str, bool, String)) {
        let name = &replica.me.name;
        let changed = |before: &mut bool, now: bool| std::mem::replace(before, now) != now;
        let stalled = replica.disk.stalled();
        if changed(&mut self.stalled, stalled) {
            let what =
                if stalled { "is stalled; the server has stopped leading and serving" } else { "is responding again" };
            record("disk", stalled, format!("the disk of {name} {what}"));
        }
        let full = replica.wal.disk_full();
        if changed(&mut self.full, full) {
            let what = if full { "is full; sends are rejected" } else { "has free space again" };
            record("disk", full, format!("the disk of {name} {what}"));
        }
        let damage = replica.disk.damage();
        if changed(&mut self.damaged, damage.is_some())
            && let Some(reason) = damage
        {
            record("damage", true, format!("the disk of {name} is damaged: {reason}"));
        }
    }

    fn check_servers(&mut self, replica: &Replica, record: &impl Fn(&'static str, bool, String)) {
        let leads = replica.raft.is_leader();
        let seen = |row: &ServerInfo| ServerState {
            replica_id: row.replica_id,
            voter: row.voter,
            drained: row.drained,
            reachable: leads.then_some(row.reachable),
        };
        let now: BTreeMap<Name, ServerState> =
            replica.servers().iter().map(|row| (row.server.name.clone(), seen(row))).collect();
        let Some(before) = self.servers.replace(now.clone()) else { return };
        for (name, is) in &now {
            let Some(was) = before.get(name) else {
                record("servers", false, format!("{name} was added to the cluster"));
                continue;
            };
            if was.replica_id != is.replica_id && is.replica_id.is_some() {
                let with = if was.replica_id.is_some() { "with a new disk" } else { "for the first time" };
                record("servers", false, format!("{name} joined {with}"));
            }
            if !was.voter && is.voter {
                record("servers", false, format!("{name} caught up and is now a voter"));
            }
            if was.drained != is.drained {
                let what = if is.drained { "was drained" } else { "is no longer drained" };
                record("servers", false, format!("{name} {what}"));
            }
            match (was.reachable, is.reachable) {
                (Some(true), Some(false)) => record("servers", true, format!("{name} is unreachable")),
                (Some(false), Some(true)) => record("servers", false, format!("{name} is reachable again")),
                _ => {}
            }
        }
        for name in before.keys().filter(|name| !now.contains_key(*name)) {
            record("servers", false, format!("{name} was removed from the cluster"));
        }
    }
}
