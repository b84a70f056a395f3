//! Merges the reports of the servers into one view of the cluster. Pure: the caller gathers the reports.

mod shared;
#[cfg(test)]
mod tests;
mod verdict;

use std::collections::BTreeMap;

use restante_proto::monitoring::cluster::{
    ClusterEvent, ClusterView, Health, Report, ServerDetails, ServerState, ServerView,
};
use restante_proto::wire::client::{ServerInfo, Status};
use restante_proto::{Name, Timestamp};

pub(crate) use self::shared::SharedSurveys;
pub(crate) use self::verdict::{add_problems, add_tenant_problems, name_worst_warning};

/// The maximum number of events in a report and in a view.
pub(crate) const EVENTS_MAX: usize = 100;
/// Equal statements of different servers within this time describe the same event.
const SAME_EVENT_WINDOW_MS: u64 = 10_000;

/// The answers of a cluster's servers, from which [`Survey::assemble`] makes a [`ClusterView`].
#[derive(Debug, Clone)]
pub struct Survey {
    /// The report of the server that asked the others.
    pub own: Report,
    /// The reports of the other servers that answered.
    pub others: Vec<Report>,
    /// Why the asking server could not reach each of the rest.
    pub failures: BTreeMap<Name, String>,
    /// When the survey ended.
    pub now: Timestamp,
}

impl Survey {
    /// Merges the answers and judges the cluster's health.
    pub fn assemble(&self) -> ClusterView {
        let newest = self.newest();
        let servers: Vec<ServerView> = self.members().iter().map(|row| self.server(row)).collect();
        let voters = newest.status.servers.iter().filter(|row| row.voter).count() as u64;
        let voters_reachable =
            servers.iter().filter(|server| server.voter && server.state.is_reachable()).count() as u64;
        // Servers name their leader for a few seconds after it has died or lost its quorum.
        let is_running = |name: &Name| servers.iter().any(|server| server.name == *name && server.state.is_reachable());
        let leader = self.statuses().filter(|status| status.term == newest.status.term).find_map(|s| s.leader.clone());
        let mut view = ClusterView {
            health: Health::Healthy,
            headline: String::new(),
            problems: Vec::new(),
            answered_by: self.own.status.server.clone(),
            cluster: newest.status.cluster,
            leader: leader.filter(|name| is_running(name) && voters_reachable > voters / 2),
            term: newest.status.term,
            feature_level: self.statuses().filter_map(|status| status.feature_level).max(),
            voters,
            voters_reachable,
            max_voters: newest.status.max_voters,
            clients: newest.status.clients,
            backlog: newest.status.backlog,
            totals: newest.totals,
            inbox_quota: newest.status.inbox_quota,
            object_store: newest.object_store.clone(),
            servers,
            events: merge_events(self.reports().flat_map(|report| &report.events)),
        };
        verdict::judge(self, &mut view);
        view
    }

    /// The servers that the most current report lists.
    pub(crate) fn listed(&self) -> &[ServerInfo] {
        &self.newest().status.servers
    }

    fn reports(&self) -> impl DoubleEndedIterator<Item = &Report> {
        std::iter::once(&self.own).chain(&self.others)
    }

    fn statuses(&self) -> impl Iterator<Item = &Status> {
        self.reports().map(|report| &report.status)
    }

    fn report_of(&self, name: &Name) -> Option<&Report> {
        self.reports().find(|report| report.status.server == *name)
    }

    /// The report with the most current state: that of the leader of the highest term, if it has answered. Among equals,
    /// the asking server's own.
    fn newest(&self) -> &Report {
        let currency = |Report { status, .. }: &&Report| {
            (status.cluster.is_some(), status.term, status.role == "leader", status.applied_index)
        };
        self.reports().rev().max_by_key(currency).unwrap_or(&self.own)
    }

    /// The listed servers, and the asking server if it is not among them.
    fn members(&self) -> Vec<ServerInfo> {
        let mut rows = self.listed().to_vec();
        let own = &self.own.status;
        if row_of(&rows, &own.server).is_none() {
            rows.extend(row_of(&own.servers, &own.server).map(|row| ServerInfo { voter: false, ..row.clone() }));
            rows.sort_by(|one, other| one.server.cmp(&other.server));
        }
        rows
    }

