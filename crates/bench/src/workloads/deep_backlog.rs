//! W8: fills the inboxes of offline recipients, kills and restarts all servers, then drains the inboxes.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use futures::stream::{self, StreamExt as _};
use restante_proto::Name;
use restante_runtime as runtime;
use serde_json::{Value, json};

use super::{Bench, Counts, extend, milliseconds, per_second, seconds, tenths};
use crate::common::Gap;
use crate::ledger::Ledger;
use crate::meter::{self, Meter};
use crate::sender::{Route, Sent};
use crate::sink::Sink;

/// Idle time between the end of the fill and measuring memory and disk.
const REST_TIME: Duration = Duration::from_secs(2);
/// Number of inboxes that are drained at the same time.
const DRAINS: usize = 256;

impl Bench<'_> {
    pub(super) async fn deep_backlog(&mut self) -> Result<Value> {
        let plan = self.plan;
        let to = self.create_inboxes(plan.inboxes).await?;
        // Each sender starts where the one before it ends, so all inboxes get the same number of messages.
        let each = plan.deep_backlog as usize / plan.senders;
        let extra = plan.deep_backlog as usize % plan.senders;
        let senders =
            self.open(plan.senders, &|index| Route::Spread(index * each + index.min(extra), Arc::clone(&to))).await?;
        let idle_rss_mb = meter::resident_mb(&self.cluster.pids());

        let (sent, fill_per_s, fill_usage) = self.fill(senders, plan.deep_backlog).await;
        runtime::sleep(REST_TIME).await;
        let full_rss_mb = meter::resident_mb(&self.cluster.pids());
        let disk_mb = meter::disk_mb(&self.cluster.data_directories());

        self.phase("restarting all servers");
        self.cluster.kill_all().await?;
        let restart = self.clock.now();
        self.cluster.restart_killed().await?;
        let draining = Meter::begin(&self.cluster.pids());

        self.phase("draining");
        let counts = self.drain_all(&to, &sent).await;
        let usage = draining.end();
        let (empty, _) = self.wait_until_empty(&to).await?;
        let Gap { first, last, .. } = counts.deliveries;
        Ok(extend(
            counts.json(self.workload),
            json!({
                "inboxes": plan.inboxes, "ttl_s": plan.ttl.map(|ttl| ttl.as_secs_f64()), "fill_per_s": fill_per_s,
                "fill_bytes_per_s": fill_per_s * plan.payload_bytes as f64,
                "longest_ack_gap_ms": milliseconds(self.common.acks.lock().longest),
                "idle_rss_mb": tenths(idle_rss_mb), "full_rss_mb": tenths(full_rss_mb), "disk_mb": tenths(disk_mb),
                "peak_rss_mb": tenths(full_rss_mb.max(fill_usage.peak_rss_mb).max(usage.peak_rss_mb)),
                "first_delivery_ms": milliseconds(first.saturating_sub(restart)),
                "drain_per_s": per_second(counts.delivered, first, last), "drain_s": seconds(first, last),
                "requested": plan.deep_backlog, "empty": empty,
                "fill_usage": fill_usage, "usage": usage,
            }),
        ))
    }

    /// Drains every inbox. There may be a million, so none keeps any state once it is drained.
    async fn drain_all(&self, inboxes: &[Name], sent: &[Sent]) -> Counts {
        let drains = inboxes.iter().enumerate().map(async |(index, inbox)| {
            let sink = Sink::new(&self.common, Ledger::new(sent.len()), None);
            let drain = async {
                let consumer = self.target.consumer(index, inbox, Arc::clone(&sink)).await?;
                sink.wait_for(sent.iter().map(|sent| sent.accepted_by(index)).sum()).await;
                consumer.stop().await
            };
            (index, drain.await, sink)
        });
        let mut drains = std::pin::pin!(stream::iter(drains).buffer_unordered(DRAINS));
        let mut counts = Counts::of(sent, &[]);
        while let Some((index, result, sink)) = drains.next().await {
            counts.add_inbox(sent, index, &sink);
            counts.add_result(result);
        }
        counts
    }
}
