//! `restante binding`: manages the bindings of exchanges.

use restante_client::ObjectOwner;
use std::collections::BTreeMap;

use clap::{Args, Subcommand};
use restante_client::routing::{self, BindingTarget, Value};
use restante_client::{Client, Error};
use restante_http::json;
use restante_proto::Name;
use serde_json::json;

use crate::common::connection::Connection;
use crate::common::failure::{Context as _, Exit, Failure};
use crate::common::output::{Output, joined, printable};
use crate::common::table::{Align, render};
use crate::common::values;

/// Manage the bindings by which exchanges route messages.
///
/// Every user who adds a binding becomes one of its owners. It is suspended while none of them has the permissions for it.
///
/// If its queue is full, publishers wait if an owner may manage the exchange. Otherwise the queue keeps the message beyond its
/// own limits, up to the cluster's. With `--argument x-when-full=skip`, it misses the message.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  restante binding add orders --queue billing --key 'eu.#'
  restante binding add reports --queue pdf --argument x-match=any --argument format=pdf
  restante binding add orders --exchange audit --key '#'
  restante binding list --queue billing
  restante binding remove orders --queue billing --key 'eu.#'")]
pub struct Binding {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List bindings
    List {
        /// Only those of this exchange
        source: Option<Name>,
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        output: Output,
    },
    /// Add a binding, unless it exists
    Add(Definition),
    /// Remove the binding that has exactly this key and these arguments
    Remove(Definition),
}

#[derive(Debug, Args)]
struct Target {
    /// The queue that receives the messages
    #[arg(long, value_name = "QUEUE")]
    queue: Option<Name>,
    /// The exchange that receives the messages
    #[arg(long, value_name = "EXCHANGE", conflicts_with = "queue")]
    exchange: Option<Name>,
}

#[derive(Debug, Args)]
struct Definition {
    /// The exchange that passes the messages on
    source: Name,
    #[command(flatten)]
    target: Target,
    /// The routing key. In a topic exchange, * stands for one word and # for any number
    #[arg(long, value_name = "KEY", default_value = "", value_parser = values::routing_key)]
    key: String,
    /// x-when-full=skip or reject, or for a headers exchange a header to match or x-match; can be repeated. 7 is an integer, and '"7"' a string
    #[arg(long = "argument", value_name = "NAME=VALUE", value_parser = values::argument)]
    arguments: Vec<(String, Value)>,
    #[command(flatten)]
    output: Output,
}

impl Binding {
    pub async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        connection.with_client(async |client| self.command.execute(client).await).await
    }
}

impl Command {
    async fn execute(&self, client: &Client) -> Result<(), Failure> {
        match self {
            Self::List { source, target, output } => {
                let bindings =
                    read(client, source.as_deref(), target.get()).await.context("cannot list the bindings")?;
                output.print(&json::Bindings { bindings, more: false }, |all| table(&all.bindings))
            }
            Self::Add(definition) => {
                let (binding, what) = definition.binding()?;
                let is_new = client.routing().bind(binding).await.context(format!("cannot add {what}"))?;
                definition.print(if is_new { "added" } else { "kept" }, &what)
            }
            Self::Remove(definition) => {
                let (binding, what) = definition.binding()?;
                if !client.routing().unbind(binding).await.context(format!("cannot remove {what}"))? {
                    return Err(Failure::new(Exit::Rejected, format!("{what} does not exist"))
                        .hint("Pass the key and the arguments that `restante binding list` shows."));
                }
                definition.print("removed", &what)
            }
        }
    }
}

impl Target {
    fn get(&self) -> Option<BindingTarget> {
        self.queue.clone().map(BindingTarget::Queue).or_else(|| self.exchange.clone().map(BindingTarget::Exchange))
    }
}

impl Definition {
    /// The binding and its description.
    fn binding(&self) -> Result<(routing::Binding, String), Failure> {
        let target = self.target.get().ok_or_else(|| Failure::new(Exit::Usage, "pass --queue or --exchange"))?;
        let source = self.source.clone();
        let key = self.key.clone();
        let arguments = self.arguments.iter().cloned().collect();
        let what =
            format!("the binding from {source} to {} {} with the key {key:?}", target.kind().name(), target.name());
        Ok((routing::Binding { source, target, key, arguments }, what))
    }

    fn print(&self, action: &str, what: &str) -> Result<(), Failure> {
        self.output.print(&json!({ "action": action, "source": self.source }), |_| format!("{action} {what}"))
    }
}

/// Lists bindings as `/v1` returns them.
pub async fn read(
    client: &Client,
    source: Option<&str>,
    target: Option<BindingTarget>,
) -> Result<Vec<json::Binding>, Error> {
    Ok(client.routing().bindings(source, target).await?.into_iter().map(Into::into).collect())
}

/// Formats arguments as `--argument` accepts them.
pub fn arguments_text(arguments: &BTreeMap<String, serde_json::Value>) -> String {
    printable(&joined(&Vec::from_iter(arguments.iter().map(|(name, value)| format!("{name}={value}")))))
}

pub fn table(bindings: &[json::Binding]) -> String {
    if bindings.is_empty() {
        return "no bindings; add one with `restante binding add`\n".to_owned();
    }
    let row = |it: &json::Binding| {
        let owners = Some(ObjectOwner::list(&it.owners)).filter(|list| !list.is_empty()).or_else(|| it.owner.clone());
        let owner = format!("{}{}", owners.as_deref().unwrap_or("-"), if it.suspended { " (suspended)" } else { "" });
        let target = format!("{} {}", it.target_type, it.target);
        [it.source.clone(), target, format!("{:?}", it.key), arguments_text(&it.arguments), owner]
    };
    let columns = ["EXCHANGE", "BOUND TO", "KEY", "ARGUMENTS", "OWNERS"].map(|title| (title, Align::Left));
    render(columns, &Vec::from_iter(bindings.iter().map(row)))
}
