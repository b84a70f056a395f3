//! The `neighbour` setting of a plan: a faulty user who must not block a well-behaved application in the same namespace.

use std::fmt;
use std::str::FromStr;

use strum::{Display, VariantArray};

use super::parse::variant;

/// The namespace of the application and its neighbour. No other workload uses it.
pub(crate) const BYSTANDER: &str = "bystander";

/// A permanently faulty user who shares a resource with the application. In a plan, it is written like `exchange full`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Neighbour {
    /// The shared resource.
    pub shares: Shared,
    /// The neighbour's fault.
    pub trouble: Trouble,
}

/// What an application and its neighbour share.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Display, VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub enum Shared {
    /// Both users have a queue that is bound to the application's exchange.
    Exchange,
    /// Both users have a queue that subscribes to the application's topic.
    Topic,
    /// The messages of both users expire in one queue, which dead-letters each to the queue of its sender.
    DelayQueue,
    /// The jobs of both users run in one worker. The neighbour's queue takes their dead letters.
    Worker,
}

/// What is wrong with a neighbour.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Display, VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub enum Trouble {
    /// The neighbour's queue has reached its size limit, and has no consumer.
    Full,
    /// Every attempt at the neighbour's jobs fails.
    Poisoned,
    /// The neighbour's jobs are never acked.
    Hung,
    /// The neighbour's permissions are revoked.
    Revoked,
}

impl Neighbour {
    /// The combinations that block the application because of a known bug. Generated plans omit them by default, and each is
    /// reproduced in `sim/known-failures`.
    pub const KNOWN_FAILURES: &[Self] = &[];

    /// Every combination of what is shared and what is wrong.
    pub fn all() -> impl Iterator<Item = Self> {
        Shared::VARIANTS
            .iter()
            .flat_map(|&shares| Trouble::VARIANTS.iter().map(move |&trouble| Self { shares, trouble }))
    }
}

impl fmt::Display for Neighbour {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.shares, self.trouble)
    }
}

impl FromStr for Neighbour {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (shares, trouble) =
            text.split_once(' ').ok_or("expected what is shared and what is wrong, such as `exchange full`")?;
        Ok(Self { shares: variant(shares)?, trouble: variant(trouble.trim())? })
    }
}
