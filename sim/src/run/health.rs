//! Records the [`Health`] of a run from the state of its hosts and links, and from the real membership.
//!
//! A client must make progress while it can reach all of a majority whose servers run, have working disks and their data,
//! and can reach each other. Wrong clocks, drains, transfers and elections excuse nothing. Without faults, progress is
//! required whatever the servers report, so a slow bootstrap or rejoin is no excuse either.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use restante_runtime::{Event, Probe};

use crate::history::{Health, Pace, StartedFault};
use crate::plan::{Fault, MembershipFault, Plan};

type Servers = BTreeSet<String>;

/// What the faults do to the hosts and links at one time.
#[derive(Debug, Default)]
pub(super) struct Impairments {
    /// The hosts that are down, paused or told to stop, or whose disk fails.
    pub hosts: BTreeSet<String>,
    /// The pairs of hosts between which packets are lost or delayed.
    pub links: Vec<(String, String)>,
}

/// A period in which a client must make progress, and which has not ended yet.
#[derive(Debug, Clone)]
struct Period {
    since: Duration,
    /// The largest sets of servers that have been able to serve the client throughout.
    majorities: BTreeSet<Servers>,
}

#[derive(Debug, Clone, Default)]
pub(super) struct HealthRecorder {
    /// Set when something has happened that calls for an [`update`](Self::update).
    pub is_stale: bool,
    health: Health,
    servers: Servers,
    clients: Vec<String>,
    bound: Duration,
    round_trip: Duration,
    /// The replica id of each server that has its data.
    replicas: BTreeMap<String, u64>,
    /// The sets of voters of the last committed membership and of those appended since, by index and term.
    memberships: BTreeMap<(u64, u64), Vec<Vec<u64>>>,
    /// The highest index that a server has applied.
    applied: Option<u64>,
    /// The latest term that had a leader, and that leader.
    leader: Option<(u64, String)>,
    periods: BTreeMap<(Pace, String), Period>,
}

impl HealthRecorder {
    pub(super) fn new(plan: &Plan) -> Self {
        let servers = plan.server_hosts().into_iter().collect();
        let clients = plan.client_names();
        Self {
            is_stale: true,
            servers,
            clients,
            bound: plan.liveness_bound(),
            round_trip: plan.round_trip(),
            ..Self::default()
        }
    }

    /// Follows the membership and the leadership.
    pub(super) fn on_event(&mut self, host: &str, event: &Event, now: Duration) {
        match *event {
            Event::MemberStatus { replica_id, .. } => {
                self.replicas.insert(host.to_owned(), replica_id);
                self.disturb(host, now..now + self.round_trip);
            }
            Event::DamageFound { .. } | Event::Quarantining { .. } | Event::Probe(Probe::DirectoryQuarantined) => {
                self.on_data_loss(host);
                self.disturb(host, now..now + self.bound);
            }
            Event::MembershipChange(_) | Event::DiskStall { .. } | Event::SnapshotReceiving { .. } => {
                self.disturb(host, now..now + self.bound);
            }
            Event::Role { term, is_leader: true } => {
                // The cluster had no leader for some time before the election.
                let aftermath = if self.leader.is_some() { self.bound } else { self.round_trip };
                self.disturb(host, now.saturating_sub(self.bound)..now + aftermath);
                self.leader = self.leader.take().max(Some((term, host.to_owned())));
            }
            Event::MembershipAppended { index, term, ref voters } if Some(index) > self.applied => {
                self.memberships.insert((index, term), voters.clone());
            }
            Event::Applied { index, term, .. } if Some(index) > self.applied => return self.on_commit(index, term),
            _ => return,
        }
        self.is_stale = true;
    }

    /// Forgets the memberships that this entry supersedes or overwrites.
    fn on_commit(&mut self, index: u64, term: u64) {
        let count = self.memberships.len();
        let is_membership = self.memberships.contains_key(&(index, term));
        self.memberships.retain(|id, _| if id.0 < index { !is_membership } else { id.0 > index || id.1 == term });
        self.is_stale |= self.applied.replace(index).is_none() || self.memberships.len() < count;
    }

    /// Leaves `server` out of all majorities until it reports a replica again.
    pub(super) fn on_data_loss(&mut self, server: &str) {
        self.replicas.remove(server);
    }

    /// Records that a server failed to accept a connection from `host`.
    pub(super) fn on_failed_accept(&mut self, host: &str, now: Duration) {
        self.disturb(host, now.saturating_sub(self.round_trip)..now + self.round_trip);
    }

    /// Records that an entry has put off a send because it had spent a budget that the plan has lowered. No latency is promised
    /// under such a budget.
    pub(super) fn on_deferred_send(&mut self, at: Duration) {
        for client in &self.clients {
            self.health.disturb(client, at..at + self.round_trip);
        }
    }

    /// Disturbs `host` if it is a client, and all clients if it is a server.
    fn disturb(&mut self, host: &str, during: Range<Duration>) {
        for client in self.clients.iter().filter(|client| *client == host || self.servers.contains(host)) {
            self.health.disturb(client, during.clone());
        }
    }

    /// Ends the periods whose majorities have all failed or lost the leader, and starts those that are possible.
    pub(super) fn update(&mut self, pace: Pace, impaired: &Impairments, now: Duration) {
        self.is_stale = false;
        for client in &self.clients {
            if let Some(Period { since, majorities: before }) = self.periods.remove(&(pace, client.clone())) {
                let majorities = self.narrow(before.clone(), client, impaired);
                if !majorities.is_empty() && self.has_leader(&majorities) == self.has_leader(&before) {
                    self.periods.insert((pace, client.clone()), Period { since, majorities });
                    continue;
                }
                self.health.require(client, pace, since..now);
            }
            let majorities = self.narrow([self.servers.clone()].into(), client, impaired);
            if !majorities.is_empty() {
                self.periods.insert((pace, client.clone()), Period { since: now, majorities });
            }
        }
    }

