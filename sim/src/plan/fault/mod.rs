//! Fault definitions, one file per family. The file of the same name in `run::faults` injects them.
//!
//! To add a fault, add it to its family, implement it in `run::faults`, and add a generator in `swarm`.
//!
//! A fault's text seeds its RNG, so renaming a fault changes how saved plans replay.

mod clock;
mod disk;
mod host;
mod membership;
mod network;
mod store;
mod syntax;

use std::fmt;
use std::str::FromStr;

pub use self::clock::ClockFault;
pub use self::disk::{Directory, DiskFault, Files, Operation};
pub use self::host::HostFault;
pub use self::membership::MembershipFault;
pub use self::network::{FilterAction, Groups, NetworkFault, Selector};
pub use self::store::StoreFault;
use self::syntax::FaultFamily as _;
use super::Millis;

/// A host name that resolves to the current leader when the fault begins.
pub const LEADER: &str = "leader";

/// A fault with its start time and duration.
#[derive(Debug, Clone, PartialEq, Eq, derive_more::Display)]
#[display("at {at} for {duration} {fault}")]
pub struct Interval {
    /// Start time, from the beginning of the run.
    pub at: Millis,
    /// How long the fault lasts. It ends early when the runner heals the cluster after the safety phase.
    pub duration: Millis,
    /// The fault to inject.
    pub fault: Fault,
}

impl Interval {
    /// The planned end time.
    pub fn end(&self) -> Millis {
        Millis(self.at.0.saturating_add(self.duration.0))
    }
}

/// A fault of any family.
#[derive(Debug, Clone, PartialEq, Eq, derive_more::From)]
pub enum Fault {
    /// A process or machine stops.
    Host(HostFault),
    /// Links between hosts fail.
    Network(NetworkFault),
    /// A disk fails.
    Disk(DiskFault),
    /// A clock is wrong.
    Clock(ClockFault),
    /// An admin operation, which must not disrupt service.
    Membership(MembershipFault),
    /// The object store fails.
    Store(StoreFault),
}

/// Evaluates `$call` on the inner fault, whatever its family.
macro_rules! of_family {
    ($fault:expr, $inner:ident => $call:expr) => {
        match $fault {
            Fault::Host($inner) => $call,
            Fault::Network($inner) => $call,
            Fault::Disk($inner) => $call,
            Fault::Clock($inner) => $call,
            Fault::Membership($inner) => $call,
            Fault::Store($inner) => $call,
        }
    };
}

impl Fault {
    /// The fault's keyword in plan text.
    pub fn kind(&self) -> &'static str {
        of_family!(self, fault => fault.kind())
    }

    /// The hosts that the fault names.
    pub fn hosts(&self) -> Vec<String> {
        of_family!(&mut self.clone(), fault => fault.names_mut().into_iter().map(std::mem::take).collect())
    }

    /// Whether the fault may cost `server` its data, so that it must rejoin.
    pub fn loses_disk_of(&self, server: &str) -> bool {
        match self {
            Self::Disk(fault) => {
                fault.may_lose_data() && self.hosts().iter().any(|host| host == server || host == LEADER)
            }
            _ => false,
        }
    }

    /// Replaces [`LEADER`] with the name `leader`. If a group also lists that name, it is removed there.
    pub fn with_leader(&self, leader: &str) -> Self {
        let mut fault = self.clone();
        if !self.hosts().iter().any(|name| name == LEADER) {
            return fault;
        }
        if let Self::Network(network) = &mut fault {
            network.sides_mut().into_iter().for_each(|names| names.retain(|name| name != leader));
        }
        let names = of_family!(&mut fault, fault => fault.names_mut());
        names.into_iter().filter(|name| *name == LEADER).for_each(|name| leader.clone_into(name));
        fault
    }

    pub(super) fn parse(kind: &str, args: &str) -> Result<Self, String> {
        if kind == "old-release" && args.split_whitespace().next() == Some(LEADER) {
            return Err("`old-release` needs the name of a server".to_owned());
        }
        let kinds = [
            HostFault::KINDS,
            NetworkFault::KINDS,
            DiskFault::KINDS,
            ClockFault::KINDS,
            MembershipFault::KINDS,
            StoreFault::KINDS,
        ];
        HostFault::parse(kind, args)
            .map(|fault| fault.map(Self::Host))
            .or_else(|| NetworkFault::parse(kind, args).map(|fault| fault.map(Self::Network)))
            .or_else(|| DiskFault::parse(kind, args).map(|fault| fault.map(Self::Disk)))
            .or_else(|| ClockFault::parse(kind, args).map(|fault| fault.map(Self::Clock)))
            .or_else(|| MembershipFault::parse(kind, args).map(|fault| fault.map(Self::Membership)))
            .or_else(|| StoreFault::parse(kind, args).map(|fault| fault.map(Self::Store)))
            .unwrap_or_else(|| Err(format!("unknown fault `{kind}`: expected one of `{}`", kinds.concat().join(" "))))
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let args = of_family!(self, fault => fault.args());
        write!(f, "{}{}{args}", self.kind(), if args.is_empty() { "" } else { " " })
    }
}

/// A percentage in hundredths of a percent, written like `0.25%` or `12%`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rate(pub u32);

impl Rate {
    /// The rate as a probability from 0 to 1.
    pub fn probability(self) -> f64 {
        f64::from(self.0.min(10_000)) / 10_000.0
    }
}

impl fmt::Display for Rate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.0 / 100, self.0 % 100) {
            (whole, 0) => write!(f, "{whole}%"),
            (whole, rest) => write!(f, "{whole}.{}%", format!("{rest:02}").trim_end_matches('0')),
        }
    }
}

impl FromStr for Rate {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let bad = || format!("invalid percentage {text:?}: expected a value like `12%` or `0.25%`, at most 100%");
        let (whole, part) = text.strip_suffix('%').map(|t| t.split_once('.').unwrap_or((t, "0"))).ok_or_else(bad)?;
        let digits = |part: &str| !part.is_empty() && part.bytes().all(|b| b.is_ascii_digit());
        if !digits(whole) || !digits(part) || part.len() > 2 || whole.len() > 3 {
            return Err(bad());
        }
        let number = |text: &str| text.parse::<u32>().map_err(|_| bad());
        match number(whole)? * 100 + number(&format!("{part:0<2}"))? {
            rate @ 0..=10_000 => Ok(Self(rate)),
            _ => Err(bad()),
        }
    }
}
