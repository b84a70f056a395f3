//! Detects changes to this server and its cluster, and records each once in the event log.

use std::collections::BTreeMap;

use restante_proto::client::ServerInfo;
use restante_proto::cluster::Severity::{Critical, Info, Warning};
use restante_proto::{ErrorCode, FeatureLevel, Name, ReplicaId};
use restante_runtime as runtime;
use restante_runtime::Instant;

use crate::metrics::event_log::elapsed_since;
use crate::monitoring::health::why_not_serving;
use crate::raft::Departure;
use crate::registry::SessionRegistry;
use crate::replica::Replica;

/// The server list is costlier to compute, so it is compared only once per this many ticks.
const SERVER_CHECK_TICKS: u32 = 10;

/// The state seen at the previous tick.
#[derive(Debug, Default)]
pub(crate) struct EventRecorder {
    ticks: u32,
    leadership: Leadership,
    service: Service,
    full_since: Option<Instant>,
    members: Members,
    peers: Peers,
}

impl EventRecorder {
    /// Records everything that changed since the previous tick.
    pub fn tick(&mut self, replica: &Replica, registry: &SessionRegistry) {
        let unavailable = registry.lock().unavailable.clone();
        let leader = self.leadership.check(replica);
        self.check_disk(replica);
        let is_due = self.ticks.is_multiple_of(SERVER_CHECK_TICKS);
        self.members.check(replica, is_due);
        // A lost quorum should precede the loss of service that it causes.
        if is_due || self.service.unavailable.as_ref() != Some(&unavailable) {
            self.peers.check(replica, leader);
        }
        self.service.check(replica, unavailable);
        self.ticks = self.ticks.wrapping_add(1);
    }

    fn check_disk(&mut self, replica: &Replica) {
        let name = &replica.me.name;
        match (self.full_since, replica.is_disk_full()) {
            (None, true) => {
                self.full_since = Some(runtime::now());
                let message = format!(
                    "the disk of {name} became full: sends are rejected until {} has more free space",
                    replica.disk.files.describe()
                );
                replica.record(Critical, "disk_full", name, message);
            }
            (Some(since), false) => {
                self.full_since = None;
                let message = format!("the disk of {name} had free space again after {}", elapsed_since(since));
                replica.record(Info, "disk_recovered", name, message);
            }
            _ => {}
        }
    }
}

/// Reports elections and their causes.
#[derive(Debug, Default)]
struct Leadership {
    /// The last leader that this server has been or heard from, and its term.
    last: Option<(ReplicaId, u64)>,
    leads: bool,
}

impl Leadership {
    /// Returns the leader, if it is this server or one that this server hears and trusts.
    fn check(&mut self, replica: &Replica) -> Option<ReplicaId> {
        let (watch, me) = (replica.leader(), replica.me.replica_id);
        let (term, evidence) = (watch.term(), replica.leader_contact.evidence(watch.term()));
        // After a restart Raft still names the leader of the stored vote, which may be long gone.
        let leader = watch.current().filter(|leader| *leader == me || evidence.heard_at.is_some());
        if let Some((_, led_in)) = self.last
            && std::mem::replace(&mut self.leads, false)
            && (leader, term) != (Some(me), led_in)
            && replica.leader_contact.departure(led_in).is_none()
        {
            let name = &replica.me.name;
            let message = format!("{name} lost the leadership of term {led_in}: another server started term {term}");
            replica.record(Warning, "leadership_lost", name, message);
        }
        let leader = leader?;
        self.leads = leader == me;
        if self.last != Some((leader, term))
            && let Some(member) = replica.member(leader)
        {
            let previous = self.last.replace((leader, term));
            report_leader(replica, &member.name, term, previous);
        }
        if leader != me
            && let Some(at) = evidence.heard_at
        {
            replica.reachability.record_heard(leader, at);
        }
        (leader == me || evidence.suspicion.is_none()).then_some(leader)
    }
}

fn report_leader(replica: &Replica, name: &Name, term: u64, previous: Option<(ReplicaId, u64)>) {
    let has_won = *name == replica.me.name;
    let cause = match previous {
        // The election may be days old.
        None if !has_won => return tracing::info!("{name} is the leader in term {term}"),
        None => Some("there was no leader when it started".to_owned()),
        Some((id, led_in)) => replica.leader_contact.departure(led_in).map(|departure| {
            let old = replica.member(id).map(|member| member.name);
            let is_back = old.as_ref() == Some(name);
            let old = old.map_or_else(String::new, |old| format!(", {old},"));
            match departure {
                Departure::Transferred => format!("the previous leader{old} handed over"),
                Departure::Suspected(suspicion) if is_back => {
                    format!("it came back after it {} in term {led_in}", suspicion.in_past_tense())
                }
                Departure::Suspected(suspicion) => format!("the previous leader{old} {}", suspicion.in_past_tense()),
            }
        }),
    };
    replica.metrics.elections.inc();
    if has_won {
        replica.metrics.elections_won.inc();
    }
    let cause = cause.map_or_else(String::new, |cause| format!(": {cause}"));
    replica.record(Info, "leader_elected", name, format!("{name} was elected leader in term {term}{cause}"));
}

