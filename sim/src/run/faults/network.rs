//! Injects network faults. They can overlap, so each change recomputes all links from the active faults.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::super::Runner;
use super::Edge;
use crate::plan::{Fault, Groups, Millis, NetworkFault, Rate};

/// Two host names, sorted.
type Pair = (String, String);

/// The faults on the link between two hosts.
#[derive(Debug, Clone, PartialEq, Default)]
struct Link {
    /// Whether packets are dropped from the first host to the second, and in reverse.
    cut: [bool; 2],
    held: bool,
    /// Minimum and maximum latency, if they differ from the plan's.
    delay: Option<(Millis, Millis)>,
    loss: f64,
}

/// The link faults currently applied to turmoil. Missing pairs are healthy.
#[derive(Debug, Default)]
pub(super) struct Links(BTreeMap<Pair, Link>);

/// All ordered pairs of hosts in different groups.
fn across(groups: &Groups) -> impl Iterator<Item = (&String, &String)> {
    groups.iter().enumerate().flat_map(move |(n, group)| {
        let others = groups.iter().enumerate().filter(move |(m, _)| *m != n).flat_map(|(_, other)| other);
        others.flat_map(move |other| group.iter().map(move |one| (one, other)))
    })
}

impl Runner<'_> {
    pub(super) fn network_fault(&mut self, fault: &NetworkFault, edge: Edge) {
        match fault {
            NetworkFault::Reset(groups) => {
                let _ = edge;
                for (one, other) in across(groups) {
                    self.context.reset_connections(one, other);
                }
            }
            _ => self.update_links(),
        }
    }

    /// Recomputes all links from the active faults and applies the differences.
    pub(in crate::run) fn update_links(&mut self) {
        let mut wanted: BTreeMap<Pair, Link> = BTreeMap::new();
        let names = self.hosts.names();
        let healed = &self.faults.healed;
        let mut change = |from: &String, to: &String, f: &dyn Fn(&mut Link, usize)| {
            let both_healed = healed.contains(from) && healed.contains(to);
            if from != to && !both_healed && names.contains(from) && names.contains(to) {
                let pair = (from.min(to).clone(), from.max(to).clone());
                f(wanted.entry(pair).or_default(), usize::from(from > to));
            }
        };
        for fault in self.faults.active() {
            let Fault::Network(fault) = fault else { continue };
            match fault {
                NetworkFault::Partition(groups) | NetworkFault::Bridge(groups) => {
                    across(groups).for_each(|(from, to)| change(from, to, &|link, way| link.cut[way] = true));
                }
                NetworkFault::OneWay(from, to) => {
                    let pairs = from.iter().flat_map(|from| to.iter().map(move |to| (from, to)));
                    pairs.for_each(|(from, to)| change(from, to, &|link, way| link.cut[way] = true));
                }
                NetworkFault::Isolate(host) => {
                    names.iter().for_each(|other| change(host, other, &|link, _| link.cut = [true; 2]));
                }
                NetworkFault::Hold(groups) => {
                    across(groups).for_each(|(from, to)| change(from, to, &|link, _| link.held = true));
                }
                NetworkFault::Loss(rate, groups) => {
                    let lossier = |link: &mut Link, _| link.loss = link.loss.max(Rate::probability(*rate));
                    across(groups).for_each(|(from, to)| change(from, to, &lossier));
                }
                NetworkFault::Delay(delay, groups) => {
                    let slower = |link: &mut Link, _| {
                        let delay = (*delay.start(), *delay.end());
                        link.delay = link.delay.max(Some(delay));
                    };
                    across(groups).for_each(|(from, to)| change(from, to, &slower));
                }
                NetworkFault::Reset(_) => {}
            }
        }
        self.widen_partial_cuts(&mut wanted);
        self.set_links(wanted);
    }

    /// Cuts a non-core server off from the whole core if it is cut off from any part of it.
    ///
    /// Otherwise it could lead the part that it reaches, while the rest of the core could neither follow it nor win an
    /// election. The core must be able to converge on its own.
    fn widen_partial_cuts(&self, wanted: &mut BTreeMap<Pair, Link>) {
        let servers = self.plan.server_hosts();
        let (core, outside): (Vec<String>, Vec<String>) =
            servers.into_iter().partition(|name| self.faults.healed.contains(name));
        for host in &outside {
            let pairs = core.iter().map(|other| (host.min(other).clone(), host.max(other).clone()));
            let is_cut = |pair: &Pair| wanted.get(pair).is_some_and(|link| link.held || link.cut != [false; 2]);
            let pairs: Vec<Pair> = pairs.collect();
            if pairs.iter().any(is_cut) {
                pairs.into_iter().for_each(|pair| wanted.entry(pair).or_default().cut = [true; 2]);
            }
        }
    }

    /// Cuts all links of one host, dropping the packets in flight.
    pub(in crate::run) fn isolate(&mut self, name: &str) {
        let mut wanted = self.faults.links.0.clone();
        for other in self.hosts.names().into_iter().filter(|other| other != name) {
            let pair = (other.as_str().min(name).to_owned(), other.as_str().max(name).to_owned());
            wanted.entry(pair).or_default().cut = [true; 2];
        }
        self.set_links(wanted);
    }

    fn set_links(&mut self, wanted: BTreeMap<Pair, Link>) {
        let before = std::mem::take(&mut self.faults.links.0);
        let pairs: BTreeSet<Pair> = before.keys().chain(wanted.keys()).cloned().collect();
        for pair in pairs {
            let old = before.get(&pair).cloned().unwrap_or_default();
            let new = wanted.get(&pair).cloned().unwrap_or_default();
            if old != new {
                self.set_link(&pair, &old, &new);
            }
        }
        self.faults.links.0 = wanted;
    }

    fn set_link(&mut self, (one, other): &Pair, old: &Link, new: &Link) {
        let (one, other) = (one.as_str(), other.as_str());
        if (old.cut, old.held) != (new.cut, new.held) {
            if new.cut == [true; 2] {
                self.sim.partition(one, other);
            } else {
                // turmoil cannot combine a hold with a one-way cut, so release held packets first.
                if old.held && (!new.held || new.cut != [false; 2]) {
                    self.sim.release(one, other);
                }
                self.sim.repair(one, other);
                match new.cut {
                    [true, _] => self.sim.partition_oneway(one, other),
                    [_, true] => self.sim.partition_oneway(other, one),
                    _ if new.held => self.sim.hold(one, other),
                    _ => {}
                }
            }
        }
        if old.delay != new.delay {
            let default = (*self.plan.latency.start(), *self.plan.latency.end());
            let (min, max) = new.delay.unwrap_or(default);
            self.sim.set_link_latency(one, other, Duration::from(min));
            self.sim.set_link_max_message_latency(one, other, Duration::from(max));
        }
        // turmoil models loss as a link that fails and is repaired by the next packet. That repair would undo a one-way
        // cut, so loss applies only to otherwise healthy links.
        let loss = |link: &Link| if link.cut == [false; 2] && !link.held { link.loss } else { 0.0 };
        if loss(old).to_bits() != loss(new).to_bits() {
            self.sim.set_link_fail_rate(one, other, loss(new));
            if loss(new) == 0.0 && new.cut == [false; 2] && !new.held {
                self.sim.repair(one, other);
            }
        }
    }
}
