//! Maximum throughput: W1 with single sends from many senders to many recipients, and the batch workload.

use std::sync::Arc;

use restante_proto::Name;
use serde_json::{Value, json};

use super::super::meter::Meter;
use super::super::traffic::{Recipient, Route};
use super::super::{Bench, Cluster, Workload};
use super::{BULK_PREFETCH, Counts, Running, SETTLE_TIME, extend, per_second, seconds, share, stop, tenths};
use restante_runtime as runtime;

/// Number of sender and recipient pairs in the batch workload.
const BATCH_PAIRS: usize = 4;
/// Batches in flight per sender: one can be built and sent while the other is being committed.
const BATCHES_IN_FLIGHT: usize = 2;

impl<C: Cluster> Bench<'_, C> {
    pub(in super::super) async fn throughput(&mut self) -> Result<Value, C::Error> {
        let plan = self.plan.clone();
        self.progress.phase("w1 throughput: registering");
        let to = Arc::new(self.register("r", plan.recipients).await?);
        let from = self.register("s", plan.senders).await?;
        let recipients = self.attach(&to, plan.senders, plan.prefetch).await?;
        let senders = self.open(&from, |index| Route::Spread(index, Arc::clone(&to))).await?;
        let load = |bench: &Self, until, limit| bench.closed_loops(senders, until, limit);
        let result = self.saturate(Workload::W1, &to, recipients, load).await?;
        self.w1_throughput = result["acked_per_s"].as_f64().map(|rate| rate as u64);
        Ok(result)
    }

    /// Sender `i` sends batches to recipient `i`.
    pub(in super::super) async fn batches(&mut self) -> Result<Value, C::Error> {
        self.progress.phase("batch throughput: registering");
        let to = Arc::new(self.register("r", BATCH_PAIRS).await?);
        let from = self.register("s", BATCH_PAIRS).await?;
        let size = self.plan.batch_size;
        let recipients = self.attach(&to, BATCH_PAIRS, BULK_PREFETCH).await?;
        let senders = self.open(&from, |index| Route::One(index, Arc::clone(&to))).await?;
        let load = |_: &Self, until, limit| {
            let tasks = senders.into_iter().enumerate().map(|(index, sender)| {
                let limit = share(limit, BATCH_PAIRS as u64, index);
                runtime::spawn(sender.batch_loop(size, BATCHES_IN_FLIGHT, until, limit))
            });
            Running(tasks.collect())
        };
        let result = self.saturate(Workload::Batch, &to, recipients, load).await?;
        Ok(extend(result, json!({ "batch_size": size, "pairs": BATCH_PAIRS, "batches_in_flight": BATCHES_IN_FLIGHT })))
    }

    /// Measures the senders that `load` starts, given their end time and their total number of messages.
    async fn saturate(
        &self,
        workload: Workload,
        to: &[Name],
        recipients: Vec<Recipient>,
        load: impl FnOnce(&Self, u64, u64) -> Running,
    ) -> Result<Value, C::Error> {
        runtime::sleep(SETTLE_TIME).await;
        self.progress.phase(format!("{workload} {}", workload.title()));
        let meter = Meter::begin(&self.cluster.pids());
        let start = self.clock.now();
        let until = start + self.plan.seconds * 1_000_000_000;
        let sent = load(self, until, self.plan.messages.unwrap_or(u64::MAX)).done().await;
        let all_delivered = self.wait_for_deliveries(sent.iter().map(|sent| sent.accepted).sum()).await;
        let empty = self.wait_until_empty(to).await?;
        let usage = meter.end();

        let counts = Counts::of(&sent, &recipients);
        stop(recipients).await;
        let acked_per_s = per_second(counts.accepted, start, counts.acks.last);
        let per_million = |seconds: f64| (seconds * 1e8 / counts.delivered.max(1) as f64).round() / 100.0;
        Ok(extend(
            counts.json(&workload.to_string()),
            json!({
                "all_delivered": all_delivered, "acked_per_s": acked_per_s,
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
