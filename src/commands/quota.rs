//! `restante quota`: shows and changes the cluster's quotas.

use clap::{Args, Subcommand};
use restante_client::{Client, ClusterQuota, Error, Overflow, Quotas};
use restante_proto::FeatureLevel;

use crate::common::confirm::{Confirm, Loss, own_or};
use crate::common::connection::Connection;
use crate::common::failure::{Context as _, Failure};
use crate::common::output::{Output, exact_duration, grouped, human_size};
use crate::common::settings::{self, Optional, WhenFullPolicy};
use crate::common::table::{Align, render};
use crate::common::values::Size;

/// Show or change the cluster's quotas.
///
/// A change applies at once, on every server, and survives restarts. The flags of `restante serve` with the same names
/// only set the quotas of a new cluster. For the quotas of a namespace, see `restante namespace set`.
///
/// What exceeds a lowered quota stays, and more is rejected. An inbox or a queue with --overflow drop-oldest stops growing
/// instead.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  restante quota show
  restante quota set --inbox-bytes 10GiB --inbox-messages none
  restante quota set --idempotency-window 7d")]
pub struct Quota {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Show the quotas
    Show {
        #[command(flatten)]
        output: Output,
    },
    /// Change the quotas that are given, and show all of them
    Set {
        #[command(flatten)]
        changes: Changes,
        #[command(flatten)]
        confirm: Confirm,
        #[command(flatten)]
        output: Output,
    },
}

#[derive(Debug, Args)]
#[group(required = true, multiple = true)]
struct Changes {
    /// Maximum size of an inbox, a queue or a retained topic that has no limit of its own. Each message counts 256 bytes
    /// more than its content
    #[arg(long, value_name = "SIZE")]
    inbox_bytes: Option<Size>,
    /// The same as a number of messages, or `none`
    #[arg(long, value_name = "N", value_parser = settings::number_or_none::<u64>)]
    inbox_messages: Option<Optional<u64>>,
    /// Maximum number of registered clients
    #[arg(long, value_name = "N")]
    clients: Option<u64>,
    /// Maximum number of open producers per client
    #[arg(long, value_name = "N")]
    producers_per_client: Option<u32>,
    /// Maximum number of sends awaiting a publish ack, per producer
    #[arg(long, value_name = "N")]
    producer_max_in_flight: Option<u32>,
    /// Close a producer after it has been idle for this long
    #[arg(long, value_name = "DURATION", value_parser = settings::millis)]
    producer_idle_timeout: Option<u64>,
    /// How long an idempotency key is remembered. It applies to the stored keys too
    #[arg(long, value_name = "DURATION", value_parser = settings::millis)]
    idempotency_window: Option<u64>,
    /// Maximum size of what all namespaces store together, or `none`. Namespaces and users get shares of it
    #[arg(long, value_name = "SIZE", value_parser = settings::size_or_none)]
    storage_bytes: Option<Optional<u64>>,
    /// Maximum size of the messages that are stored for one offline MQTT session, or `none` for only its share of --offline-bytes
    #[arg(long, value_name = "SIZE", value_parser = settings::size_or_none)]
    offline_session_bytes: Option<Optional<u64>>,
    /// Maximum size of the messages of all offline sessions and suspended routes together. Each gets a share of it
    #[arg(long, value_name = "SIZE")]
    offline_bytes: Option<Size>,
    /// Whether an offline session at its limit skips a publish at QoS 1 or 2, or rejects it for all subscribers
    #[arg(long, value_name = "POLICY")]
    offline_when_full: Option<WhenFullPolicy>,
    /// Whether messages at QoS 0 are stored for offline sessions
    #[arg(long, value_name = "BOOL")]
    offline_qos0: Option<bool>,
}

impl Changes {
    fn given(&self) -> Vec<ClusterQuota> {
        let given = [
            self.inbox_bytes.map(|size| ClusterQuota::InboxBytes(size.0)),
            self.inbox_messages.map(|count| ClusterQuota::InboxMessages(count.0)),
            self.clients.map(ClusterQuota::Clients),
            self.producers_per_client.map(ClusterQuota::ProducersPerClient),
            self.producer_max_in_flight.map(ClusterQuota::ProducerMaxInFlight),
            self.producer_idle_timeout.map(ClusterQuota::ProducerIdleMs),
            self.idempotency_window.map(ClusterQuota::IdempotencyWindowMs),
            self.storage_bytes.map(|size| ClusterQuota::StorageBytes(size.0)),
            self.offline_session_bytes.map(|size| ClusterQuota::OfflineSessionBytes(size.0.unwrap_or(u64::MAX))),
            self.offline_bytes.map(|size| ClusterQuota::OfflineBytes(size.0)),
            self.offline_when_full.map(|policy| ClusterQuota::OfflineWhenFull(policy.into())),
            self.offline_qos0.map(ClusterQuota::OfflineQos0),
        ];
        given.into_iter().flatten().collect()
    }
}

