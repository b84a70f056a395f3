//! W4: fills the inbox of an offline recipient, then drains it. The replay workload does the same with a retained
//! topic.

use std::sync::Arc;

use anyhow::Result;
use restante_runtime as runtime;
use serde_json::{Value, json};

use super::{Bench, extend, milliseconds, per_second, seconds, tenths};
use crate::meter::Meter;
use crate::plan::Workload;
use crate::sender::Route;

impl Bench<'_> {
    pub(super) async fn backlog(&mut self) -> Result<Value> {
        let plan = self.plan;
        let to = self.create_inboxes(1).await?;
        let senders = self.open(plan.senders, &|_| Route::One(0, Arc::clone(&to))).await?;

        let (sent, fill_per_s, fill_usage) = self.fill(senders, plan.backlog).await;
        // A retained topic has no backlog: reading removes nothing.
        let is_replay = self.workload == Workload::Replay;
        let stored = if is_replay { None } else { Some(self.target.backlog(&to).await?) };
        runtime::sleep(plan.pause).await;

        self.phase(if is_replay { "reading" } else { "draining" });
        let draining = Meter::begin(&self.cluster.pids());
        let drain_start = self.clock.now();
        let recipients = self.attach(&to, plan.senders).await?;
        self.wait_for_deliveries().await;
        let (empty, _) = self.wait_until_empty(&to).await?;
        let usage = draining.end();
        let counts = recipients.finish(&sent).await;
        let peak_rss_mb = tenths(usage.peak_rss_mb.max(fill_usage.peak_rss_mb));
        Ok(extend(
            counts.json(self.workload),
            json!({
                "fill_per_s": fill_per_s, "requested": plan.backlog, "stored": stored,
                "drained": counts.delivered,
                "drain_per_s": per_second(counts.delivered, drain_start, counts.deliveries.last),
                "drain_s": seconds(drain_start, counts.deliveries.last),
                "first_ms": milliseconds(counts.deliveries.first.saturating_sub(drain_start)),
                "empty": empty, "fill_usage": fill_usage, "usage": usage, "peak_rss_mb": peak_rss_mb,
            }),
        ))
    }
}
