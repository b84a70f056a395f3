//! Network faults.

use std::ops::RangeInclusive;

use super::super::Millis;
use super::super::parse::{check_unique, groups, millis, name, names, number, range};
use super::Rate;
use super::syntax::{Argument as _, FaultFamily, words};

/// Groups of hosts. A fault affects the links between different groups; unlisted hosts are unaffected.
pub type Groups = Vec<Vec<String>>;

/// A fault in the links between hosts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NetworkFault {
    /// Packets between groups are dropped in both directions.
    Partition(Groups),
    /// A partition that leaves some servers unlisted, so that they reach both sides.
    Bridge(Groups),
    /// Packets from the first list to the second are dropped; the reverse direction works.
    OneWay(Vec<String>, Vec<String>),
    /// One host is cut off from all others, clients too.
    Isolate(String),
    /// Packets between groups are held, and delivered together when the fault ends.
    Hold(Groups),
    /// Packets between groups are lost at this rate. A loss delays its connection until the retransmission, and
    /// occasionally resets it.
    Loss(Rate, Groups),
    /// Packets between groups have a latency in this range.
    Delay(RangeInclusive<Millis>, Groups),
    /// Connections between groups are reset at the start and at the end of the fault.
    Reset(Groups),
    /// Packets to a server's port are dropped, from any sender. The connections that the server opens still work.
    ClosePort(String),
    /// A firewall rule for connections that the hosts in `from` open to those in `to`.
    Filter {
        /// What happens to the selected packets.
        action: FilterAction,
        /// Which connections are affected.
        selector: Selector,
        /// The hosts that open the connections.
        from: Vec<String>,
        /// The hosts that accept them.
        to: Vec<String>,
    },
    /// An MTU black hole between groups. A write of more than this many bytes is dropped, which stalls its connection.
    Mtu(usize, Groups),
}

/// What a firewall does with a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FilterAction {
    /// Drops it silently, so that a connect or a connection hangs.
    Drop,
    /// Answers with a reset, so that a connect is refused or a connection fails.
    Reject,
}

/// The connections that a [`NetworkFault::Filter`] affects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Selector {
    /// All connections.
    All,
    /// New connections. Established ones still work.
    New,
    /// One random connection that is open when the fault begins.
    One,
    /// Connections with heartbeats, votes or log entries.
    Raft,
    /// Connections with log entries. Heartbeats and votes still pass.
    Replication,
    /// Snapshot transfers.
    Snapshots,
    /// Connections on which a follower forwards commands to the leader.
    Forwarding,
}

words! {
    Selector: All = "all", New = "new", One = "one", Raft = "raft", Replication = "replication", Snapshots = "snapshots",
        Forwarding = "forwarding";
}

impl NetworkFault {
    /// The groups of hosts between which the fault acts. Empty if it separates one host from all others.
    pub fn sides(&self) -> Groups {
        self.clone().sides_mut().into_iter().map(std::mem::take).collect()
    }

    pub(super) fn sides_mut(&mut self) -> Vec<&mut Vec<String>> {
        match self {
            Self::Partition(groups)
            | Self::Bridge(groups)
            | Self::Hold(groups)
            | Self::Loss(_, groups)
            | Self::Delay(_, groups)
            | Self::Mtu(_, groups)
            | Self::Reset(groups) => groups.iter_mut().collect(),
            Self::OneWay(from, to) | Self::Filter { from, to, .. } => vec![from, to],
            Self::Isolate(_) | Self::ClosePort(_) => Vec::new(),
        }
    }
}

fn format_groups(groups: &Groups) -> String {
    groups.iter().map(|group| group.join(" ")).collect::<Vec<_>>().join(" | ")
}

impl FaultFamily for NetworkFault {
    const KINDS: &[&str] = &["partition bridge one-way isolate hold loss delay reset close-port drop reject mtu"];