impl Quota {
    pub async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        connection.with_client(async |client| self.command.execute(client).await).await
    }
}

impl Command {
    async fn execute(&self, client: &Client) -> Result<(), Failure> {
        let (Self::Show { output } | Self::Set { output, .. }) = self;
        if let Self::Set { changes, confirm, .. } = self {
            let changes = changes.given();
            let cannot = "cannot change the quotas";
            changes.iter().try_for_each(|change| change.check()).map_err(Error::Rejected).context(cannot)?;
            let loss = async { loss(client, &changes).await.context(cannot) };
            confirm
                .dropping(
                    "lowering the quota of retained topics and of drop-oldest queues and inboxes".to_owned(),
                    loss,
                )
                .await?;
            client.admin().update_quotas(&changes).await.context(cannot)?;
        }
        let quotas = client.admin().quotas().await.context("cannot read the quotas")?;
        output.print(&quotas, text)
    }
}

/// What the retained topics and the drop-oldest queues and inboxes of the current namespace lose under the changes. They lose
/// nothing from feature level 5 on.
async fn loss(client: &Client, changes: &[ClusterQuota]) -> Result<Loss, Error> {
    let old = client.admin().quotas().await?;
    let new = old.with(changes);
    let mut loss = Loss::default();
    if new.inbox_bytes >= old.inbox_bytes && new.inbox_messages >= old.inbox_messages {
        return Ok(loss);
    }
    if client.admin().status().await?.feature_level >= Some(FeatureLevel::V0_5) {
        return Ok(loss);
    }
    for queue in client.queues().await?.iter().filter(|queue| queue.settings.overflow == Overflow::DropOldest) {
        let limit = own_or(new.inbox(), queue.settings.max_messages, queue.settings.max_bytes);
        loss = loss.and(Loss::beyond(&queue.stats, limit));
    }
    for listed in client.clients().await? {
        let bytes = listed.backlog_bytes + listed.backlog * restante_proto::limits::MESSAGE_OVERHEAD_BYTES;
        if listed.backlog > new.inbox_messages || bytes > new.inbox_bytes {
            let inbox = client.inbox_info(&listed.name).await?;
            if inbox.settings.overflow == Overflow::DropOldest {
                loss = loss.and(Loss::beyond(&inbox.stats, own_or(new.inbox(), None, inbox.settings.max_bytes)));
            }
        }
    }
    for topic in client.topics().await?.iter().filter(|topic| topic.retained > Some(0)) {
        if let Some(log) = client.topic(&topic.name).info().await?.log {
            let limit = own_or(new.inbox(), log.retention.max_messages, log.retention.max_bytes);
            loss = loss.and(Loss::beyond(&log.stats, limit));
        }
    }
    Ok(loss)
}

fn text(quotas: &Quotas) -> String {
    let row = |quota: ClusterQuota| {
        let value = match quota {
            ClusterQuota::OfflineSessionBytes(u64::MAX) => "none".to_owned(),
            ClusterQuota::InboxBytes(bytes)
            | ClusterQuota::OfflineSessionBytes(bytes)
            | ClusterQuota::OfflineBytes(bytes) => human_size(bytes),
            ClusterQuota::OfflineWhenFull(_) | ClusterQuota::OfflineQos0(_) => quota.flag_value(),
            ClusterQuota::StorageBytes(bytes) => bytes.map_or("none".to_owned(), human_size),
            ClusterQuota::InboxMessages(count) => count.map_or("none".to_owned(), grouped),
            ClusterQuota::Clients(count) => grouped(count),
            ClusterQuota::ProducersPerClient(count) | ClusterQuota::ProducerMaxInFlight(count) => grouped(count.into()),
            ClusterQuota::ProducerIdleMs(ms) | ClusterQuota::IdempotencyWindowMs(ms) => exact_duration(ms),
        };
        [quota.flag().to_owned(), value]
    };
    render([("QUOTA", Align::Left), ("VALUE", Align::Right)], &quotas.all().map(row))
}
