//! Network faults.

use std::ops::RangeInclusive;

use super::super::Millis;
use super::super::parse::{check_unique, groups, millis, names, range};
use super::{FaultFamily, Rate};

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
    /// Packets between groups are dropped at this rate. turmoil does not retransmit, so one loss stalls a connection
    /// forever.
    Loss(Rate, Groups),
    /// Packets between groups have a latency in this range.
    Delay(RangeInclusive<Millis>, Groups),
    /// Connections between groups are reset at the start and at the end of the fault.
    Reset(Groups),
}

impl NetworkFault {
    /// Removes `host` from all groups.
    pub(super) fn remove_host(&mut self, host: &str) {
        let lists: Vec<&mut Vec<String>> = match self {
            Self::Partition(groups)
            | Self::Bridge(groups)
            | Self::Hold(groups)
            | Self::Loss(_, groups)
            | Self::Delay(_, groups)
            | Self::Reset(groups) => groups.iter_mut().collect(),
            Self::OneWay(from, to) => vec![from, to],
            Self::Isolate(_) => Vec::new(),
        };
        lists.into_iter().for_each(|names| names.retain(|name| name != host));
    }
}

fn format_groups(groups: &Groups) -> String {
    groups.iter().map(|group| group.join(" ")).collect::<Vec<_>>().join(" | ")
}

impl FaultFamily for NetworkFault {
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
        }
    }

    fn args(&self) -> String {
        match self {
            Self::Partition(groups) | Self::Bridge(groups) | Self::Hold(groups) | Self::Reset(groups) => {
                format_groups(groups)
            }
            Self::OneWay(from, to) => format!("{} > {}", from.join(" "), to.join(" ")),
            Self::Isolate(host) => host.clone(),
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
            "isolate" => super::super::parse::name(args).map(Self::Isolate),
            "one-way" => one_way(args),
            "loss" => {
                parse_value_and_groups(args, "loss 5% A | B", str::parse).map(|(rate, groups)| Self::Loss(rate, groups))
            }
            "delay" => parse_value_and_groups(args, "delay 30ms..2s A | B", |text| range(text, millis))
                .map(|(delay, groups)| Self::Delay(delay, groups)),
            _ => return None,
        })
    }

    fn visit_names(&mut self, f: &mut dyn FnMut(&mut String)) {
        match self {
            Self::Partition(groups)
            | Self::Bridge(groups)
            | Self::Hold(groups)
            | Self::Loss(_, groups)
            | Self::Delay(_, groups)
            | Self::Reset(groups) => groups.iter_mut().flatten().for_each(f),
            Self::OneWay(from, to) => from.iter_mut().chain(to).for_each(f),
            Self::Isolate(host) => f(host),
        }
    }
}

fn one_way(args: &str) -> Result<NetworkFault, String> {
    let (from, to) = args.split_once('>').ok_or("expected `one-way A B > C`")?;
    let (from, to) = (names(from)?, names(to)?);
    check_unique(from.iter().chain(&to))?;
    Ok(NetworkFault::OneWay(from, to))
}

fn parse_value_and_groups<T>(
    args: &str,
    usage: &str,
    read: impl Fn(&str) -> Result<T, String>,
) -> Result<(T, Groups), String> {
    let (value, rest) = args.split_once(' ').ok_or_else(|| format!("expected `{usage}`"))?;
    Ok((read(value)?, groups(rest)?))
}