/// Reports when this server starts and stops serving clients.
#[derive(Debug, Default)]
struct Service {
    unavailable: Option<Option<ErrorCode>>,
    /// When it stopped serving, unless it serves or never has.
    stopped_at: Option<Instant>,
}

impl Service {
    fn check(&mut self, replica: &Replica, unavailable: Option<ErrorCode>) {
        let before = self.unavailable.replace(unavailable.clone());
        if before.as_ref() == Some(&unavailable) {
            return;
        }
        let name = &replica.me.name;
        let Some(reason) = unavailable else {
            let message = match self.stopped_at.take() {
                Some(since) => format!("{name} resumed serving clients after {}", elapsed_since(since)),
                None => format!("{name} began serving clients"),
            };
            return replica.record(Info, "serving", name, message);
        };
        let is_routine = reason == ErrorCode::Drained && replica.store.damage().is_none();
        let what = match (&reason, before) {
            (ErrorCode::Stopping, _) => return,
            (_, Some(None)) => {
                self.stopped_at = Some(runtime::now());
                "stopped serving clients"
            }
            (ErrorCode::Drained, _) => "found the leader, but stayed out of service",
            // Every server starts without a leader, and one that serves no clients loses none.
            _ => return,
        };
        let message = format!("{name} {what}: {}", why_not_serving(replica, &reason));
        replica.record(if is_routine { Info } else { Warning }, "not_serving", name, message);
    }
}

/// Reports changes to the membership and the feature level.
#[derive(Debug, Default)]
struct Members {
    /// The version of the server list that was last compared.
    version: u64,
    seen: Option<(BTreeMap<Name, ServerInfo>, FeatureLevel)>,
}

impl Members {
    fn check(&mut self, replica: &Replica, is_due: bool) {
        // What a server applies while it catches up after its start is history.
        if !replica.leader_contact.has_caught_up() {
            return;
        }
        let (version, level) = {
            let state = replica.store.state_machine.lock();
            (state.server_changes(), state.feature_level())
        };
        if std::mem::replace(&mut self.version, version) == version && !is_due && self.seen.is_some() {
            return;
        }
        let now: BTreeMap<_, _> = replica.servers().into_iter().map(|row| (row.server.name.clone(), row)).collect();
        if let Some((before, old_level)) = &self.seen {
            for (name, row) in &now {
                for (code, what) in changes(before.get(name), row) {
                    replica.record(Info, code, name, format!("{name} {what}"));
                }
            }
            for name in before.keys().filter(|name| !now.contains_key(*name)) {
                replica.record(Info, "server_removed", name, format!("{name} was removed from the cluster"));
            }
            if level != *old_level {
                let message = format!(
                    "the feature level rose from {old_level} to {level}: versions that lack it can no longer run in \
                     this cluster"
                );
                replica.metrics.events.record(Info, "feature_level_raised", None, message);
            }
        }
        self.seen = Some((now, level));
    }
}

/// The code and description of each difference between two rows of one server.
fn changes(was: Option<&ServerInfo>, is: &ServerInfo) -> Vec<(&'static str, String)> {
    let mut changes = Vec::new();
    if was.is_none() {
        changes.push(("server_added", format!("was added to the cluster at {}", is.server.address)));
    }
    let (replica_id, voter, drained) = was.map_or((None, false, false), |was| (was.replica_id, was.voter, was.drained));
    if let Some(id) = is.replica_id.filter(|id| Some(*id) > replica_id) {
        let how = if replica_id.is_some() { "rejoined with an empty disk" } else { "joined" };
        changes.push(("server_joined", format!("{how} as replica {id}")));
    }
    if is.voter && (!voter || is.replica_id != replica_id) {
        changes.push(("server_promoted", "caught up and became a voter".to_owned()));
    }
    match (drained, is.drained) {
        (false, true) => changes.push(("server_drained", "was drained".to_owned())),
        (true, false) => changes.push(("server_undrained", "was undrained".to_owned())),
        _ => {}
    }
    if was.is_some_and(|was| was.server.address != is.server.address) {
        changes.push(("server_moved", format!("moved to {}", is.server.address)));
    }
    changes
}