    fn has_leader(&self, sets: &BTreeSet<Servers>) -> bool {
        self.leader.as_ref().is_some_and(|(_, leader)| sets.iter().any(|set| set.contains(leader)))
    }

    /// The largest majorities within `sets` that can serve `client`.
    fn narrow(&self, mut sets: BTreeSet<Servers>, client: &str, impaired: &Impairments) -> BTreeSet<Servers> {
        for (one, other) in
            impaired.hosts.iter().map(|host| (host, host)).chain(impaired.links.iter().map(|(from, to)| (from, to)))
        {
            let is_affected = |set: &Servers| [one, other].iter().all(|host| *host == client || set.contains(*host));
            let affected: Vec<Servers> = sets.extract_if(.., is_affected).collect();
            for host in [one, other].into_iter().filter(|host| *host != client) {
                for set in &affected {
                    // Keeping subsets too would take time exponential in the number of servers.
                    let smaller: Servers = set.iter().filter(|it| *it != host).cloned().collect();
                    if self.is_majority(&smaller) && !sets.iter().any(|larger| smaller.is_subset(larger)) {
                        sets.insert(smaller);
                    }
                }
            }
        }
        sets.retain(|set| self.is_majority(set));
        sets
    }

    /// Bootstrap needs all servers. After it, a majority of each set of voters suffices.
    fn is_majority(&self, set: &Servers) -> bool {
        let replicas = || set.iter().filter_map(|server| self.replicas.get(server));
        let carries = |voters: &Vec<u64>| 2 * replicas().filter(|id| voters.contains(id)).count() > voters.len();
        *set == self.servers || (self.applied.is_some() && self.memberships.values().flatten().all(carries))
    }

    /// Ends the recording of a run that had `faults`. `is_drained` says whether a server still is.
    pub(super) fn finish(mut self, faults: &[StartedFault], is_drained: bool, now: Duration) -> Health {
        for ((pace, client), period) in &self.periods {
            self.health.require(client, *pace, period.since..now);
        }
        for StartedFault { fault, during } in faults {
            let aftermath = match fault {
                // The operator may fail to undo a drain.
                Fault::Membership(MembershipFault::Drain(_)) if is_drained => Duration::MAX,
                // It must not delay anything but the reads that need the store.
                Fault::Store(_) => continue,
                // TCP backs off for up to as long as it has been losing packets.
                _ => self.bound.max(during.end - during.start),
            };
            let named = Some(fault.hosts()).filter(|hosts| !hosts.is_empty());
            for host in named.unwrap_or_else(|| self.clients.clone()) {
                self.disturb(&host, during.start..during.end.saturating_add(aftermath));
            }
        }
        self.health.end = now;
        self.health
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The periods of `client1` in seconds, if `a` leads `voters` and each second has one of the `impairments`: hosts,
    /// and links like `a-b`. The replica ids of `a` to `d` are 1 to 4.
    fn required(voters: &[&[u64]], impairments: &[&str]) -> Vec<(u64, u64)> {
        let mut recorder = HealthRecorder::new(&"spares d".parse().unwrap());
        let mut report = |host, event| recorder.on_event(host, &event, Duration::ZERO);
        for (replica_id, host) in (1..).zip(["a", "b", "c", "d"]) {
            report(host, Event::MemberStatus { replica_id, is_voter: true });
        }
        report("a", Event::Role { term: 1, is_leader: true });
        for (index, voters) in [(1, vec![vec![1, 2, 3]]), (2, voters.iter().map(|set| set.to_vec()).collect())] {
            report("a", Event::MembershipAppended { index, term: 1, voters });
            report("a", Event::Applied { index, term: 1, digest: None });
        }
        for (second, words) in (0..).zip(impairments) {
            let links = words.split(' ').filter_map(|it| it.split_once('-')).map(|(from, to)| (from.into(), to.into()));
            let impaired = Impairments { hosts: words.split(' ').map(String::from).collect(), links: links.collect() };
            recorder.update(Pace::Fast, &impaired, Duration::from_secs(second));
        }
        let health = recorder.finish(&[], false, Duration::from_secs(impairments.len() as u64));
        health.required("client1", Pace::Fast).iter().map(|it| (it.start.as_secs(), it.end.as_secs())).collect()
    }

    #[test]
    fn period_lasts_while_one_majority_stays_healthy() {
        let required = |impairments: &[&str]| required(&[&[1, 2, 3]], impairments);
        assert_eq!(required(&["", "b", "a-b", "client1-b d", "client2"]), [(0, 5)]);
        assert_eq!(required(&["", "b c", "client1", "a-b c", "client1-a b", ""]), [(0, 1), (5, 6)]);
        assert_eq!(required(&["b", "c"]), [(0, 1), (1, 2)], "another majority takes over");
        assert_eq!(required(&["", "a", "a", ""]), [(0, 1), (1, 4)], "the leader fails");
    }

    #[test]
    fn majority_follows_the_real_membership() {
        assert_eq!(required(&[&[1, 2, 4]], &["b c", "b d"]), [(0, 1)]);
        assert_eq!(required(&[&[1, 2, 3], &[1, 2, 4]], &["b c", "c d"]), [(1, 2)]);
        assert_eq!(required(&[&[1, 2, 9]], &["b", "c"]), [(1, 2)], "the replica of c has no vote");
        assert_eq!(required(&[&[7, 8, 9]], &[""]), [(0, 1)], "without faults, nothing is an excuse");
    }
}
