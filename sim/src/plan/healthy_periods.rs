//! Derives from a plan the periods in which a client could reach a healthy majority. The availability checker demands
//! progress only in those periods.

use std::ops::Range;
use std::time::Duration;

use super::{Fault, Groups, HostFault, Interval, LEADER, MembershipFault, NetworkFault, Plan, Selector};

/// Time for a server that exited on a disk error to serve again.
const RESTART_MS: u64 = 2000;
/// Slightly more than a server's timeout for the next chunk of a snapshot whose sender vanished.
const SNAPSHOT_MS: u64 = 11_000;
/// How long an admin operation can outlast its interval. A request may be in flight, and a graceful shutdown waits for
/// peers and clients.
const ADMIN_GRACE_MS: u64 = 6000;

/// The hosts that an active fault impairs.
enum Impact {
    Hosts(Vec<String>),
    /// These hosts, and one more server that the plan does not identify.
    LeaderAnd(Vec<String>),
    /// All hosts, or an unknown set of them.
    All,
}

impl Plan {
    /// The periods of the safety phase in which a majority was healthy and connected, and `client` was healthy and
    /// could reach all of it. Conservative: uncertain periods are omitted.
    pub fn healthy_periods(&self, client: &str) -> Vec<Range<Duration>> {
        let mut edges = vec![0, self.duration.0];
        for interval in &self.faults {
            edges.extend([interval.at.0, interval.end().0, impact_end(interval)]);
        }
        edges.retain(|edge| *edge <= self.duration.0);
        edges.sort_unstable();
        edges.dedup();
        let mut periods: Vec<Range<Duration>> = Vec::new();
        for pair in edges.windows(2) {
            if !self.is_healthy(pair[0], client) {
                continue;
            }
            let (from, to) = (Duration::from_millis(pair[0]), Duration::from_millis(pair[1]));
            match periods.last_mut() {
                Some(last) if last.end == from => last.end = to,
                _ => periods.push(from..to),
            }
        }
        periods
    }

    fn is_healthy(&self, at: u64, client: &str) -> bool {
        let mut working: Vec<&String> = self.servers.iter().collect();
        let mut unknown = 0;
        for interval in &self.faults {
            if !(interval.at.0..impact_end(interval)).contains(&at) {
                continue;
            }
            if matches!(interval.fault, Fault::Host(HostFault::Ambush(_))) && at >= interval.end().0 {
                // After an ambush one server may still be waiting for a snapshot, and without it the core may lack a
                // majority.
                if !self.core.is_empty() {
                    return false;
                }
                unknown += 1;
                continue;
            }
            if let Some(unreachable) = self.unreachable_servers(&interval.fault, client) {
                working.retain(|server| !unreachable.contains(server));
                continue;
            }
            match impact(&interval.fault, self) {
                Impact::Hosts(hosts) | Impact::LeaderAnd(hosts) if hosts.iter().any(|host| host == client) => {
                    return false;
                }
                Impact::Hosts(hosts) => working.retain(|server| !hosts.contains(server)),
                Impact::LeaderAnd(hosts) => {
                    working.retain(|server| !hosts.contains(server));
                    unknown += 1;
                }
                Impact::All => return false,
            }
        }
        working.len().saturating_sub(unknown) > self.servers.len() / 2
    }

    /// If `fault` separates `client` from some servers without splitting the cluster, returns those servers. The others
    /// can still serve it.
    fn unreachable_servers(&self, fault: &Fault, client: &str) -> Option<Vec<String>> {
        let Fault::Network(fault) = fault else { return None };
        if is_single_connection(fault) {
            return None;
        }
        let groups = fault.sides();
        let (own, others): (Groups, Groups) =
            groups.into_iter().partition(|group| group.iter().any(|host| host == client));
        let (own, others) = (own.concat(), others.concat());
        let is_alone = !own.is_empty() && !own.iter().any(|host| self.servers.contains(host) || host == LEADER);
        (is_alone && !others.iter().any(|host| host == LEADER)).then_some(others)
    }
}

/// The time at which a fault stops having effects. For a lost disk that is never, since the plan cannot tell when the
/// server has rejoined.
fn impact_end(interval: &Interval) -> u64 {
    match &interval.fault {
        Fault::Host(HostFault::Ambush(_)) => interval.end().0.saturating_add(SNAPSHOT_MS),
        Fault::Disk(fault) if fault.destroys_data() => u64::MAX,
        // The server may have exited on an I/O error and needs time to restart.
        Fault::Disk(_) => interval.end().0.saturating_add(RESTART_MS),
        Fault::Membership(MembershipFault::Drain(_)) => interval.end().0,
        // These operations leave the membership unchanged.
        Fault::Membership(MembershipFault::Transfer(_) | MembershipFault::RollingRestart) => {
            interval.end().0.saturating_add(ADMIN_GRACE_MS)
        }
        // After an add or remove, the plan no longer determines what a majority is.
        Fault::Membership(_) => u64::MAX,
        _ => interval.end().0,
    }
}