/// Reports servers that become unreachable or return, and the loss of the quorum. Only a leader and a server that
/// campaigns contact all others, so only they can tell.
#[derive(Debug, Default)]
struct Peers {
    started_at: Option<Instant>,
    /// Since when this server has been contacting all others.
    watching_since: Option<Instant>,
    /// The unreachable servers, each with the start of its outage and whether this server witnessed that.
    down: BTreeMap<Name, (Instant, bool)>,
    quorum_lost_at: Option<Instant>,
}

impl Peers {
    /// `leader` is the result of [`Leadership::check`].
    fn check(&mut self, replica: &Replica, leader: Option<ReplicaId>) {
        let (now, timeout) = (runtime::now(), replica.settings.contact_timeout());
        let is_starting = now < *self.started_at.get_or_insert(now) + timeout;
        let follows = leader.is_some_and(|id| id != replica.me.replica_id);
        if follows && self.down.is_empty() && self.quorum_lost_at.is_none() {
            self.watching_since = None;
            return;
        }
        let rows = replica.servers();
        self.report_returns(replica, &rows);
        if follows || (leader.is_none() && (replica.disk.stalled() || !replica.has_vote())) {
            // This server would not learn of their return. The leader reports it.
            self.down.clear();
            self.watching_since = None;
        } else {
            // A drained server campaigns only after one timeout.
            let wait_limit = if leader.is_some() { timeout } else { timeout * 2 };
            let has_waited = now > *self.watching_since.get_or_insert(now) + wait_limit;
            for row in rows.iter().filter(|row| !row.reachable) {
                let Some(id) = row.replica_id else { continue };
                let last = replica.reachability.last_heard(id);
                // A server that installs a snapshot sends only keepalives.
                let is_silent = last.is_none_or(|at| !replica.is_recent(at));
                let refuses = row.problem.is_some() && replica.reachability.refuses(id);
                // Servers that start together are not ready at the same moment.
                let is_down = (refuses && (last.is_some() || !is_starting)) || (has_waited && is_silent);
                if is_down && !self.down.contains_key(&row.server.name) {
                    let since = last.filter(|at| now <= *at + wait_limit * 2);
                    self.down.insert(row.server.name.clone(), (since.unwrap_or(now), since.is_some()));
                    report_outage(replica, row);
                }
            }
        }
        self.check_quorum(replica, &rows, follows);
    }

    fn report_returns(&mut self, replica: &Replica, rows: &[ServerInfo]) {
        self.down.retain(|name, (since, is_exact)| {
            let Some(row) = rows.iter().find(|row| row.server.name == *name) else { return false };
            if row.reachable {
                let at_least = if *is_exact { "" } else { "at least " };
                let message =
                    format!("{name} became reachable again: it was away for {at_least}{}", elapsed_since(*since));
                replica.record(Info, "server_reachable", name, message);
            }
            !row.reachable
        });
    }

    fn check_quorum(&mut self, replica: &Replica, rows: &[ServerInfo], follows: bool) {
        let voters = || rows.iter().filter(|row| row.voter);
        let (name, all) = (&replica.me.name, voters().count());
        let missing: Vec<&str> = voters()
            .map(|row| &row.server.name)
            .filter(|name| self.down.contains_key(*name))
            .map(Name::as_str)
            .collect();
        match self.quorum_lost_at {
            None if !missing.is_empty() && all - missing.len() <= all / 2 => {
                self.quorum_lost_at = Some(runtime::now());
                let message = format!(
                    "{name} lost the quorum: it needs {} of {all} voters, and could not reach {}",
                    all / 2 + 1,
                    missing.join(", ")
                );
                replica.record(Critical, "quorum_lost", name, message);
            }
            Some(since) if follows || voters().filter(|row| row.reachable).count() > all / 2 => {
                self.quorum_lost_at = None;
                let message = format!("{name} regained the quorum after {}", elapsed_since(since));
                replica.record(Info, "quorum_regained", name, message);
            }
            _ => {}
        }
    }
}

fn report_outage(replica: &Replica, row: &ServerInfo) {
    let (name, reason) = (&row.server.name, row.problem.as_deref().unwrap_or("it stopped responding"));
    // Stopping a drained server is routine.
    let (severity, note) = if row.drained { (Info, " while drained") } else { (Warning, "") };
    replica.record(severity, "server_unreachable", name, format!("{name} became unreachable{note}: {reason}"));
}
