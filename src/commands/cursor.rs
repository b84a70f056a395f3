//! `restante cursor`: manages the named cursors of retained topics.

use std::time::Duration;

use clap::{Args, Subcommand};
use restante_client::{Client, Error, ErrorCode};
use restante_http::json;
use restante_proto::Name;
use restante_proto::messaging::retention::Start;
use restante_proto::request::query::CursorInfo;
use serde_json::json;

use crate::commands::topic::offset_before;
use crate::common::confirm::{Confirm, Loss};
use crate::common::connection::Connection;
use crate::common::failure::{Context as _, Failure};
use crate::common::output::{Output, counted, grouped, human_duration};
use crate::common::table::{Align, render};
use crate::common::{stats, values};

/// Manage the named cursors of retained topics.
///
/// A cursor stores a reader's progress in the cluster. `restante topic read --cursor` creates and advances one. Its lag
/// is the number of stored messages that it has not passed. A cursor does not hold back retention: if messages are
/// removed before it reaches them, it reports how many it missed.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  restante cursor list orders
  restante cursor move orders billing earliest              read everything again
  restante cursor move 'orders.>' billing 1h                the last hour of a family
  restante cursor move orders billing 2025-01-31T09:00:00Z
  restante cursor delete orders billing")]
pub struct Cursor {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List a topic's cursors with their lag
    List {
        /// Topic name, or the filter of a retained family
        #[arg(value_parser = values::filter)]
        topic: Name,
        #[command(flatten)]
        output: Output,
    },
    /// Show a cursor
    Show(Target),
    /// Move a cursor forwards or backwards, or create it. Its reader continues from there
    Move {
        #[command(flatten)]
        target: Target,
        /// The next message to read: earliest, latest, an offset, an age such as 1h, a date, or a timestamp in RFC 3339
        #[arg(value_name = "START", value_parser = values::start)]
        to: Start,
        #[command(flatten)]
        confirm: Confirm,
    },
    /// Delete a cursor. The topic's messages stay
    Delete {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        confirm: Confirm,
    },
}

#[derive(Debug, Args)]
struct Target {
    /// Topic name, or the filter of a retained family
    #[arg(value_parser = values::filter)]
    topic: Name,
    /// Cursor name
    name: Name,
    #[command(flatten)]
    output: Output,
}

impl Cursor {
    pub async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        connection.with_client(async |client| self.command.execute(client).await).await
    }
}

impl Command {
    async fn execute(&self, client: &Client) -> Result<(), Failure> {
        match self {
            Self::List { topic, output } => {
                let rows = client.topic(topic).cursors().await;
                let rows = rows.context(format_args!("cannot list the cursors of {topic}"))?;
                let cursors = rows.into_iter().map(json::Cursor::from).collect();
                output.print(&json::Cursors { cursors, more: false }, |all| list(topic, &all.cursors))
            }
            Self::Show(target) => {
                target.output.print(&target.view(client).await?, |cursor| show(&target.topic, cursor))
            }
            Self::Move { target: target @ Target { topic, name, output }, to, confirm } => {
                let before = client.topic(topic).cursor_info(name).await;
                let created = matches!(before, Err(Error::Rejected(ErrorCode::NoSuchCursor)));
                let (action, preposition) = if created { ("created", "at") } else { ("moved", "to") };
                let effect = async {
                    let cursor = match before {
                        Err(Error::Rejected(ErrorCode::NoSuchCursor)) => return Ok(None),
                        before => before.context(target.cannot("move"))?,
                    };
                    Ok(skipped(client, topic, &cursor, *to)
                        .await
                        .map(|skipped| format!("skip {skipped} that it has not read")))
                };
                confirm.ask(format!("moving cursor {name} of {topic}"), effect).await?;
                client.topic(topic).move_cursor(name, *to).await.context(target.cannot("move"))?;
                output.print(&target.view(client).await?, |cursor| {
                    let offset = next_offset(cursor);
                    let lag = counted(cursor.lag, "message");
                    format!("{action} cursor {name} {preposition} offset {offset} of {topic}; {lag} to read")
                })
            }
            Self::Delete { target: target @ Target { topic, name, output }, confirm } => {
                let effect = async {
                    let lag = client.topic(topic).cursor_info(name).await.context(target.cannot("delete"))?.stats.ready;
                    Ok((lag > 0).then(|| format!("lose track of {} that it has not read", counted(lag, "message"))))
                };
                confirm.ask(format!("deleting cursor {name} of {topic}"), effect).await?;
                client.topic(topic).delete_cursor(name).await.context(target.cannot("delete"))?;
                let done = json!({ "action": "deleted", "topic": topic, "cursor": name });
                output.print(&done, |_| format!("deleted cursor {name} of {topic}"))
            }
        }
    }
}

