//! The model behind `restante top`: merges server statuses and derives rates from consecutive samples. Does no I/O.

use std::time::Duration;

use restante_runtime::Instant;

use super::fetch::{Counts, FetchResult, Status};

/// Number of samples kept for the throughput graph.
const HISTORY_SAMPLES: usize = 120;

/// The known servers and the recent throughput.
#[derive(Debug)]
pub struct View {
    pub servers: Vec<Server>,
    /// Messages accepted per second, oldest sample first.
    pub history: Vec<u64>,
    last: Option<Instant>,
}

/// A server's latest status and rates.
#[derive(Debug)]
pub struct Server {
    pub address: String,
    pub name: Option<String>,
    pub status: FetchResult,
    pub rates: Rates,
    previous: Option<Counts>,
}

/// Rates per second.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Rates {
    pub accepted: f64,
    pub delivered: f64,
    pub acked: f64,
    pub bytes: f64,
}

impl View {
    pub fn new(addresses: Vec<String>) -> Self {
        Self { servers: addresses.into_iter().map(Server::new).collect(), history: Vec::new(), last: None }
    }

    /// Returns the addresses to query next.
    pub fn addresses(&self) -> Vec<String> {
        self.servers.iter().map(|server| server.address.clone()).collect()
    }

    pub fn reachable_count(&self) -> usize {
        self.servers.iter().filter(|server| server.status.is_ok()).count()
    }

    /// Returns the most authoritative status: the leader's, or else the most recent.
    pub fn best(&self) -> Option<&Status> {
        let answers = self.servers.iter().filter_map(|server| server.status.as_ref().ok());
        answers
            .max_by_key(|status| (status.term, status.role == "leader", status.leader.is_some(), status.applied_index))
    }

    /// Applies the results of one poll taken at `now`, and updates the server list from the reported membership.
    pub fn update(&mut self, answers: Vec<(String, FetchResult)>, now: Instant) {
        let elapsed = self.last.replace(now).map(|last| now.saturating_duration_since(last));
        for (address, answer) in answers {
            if let Some(server) = self.servers.iter_mut().find(|server| server.address == address) {
                server.update(answer);
            }
        }
        let mut listed: Vec<(bool, String, String)> = self
            .servers
            .iter()
            .filter_map(|server| server.status.as_ref().ok())
            .flat_map(|status| {
                let knows_leader = status.leader.is_some();
                status.servers.iter().map(move |row| (knows_leader, row.name.clone(), row.address.clone()))
            })
            .collect();
        // Apply lists from servers that know a leader last, since the others may have outdated addresses.
        listed.sort_by_key(|(knows_leader, ..)| *knows_leader);
        for (_, name, address) in listed {
            if let Some(server) = self.servers.iter_mut().find(|server| server.address == address) {
                server.name = Some(name);
            } else if let Some(server) = self.servers.iter_mut().find(|server| server.name.as_ref() == Some(&name)) {
                // Keep an address that responds, as it is an alias. Otherwise assume that the server has moved.
                if server.status.is_err() {
                    server.address = address;
                }
            } else {
                // A member that `--servers` did not list.
                self.servers.push(Server { name: Some(name), ..Server::new(address) });
            }
        }
        // Drop unreachable addresses that are not members, such as removed servers.
        if let Some(best) = self.best().filter(|best| best.leader.is_some()) {
            let members: Vec<String> = best.servers.iter().map(|row| row.name.clone()).collect();
            let is_member = |server: &Server| server.name.as_ref().is_some_and(|name| members.contains(name));
            self.servers.retain(|server| server.status.is_ok() || is_member(server));
        }
        self.servers.sort_by(|one, other| (&one.name, &one.address).cmp(&(&other.name, &other.address)));
        if elapsed.is_some_and(|elapsed| elapsed > Duration::ZERO) {
            self.history.push(self.total().accepted.round() as u64);
            let over = self.history.len().saturating_sub(HISTORY_SAMPLES);
            self.history.drain(..over);
        }
    }

    /// Sums the rates of the reachable servers.
    pub fn total(&self) -> Rates {
        let reachable = self.servers.iter().filter(|server| server.status.is_ok());
        reachable.fold(Rates::default(), |sum, server| Rates {
            accepted: sum.accepted + server.rates.accepted,
            delivered: sum.delivered + server.rates.delivered,
            acked: sum.acked + server.rates.acked,
            bytes: sum.bytes + server.rates.bytes,
        })
    }

    /// Lists unreachable servers and the problems that servers report.
    pub fn problems(&self) -> Vec<String> {
        let mut problems = Vec::new();
        for server in &self.servers {
            let name = server.name.as_deref().unwrap_or(&server.address);
            match &server.status {
                Err(reason) => problems.push(format!("{name} at {}: {reason}", server.address)),
                Ok(status) => {
                    problems.extend(status.problems.iter().map(|problem| format!("{name} reports: {problem}")))
                }
            }
        }
        problems
    }
}

impl Server {
    fn new(address: String) -> Self {
        let answer = Err("not queried yet".to_owned());
        Self { address, name: None, status: answer, rates: Rates::default(), previous: None }
    }

    fn update(&mut self, answer: FetchResult) {
        self.rates = Rates::default();
        if let Ok(status) = &answer {
            self.name = Some(status.server.clone());
            let now = &status.counts;
            // Counters reset on restart, so skip the sample unless the uptime increased.
            if let Some(before) = self.previous.replace(now.clone())
                && now.uptime_ms > before.uptime_ms
            {
                let seconds = (now.uptime_ms - before.uptime_ms) as f64 / 1000.0;
                let per_second = |now: u64, before: u64| now.saturating_sub(before) as f64 / seconds;
                self.rates = Rates {
                    accepted: per_second(now.accepted, before.accepted),
                    delivered: per_second(now.delivered, before.delivered),
                    acked: per_second(now.acked, before.acked),
                    bytes: per_second(now.received_bytes + now.sent_bytes, before.received_bytes + before.sent_bytes),
                };
            }
        }
        self.status = answer;
    }
}