fn impact(fault: &Fault, plan: &Plan) -> Impact {
    let hosts = fault.hosts();
    let names_leader = hosts.iter().any(|host| host == LEADER);
    match fault {
        // An ambush may hit a snapshot's sender, which stalls the receiver too.
        Fault::Host(HostFault::PowerCut | HostFault::Ambush(_)) => Impact::All,
        // A drained server still votes, and serves if no other server can, so draining excuses no outage.
        Fault::Membership(MembershipFault::Drain(_)) => Impact::Hosts(Vec::new()),
        // A new connection works, so every host can still use every other.
        Fault::Network(fault) if is_single_connection(fault) => Impact::Hosts(Vec::new()),
        Fault::Host(_) | Fault::Disk(_) | Fault::Network(NetworkFault::Isolate(_) | NetworkFault::ClosePort(_)) => {
            if names_leader {
                Impact::LeaderAnd(Vec::new())
            } else {
                Impact::Hosts(hosts)
            }
        }
        // Whichever server leads, the others are affected as if the fault did not name it.
        Fault::Network(fault) if names_leader => {
            let mut sides = fault.sides();
            sides.iter_mut().for_each(|side| side.retain(|host| host != LEADER));
            sides.retain(|side| !side.is_empty());
            Impact::LeaderAnd(outside_largest_group(&sides, plan))
        }
        Fault::Network(fault) => Impact::Hosts(outside_largest_group(&fault.sides(), plan)),
        // Leadership can move at any time during an admin operation, and a wrong clock distorts its host's timeouts.
        _ => Impact::All,
    }
}

fn is_single_connection(fault: &NetworkFault) -> bool {
    matches!(fault, NetworkFault::Filter { selector: Selector::One, .. })
}

/// The hosts of every group except the one with the most servers. The remaining hosts can all reach each other.
fn outside_largest_group(groups: &Groups, plan: &Plan) -> Vec<String> {
    let servers = |group: &Vec<String>| group.iter().filter(|host| plan.servers.contains(host)).count();
    let largest = groups.iter().enumerate().max_by_key(|(_, group)| servers(group)).map(|(n, _)| n);
    let others = groups.iter().enumerate().filter(|(n, _)| Some(*n) != largest);
    others.flat_map(|(_, group)| group.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn healthy(faults: &str, client: &str) -> Vec<(u64, u64)> {
        let plan: Plan = format!("duration 10s\nclients 2\n{faults}").parse().unwrap();
        let millis = |at: Duration| at.as_millis() as u64;
        plan.healthy_periods(client).into_iter().map(|time| (millis(time.start), millis(time.end))).collect()
    }

    #[test]
    fn healthy_needs_a_majority() {
        assert_eq!(healthy("", "client1"), [(0, 10_000)]);
        assert_eq!(healthy("at 2s for 3s crash a", "client1"), [(0, 10_000)]);
        assert_eq!(healthy("at 2s for 3s crash a\nat 4s for 3s pause leader", "client1"), [(0, 4000), (5000, 10_000)]);
        assert_eq!(healthy("at 2s for 3s power-cut", "client1"), [(0, 2000), (5000, 10_000)]);
        assert_eq!(healthy("at 2s for 3s ambush a", "client1"), [(0, 2000), (5000, 10_000)]);
        let two = "at 2s for 3s ambush leader\nat 6s for 1s crash b";
        assert_eq!(healthy(two, "client1"), [(0, 2000), (5000, 6000), (7000, 10_000)]);
        assert_eq!(healthy("at 2s for 1s lost-disk a\nat 6s for 1s crash b", "client1"), [(0, 6000), (7000, 10_000)]);
        assert_eq!(healthy("at 2s for 1s clock-drift a +5%", "client1"), [(0, 2000), (3000, 10_000)]);
        assert_eq!(healthy("at 1s for 1s transfer b", "client1"), [(0, 1000), (8000, 10_000)]);
        assert_eq!(healthy("at 1s for 2s rolling-restart", "client1"), [(0, 1000), (9000, 10_000)]);
        assert_eq!(healthy("at 1s for 1s remove b", "client1"), [(0, 1000)]);
        assert_eq!(
            healthy("at 2s for 3s drain a\nat 2s for 3s drain b\nat 3s for 1s crash c", "client1"),
            [(0, 10_000)]
        );
    }

    #[test]
    fn partial_failure_of_one_server_excuses_no_outage() {
        for fault in [
            "close-port leader",
            "close-port a",
            "partition leader | a b c",
            "drop replication leader > a b c",
            "reject new a b c client1 > leader",
            "drop forwarding a > b c",
            "mtu 1400 leader | a b c client1",
            "mtu 1400 leader | client1",
        ] {
            let fault = format!("at 2s for 3s {fault}");
            assert_eq!(healthy(&fault, "client1"), [(0, 10_000)], "{fault}");
            let two = format!("{fault}\nat 4s for 3s crash b");
            assert_eq!(healthy(&two, "client1"), [(0, 4000), (5000, 10_000)], "{fault}");
        }
        assert_eq!(healthy("at 2s for 3s drop one a > b\nat 2s for 3s crash c", "client1"), [(0, 10_000)]);
        assert_eq!(healthy("at 2s for 3s drop new client1 > a b c", "client1"), [(0, 2000), (5000, 10_000)]);
        assert_eq!(healthy("at 2s for 3s mtu 900 leader client1 | a b c", "client1"), [(0, 2000), (5000, 10_000)]);
    }

    #[test]
    fn only_majority_side_of_partition_is_healthy() {
        let partition = "at 2s for 3s partition a client1 | b c client2";
        assert_eq!(healthy(partition, "client1"), [(0, 2000), (5000, 10_000)]);
        assert_eq!(healthy(partition, "client2"), [(0, 10_000)]);
        assert_eq!(
            healthy("at 2s for 3s one-way a > b c\nat 3s for 1s bridge b | c", "client1"),
            [(0, 3000), (4000, 10_000)]
        );
        // The client can still fail over to `b` or `c`.
        assert_eq!(healthy("at 2s for 3s partition a | client1", "client1"), [(0, 10_000)]);
        assert_eq!(healthy("at 2s for 3s one-way a b > client1", "client1"), [(0, 2000), (5000, 10_000)]);
        assert_eq!(healthy("at 2s for 30s pause client1", "client1"), [(0, 2000)]);
        assert_eq!(healthy("at 2s for 30s pause client1", "client2"), [(0, 10_000)]);
    }
}
