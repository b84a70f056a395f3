//! Merges the statuses of individual servers into one view of the cluster.

use restante_client::{DiskCondition, DiskStatus, InboxQuota, MemoryStatus, Status as Answer};
use serde::Serialize;

use crate::common::status_query::StatusResult;

/// The cluster's status, as printed by `--json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct View {
    pub cluster: Option<String>,
    pub leader: Option<String>,
    pub term: u64,
    pub clients: u64,
    pub backlog: u64,
    /// The number of queues in all namespaces. Only `status` asks for it, and only a leader can confirm it.
    pub queues: Option<u64>,
    /// The highest feature level that a server reports for the cluster.
    pub feature_level: Option<u16>,
    pub inbox_quota: Option<InboxQuota>,
    pub servers: Vec<Server>,
    pub problems: Vec<String>,
}

/// One server's status. For an unreachable server, only what its peers report is filled in.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Server {
    pub name: Option<String>,
    pub address: String,
    pub reachable: bool,
    pub role: Option<String>,
    pub leader: Option<String>,
    pub term: Option<u64>,
    pub replica_id: Option<u64>,
    pub voter: Option<bool>,
    pub last_index: Option<u64>,
    pub committed_index: Option<u64>,
    pub applied_index: Option<u64>,
    pub lag: Option<u64>,
    /// The state digest in hexadecimal, if requested. Equal on servers that applied the same entries.
    pub digest: Option<String>,
    pub checkpoint_index: Option<u64>,
    pub log_bytes: Option<u64>,
    /// Whether an operator has drained the server.
    pub drained: bool,
    /// Whether the server accepts clients and can get their sends committed.
    pub ready: Option<bool>,
    /// Number of connected clients.
    pub sessions: Option<u64>,
    pub memory: Option<MemoryStatus>,
    pub disk: Option<Disk>,
    /// The highest feature level that the server's version supports.
    pub supported_feature_level: Option<u16>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Disk {
    pub path: String,
    /// `healthy`, `full`, `stalled` or `damaged`.
    pub condition: &'static str,
    pub damage: Option<String>,
    pub free_bytes: Option<u64>,
    pub checkpoint_bytes: u64,
    pub segment_bytes: u64,
    pub segment_live_bytes: u64,
    pub quarantine: Vec<Quarantined>,
}

/// A quarantined copy of a server's data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Quarantined {
    /// Relative to `quarantine/` in the data directory.
    pub directory: String,
    pub unix_ms: Option<u64>,
    pub reason: String,
}

impl View {
    pub fn server(&self, name: &str) -> Option<&Server> {
        self.servers.iter().find(|server| server.name.as_deref() == Some(name))
    }
}

