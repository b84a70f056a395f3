//! `restante inbox`: settings, statistics and purging.

use std::time::Duration;

use clap::{Args, Subcommand};
use restante_client::{Client, InboxSettings, Overflow};
use restante_proto::{Name, limits};

use crate::commands::topic;
use crate::common::confirm::{self, Confirm, Loss};
use crate::common::connection::Connection;
use crate::common::failure::{Context as _, Failure};
use crate::common::output::{self, Output, grouped, human_duration, human_size};
use crate::common::settings::{self, Optional, OverflowPolicy, RetryArgs};
use crate::common::stats;
use crate::common::values;

/// Show, configure or purge an inbox.
///
/// By default a full inbox rejects new messages, so senders get backpressure and nothing is lost. It can drop its
/// oldest messages instead. An inbox can also retain acked messages for `restante replay`.
///
/// A message whose processing fails is retried, by default without limit. With --max-attempts it moves to the
/// dead-letter queue NAME.inbox.dlq instead.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  restante inbox show bob
  restante inbox set bob --retain 1000 --retain-for 24h
  restante inbox set prices --overflow drop-oldest
  restante inbox set bob --retain 0
  restante inbox set archive --max-bytes 50GiB
  restante inbox set service --max-attempts 3 --backoff 10s
  restante inbox purge bob")]
pub struct Inbox {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Show an inbox's settings, messages, rates and totals
    Show {
        /// Client name
        name: Name,
        #[command(flatten)]
        output: Output,
    },
    /// Change an inbox's settings. Omitted settings keep their values
    Set {
        /// Client name
        name: Name,
        /// What to do when a message arrives at a full inbox
        #[arg(long, value_name = "POLICY", 
              required_unless_present_any = ["retain", "retain_for", "max_bytes"].into_iter().chain(RetryArgs::IDS))]
        overflow: Option<OverflowPolicy>,
        /// Number of acked messages to retain; 0 disables retention
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(..=i64::from(limits::RETAINED_MESSAGES_MAX)))]
        retain: Option<u32>,
        /// How long to retain a message after its ack, e.g. 24h, or `forever` for no age limit
        #[arg(long, value_name = "DURATION", value_parser = retain_for)]
        retain_for: Option<Duration>,
        /// Maximum size of the pending messages, e.g. 10GiB, or `default` for the cluster's quota
        #[arg(long, value_name = "SIZE", value_parser = settings::size_or_default)]
        max_bytes: Option<Optional<u64>>,
        #[command(flatten)]
        retry: RetryArgs,
        #[command(flatten)]
        confirm: Confirm,
        #[command(flatten)]
        output: Output,
    },
    /// Remove an inbox's pending messages. Delayed ones stay; see `restante delayed cancel`
    Purge {
        /// Client name
        name: Name,
        #[command(flatten)]
        confirm: Confirm,
        #[command(flatten)]
        output: Output,
    },
    /// List an inbox's subscriptions
    Subscriptions {
        /// Client name
        name: Name,
        #[command(flatten)]
        output: Output,
    },
}

/// Parses `--retain-for`. Zero encodes `forever`, so other durations are raised to at least 1 ms.
fn retain_for(text: &str) -> Result<Duration, String> {
    if text == "forever" { Ok(Duration::ZERO) } else { Ok(values::duration(text)?.max(Duration::from_millis(1))) }
}

impl Inbox {
    pub async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        connection.with_client(async |client| self.command.execute(client).await).await
    }
}

