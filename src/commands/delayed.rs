//! `restante delayed`: lists and cancels delayed messages.

use clap::{Args, Subcommand};
use futures::TryStreamExt as _;
use restante_client::{Address, Client, Error, ErrorCode};
use restante_http::json;
use restante_proto::{Id, Name, Timestamp};

use crate::commands::consume::MessageView;
use crate::common::confirm::{Confirm, Loss};
use crate::common::connection::Connection;
use crate::common::failure::{Context as _, Failure};
use crate::common::output::{self, Output};

/// List or cancel messages that were sent with --delay or --deliver-at and are not due yet.
///
/// Deleting an inbox, a queue or a topic also cancels its delayed messages. For recurring messages, see
/// `restante schedule`.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  restante delayed list
  restante delayed list --queue jobs
  restante delayed cancel --queue jobs 1245184        one message, by its id in the list
  restante delayed cancel --to bob --all")]
pub struct Delayed {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List delayed messages with their id, due time and destination
    List {
        #[command(flatten)]
        destination: Destination,
        /// Maximum number of messages to show
        #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..))]
        count: u64,
        #[command(flatten)]
        output: Output,
    },
    /// Cancel one or all of a destination's delayed messages
    #[command(mut_group("Destination", |group| group.required(true)))]
    Cancel {
        #[command(flatten)]
        destination: Destination,
        /// The message's id, from `restante delayed list`
        #[arg(required_unless_present = "all")]
        id: Option<u64>,
        /// Cancel all of the destination's delayed messages, and a queue's jobs that wait for others
        #[arg(long, conflicts_with = "id")]
        all: bool,
        #[command(flatten)]
        confirm: Confirm,
        #[command(flatten)]
        output: Output,
    },
}

#[derive(Debug, Args)]
#[group(multiple = false)]
struct Destination {
    /// Messages for this client's inbox
    #[arg(long, value_name = "NAME")]
    to: Option<Name>,
    /// Messages for this queue
    #[arg(long, value_name = "QUEUE")]
    queue: Option<Name>,
    /// Messages for this topic
    #[arg(long, value_name = "TOPIC", value_parser = Name::topic)]
    topic: Option<Name>,
    /// Broadcasts
    #[arg(long)]
    broadcast: bool,
}

impl Destination {
    fn address(&self) -> Option<Address> {
        (self.to.clone().map(Address::Inbox))
            .or_else(|| self.queue.clone().map(Address::Queue))
            .or_else(|| self.topic.clone().map(Address::Topic))
            .or(self.broadcast.then_some(Address::Broadcast))
    }
}

impl Delayed {
    pub async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        connection.with_client(async |client| self.command.execute(client).await).await
    }
}

impl Command {
    async fn execute(&self, client: &Client) -> Result<(), Failure> {
        match self {
            Self::List { destination, count, output } => list(client, destination.address(), *count, *output).await,
            Self::Cancel { destination, id, all, confirm, output } => {
                let Some(to) = destination.address() else { unreachable!("clap requires a destination") };
                if *all {
                    let cannot = format!("cannot cancel messages for {to}");
                    let effect = async { cancel_effect(client, &to).await.context(&cannot) };
                    confirm.ask(format!("cancelling all delayed messages for {to}"), effect).await?;
                }
                let cancelled = client.cancel_scheduled(to.clone(), id.map(Id)).await.map_err(|error| match error {
                    Error::Rejected(ErrorCode::NoSuchMessage) => Failure::from(error)
                        .hint("The id may belong to another destination; see `restante delayed list`."),
                    error => error.into(),
                });
                let cancelled = cancelled.context(format_args!("cannot cancel messages for {to}"))?;
                output::print_removed(*output, cancelled, |messages| format!("cancelled {messages} for {to}"))
            }
        }
    }
}

/// What cancelling all delayed messages for `to` ends, if anything. The text follows "would".
async fn cancel_effect(client: &Client, to: &Address) -> Result<Option<String>, Error> {
    let all = count(client, to).await?;
    let waiting = if let Address::Queue(name) = to { client.queue(name).info().await?.waiting } else { 0 };
    let others =
        if waiting > 0 { format!(", including {}", output::counted(waiting, "waiting job")) } else { String::new() };
    Ok((all > 0).then(|| format!("drop {}{others}", Loss::exactly(all))))
}

/// The number of delayed messages for `to`. For a queue, it includes the jobs that wait for others.
pub async fn count(client: &Client, to: &Address) -> Result<u64, Error> {
    match to {
        Address::Inbox(name) => Ok(client.inbox_info(name).await?.stats.delayed),
        Address::Queue(name) => Ok(client.queue(name).info().await?.stats.delayed),
        Address::Topic(_) | Address::Broadcast => {
            client.scheduled(Some(to.clone())).try_fold(0, |count, _| std::future::ready(Ok(count + 1))).await
        }
    }
}

/// Prints the first `count` delayed messages for `to`, or for any destination.
pub async fn list(client: &Client, to: Option<Address>, count: u64, output: Output) -> Result<(), Failure> {
    let mut all = client.scheduled(to);
    let mut printed = 0;
    while let Some(found) = all.try_next().await.context("cannot list the delayed messages")? {
        if printed == count {
            output::print_stderr("more messages follow; raise --count to see them");
            break;
        }
        let message = MessageView::new(&found.message);
        let shown = json::DelayedMessage {
            id: found.id.0,
            to: (&found.to).into(),
            deliver_at: Timestamp::from(found.due).to_string(),
            suspended: found.is_suspended(),
            message: message.json(),
        };
        output.print(&shown, |json::DelayedMessage { id, deliver_at, suspended, .. }| {
            let due = if *suspended { "suspended" } else { deliver_at };
            format!("{id}  {due}  {}  {}", found.to, message.summary())
        })?;
        printed += 1;
    }
    if printed == 0 && !output.json { output::print("no delayed messages\n") } else { Ok(()) }
}