/// Merges the query results and derives the list of problems.
pub fn view(results: &[StatusResult]) -> View {
    let statuses: Vec<&Answer> = results.iter().filter_map(|results| results.status.as_ref().ok()).collect();
    // Trust the newest term, because a partitioned server may report an outdated leader. An isolated leader reports no
    // leader.
    let newest = statuses.iter().copied().max_by_key(|a| (a.term, a.leader.is_some(), a.applied_index));
    let leader = newest.and_then(|a| a.leader.clone());
    let leading = statuses.iter().copied().find(|a| a.role == "leader" && Some(&a.server) == leader.as_ref());

    let mut servers: Vec<Server> = Vec::new();
    let mut problems = Vec::new();
    for StatusResult { address, status: answer, .. } in results {
        // Prefer the leader's member list, which is the most current.
        let tables = leading.into_iter().chain(statuses.iter().copied());
        let row = tables.flat_map(|a| &a.servers).find(|row| row.server.address == *address);
        match answer {
            Ok(answer) => servers.push(Server::new(answer, address, leading)),
            Err(reason) => {
                let name = row.map(|row| row.server.name.to_string());
                // An unreachable non-member is not a problem: the default `--servers` lists three addresses for any
                // cluster size.
                if name.is_some() || leader.is_none() {
                    problems.push(format!("{} is unreachable: {reason}", name.as_deref().unwrap_or(address)));
                }
                servers.push(Server {
                    name,
                    address: address.clone(),
                    replica_id: row.and_then(|row| row.replica_id),
                    voter: row.map(|row| row.voter),
                    lag: row.and_then(|row| row.lag),
                    drained: row.is_some_and(|row| row.drained),
                    ..Server::default()
                });
            }
        }
    }
    servers.sort_by(|one, other| (&one.name, &one.address).cmp(&(&other.name, &other.address)));
    for answer in &statuses {
        // Derive broken links from the member list only if the server reports no problems itself.
        if leader.is_none() && answer.problems.is_empty() {
            for row in answer.servers.iter().filter(|row| !row.reachable && row.server.name != answer.server) {
                let reason = row.problem.as_ref().map_or(String::new(), |problem| format!(": {problem}"));
                problems.push(format!("{} cannot reach {}{reason}", answer.server, row.server.name));
            }
        }
        problems.extend(answer.problems.iter().map(|problem| format!("{} reports: {problem}", answer.server)));
    }
    if leader.is_none() {
        let voters = newest.map_or(0, |a| a.servers.iter().filter(|row| row.voter).count());
        if voters > 0 {
            let live = statuses.iter().filter(|a| a.role != "learner" && a.role != "joining").count();
            let needed = voters / 2 + 1;
            problems.push(format!(
                "electing a leader needs {needed} of {voters} servers connected to each other; {live} \
                     reachable from here"
            ));
        }
    }
    View {
        queues: None,
        cluster: newest.and_then(|a| a.cluster).map(|cluster| cluster.to_string()),
        leader: leader.map(|name| name.to_string()),
        term: newest.map_or(0, |a| a.term),
        clients: newest.map_or(0, |a| a.clients),
        backlog: newest.map_or(0, |a| a.backlog),
        feature_level: statuses.iter().filter_map(|a| a.feature_level).max().map(|level| level.0),
        inbox_quota: newest.and_then(|a| a.inbox_quota),
        servers,
        problems,
    }
}

impl Server {
    fn new(answer: &Answer, address: &str, leading: Option<&Answer>) -> Self {
        let own = |a: &Answer| a.servers.iter().find(|row| row.server.name == answer.server).cloned();
        let row = own(leading.unwrap_or(answer));
        // The statuses are taken at different times. Ignore the leader's row if it still describes the server's
        // previous replica.
        let same_replica = row.clone().filter(|row| row.replica_id == answer.replica_id);
        let lag = leading.map(|leading| match same_replica.as_ref().and_then(|row| row.lag) {
            Some(lag) => lag,
            None => leading.committed_index.saturating_sub(answer.applied_index),
        });
        Self {
            name: Some(answer.server.to_string()),
            address: address.to_owned(),
            reachable: true,
            role: Some(answer.role.clone()),
            leader: answer.leader.as_ref().map(ToString::to_string),
            term: Some(answer.term),
            replica_id: answer.replica_id,
            voter: row.as_ref().map(|_| same_replica.is_some_and(|row| row.voter)),
            last_index: Some(answer.last_index),
            committed_index: Some(answer.committed_index),
            applied_index: Some(answer.applied_index),
            lag,
            digest: answer.digest.map(|digest| format!("{digest:016x}")),
            checkpoint_index: Some(answer.checkpoint_index),
            log_bytes: Some(answer.log_bytes),
            drained: row.is_some_and(|row| row.drained),
            ready: Some(answer.ready),
            sessions: Some(answer.sessions),
            supported_feature_level: Some(answer.supported_feature_level.0),
            memory: answer.memory,
            disk: answer.disk.as_ref().map(Disk::new),
        }
    }
}

