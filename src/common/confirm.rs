//! Confirmation of commands that drop messages or cannot be undone.

use std::fmt;
use std::io::{self, IsTerminal as _, Write as _};

use clap::Args;
use restante_client::{Client, InboxQuota};
use restante_proto::limits::MESSAGE_OVERHEAD_BYTES;
use restante_proto::request::query::Stats;
use restante_runtime as runtime;

use crate::common::failure::{Exit, Failure};
use crate::common::output::counted;

/// A future that is boxed, so that the code around it is not compiled again for every command.
type Pending<'a, T> = futures::future::LocalBoxFuture<'a, Result<T, Failure>>;

/// The `--yes` flag of destructive commands.
#[derive(Debug, Clone, Copy, Args)]
pub struct Confirm {
    /// Do not ask before dropping anything. Required if there is no terminal to ask on
    #[arg(long, short)]
    yes: bool,
}

impl Confirm {
    /// Whether `--yes` was given, which confirms every effect.
    pub fn is_given(self) -> bool {
        self.yes
    }

    /// Asks whether `action` may drop the messages that `loss` counts, unless there are none or `--yes` was given.
    pub fn dropping<'a>(
        self,
        action: String,
        loss: impl Future<Output = Result<Loss, Failure>> + 'a,
    ) -> Pending<'a, ()> {
        self.ask_about_loss(action, Box::pin(loss))
    }

    /// Like [`Self::dropping`], for an action that also ends the objects that `others` counts, such as `(2, "cursor")`.
    pub async fn dropping_with(
        self,
        action: String,
        loss: impl Future<Output = Result<Loss, Failure>>,
        others: impl Future<Output = Vec<(u64, &'static str)>>,
    ) -> Result<(), Failure> {
        let effect = async {
            let loss = loss.await?;
            if loss.is_nothing() {
                return Ok(None);
            }
            let ended = amounts(&others.await);
            Ok(Some(if ended.is_empty() { format!("drop {loss}") } else { format!("drop {loss}, and end {ended}") }))
        };
        self.ask(action, effect).await
    }

    fn ask_about_loss(self, action: String, loss: Pending<'_, Loss>) -> Pending<'_, ()> {
        self.ask(action, async {
            Ok(Some(loss.await?).filter(|loss| !loss.is_nothing()).map(|loss| format!("drop {loss}")))
        })
    }

    /// Asks whether `action`, such as "purging queue jobs", may have `effect`, such as "drop 3 messages". With `--yes`,
    /// `effect` is not computed, so that the command needs no permission to read.
    pub fn ask<'a>(
        self,
        action: String,
        effect: impl Future<Output = Result<Option<String>, Failure>> + 'a,
    ) -> Pending<'a, ()> {
        Box::pin(self.prompt(action, Box::pin(effect)))
    }

    async fn prompt(self, action: String, effect: Pending<'_, Option<String>>) -> Result<(), Failure> {
        if self.yes {
            return Ok(());
        }
        let Some(effect) = effect.await? else { return Ok(()) };
        if !io::stdin().is_terminal() || !io::stderr().is_terminal() {
            return Err(Failure::new(Exit::Usage, format!("{action} would {effect}"))
                .hint("Nothing was changed, because there is no terminal to ask on. Pass --yes to go ahead."));
        }
        let question = format!("warning: {action} will {effect}\nContinue? [y/N] ");
        // The connection must keep sending heartbeats while the question is open.
        let answer = runtime::blocking(move || {
            let mut answer = String::new();
            io::stderr().write_all(question.as_bytes())?;
            io::stdin().read_line(&mut answer).map(|_| answer)
        });
        match answer.await.map(|answer| answer.trim().to_lowercase()).as_deref() {
            Ok("y" | "yes") => Ok(()),
            Ok(_) => Err(Failure::new(Exit::Failed, "not confirmed; nothing was changed")),
            Err(error) => Err(Failure::new(Exit::Failed, format!("cannot read from the terminal: {error}"))),
        }
    }
}

/// Names the amounts that are not zero: `2 messages and 1 result`.
pub fn amounts(all: &[(u64, &str)]) -> String {
    Vec::from_iter(all.iter().filter(|(count, _)| *count > 0).map(|(count, noun)| counted(*count, noun))).join(" and ")
}

/// A number of messages that a command drops, as of the time of the question.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Loss {
    count: u64,
    precision: Precision,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Precision {
    UpTo,
    About,
    #[default]
    Exactly,
}

impl Loss {
    pub fn exactly(count: u64) -> Self {
        Self { count, precision: Precision::Exactly }
    }

    pub fn up_to(count: u64) -> Self {
        Self { count, precision: Precision::UpTo }
    }

    pub fn is_nothing(self) -> bool {
        self.count == 0
    }

    /// What a log that drops its oldest messages loses under `limit`. For a byte limit, all messages are assumed to have
    /// the same size.
    pub fn beyond(stats: &Stats, limit: InboxQuota) -> Self {
        let held = stats.held();
        let used = u128::from(stats.bytes) + u128::from(held) * u128::from(MESSAGE_OVERHEAD_BYTES);
        let count = (used.saturating_sub(limit.max_bytes.into()) * u128::from(held)).div_ceil(used.max(1)) as u64;
        let by_number = Self::exactly(held.saturating_sub(limit.max_messages.unwrap_or(u64::MAX)));
        by_number.max(Self { count, precision: Precision::About })
    }

    /// The loss in two separate sets of messages.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        match (self.count, other.count) {
            (0, _) | (_, 0) => self.max(other),
            (own, more) => Self { count: own.saturating_add(more), precision: self.precision.min(other.precision) },
        }
    }
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let prefix = match self.precision {
            Precision::UpTo => "up to ",
            Precision::About => "about ",
            Precision::Exactly => "",
        };
        write!(f, "{prefix}{}", counted(self.count, "message"))
    }
}

/// The limits of a log: its own, or else the cluster's. A user who may not read the cluster's gets only the former.
pub async fn limit(client: &Client, max_messages: Option<u64>, max_bytes: Option<u64>) -> InboxQuota {
    let cluster = client.admin().status().await.ok().and_then(|status| status.inbox_quota);
    own_or(cluster.unwrap_or(InboxQuota { max_bytes: u64::MAX, max_messages: None }), max_messages, max_bytes)
}

/// Replaces the cluster's limits with those that a log has of its own.
pub fn own_or(cluster: InboxQuota, max_messages: Option<u64>, max_bytes: Option<u64>) -> InboxQuota {
    InboxQuota {
        max_bytes: max_bytes.unwrap_or(cluster.max_bytes),
        max_messages: max_messages.or(cluster.max_messages),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tighter_limit_decides_the_loss() {
        let stats = Stats { ready: 10, bytes: 10 * (1000 - MESSAGE_OVERHEAD_BYTES), ..Stats::default() };
        let beyond = |max_messages, max_bytes| Loss::beyond(&stats, InboxQuota { max_bytes, max_messages });
        assert_eq!(beyond(Some(10), 10_000), Loss::default());
        assert_eq!(beyond(Some(9), u64::MAX).to_string(), "1 message");
        assert_eq!(beyond(Some(9), 6500).to_string(), "about 4 messages");
        assert_eq!(Loss::up_to(0).and(Loss::exactly(2)).to_string(), "2 messages");
        assert_eq!(Loss::up_to(1).and(Loss::exactly(2)).to_string(), "up to 3 messages");
    }
}