    /// A server that is in contact with `name`.
    fn witness(&self, name: &Name) -> Option<&Name> {
        let is_witness = |status: &&Status| row_of(&status.servers, name).is_some_and(|row| row.reachable);
        self.statuses().find(is_witness).map(|status| &status.server)
    }

    fn server(&self, row: &ServerInfo) -> ServerView {
        let name = &row.server.name;
        let report = self.report_of(name);
        let state = match report {
            Some(report) => report.state,
            None if self.witness(name).is_some() => ServerState::Up,
            None if row.replica_id.is_none() => ServerState::NotStarted,
            None => ServerState::Unreachable,
        };
        // The list may still describe the server's previous disk.
        let replica_id = report.map_or(row.replica_id, |report| report.status.replica_id);
        let is_same_replica = replica_id == row.replica_id;
        let newest = &self.newest().status;
        let own_lag = report.filter(|_| replica_id.is_some() && newest.leader.is_some());
        let own_lag = own_lag.map(|report| newest.committed_index.saturating_sub(report.status.applied_index));
        let records = || self.reports().flat_map(|report| &report.peers).filter(|record| record.name == *name);
        let silent_ms = records().filter_map(|record| record.silent_ms).min().filter(|_| !state.is_reachable());
        let declared = self.newest().peers.iter().find(|record| record.name == *name).and_then(|r| r.declared_level);
        ServerView {
            name: name.clone(),
            address: row.server.address.clone(),
            state,
            replica_id,
            voter: row.voter && is_same_replica,
            zone: row.zone.clone(),
            drained: row.drained,
            impairments: report.and_then(|it| row_of(&it.status.servers, name)).unwrap_or(row).impairments.clone(),
            lag: row.lag.filter(|_| is_same_replica && row.reachable).or(own_lag),
            clock_skew_ms: row.clock_skew_ms,
            last_seen: silent_ms.map(|silent_ms| Timestamp(self.now.0.saturating_sub(silent_ms))),
            supported_feature_level: report.map(|report| report.status.supported_feature_level).or(declared),
            details: report.map(details),
        }
    }
}

fn row_of<'a>(rows: &'a [ServerInfo], name: &Name) -> Option<&'a ServerInfo> {
    rows.iter().find(|row| row.server.name == *name)
}

/// The part of a problem's or event's message before its details.
fn statement(message: &str) -> &str {
    message.split_once(": ").map_or(message, |(statement, _)| statement)
}

fn details(Report { status, version, uptime_ms, verified_index, .. }: &Report) -> ServerDetails {
    ServerDetails {
        version: version.clone(),
        uptime_ms: *uptime_ms,
        role: status.role.clone(),
        leader: status.leader.clone(),
        term: status.term,
        last_index: status.last_index,
        committed_index: status.committed_index,
        applied_index: status.applied_index,
        checkpoint_index: status.checkpoint_index,
        log_bytes: status.log_bytes,
        digest: status.digest,
        ready: status.ready,
        sessions: status.sessions,
        memory: status.memory,
        disk: status.disk.clone(),
        verified_index: *verified_index,
    }
}

/// Orders the events of all servers newest first, and keeps one of each that several have noticed.
fn merge_events<'a>(events: impl Iterator<Item = &'a ClusterEvent>) -> Vec<ClusterEvent> {
    let mut events: Vec<&ClusterEvent> = events.collect();
    events.sort_by_key(|event| event.time);
    // Each event with the servers that have noticed it. If one notices the same again, it has happened again.
    let mut merged: Vec<(ClusterEvent, Vec<&Name>)> = Vec::new();
    for event in events {
        let is_same = |(known, reporters): &&mut (ClusterEvent, Vec<&Name>)| {
            // A term has one election, however late a server learns of it.
            (event.code == "leader_elected" || event.time.0 - known.time.0 <= SAME_EVENT_WINDOW_MS)
                && statement(&known.message) == statement(&event.message)
                && !reporters.contains(&&event.reported_by)
        };
        match merged.iter_mut().rev().find(is_same) {
            Some((known, reporters)) => {
                reporters.push(&event.reported_by);
                // The server concerned knows the cause best.
                if event.server.as_ref() == Some(&event.reported_by) {
                    *known = ClusterEvent { time: known.time, ..event.clone() };
                }
            }
            None => merged.push((event.clone(), vec![&event.reported_by])),
        }
    }
    merged.into_iter().rev().take(EVENTS_MAX).map(|(event, _)| event).collect()
}
