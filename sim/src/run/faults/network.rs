//! Injects network faults. They can overlap, so each change recomputes all links from the active faults.

use super::super::Runner;
use super::Edge;
use crate::env::context::HostIndex;
use crate::env::socket::{Links, NetworkLink};
use crate::history::Pace;
use crate::plan::{Fault, FilterAction, Groups, Interval, NetworkFault, Selector};
use crate::rng::seeded_rng;

/// All ordered pairs of hosts in different groups.
fn across(groups: &Groups) -> Vec<(&String, &String)> {
    let others = |n: usize| groups.iter().enumerate().filter(move |(m, _)| *m != n).map(|(_, other)| other);
    groups.iter().enumerate().flat_map(|(n, group)| others(n).flat_map(|other| pairs(group, other))).collect()
}

fn pairs<'a>(from: &'a [String], to: &'a [String]) -> Vec<(&'a String, &'a String)> {
    from.iter().flat_map(|from| to.iter().map(move |to| (from, to))).collect()
}

/// The links that `fault` affects, as the sending and the receiving host.
fn links_of<'a>(fault: &'a NetworkFault, all: &'a [String]) -> Vec<(&'a String, &'a String)> {
    match fault {
        NetworkFault::Partition(groups)
        | NetworkFault::Bridge(groups)
        | NetworkFault::Hold(groups)
        | NetworkFault::Loss(_, groups)
        | NetworkFault::Delay(_, groups)
        | NetworkFault::Mtu(_, groups) => across(groups),
        // These act on existing connections.
        NetworkFault::Reset(_) | NetworkFault::Filter { selector: Selector::One, .. } => Vec::new(),
        NetworkFault::OneWay(from, to) | NetworkFault::Filter { from, to, .. } => pairs(from, to),
        NetworkFault::Isolate(host) => all.iter().flat_map(|other| [(host, other), (other, host)]).collect(),
        NetworkFault::ClosePort(host) => all.iter().map(|other| (other, host)).collect(),
    }
}

fn apply(fault: &NetworkFault, link: &mut NetworkLink) {
    match fault {
        NetworkFault::Partition(_) | NetworkFault::Bridge(_) | NetworkFault::OneWay(..) | NetworkFault::Isolate(_) => {
            link.is_cut = true;
        }
        NetworkFault::Hold(_) => link.is_held = true,
        NetworkFault::Loss(rate, _) => link.loss = link.loss.max(rate.probability()),
        NetworkFault::Delay(delay, _) => link.delay = link.delay.max(Some((*delay.start(), *delay.end()))),
        NetworkFault::Mtu(bytes, _) => link.mtu = Some(link.mtu.map_or(*bytes, |mtu| mtu.min(*bytes))),
        NetworkFault::ClosePort(_) => link.filters.push((FilterAction::Drop, Selector::All)),
        NetworkFault::Filter { action, selector, .. } => link.filters.push((*action, *selector)),
        NetworkFault::Reset(_) => {}
    }
}

impl Runner<'_> {
    pub(super) fn network_fault(&mut self, fault: &NetworkFault, planned: &Interval, edge: Edge) {
        match fault {
            NetworkFault::Reset(groups) => {
                for (from, to) in across(groups) {
                    if let (Some(from), Some(to)) = (self.hosts.index_of(from), self.hosts.index_of(to)) {
                        self.context.sockets(|sockets| sockets.reset_connections(from, to));
                    }
                }
            }
            NetworkFault::Filter { action, selector: Selector::One, from, to } if edge == Edge::Begin => {
                let from = self.indexes_of(from);
                let to = self.indexes_of(to);
                let until = self.faults.end_of(planned);
                let mut rng = seeded_rng(self.plan.seed, &planned.to_string());
                self.context.sockets(|sockets| sockets.filter_one(*action, (&from, &to), until, &mut rng));
            }
            _ => self.update_links(),
        }
    }

    /// Applies the active faults to all links.
    pub(super) fn update_links(&mut self) {
        let links = self.faulty_links(Pace::Fast);
        self.context.sockets(|sockets| sockets.set_links(links));
        self.health.is_stale = true;
    }

    /// The pairs of hosts between which even a new connection may fail or be slow.
    pub(super) fn impaired_links(&self, pace: Pace) -> Vec<(String, String)> {
        let links = self.faulty_links(pace);
        let names = self.hosts.names();
        let is_faulty = |from, to| {
            self.hosts.index_of(from).zip(self.hosts.index_of(to)).is_some_and(|pair| links.contains_key(&pair))
        };
        let faulty = pairs(&names, &names).into_iter().filter(|(from, to)| is_faulty(from.as_str(), to.as_str()));
        faulty.map(|(from, to)| (from.clone(), to.clone())).collect()
    }

    fn faulty_links(&self, pace: Pace) -> Links {
        let mut links = Links::new();
        let names = self.hosts.names();
        let healed = &self.faults.healed;
        for fault in self.faults.active().filter(|fault| pace == Pace::Fast || !self.plan.is_mere_slowness(fault)) {
            let Fault::Network(fault) = fault else { continue };
            for (from, to) in links_of(fault, &names) {
                if from != to
                    && !(healed.contains(from) && healed.contains(to))
                    && let (Some(from), Some(to)) = (self.hosts.index_of(from), self.hosts.index_of(to))
                {
                    apply(fault, links.entry((from, to)).or_default());
                }
            }
        }
        self.widen_partial_cuts(&mut links);
        links
    }

    /// Whether the leader has a fault that stops some of its traffic and lets the rest pass. It may then rightly keep
    /// leading, with a majority that omits a healthy server. That server cannot catch up.
    pub(in crate::run) fn has_partly_reachable_leader(&self) -> bool {
        let Some(leader) = self.current_leader().filter(|leader| !self.faults.healed.contains(leader)) else {
            return false;
        };
        self.faults.active().any(|fault| {
            matches!(fault, Fault::Network(NetworkFault::Filter { .. } | NetworkFault::Mtu(..)))
                && fault.hosts().contains(&leader)
        })
    }

    /// Cuts a non-core server off from the whole core if it is cut off from any part of it.
    ///
    /// Otherwise it could lead the part that it reaches, while the rest of the core could neither follow it nor win an
    /// election. The core must be able to converge on its own.
    fn widen_partial_cuts(&self, links: &mut Links) {
        let (core, outside): (Vec<String>, Vec<String>) =
            self.plan.server_hosts().into_iter().partition(|name| self.faults.healed.contains(name));
        let core = self.indexes_of(&core);
        for host in self.indexes_of(&outside) {
            let pairs: Vec<_> = core.iter().flat_map(|other| [(host, *other), (*other, host)]).collect();
            if pairs.iter().filter_map(|pair| links.get(pair)).any(|link| link.is_held || link.is_cut) {
                pairs.into_iter().for_each(|pair| links.entry(pair).or_default().is_cut = true);
            }
        }
    }

    fn indexes_of(&self, names: &[String]) -> Vec<HostIndex> {
        names.iter().filter_map(|name| self.hosts.index_of(name)).collect()
    }
}
