//! Maximum throughput: W1 with single sends to many recipients, W7 with one queue, and the batch workload.

use std::sync::Arc;

use anyhow::Result;
use restante_proto::Name;
use restante_runtime as runtime;
use serde_json::{Value, json};

use super::{Bench, Recipients, SETTLE_TIME, extend, per_second, seconds, tenths};
use crate::ledger::Ledger;
use crate::meter::Meter;
use crate::plan::{BATCH_PAIRS, BATCHES_IN_FLIGHT, WORKERS};
use crate::sender::{Route, Sender};

impl Bench<'_> {
    pub(super) async fn throughput(&mut self) -> Result<Value> {
        let plan = self.plan;
        let to = self.create_inboxes(plan.recipients).await?;
        let recipients = self.attach(&to, plan.senders).await?;
        let senders = self.open(plan.senders, &|index| Route::Spread(index, Arc::clone(&to))).await?;
        self.saturate(&to, recipients, senders).await
    }

    pub(super) async fn work_queue(&self) -> Result<Value> {
        let keys = self.plan.keys_per_sender() as usize;
        let to = self.create_inboxes(1).await?;
        let workers = self.attach_many(&to, WORKERS, &|| Ledger::with_keys(WORKERS, keys)).await?;
        let senders = self.open(WORKERS, &|_| Route::One(0, Arc::clone(&to))).await?;
        let settings = json!({ "keys": keys * WORKERS, "results": self.plan.results });
        Ok(extend(self.saturate(&to, workers, senders).await?, settings))
    }

    /// Sender `i` sends batches to recipient `i`.
    pub(super) async fn batches(&mut self) -> Result<Value> {
        let to = self.create_inboxes(BATCH_PAIRS).await?;
        let size = self.plan.batch_size;
        let recipients = self.attach(&to, BATCH_PAIRS).await?;
        let senders = self.open(BATCH_PAIRS, &|index| Route::One(index, Arc::clone(&to))).await?;
        let result = self.saturate(&to, recipients, senders).await?;
        Ok(extend(result, json!({ "batch_size": size, "pairs": BATCH_PAIRS, "batches_in_flight": BATCHES_IN_FLIGHT })))
    }

    /// Runs `senders` at full speed, and measures until every message is delivered and acked.
    async fn saturate(&self, to: &[Name], recipients: Recipients, senders: Vec<Sender>) -> Result<Value> {
        runtime::sleep(SETTLE_TIME).await;
        self.phase("sending");
        let meter = Meter::begin(&self.cluster.pids());
        let start = self.clock.now();
        let until = start + self.plan.seconds * 1_000_000_000;
        let sent = self.closed_loops(senders, until, self.plan.messages.unwrap_or(u64::MAX)).done().await;
        self.wait_for_deliveries().await;
        let (empty, acked_at) = self.wait_until_empty(to).await?;
        let usage = meter.end();

        let counts = recipients.finish(&sent).await;
        let acked_per_s = per_second(counts.accepted, start, counts.acks.last);
        let per_million = |seconds: f64| (seconds * 1e8 / counts.delivered.max(1) as f64).round() / 100.0;
        Ok(extend(
            counts.json(self.workload),
            json!({
                "acked_per_s": acked_per_s, "completed_per_s": per_second(counts.delivered, start, acked_at),
                "e2e_per_s": per_second(counts.delivered, start, counts.deliveries.last),
                "ack_s": seconds(start, counts.acks.last), "e2e_s": seconds(start, counts.deliveries.last),
                "broker_cpu_s_per_M": per_million(usage.broker_cpu_s),
                "client_cpu_s_per_M": per_million(usage.client_cpu_s),
                "peak_rss_mb": tenths(usage.peak_rss_mb), "confirm": counts.ack_latency.json(),
                "e2e": counts.delivery_latency.json(), "empty": empty, "usage": usage,
            }),
        ))
    }
}
