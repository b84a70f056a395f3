//! `restante exchange`: manages exchanges, and publishes to them.

use clap::{Args, Subcommand};
use restante_client::routing::{ExchangeDeclaration, ExchangeKind, RoutingError};
use restante_client::{Client, Error, Recipients};
use restante_http::json;
use restante_proto::Name;
use serde_json::json;

use crate::commands::binding;
use crate::commands::job::{RelationArgs, WaitArgs};
use crate::commands::send::{MessageArgs, Sender, optional_in_dry_run};
use crate::common::confirm::Confirm;
use crate::common::connection::Connection;
use crate::common::failure::{Context as _, Failure};
use crate::common::output::{self, Output, counted, grouped, joined};
use crate::common::table::{Align, render};
use crate::common::{stats, values};

/// Manage AMQP exchanges, and publish to them.
///
/// An exchange stores nothing. It passes each message to the queues whose bindings match it; see `restante binding`.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  restante exchange declare orders --type topic
  restante exchange publish orders --routing-key eu.paid 'order 1234'
  restante exchange publish orders --routing-key eu.paid --dry-run
  restante exchange show orders")]
pub struct Exchange {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List exchanges, with how many of their messages matched no queue
    List {
        #[command(flatten)]
        output: Output,
    },
    /// Show an exchange and its bindings
    Show(Target),
    /// Create an exchange. Fails if one of that name has other properties
    Declare {
        #[command(flatten)]
        target: Target,
        /// How it routes: direct, fanout, topic or headers
        #[arg(long = "type", value_name = "TYPE", default_value = "direct", value_parser = kind)]
        kind: ExchangeKind,
        /// Match clients that declare it as not durable. It is stored either way
        #[arg(long)]
        transient: bool,
        /// Delete it with its last binding
        #[arg(long)]
        auto_delete: bool,
        /// Accept messages only from other exchanges
        #[arg(long)]
        internal: bool,
        /// Pass the messages that match no binding to this exchange
        #[arg(long, value_name = "EXCHANGE")]
        alternate: Option<String>,
        /// Route a message with the header x-delay only after that many milliseconds, like RabbitMQ's x-delayed-message
        #[arg(long)]
        delayed: bool,
    },
    /// Delete an exchange, and the bindings from and to it
    Delete {
        #[command(flatten)]
        target: Target,
        /// Fail if it is the source of a binding
        #[arg(long)]
        if_unused: bool,
        #[command(flatten)]
        confirm: Confirm,
    },
    /// Publish a message, and print how many queues it has reached. It has no delivery receipt, and only the header x-delay can delay it
    #[command(mut_arg("text", optional_in_dry_run))]
    Publish {
        /// Exchange name
        exchange: Name,
        /// The routing key
        #[arg(long, value_name = "KEY", default_value = "", value_parser = values::routing_key)]
        routing_key: String,
        /// Fail if the message matches no queue
        #[arg(long)]
        mandatory: bool,
        /// Publish nothing, but show where the message would go, and why not elsewhere
        #[arg(long, conflicts_with = "lines")]
        dry_run: bool,
        #[command(flatten)]
        message: Box<MessageArgs>,
    },
}

#[derive(Debug, Args)]
struct Target {
    /// Exchange name
    exchange: Name,
    #[command(flatten)]
    output: Output,
}

fn kind(text: &str) -> Result<ExchangeKind, &'static str> {
    ExchangeKind::ALL.into_iter().find(|kind| kind.name() == text).ok_or("expected direct, fanout, topic or headers")
}

impl Exchange {
    pub async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        let Command::Publish { exchange, routing_key, mandatory, dry_run, message } = &self.command else {
            return connection.with_client(async |client| self.command.execute(client).await).await;
        };
        let args = message.clone().routed(exchange, routing_key);
        let to = Recipients::Exchange(exchange.to_string());
        let sender = Sender { args: &args, to, mandatory: *mandatory, wait: WaitArgs::default() };
        if *dry_run {
            let ask = async |client: &Client, message| client.routing().dry_run(exchange, routing_key, message).await;
            return sender.dry_run(connection, ask).await;
        }
        sender.run(connection, &RelationArgs::default()).await
    }
}

