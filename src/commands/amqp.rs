//! `restante amqp`: lists and closes AMQP connections, and imports RabbitMQ's definitions.

use clap::{Args, Subcommand};
use restante_client::Client;
use restante_http::json;
use restante_proto::Id;
use serde_json::json;

use crate::commands::amqp_import::ImportArgs;
use crate::common::confirm::Confirm;
use crate::common::connection::Connection;
use crate::common::failure::{Context as _, Exit, Failure};
use crate::common::output::{Output, counted, grouped};
use crate::common::table::{Align, render};

/// Manage AMQP connections, and import RabbitMQ's definitions.
///
/// For what AMQP clients declare, see `restante exchange`, `restante binding` and `restante queue`.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  restante amqp import definitions.json --dry-run
  restante amqp connections
  restante amqp close 1245184")]
pub struct Amqp {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List your connections, or as an administrator those of the namespace
    Connections {
        #[command(flatten)]
        output: Output,
    },
    /// Close a connection. Its unacked messages return to their queues, and its exclusive queues are deleted
    Close {
        /// The id from `restante amqp connections`
        id: u64,
        #[command(flatten)]
        confirm: Confirm,
        #[command(flatten)]
        output: Output,
    },
    Import(ImportArgs),
}

impl Amqp {
    pub async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        match &self.command {
            Command::Import(import) => import.run(connection).await,
            command => connection.with_client(async |client| command.execute(client).await).await,
        }
    }
}

impl Command {
    async fn execute(&self, client: &Client) -> Result<(), Failure> {
        let routing = client.routing();
        match self {
            Self::Import(_) => unreachable!("an import opens its own connections"),
            Self::Connections { output } => {
                let all = routing.connections().await.context("cannot list the connections")?;
                let connections = all.into_iter().map(Into::into).collect();
                output.print(&json::AmqpConnections { connections, more: false }, |all| list(&all.connections))
            }
            Self::Close { id, confirm, output } => {
                let cannot = format!("cannot close connection {id}");
                let effect = async {
                    let found = routing.connections().await.context(&cannot)?.into_iter().find(|it| it.id.0 == *id);
                    Ok(found.map(|it| {
                        format!("requeue {}, and delete its exclusive queues", counted(it.unacked, "message"))
                    }))
                };
                confirm.ask(format!("closing connection {id}"), effect).await?;
                if !routing.close_connection(Id(*id)).await.context(&cannot)? {
                    return Err(Failure::new(Exit::Rejected, format!("connection {id} is not open"))
                        .hint("List the connections with `restante amqp connections`."));
                }
                output.print(&json!({ "action": "closed", "connection": id }), |_| format!("closed connection {id}"))
            }
        }
    }
}

fn list(connections: &[json::AmqpConnection]) -> String {
    if connections.is_empty() {
        return "no AMQP connections\n".to_owned();
    }
    let row = |it: &json::AmqpConnection| {
        let id = it.id.to_string();
        let consumers = grouped(it.consumers.into());
        let unacked = grouped(it.unacked);
        let user = it.user.clone().unwrap_or_default();
        [&id, &it.name, &user, &it.product, &it.peer, &it.server, &it.opened_at, &consumers, &unacked]
            .map(|cell| if cell.is_empty() { "-".to_owned() } else { cell.clone() })
    };
    let columns = ["ID", "NAME", "USER", "CLIENT", "ADDRESS", "SERVER", "OPENED", "CONSUMERS", "UNACKED"]
        .map(|title| (title, if matches!(title, "CONSUMERS" | "UNACKED") { Align::Right } else { Align::Left }));
    render(columns, &Vec::from_iter(connections.iter().map(row)))
}
