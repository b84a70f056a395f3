//! Faults of the object store. Each affects all servers.

use super::super::Millis;
use super::super::parse::millis;
use super::{FaultFamily, Rate};

/// A fault of the object store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StoreFault {
    /// Every request fails and has no effect.
    Down,
    /// New objects are rejected for lack of space.
    Full,
    /// Each request takes up to this long, and takes effect even if its server has died meanwhile.
    Slow(Millis),
    /// This share of the requests fails. Half of those still take effect, up to a second after their failure.
    Errors(Rate),
}

impl FaultFamily for StoreFault {
    fn kind(&self) -> &'static str {
        match self {
            Self::Down => "store-down",
            Self::Full => "store-full",
            Self::Slow(_) => "store-slow",
            Self::Errors(_) => "store-errors",
        }
    }

    fn args(&self) -> String {
        match self {
            Self::Down | Self::Full => String::new(),
            Self::Slow(delay) => delay.to_string(),
            Self::Errors(rate) => rate.to_string(),
        }
    }

    fn parse(kind: &str, args: &str) -> Option<Result<Self, String>> {
        Some(match kind {
            "store-down" | "store-full" if !args.is_empty() => Err(format!("`{kind}` takes no argument")),
            "store-down" => Ok(Self::Down),
            "store-full" => Ok(Self::Full),
            "store-slow" => millis(args).map(Self::Slow),
            "store-errors" => args.parse().map(Self::Errors),
            _ => return None,
        })
    }

    fn visit_names(&mut self, _: &mut dyn FnMut(&mut String)) {}
}