impl Command {
    async fn execute(&self, client: &Client) -> Result<(), Failure> {
        let routing = client.routing();
        match self {
            Self::Publish { .. } => unreachable!("a send manages its own connection"),
            Self::List { output } => {
                let all = routing.exchanges().await.context("cannot list the exchanges")?;
                let exchanges = all.into_iter().map(Into::into).collect();
                output.print(&json::Exchanges { exchanges, more: false }, |all| list(&all.exchanges))
            }
            Self::Show(target) => {
                let exchange = target.read(client).await.context(target.cannot("read"))?;
                if target.output.json {
                    return output::print_json(&exchange);
                }
                let bindings =
                    binding::read(client, Some(&exchange.name), None).await.context(target.cannot("read"))?;
                output::print(&format!("{}\n\n{}", show(&exchange).trim_end(), binding::table(&bindings)))
            }
            &Self::Declare { ref target, kind, transient, auto_delete, internal, ref alternate, delayed } => {
                let declaration = ExchangeDeclaration {
                    kind,
                    durable: !transient,
                    auto_delete,
                    internal,
                    alternate: alternate.clone(),
                    is_delayed: delayed,
                };
                let is_new = routing.declare_exchange(&target.exchange, declaration).await;
                target.print(if is_new.context(target.cannot("declare"))? { "created" } else { "kept" })
            }
            Self::Delete { target, if_unused, confirm } => {
                let effect = async {
                    let exchange = target.read(client).await.context(target.cannot("delete"))?;
                    let bindings = if *if_unused { 0 } else { exchange.bindings };
                    let removed = [(bindings, "binding"), (exchange.delayed_messages, "delayed message")].into_iter();
                    let removed =
                        Vec::from_iter(removed.filter(|it| it.0 > 0).map(|(count, noun)| counted(count, noun)));
                    Ok((!removed.is_empty()).then(|| format!("remove {}", removed.join(" and "))))
                };
                confirm.ask(format!("deleting exchange {}", target.exchange), effect).await?;
                if !routing.delete_exchange(&target.exchange, *if_unused).await.context(target.cannot("delete"))? {
                    return Err(target.missing()).context(target.cannot("delete"));
                }
                target.print("deleted")
            }
        }
    }
}

impl Target {
    fn cannot(&self, verb: &str) -> String {
        format!("cannot {verb} exchange {}", self.exchange)
    }

    fn missing(&self) -> Error {
        Error::Rejected(RoutingError::NoSuchExchange(self.exchange.clone()).into())
    }

    async fn read(&self, client: &Client) -> Result<json::Exchange, Error> {
        client.routing().exchange(&self.exchange).await?.map(Into::into).ok_or_else(|| self.missing())
    }

    fn print(&self, action: &str) -> Result<(), Failure> {
        let exchange = &self.exchange;
        self.output
            .print(&json!({ "action": action, "exchange": exchange }), |_| format!("{action} exchange {exchange}"))
    }
}

fn flags(exchange: &json::Exchange) -> String {
    let flags = [
        (exchange.durable, "durable"),
        (exchange.auto_delete, "auto-delete"),
        (exchange.internal, "internal"),
        (exchange.delayed, "delayed"),
    ];
    joined(&Vec::from_iter(flags.into_iter().filter_map(|(is_set, name)| is_set.then_some(name))))
}

fn show(exchange: &json::Exchange) -> String {
    let from_policy = exchange.policy_alternate.as_ref().map(|name| format!("{name} (from its policy)"));
    let mut lines = vec![
        ("type", exchange.r#type.name().to_owned()),
        ("flags", flags(exchange)),
        ("alternate", joined(exchange.alternate.clone().or(from_policy).as_slice())),
        ("owner", joined(exchange.owner.as_slice())),
        ("messages", format!("{} published, {} unroutable", grouped(exchange.published), grouped(exchange.unroutable))),
    ];
    lines.extend(exchange.policy.clone().map(|name| ("policy", name)));
    lines.extend(exchange.delayed.then(|| ("waiting", counted(exchange.delayed_messages, "delayed message"))));
    stats::describe(&format!("exchange {}", exchange.name), &lines)
}

fn list(exchanges: &[json::Exchange]) -> String {
    let row = |it: &json::Exchange| {
        let [bindings, published, unroutable] = [it.bindings, it.published, it.unroutable].map(grouped);
        [it.name.clone(), it.r#type.name().to_owned(), flags(it), bindings, published, unroutable]
    };
    let columns = ["EXCHANGE", "TYPE", "FLAGS", "BINDINGS", "PUBLISHED", "UNROUTABLE"]
        .map(|title| (title, if matches!(title, "EXCHANGE" | "TYPE" | "FLAGS") { Align::Left } else { Align::Right }));
    render(columns, &Vec::from_iter(exchanges.iter().map(row)))
}
