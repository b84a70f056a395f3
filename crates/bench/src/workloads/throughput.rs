//! W1: maximum throughput from many senders to many recipients.

use std::sync::Arc;

use serde_json::{Value, json};

use super::super::meter::Meter;
use super::super::traffic::Route;
use super::super::{Bench, Cluster};
use super::{Counts, SETTLE_TIME, extend, per_second, seconds, stop, tenths};
use restante_runtime as runtime;

impl<C: Cluster> Bench<'_, C> {
    pub(in super::super) async fn throughput(&mut self) -> Result<Value, C::Error> {
        let plan = self.plan.clone();
        self.progress.phase("w1 throughput: registering");
        let to = Arc::new(self.register("r", plan.recipients).await?);
        let from = self.register("s", plan.senders).await?;
        let recipients = self.attach(&to, plan.senders, plan.prefetch).await?;
        let senders = self.open(&from, |_| Route::Spread(Arc::clone(&to))).await?;
        runtime::sleep(SETTLE_TIME).await;

        self.progress.phase("w1 throughput");
        let meter = Meter::begin(&self.cluster.pids());
        let start = self.clock.now();
        let until = start + plan.seconds * 1_000_000_000;
        let sent = self.closed_loops(senders, until, plan.messages.unwrap_or(u64::MAX)).done().await;
        let all_delivered = self.wait_for_deliveries(sent.iter().map(|sent| sent.accepted).sum()).await;
        let empty = self.wait_until_empty(&to).await?;
        let usage = meter.end();

        let counts = Counts::of(&sent, &recipients);
        stop(recipients).await;
        let acked_per_s = per_second(counts.accepted, start, counts.acks.last);
        self.w1_throughput = Some(acked_per_s as u64);
        let million = counts.delivered.max(1) as f64 / 1e6;
        Ok(extend(
            counts.json("w1"),
            json!({
                "all_delivered": all_delivered, "acked_per_s": acked_per_s,
                "e2e_per_s": per_second(counts.delivered, start, counts.deliveries.last),
                "ack_s": seconds(start, counts.acks.last), "e2e_s": seconds(start, counts.deliveries.last),
                "broker_cpu_s_per_M": tenths(usage.broker_cpu_s / million),
                "client_cpu_s_per_M": tenths(usage.client_cpu_s / million),
                "peak_rss_mb": tenths(usage.peak_rss_mb), "confirm": counts.ack_latency.json(),
                "e2e": counts.delivery_latency.json(), "empty": empty, "usage": usage,
            }),
        ))
    }
}