impl Disk {
    fn new(disk: &DiskStatus) -> Self {
        let damage = match &disk.condition {
            DiskCondition::Damaged(reason) => Some(reason.clone()),
            _ => None,
        };
        let quarantined = disk.quarantine.iter().map(|entry| Quarantined {
            directory: entry.directory.clone(),
            unix_ms: entry.unix_ms,
            reason: entry.reason.clone(),
        });
        Self {
            path: disk.path.clone(),
            condition: disk.condition.name(),
            damage,
            free_bytes: disk.free_bytes,
            checkpoint_bytes: disk.checkpoint_bytes,
            segment_bytes: disk.segment_bytes,
            segment_live_bytes: disk.segment_live_bytes,
            quarantine: quarantined.collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::text::text;
    use super::*;
    use crate::common::status_query::fixtures::{address, status};

    fn responding(server: &str, role: &str, leader: Option<&str>, reaches: &[&str]) -> StatusResult {
        StatusResult::new(address(server), Ok(status(server, role, leader, reaches)))
    }

    fn unreachable(server: &str) -> StatusResult {
        StatusResult::new(address(server), Err("connection refused".to_owned()))
    }

    #[test]
    fn leader_comes_from_the_newest_term() {
        let mut old = responding("a", "leader", Some("a"), &["a"]);
        if let Ok(status) = &mut old.status {
            status.term = 2;
        }
        let all = ["a", "b", "c"];
        let view =
            view(&[old, responding("b", "leader", Some("b"), &all), responding("c", "follower", Some("b"), &all)]);
        assert_eq!(view.leader.as_deref(), Some("b"));
        assert_eq!(view.term, 3);
        assert!(text(&view).starts_with("b is the leader in term 3; 6 clients, 2 pending messages"), "{}", text(&view));
    }

    #[test]
    fn isolated_leader_is_not_reported_as_leader() {
        let view = view(&[responding("a", "leader", None, &["a"]), unreachable("b"), unreachable("c")]);
        assert_eq!(view.leader, None);
        assert!(text(&view).contains("leader, isolated"), "{}", text(&view));
    }

    #[test]
    fn without_a_leader_broken_links_are_listed() {
        let view = view(&[responding("a", "candidate", None, &["a"]), unreachable("b"), unreachable("c")]);
        assert_eq!(view.leader, None);
        assert_eq!(
            view.problems,
            [
                "b is unreachable: connection refused",
                "c is unreachable: connection refused",
                "a cannot reach b: connection refused",
                "a cannot reach c: connection refused",
                "electing a leader needs 2 of 3 servers connected to each other; 1 reachable from here",
            ]
        );
        assert_eq!(view.servers[1].name.as_deref(), Some("b"), "the name comes from a peer's member list");
        assert!(!view.servers[1].reachable);
    }

    #[test]
    fn with_a_leader_unreachable_server_is_listed_once() {
        let peers = ["a", "b"];
        let view = view(&[
            responding("a", "leader", Some("a"), &peers),
            responding("b", "follower", Some("a"), &peers),
            unreachable("c"),
        ]);
        assert_eq!(view.problems, ["c is unreachable: connection refused"]);
    }

    #[test]
    fn non_member_address_is_not_a_problem() {
        let non_member = || StatusResult::new("127.0.0.1:9".to_owned(), Err("connection refused".to_owned()));
        let with = |leader| {
            let all = ["a", "b", "c"].map(|name| responding(name, "follower", leader, &["a", "b", "c"]));
            view(&all.into_iter().chain([non_member()]).collect::<Vec<_>>())
        };
        assert_eq!((with(Some("a")).problems, with(Some("a")).servers.len()), (Vec::new(), 4));
        assert!(
            with(None).problems[0].starts_with("127.0.0.1:9 is unreachable"),
            "membership is uncertain without a leader"
        );
    }

    #[test]
    fn stale_replica_info_from_leader_is_ignored() {
        let all = ["a", "b", "c"];
        let new_disk = |leader_knows: bool| {
            let [mut a, mut b] =
                [("a", "leader"), ("b", "learner")].map(|(name, role)| responding(name, role, Some("a"), &all));
            if let (Ok(a), Ok(b)) = (&mut a.status, &mut b.status) {
                a.servers.iter_mut().for_each(|row| (row.replica_id, row.voter, row.lag) = (Some(2), true, Some(0)));
                b.replica_id = Some(if leader_knows { 2 } else { 77 });
                (a.committed_index, b.applied_index) = (500, 20);
            }
            let view = view(&[a, b, unreachable("c")]);
            let b = view.server("b").expect("b responded");
            (b.replica_id, b.voter, b.lag)
        };
        assert_eq!(new_disk(true), (Some(2), Some(true), Some(0)));
        assert_eq!(new_disk(false), (Some(77), Some(false), Some(480)));
    }
}
