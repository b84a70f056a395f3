//! W8: fills the inboxes of offline recipients, kills and restarts all servers, then drains the inboxes.

use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use futures::stream::{self, StreamExt as _};
use restante_client::{self as client, Client};
use restante_proto::Name;
use restante_proto::query::Query;
use restante_runtime as runtime;
use serde_json::{Value, json};

use super::super::ledger::Ledger;
use super::super::meter::{self, Meter};
use super::super::traffic::{BATCH_SIZE, Common, Gap, Route, Sent, Shape};
use super::super::{Bench, Cluster};
use super::{BULK_PREFETCH, Counts, IDLE_TIMEOUT, extend, merge_gaps, milliseconds, per_second, seconds, tenths};

/// Idle time between the end of the fill and measuring memory and disk.
const REST_TIME: Duration = Duration::from_secs(2);
/// How long the servers may take to restart.
const RESTART_TIMEOUT: Duration = Duration::from_secs(1800);
/// Number of inboxes that are drained at the same time.
const DRAINS: usize = 256;
/// Maximum number of connections that the drains share.
const DRAIN_CONNECTIONS: usize = 3;
/// Approximate limit on the payload bytes that one consumer prefetches.
const PREFETCH_BYTES: usize = 32 << 20;

impl<C: Cluster> Bench<'_, C> {
    pub(in super::super) async fn deep_backlog(&mut self) -> Result<Value, C::Error> {
        let plan = self.plan.clone();
        self.progress.phase("w8 deep backlog: registering");
        let to = Arc::new(self.register("r", plan.inboxes).await?);
        let from = self.register("s", plan.senders).await?;
        // Each sender starts where the one before it ends, so all inboxes get the same number of messages.
        let (each, extra) = (plan.deep_backlog as usize / plan.senders, plan.deep_backlog as usize % plan.senders);
        let senders = self.open(&from, |index| Route::Spread(index * each + index.min(extra), Arc::clone(&to))).await?;
        let shape = Shape { ttl: plan.ttl, idempotent: plan.idempotency_keys, ..Shape::default() };
        let senders = senders.into_iter().map(|sender| sender.with_shape(shape)).collect();
        let idle_rss_mb = meter::resident_mb(&self.cluster.pids());

        self.progress.phase("w8 deep backlog: filling");
        let filling = Meter::begin(&self.cluster.pids());
        let fill_start = self.clock.now();
        let sent = self.closed_loops(senders, u64::MAX, plan.deep_backlog).done().await;
        let fill_usage = filling.end();
        runtime::sleep(REST_TIME).await;
        let full_rss_mb = meter::resident_mb(&self.cluster.pids());
        let disk_mb = meter::disk_mb(&self.cluster.data_directories());

        self.progress.phase("w8 deep backlog: restarting all servers");
        self.cluster.kill_all().await?;
        let restart = self.clock.now();
        self.cluster.restart_killed()?;
        let draining = Meter::begin(&self.cluster.pids());
        let clients = try_join_all((0..to.len().min(DRAIN_CONNECTIONS)).map(|turn| self.connect(turn))).await?;
        wait_until_serving(&clients).await?;

        self.progress.phase("w8 deep backlog: draining");
        let counts = self.drain_all(&clients, &to, &sent).await;
        let usage = draining.end();
        for client in clients {
            client.close().await;
        }
        let empty = self.wait_until_empty(&to).await?;
        let fill_per_s = per_second(counts.accepted, fill_start, counts.acks.last);
        let Gap { first, last, .. } = counts.deliveries;
        Ok(extend(
            counts.json("w8"),
            json!({
                "inboxes": plan.inboxes, "ttl_s": plan.ttl.map(|ttl| ttl.as_secs_f64()), "fill_per_s": fill_per_s,
                "fill_bytes_per_s": fill_per_s * plan.payload_bytes as f64,
                "longest_ack_gap_ms": milliseconds(self.acks.lock().longest),
                "idle_rss_mb": tenths(idle_rss_mb), "full_rss_mb": tenths(full_rss_mb), "disk_mb": tenths(disk_mb),
                "peak_rss_mb": tenths(full_rss_mb.max(fill_usage.peak_rss_mb).max(usage.peak_rss_mb)),
                "first_delivery_ms": milliseconds(first.saturating_sub(restart)),
                "drain_per_s": per_second(counts.delivered, first, last), "drain_s": seconds(first, last),
                "all_delivered": counts.delivered >= counts.accepted, "empty": empty,
                "fill_usage": fill_usage, "usage": usage,
            }),
        ))
    }

    /// Drains every inbox. There may be a million, so they share connections and keep no state once they are drained.
    async fn drain_all(&self, clients: &[Client], names: &[Name], sent: &[Sent]) -> Counts {
        let common = self.common();
        let prefetch = (PREFETCH_BYTES / self.plan.payload_bytes.max(1)).min(BULK_PREFETCH as usize);
        let drains = names.iter().enumerate().map(async |(index, name)| {
            let mut drain = Drain { ledger: Ledger::new(sent.len()), gap: Gap::default() };
            let messages = sent.iter().map(|sent| sent.accepted_by(index)).sum();
            let result = drain.run(&clients[index % clients.len()], name, prefetch as u32, messages, &common).await;
            (index, drain, result)
        });
        let mut drains = std::pin::pin!(stream::iter(drains).buffer_unordered(DRAINS));
        let mut counts = Counts::of(sent, &[]);
        while let Some((index, drain, result)) = drains.next().await {
            counts.add_inbox(sent, index, &drain.ledger);
            counts.deliveries = merge_gaps(counts.deliveries, drain.gap);
            if let Err(error) = result {
                counts.failed(&error.to_string());
            }
        }
        counts
    }
}

/// Waits until the restarted cluster answers. A server reads its whole index first, which can take longer than a
/// request's timeout, and a drain that timed out would count every message as lost.
async fn wait_until_serving(clients: &[Client]) -> Result<(), client::Error> {
    let deadline = runtime::now() + RESTART_TIMEOUT;
    for client in clients {
        while let Err(error) = client.query(Query::Queues { after: None, limit: 1 }).await {
            let is_starting = matches!(error, client::Error::TimedOut { .. } | client::Error::Unreachable { .. });
            if !is_starting || runtime::now() >= deadline {
                return Err(error);
            }
        }
    }
    Ok(())
}

/// What was received from one inbox.
struct Drain {
    ledger: Ledger,
    gap: Gap,
}

impl Drain {
    /// Consumes and acks `messages` messages, or fewer if none arrives for [`IDLE_TIMEOUT`].
    async fn run(
        &mut self,
        client: &Client,
        name: &Name,
        prefetch: u32,
        messages: u64,
        common: &Common,
    ) -> Result<(), client::Error> {
        let mut consumer = client.consume(name, prefetch).await?;
        while self.ledger.delivered < messages {
            let Ok(Some(batch)) = runtime::timeout(IDLE_TIMEOUT, consumer.next_batch(BATCH_SIZE)).await else { break };
            let batch = batch?;
            self.gap.hit(common.clock.now());
            common.verify(batch.iter().map(|message| &message.payload[..]), &mut self.ledger, |_, _| {});
            batch.ack();
        }
        consumer.close().await
    }
}
