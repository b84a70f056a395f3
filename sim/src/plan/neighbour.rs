//! The neighbour in trouble, beside which a well-behaved application must keep finishing its work.

use std::fmt;
use std::str::FromStr;

use strum::{Display, VariantArray};

use super::parse::variant;

/// The namespace of the application and its neighbour. No other workload uses it.
pub(crate) const BYSTANDER: &str = "bystander";

/// A user who shares something with the application, is in trouble, and stays so. Written `exchange full`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Neighbour {
    /// What it shares with the application.
    pub shares: Shared,
    /// What is wrong with it.
    pub trouble: Trouble,
}

/// What an application and its neighbour share.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Display, VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub enum Shared {
    /// Each has a queue that is bound to the application's exchange.
    Exchange,
    /// Each has a queue that subscribes to the application's topic.
    Topic,
    /// The messages of both expire in one queue, which dead-letters each to the queue of its sender.
    DelayQueue,
    /// The jobs of both run in one worker. The neighbour's queue takes their dead letters.
    Worker,
}

/// What is wrong with a neighbour.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Display, VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub enum Trouble {
    /// Its queue is at a limit that it has set, and has no consumer.
    Full,
    /// Every attempt at its jobs fails.
    Poisoned,
    /// Its jobs never end.
    Hung,
    /// It has lost its permissions.
    Revoked,
}

impl Neighbour {
    /// The neighbours that still stop an application. Seeds leave them out, and each has a plan in `sim/known-failures`.
    pub const KNOWN_FAILURES: &[Self] = &[
        Self { shares: Shared::Exchange, trouble: Trouble::Full },
        Self { shares: Shared::DelayQueue, trouble: Trouble::Full },
    ];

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