impl Command {
    async fn execute(&self, client: &Client) -> Result<(), Failure> {
        let (name, output) = match self {
            Self::Show { name, output } | Self::Set { name, output, .. } => (name, output),
            Self::Purge { name, confirm, output } => {
                let cannot = format!("cannot purge the inbox of {name}");
                let loss = async {
                    let stats = client.inbox_info(name).await.context(&cannot)?.stats;
                    Ok(Loss::exactly(stats.ready + stats.in_flight + stats.suspended))
                };
                confirm.dropping(format!("purging {name}'s inbox"), loss).await?;
                let purged = client.purge_inbox(name).await.context(&cannot)?;
                return output::print_removed(*output, purged, |messages| {
                    format!("purged {messages} from {name}'s inbox")
                });
            }
            Self::Subscriptions { name, output } => {
                let rows = client.subscriptions(name).await;
                let rows = rows.context(format_args!("cannot list the subscriptions of {name}"))?;
                return topic::print_subscriptions(&rows, *output);
            }
        };
        let fetch = async || client.inbox_info(name).await.context(format_args!("cannot read the inbox of {name}"));
        let mut info = fetch().await?;
        if let Self::Set { overflow, retain, retain_for, max_bytes, retry, confirm, .. } = self {
            let old = (info.settings, info.retained);
            let mut settings = info.settings;
            settings.overflow = overflow.map_or(settings.overflow, Into::into);
            settings.retain_messages = retain.unwrap_or(settings.retain_messages);
            if let Some(time) = retain_for {
                settings.retain_ms = u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
            }
            settings.max_bytes = max_bytes.map_or(settings.max_bytes, |limit| limit.0);
            confirm.dropping(format!("changing {name}'s inbox"), loss(client, name, old, settings)).await?;
            // The retry settings go first, because the cluster is more likely to reject them.
            let changes = retry.changes();
            if !changes.is_empty() {
                let set = client.set_inbox_retry(name, changes).await;
                set.context(format_args!("cannot change the retry settings of {name}"))?;
            }
            let set = client.set_inbox(name, settings).await;
            set.context(format_args!("cannot change the inbox settings of {name}"))?;
            info = fetch().await?;
            retry.warn_if_capped(&info.retry);
        }
        output.print(&info, |info| {
            let mut lines = vec![("retries", settings::retry_text(&info.retry, &info.dead_letter_queue))];
            if matches!(self, Self::Show { .. }) {
                lines.extend(stats::lines(&info.stats));
            }
            stats::describe(&text(name, &info.settings, info.retained), &lines)
        })
    }
}

/// What the inbox of `name` loses when its settings change from `old`, under which it retains `retained` messages.
async fn loss(
    client: &Client,
    name: &Name,
    (old, retained): (InboxSettings, u64),
    new: InboxSettings,
) -> Result<Loss, Failure> {
    let mut acked = Loss::exactly(retained.saturating_sub(new.retain_messages.into()));
    let keeps_shorter = new.retain_ms > 0 && (old.retain_ms == 0 || new.retain_ms < old.retain_ms);
    if keeps_shorter || new.max_bytes.unwrap_or(u64::MAX) < old.max_bytes.unwrap_or(u64::MAX) {
        acked = acked.max(Loss::up_to(retained));
    }
    if new.overflow != Overflow::DropOldest || (new.overflow, new.max_bytes) == (old.overflow, old.max_bytes) {
        return Ok(acked);
    }
    let info = client.inbox_info(name).await.context(format_args!("cannot read the inbox of {name}"))?;
    Ok(acked.and(Loss::beyond(&info.stats, confirm::limit(client, None, new.max_bytes).await)))
}

fn text(name: &str, settings: &InboxSettings, retained: u64) -> String {
    let full = match settings.overflow {
        Overflow::Reject => "rejects new messages when full",
        Overflow::DropOldest => "drops its oldest messages when full",
    };
    let retention = match (settings.retain_messages, settings.retain_ms) {
        (0, _) => "retains no acked messages".to_owned(),
        (messages, ms) => {
            let last = match messages {
                1 => "the last acked message".to_owned(),
                more => format!("the last {} acked messages", grouped(more.into())),
            };
            let time =
                if ms > 0 { format!(", for {}", human_duration(Duration::from_millis(ms))) } else { String::new() };
            format!("retains {last}{time}")
        }
    };
    let now =
        if settings.retain_messages > 0 { format!(" ({} retained now)", grouped(retained)) } else { String::new() };
    let limit = settings.max_bytes.map_or(String::new(), |bytes| format!("holds {}, ", human_size(bytes)));
    format!("{name}'s inbox {limit}{full}, and {retention}{now}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_forever_disables_the_age_limit() {
        assert_eq!(retain_for("forever"), Ok(Duration::ZERO));
        assert_eq!(retain_for("24h"), Ok(Duration::from_secs(86_400)));
        assert_eq!(retain_for("10us"), Ok(Duration::from_millis(1)));
        assert!(retain_for("0s").is_err());
    }

    #[test]
    fn settings_are_described_in_one_sentence() {
        let settings = InboxSettings { overflow: Overflow::Reject, retain_messages: 0, retain_ms: 5, max_bytes: None };
        assert_eq!(
            text("bob", &settings, 0),
            "bob's inbox rejects new messages when full, and retains no acked messages"
        );
        let settings =
            InboxSettings { overflow: Overflow::DropOldest, retain_messages: 1000, retain_ms: 3_600_000, ..settings };
        assert_eq!(
            text("bob", &settings, 7),
            "bob's inbox drops its oldest messages when full, and retains the last 1,000 acked \
                 messages, for 60 min (7 retained now)"
        );
    }
}
