//! Clock faults.

use super::super::Millis;
use super::super::parse::{millis, name};
use super::Rate;
use super::syntax::FaultFamily;

/// A fault in one host's clocks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ClockFault {
    /// The wall clock is offset for the duration of the fault.
    Jump {
        /// The affected host.
        host: String,
        /// Whether the offset is negative.
        behind: bool,
        /// The size of the offset.
        by: Millis,
    },
    /// All of the host's clocks and timers run fast or slow.
    Drift {
        /// The affected host.
        host: String,
        /// Whether the clocks run slow.
        slower: bool,
        /// The deviation from the normal rate.
        by: Rate,
    },
}

fn sign(minus: bool) -> char {
    if minus { '-' } else { '+' }
}

impl FaultFamily for ClockFault {
    const KINDS: &[&str] = &["clock-jump", "clock-drift"];

    fn kind(&self) -> &'static str {
        match self {
            Self::Jump { .. } => "clock-jump",
            Self::Drift { .. } => "clock-drift",
        }
    }

    fn args(&self) -> String {
        match self {
            Self::Jump { host, behind, by } => format!("{host} {}{by}", sign(*behind)),
            Self::Drift { host, slower, by } => format!("{host} {}{by}", sign(*slower)),
        }
    }

    fn parse(kind: &str, args: &str) -> Option<Result<Self, String>> {
        let read = || {
            let (host, rest) =
                args.split_once(' ').ok_or("expected `clock-jump HOST +30s` or `clock-drift HOST -5%`")?;
            let minus = match rest.trim().chars().next() {
                Some('+') => false,
                Some('-') => true,
                _ => return Err("expected `+` (ahead) or `-` (behind) before the amount".to_owned()),
            };
            Ok((name(host)?, minus, rest.trim()[1..].to_owned()))
        };
        Some(match kind {
            "clock-jump" => read().and_then(|(host, behind, by)| Ok(Self::Jump { host, behind, by: millis(&by)? })),
            "clock-drift" => read().and_then(|(host, slower, by)| match by.parse()? {
                by @ Rate(0..=5_000) => Ok(Self::Drift { host, slower, by }),
                _ => Err("clock drift must be at most 50%".to_owned()),
            }),
            _ => return None,
        })
    }

    fn names_mut(&mut self) -> Vec<&mut String> {
        let (Self::Jump { host, .. } | Self::Drift { host, .. }) = self;
        vec![host]
    }
}