    fn kind(&self) -> &'static str {
        match self {
            Self::Partition(_) => "partition",
            Self::Bridge(_) => "bridge",
            Self::OneWay(..) => "one-way",
            Self::Isolate(_) => "isolate",
            Self::Hold(_) => "hold",
            Self::Loss(..) => "loss",
            Self::Delay(..) => "delay",
            Self::Reset(_) => "reset",
            Self::ClosePort(_) => "close-port",
            Self::Filter { action: FilterAction::Drop, .. } => "drop",
            Self::Filter { action: FilterAction::Reject, .. } => "reject",
            Self::Mtu(..) => "mtu",
        }
    }

    fn args(&self) -> String {
        match self {
            Self::Partition(groups) | Self::Bridge(groups) | Self::Hold(groups) | Self::Reset(groups) => {
                format_groups(groups)
            }
            Self::OneWay(from, to) => format!("{} > {}", from.join(" "), to.join(" ")),
            Self::Isolate(host) | Self::ClosePort(host) => host.clone(),
            Self::Filter { selector, from, to, .. } => {
                format!("{selector} {} > {}", from.join(" "), to.join(" "))
            }
            Self::Mtu(bytes, groups) => format!("{bytes} {}", format_groups(groups)),
            Self::Loss(rate, groups) => format!("{rate} {}", format_groups(groups)),
            Self::Delay(delay, groups) => format!("{}..{} {}", delay.start(), delay.end(), format_groups(groups)),
        }
    }

    fn parse(kind: &str, args: &str) -> Option<Result<Self, String>> {
        Some(match kind {
            "partition" => groups(args).map(Self::Partition),
            "bridge" => groups(args).map(Self::Bridge),
            "hold" => groups(args).map(Self::Hold),
            "reset" => groups(args).map(Self::Reset),
            "isolate" => name(args).map(Self::Isolate),
            "close-port" => name(args).map(Self::ClosePort),
            "drop" => filter(FilterAction::Drop, args),
            "reject" => filter(FilterAction::Reject, args),
            "mtu" => {
                parse_value_and_groups(args, "mtu 1400 A | B", number).map(|(bytes, groups)| Self::Mtu(bytes, groups))
            }
            "one-way" => direction(args, "one-way A B > C").map(|(from, to)| Self::OneWay(from, to)),
            "loss" => {
                parse_value_and_groups(args, "loss 5% A | B", str::parse).map(|(rate, groups)| Self::Loss(rate, groups))
            }
            "delay" => parse_value_and_groups(args, "delay 30ms..2s A | B", |text| range(text, millis))
                .map(|(delay, groups)| Self::Delay(delay, groups)),
            _ => return None,
        })
    }

    fn names_mut(&mut self) -> Vec<&mut String> {
        match self {
            Self::Isolate(host) | Self::ClosePort(host) => vec![host],
            _ => self.sides_mut().into_iter().flatten().collect(),
        }
    }
}

fn direction(args: &str, usage: &str) -> Result<(Vec<String>, Vec<String>), String> {
    let (from, to) = args.split_once('>').ok_or_else(|| format!("expected `{usage}`"))?;
    let from = names(from)?;
    let to = names(to)?;
    check_unique(from.iter().chain(&to))?;
    Ok((from, to))
}

fn filter(action: FilterAction, args: &str) -> Result<NetworkFault, String> {
    let (word, rest) = args.split_once(' ').unwrap_or((args, ""));
    let selector = Selector::PARSE(word)?;
    let (from, to) = direction(rest, &format!("{word} A B > C"))?;
    Ok(NetworkFault::Filter { action, selector, from, to })
}

fn parse_value_and_groups<T>(
    args: &str,
    usage: &str,
    read: impl Fn(&str) -> Result<T, String>,
) -> Result<(T, Groups), String> {
    let (value, rest) = args.split_once(' ').ok_or_else(|| format!("expected `{usage}`"))?;
    Ok((read(value)?, groups(rest)?))
}
