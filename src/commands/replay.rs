//! `restante replay`: prints what a topic, a family of topics or an inbox has retained.

use std::collections::VecDeque;

use clap::Args;
use restante_client::{Client, Delivery, Error, ErrorCode, InboxPage, TopicEvent};
use restante_proto::messaging::retention::Start;
use restante_proto::{BadName, Name, Offset};

use crate::commands::consume;
use crate::commands::queue::hint_if_queue;
use crate::commands::topic::read::Read;
use crate::common::connection::Connection;
use crate::common::failure::{Context as _, Exit, Failure};
use crate::common::output::{self, Output};
use crate::common::values;

/// Retained messages of an inbox that are fetched per request.
const PAGE_SIZE: u32 = 1000;

/// Print the messages that a topic, a family of topics or an inbox has retained.
///
/// Replaying removes nothing, and affects no subscriber or consumer. `restante topic retain` makes a topic or a family
/// keep what is published, and `restante inbox set --retain` makes an inbox keep what is acked.
///
/// If a client and a topic share the name, it means the client, unless --from or --follow is given.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  restante replay orders.new --from 1h           the last hour of a topic
  restante replay 'orders.>' --follow            a family, and then new messages until Ctrl-C
  restante replay bob --last 10                  the last messages that a client has acked
  restante replay bob --json | jq -r .payload

To continue where the last run has stopped, use `restante topic read --cursor`.")]
pub struct Replay {
    /// A retained topic, a retained filter such as 'orders.>', or a client
    #[arg(value_parser = topic_or_client)]
    name: Name,
    /// A topic's first message: earliest, latest, an offset, an age such as 1h, a date, or a timestamp in RFC 3339
    #[arg(long, value_name = "START", value_parser = values::start, conflicts_with_all = ["after", "last"])]
    from: Option<Start>,
    /// Keep printing a topic's new messages until Ctrl-C
    #[arg(long, conflicts_with_all = ["after", "last"])]
    follow: bool,
    /// Print only the last N messages
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    last: Option<u32>,
    #[command(flatten)]
    cursor: consume::CursorArgs,
    #[command(flatten)]
    output: Output,
}

fn topic_or_client(text: &str) -> Result<Name, BadName> {
    values::filter(text).or_else(|_| Name::new(text))
}

impl Replay {
    pub async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        connection.with_client(async |client| self.execute(client).await).await
    }

    async fn execute(&self, client: &Client) -> Result<(), Failure> {
        if self.from.is_some() || self.follow {
            return self.print_topic(client).await;
        }
        let error = match client.retained(&self.name, self.cursor.cursor(), PAGE_SIZE).await {
            Ok(first) => return self.print_inbox(client, first).await,
            Err(error) => error,
        };
        let is_denied = matches!(error, Error::Rejected(ErrorCode::PermissionDenied { .. }));
        let is_no_client = matches!(error, Error::Rejected(ErrorCode::NotRegistered) | Error::InvalidName(_));
        if self.cursor.cursor().is_some() || !(is_denied || is_no_client) {
            return Err(error).context(self.cannot_replay());
        }
        match client.topic(&self.name).read(Start::Latest).await {
            Ok(_) => self.print_topic(client).await,
            Err(Error::Rejected(_) | Error::InvalidName(_)) if is_denied => Err(error).context(self.cannot_replay()),
            Err(Error::Rejected(ErrorCode::NoSuchTopic | ErrorCode::NotRetained) | Error::InvalidName(_)) => {
                let name = &self.name;
                let failure = Failure::new(Exit::Rejected, format!("{name} is neither a retained topic nor a client"))
                    .hint(format!("To keep what is published from now on, run `restante topic retain '{name}'`."));
                Err(hint_if_queue(client, name, "queue peek", Failure { is_not_found: true, ..failure }).await)
            }
            Err(error) => Err(error).context(self.cannot_replay()),
        }
    }

    async fn print_topic(&self, client: &Client) -> Result<(), Failure> {
        let Some(count) = self.last else {
            let from = self.from.unwrap_or(Start::Earliest);
            return Read::without_cursor(self.name.clone(), from, self.follow, self.output).execute(client).await;
        };
        let tail = last_of_topic(client, &self.name, count).await.context(self.cannot_replay())?;
        tail.iter().try_for_each(|message| self.print(message))
    }

    async fn print_inbox(&self, client: &Client, mut page: InboxPage) -> Result<(), Failure> {
        let mut tail = VecDeque::new();
        let mut is_empty = true;
        loop {
            is_empty &= page.messages.is_empty();
            for message in page.messages {
                match self.last {
                    Some(count) => keep_last(&mut tail, message, count),
                    None => self.print(&message)?,
                }
            }
            let Some(next) = page.next else { break };
            page = client.retained(&self.name, Some(next), PAGE_SIZE).await.context(self.cannot_replay())?;
        }
        tail.iter().try_for_each(|message| self.print(message))?;
        if is_empty && !self.output.json {
            let name = &self.name;
            let (settings, _) = client.inbox_settings(&self.name).await?;
            let after = self.cursor.cursor().map_or(String::new(), |at| format!(" after offset {}", at.after));
            output::print_stderr(&match settings.retain_messages {
                0 => format!(
                    "retention is off for {name}'s inbox; enable it with `restante inbox set {name} --retain 1000`"
                ),
                _ => format!("{name}'s inbox has no retained messages{after}"),
            });
        }
        Ok(())
    }

    fn print(&self, message: &Delivery) -> Result<(), Failure> {
        output::print(&(consume::line(message, self.output) + "\n"))
    }

    fn cannot_replay(&self) -> String {
        format!("cannot replay {}", self.name)
    }
}

fn keep_last(tail: &mut VecDeque<Delivery>, message: Delivery, count: u32) {
    if tail.len() == count as usize {
        tail.pop_front();
    }
    tail.push_back(message);
}

/// The last `count` messages of a topic. Replaced and expired messages leave gaps in the offsets, so the range that is
/// read grows until it has enough.
async fn last_of_topic(client: &Client, name: &Name, count: u32) -> Result<VecDeque<Delivery>, Error> {
    let topic = client.topic(name);
    let end = topic.read(Start::Latest).await?.end();
    let mut offsets = u64::from(count);
    loop {
        let first = end.0.saturating_sub(offsets) + 1;
        let mut reader = topic.read(Start::Offset(Offset(first))).await?;
        let mut tail = VecDeque::new();
        let mut has_oldest = first == 1;
        while !reader.is_caught_up() && reader.bookmark().after < end {
            match reader.next().await.ok_or(Error::Closed)?? {
                TopicEvent::Message(message) => keep_last(&mut tail, message, count),
                TopicEvent::Missed(_) => has_oldest = true,
                TopicEvent::Moved(_) => {}
            }
        }
        if has_oldest || tail.len() == count as usize {
            return Ok(tail);
        }
        offsets = offsets.saturating_mul(4);
    }
}
