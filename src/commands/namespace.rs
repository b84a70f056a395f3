//! `restante namespace`: manages namespaces and their quotas.

use clap::{ArgGroup, Args, Subcommand};
use restante_client::{Access, NamespaceInfo, NamespaceQuota};
use restante_http::json;
use restante_proto::Name;
use restante_proto::security::auth::DEFAULT_NAMESPACE;
use serde_json::json;

use crate::common::confirm::Confirm;
use crate::common::connection::Connection;
use crate::common::failure::{Context as _, Failure};
use crate::common::output::{Output, counted, grouped, human_size};
use crate::common::settings::{self, Optional};
use crate::common::stats;
use crate::common::table::{Align, render};

/// Manage namespaces, which isolate tenants.
///
/// A namespace has its own clients, queues, topics, users, roles, tokens and quotas. Administrators of the namespace
/// `default` manage all of them, and act in another one with --namespace.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  restante namespace create acme --max-bytes 10GiB --max-rate 5000
  restante user create bob --role admin --password --namespace acme
  restante namespace set acme --max-rate none
  restante namespace list")]
pub struct Namespace {
    #[command(subcommand)]
    command: Command,
    /// Print JSON instead of text
    #[arg(long, global = true)]
    json: bool,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Create a namespace
    Create(Change),
    /// Change the quotas and settings that are given. They apply at once
    #[command(group(ArgGroup::new("quotas").args(["max_bytes", "max_connections", "max_rate", "cross_topics"]).required(true).multiple(true)))]
    Set(Change),
    /// List the namespaces with their usage
    List,
    /// Show a namespace's usage and quotas
    Show {
        /// Namespace name
        name: Name,
    },
    /// Delete a namespace with everything in it: messages, clients, queues, topics, users, roles and tokens
    Delete {
        /// Namespace name
        name: Name,
        #[command(flatten)]
        confirm: Confirm,
    },
}

#[derive(Debug, Args)]
struct Change {
    /// Namespace name
    name: Name,
    /// Reject sends while the namespace stores this much, or `none`
    #[arg(long, value_name = "SIZE", value_parser = settings::size_or_none)]
    max_bytes: Option<Optional<u64>>,
    /// Maximum number of connections to each server, or `none`
    #[arg(long, value_name = "N", value_parser = settings::number_or_none::<u64>)]
    max_connections: Option<Optional<u64>>,
    /// Maximum messages per second through each server, or `none`. Faster producers are slowed down
    #[arg(long, value_name = "N", value_parser = settings::number_or_none::<u64>)]
    max_rate: Option<Optional<u64>>,
    /// Whether its topics and the bindings of the exchange amq.topic get each other's messages [initially: true, but false in a
    /// namespace from before 0.4]
    #[arg(long, value_name = "BOOL")]
    cross_topics: Option<bool>,
}

impl Change {
    fn quotas(&self) -> Vec<NamespaceQuota> {
        let quotas = [
            self.max_bytes.map(|max| NamespaceQuota::StorageBytes(max.0)),
            self.max_connections.map(|max| NamespaceQuota::Connections(max.0)),
            self.max_rate.map(|max| NamespaceQuota::MessagesPerSecond(max.0)),
        ];
        quotas.into_iter().flatten().collect()
    }

    async fn set_crossing(&self, access: &Access) -> Result<(), Failure> {
        let Some(enabled) = self.cross_topics else { return Ok(()) };
        let set = access.set_topic_crossing(&self.name, enabled).await;
        set.context(format_args!("cannot set --cross-topics for namespace {}", self.name))
    }
}

impl Namespace {
    pub async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        connection.with_client(async |client| self.execute(&client.access()).await).await
    }

    async fn execute(&self, access: &Access) -> Result<(), Failure> {
        let output = Output { json: self.json };
        let cannot = |verb: &str, name: &Name| format!("cannot {verb} namespace {name}");
        let (title, name) = match &self.command {
            Command::List => {
                let namespaces = access.namespaces().await.context("cannot list the namespaces")?;
                return output.print(&json::Namespaces { namespaces, more: false }, |all| list(&all.namespaces));
            }
            Command::Delete { name, confirm } => {
                let effect = async {
                    let found = access.namespace(name).await.context(cannot("delete", name))?;
                    let counts = [
                        (found.clients, "client"),
                        (found.queues, "queue"),
                        (found.topics, "topic"),
                        (found.users, "user"),
                    ];
                    let counts = counts.map(|(count, noun)| counted(count, noun)).join(", ");
                    // The cluster refuses to delete the default namespace.
                    Ok((found.stored_bytes > 0 && name.as_str() != DEFAULT_NAMESPACE)
                        .then(|| format!("delete {}: {counts} and all messages", human_size(found.stored_bytes))))
                };
                confirm.ask(format!("deleting namespace {name}"), effect).await?;
                access.delete_namespace_with_contents(name).await.context(cannot("delete", name))?;
                let done = json!({ "action": "deleted", "namespace": name });
                return output.print(&done, |_| format!("deleted namespace {name}"));
            }
            Command::Create(change @ Change { name, .. }) => {
                access.create_namespace(name, &change.quotas()).await.context(cannot("create", name))?;
                change.set_crossing(access).await?;
                ("created namespace", name)
            }
            Command::Set(change @ Change { name, .. }) => {
                if !change.quotas().is_empty() {
                    access.set_quotas(name, &change.quotas()).await.context(cannot("change", name))?;
                }
                change.set_crossing(access).await?;
                ("changed namespace", name)
            }
            Command::Show { name } => ("namespace", name),
        };
        let namespace = access.namespace(name).await.context(cannot("read", name))?;
        let crossing = if namespace.crosses_topics { "meets the topics" } else { "is apart from the topics" };
        let routing = [("amq.topic", crossing.to_owned()), ("unroutable", grouped(namespace.unroutable))];
        let lines: Vec<_> = LABELS.into_iter().zip(cells(&namespace)).chain(routing).collect();
        output.print(&namespace, |_| stats::describe(&format!("{title} {name}"), &lines))
    }
}

const LABELS: [&str; 8] =
    ["users", "clients", "queues", "topics", "stored", "max bytes", "max connections", "max rate"];

/// The values for [`LABELS`].
fn cells(namespace: &NamespaceInfo) -> [String; 8] {
    let limit = |limit: Option<u64>, format: fn(u64) -> String| limit.map_or("none".to_owned(), format);
    [
        grouped(namespace.users),
        grouped(namespace.clients),
        grouped(namespace.queues),
        grouped(namespace.topics),
        human_size(namespace.stored_bytes),
        limit(namespace.quotas.storage_bytes, human_size),
        limit(namespace.quotas.connections, grouped),
        limit(namespace.quotas.messages_per_second, |rate| format!("{}/s", grouped(rate))),
    ]
}

fn list(namespaces: &[NamespaceInfo]) -> String {
    let titles = LABELS.map(str::to_uppercase);
    let columns = std::array::from_fn::<_, 9, _>(|index| match index {
        0 => ("NAMESPACE", Align::Left),
        _ => (titles[index - 1].as_str(), Align::Right),
    });
    let row = |namespace: &NamespaceInfo| {
        let [a, b, c, d, e, f, g, h] = cells(namespace);
        [namespace.name.to_string(), a, b, c, d, e, f, g, h]
    };
    render(columns, &namespaces.iter().map(row).collect::<Vec<_>>())
}