impl Target {
    fn cannot(&self, verb: &str) -> String {
        format!("cannot {verb} cursor {} of {}", self.name, self.topic)
    }

    async fn view(&self, client: &Client) -> Result<json::Cursor, Failure> {
        Ok(client.topic(&self.topic).cursor_info(&self.name).await.context(self.cannot("read"))?.into())
    }
}

/// The unread messages that `cursor` passes over if it moves to `to`, if there are any.
async fn skipped(client: &Client, topic: &Name, cursor: &CursorInfo, to: Start) -> Option<Loss> {
    let passed = cursor.bookmark.after.0.saturating_add(cursor.missed);
    let lag = cursor.stats.ready;
    let after = match to {
        Start::Earliest => Some(0),
        Start::Latest => Some(u64::MAX),
        Start::Offset(offset) => Some(offset.0.saturating_sub(1)),
        Start::Bookmark(bookmark) => Some(bookmark.after.0),
        Start::Time(_) => offset_before(client, topic, to).await,
    };
    let count = after.map_or(lag, |after| after.saturating_sub(passed).min(lag));
    // Offsets count messages only if none of them was replaced or has expired.
    let end = client.topic(topic).info().await.ok().and_then(|topic| topic.log).map_or(u64::MAX, |log| log.end.0);
    let is_exact = after.is_some_and(|after| after >= end || end.saturating_sub(passed) == lag);
    (count > 0).then(|| if is_exact { Loss::exactly(count) } else { Loss::up_to(count) })
}

fn next_offset(cursor: &json::Cursor) -> String {
    grouped(cursor.committed.saturating_add(1))
}

fn show(topic: &Name, cursor: &json::Cursor) -> String {
    let lines = [
        ("next offset", next_offset(cursor)),
        ("lag", grouped(cursor.lag)),
        ("oldest", stats::age(cursor.stats.oldest_age_ms)),
        ("missed", grouped(cursor.missed)),
        ("consumers", grouped(cursor.stats.consumers.into())),
        ("idle", human_duration(Duration::from_millis(cursor.idle_ms))),
        ("rates", stats::rates(&cursor.stats)),
    ];
    stats::describe(&format!("cursor {} of topic {topic}", cursor.name), &lines)
}

fn list(topic: &Name, cursors: &[json::Cursor]) -> String {
    if cursors.is_empty() {
        return format!("{topic} has no cursors; create one with `restante topic read '{topic}' --cursor NAME`\n");
    }
    let row = |cursor: &json::Cursor| {
        [
            cursor.name.clone(),
            next_offset(cursor),
            grouped(cursor.lag),
            stats::age(cursor.stats.oldest_age_ms),
            grouped(cursor.missed),
            grouped(cursor.stats.consumers.into()),
            human_duration(Duration::from_millis(cursor.idle_ms)),
            stats::per_second(cursor.stats.rates.acked_per_minute),
        ]
    };
    let titles = ["CURSOR", "NEXT OFFSET", "LAG", "OLDEST", "MISSED", "CONSUMERS", "IDLE", "ACKED/S"];
    let columns = titles.map(|title| (title, if title == "CURSOR" { Align::Left } else { Align::Right }));
    render(columns, &cursors.iter().map(row).collect::<Vec<_>>())
}
