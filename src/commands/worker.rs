//! `restante worker`: lists the workers of all queues, and disconnects one.

use clap::{Args, Subcommand};
use restante_client::{Client, ConsumerInfo, ConsumerLabel, Error, ErrorCode, Page, Poller, Workers};
use restante_http::json;
use restante_proto::Name;
use serde_json::json;

use crate::common::connection::Connection;
use crate::common::failure::{Context as _, Exit, Failure};
use crate::common::output::{Output, counted, grouped, joined, printable};
use crate::common::stats::age;
use crate::common::table::Align::{Left, Right};
use crate::common::table::render;

/// List the workers of all queues, or disconnect one.
///
/// A worker has one consumer for each of its queues. To run a worker, see `restante work`.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  restante worker list
  restante worker disconnect 1245184               one consumer
  restante worker disconnect media@web-3:4711      all consumers of one process")]
pub struct Worker {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List the consumers of all queues. STALLED is the time for which one has held leases without ending any
    List(Scope),
    /// End a consumer, and requeue the jobs that it holds
    ///
    /// No job is lost, and none counts a failed attempt. Each is ready again once the worker has confirmed its stop, or else when
    /// its lease has ended. A worker whose process still runs connects again, so stop the process to keep it away.
    Disconnect {
        /// A CONSUMER from `restante worker list`, or a WORKER, which stands for all consumers of that process
        #[arg(value_name = "ID")]
        id: String,
        #[command(flatten)]
        scope: Scope,
    },
}

#[derive(Debug, Args)]
struct Scope {
    /// Only the consumers of this queue [default: all queues]
    #[arg(long, value_name = "QUEUE")]
    queue: Option<Name>,
    #[command(flatten)]
    output: Output,
}

impl Worker {
    pub async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        connection.with_client(async |client| self.command.execute(client).await).await
    }
}

impl Command {
    async fn execute(&self, client: &Client) -> Result<(), Failure> {
        match self {
            Self::List(scope) => {
                let workers = scope.workers(client).await?;
                let consumers = Page { items: workers.consumers.clone(), more: false };
                scope.output.print(&json::Workers::new(consumers, workers.pollers.clone()), |_| table(&workers))
            }
            Self::Disconnect { id, scope } => disconnect(client, id, scope).await,
        }
    }
}

impl Scope {
    async fn workers(&self, client: &Client) -> Result<Workers, Failure> {
        let Some(name) = &self.queue else { return client.workers().await.context("cannot list the workers") };
        let queue = client.queue(name);
        let listed = futures::try_join!(queue.consumers(), queue.info());
        let (consumers, info) = listed.context(format_args!("cannot list the workers of queue {name}"))?;
        // A poller that holds leases is among the consumers.
        let idle = info.pollers.into_iter().filter(|poller| poller.in_flight == 0);
        Ok(Workers {
            consumers: consumers.into_iter().map(|consumer| (name.clone(), consumer)).collect(),
            pollers: idle.map(|poller| (name.clone(), poller)).collect(),
        })
    }
}

async fn disconnect(client: &Client, id: &str, scope: &Scope) -> Result<(), Failure> {
    let mut consumers = scope.workers(client).await?.consumers;
    consumers.retain(|(_, it)| it.id.to_string() == id || it.label.short().is_some_and(|label| label.as_str() == id));
    let mut disconnected = Vec::new();
    let mut requeued = 0;
    for (queue, consumer) in &consumers {
        match client.queue(queue).disconnect(consumer.id).await {
            // The consumer has ended since it was listed.
            Err(Error::Rejected(ErrorCode::ConsumerEnded)) => continue,
            held => {
                let done = if disconnected.is_empty() { "" } else { "disconnected some consumers, but " };
                requeued +=
                    held.context(format_args!("{done}cannot disconnect consumer {} of queue {queue}", consumer.id))?;
            }
        }
        disconnected.push((queue, consumer.id));
    }
    if disconnected.is_empty() {
        let failure = Failure::new(Exit::Rejected, format!("there is no consumer or worker {}", printable(id)));
        return Err(Failure { is_not_found: true, ..failure }.hint("List them with `restante worker list`."));
    }
    let listed = Vec::from_iter(disconnected.iter().map(|(queue, id)| json!({ "queue": queue, "id": id })));
    scope.output.print(&json!({ "disconnected": listed, "requeued": requeued }), |_| {
        let names = Vec::from_iter(disconnected.iter().map(|(queue, id)| format!("consumer {id} of queue {queue}")));
        format!("disconnected {}, and requeued {}", joined(&names), counted(requeued, "job"))
    })
}

fn table(workers: &Workers) -> String {
    if workers.consumers.is_empty() && workers.pollers.is_empty() {
        return "no workers\n".to_owned();
    }
    let dash = || "-".to_owned();
    let name = |label: &ConsumerLabel| label.short().map_or_else(dash, |label| label.to_string());
    let consumer_row = |(queue, consumer): &(Name, ConsumerInfo)| {
        [
            consumer.id.to_string(),
            name(&consumer.label),
            queue.to_string(),
            consumer.server.as_ref().map_or_else(dash, ToString::to_string),
            grouped(consumer.in_flight),
            grouped(consumer.delivered),
            age(Some(consumer.stalled_ms).filter(|_| consumer.in_flight > 0)),
        ]
    };
    let poller_row = |(queue, poller): &(Name, Poller)| {
        let servers = if poller.servers.is_empty() { dash() } else { joined(&poller.servers) };
        [
            "polling".to_owned(),
            name(&poller.label),
            queue.to_string(),
            servers,
            grouped(poller.in_flight),
            dash(),
            dash(),
        ]
    };
    let columns = [
        ("CONSUMER", Left),
        ("WORKER", Left),
        ("QUEUE", Left),
        ("SERVER", Left),
        ("IN FLIGHT", Right),
        ("DELIVERED", Right),
        ("STALLED", Right),
    ];
    let rows = workers.consumers.iter().map(consumer_row).chain(workers.pollers.iter().map(poller_row));
    render(columns, &Vec::from_iter(rows))
}
