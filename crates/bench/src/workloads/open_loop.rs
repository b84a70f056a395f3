//! W3 and W5: a steady open-loop load. W5 kills the leader during it.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use restante_runtime as runtime;
use serde_json::{Value, json};

use super::{Bench, Counts, Running, SETTLE_TIME, extend, milliseconds, per_second};
use crate::meter::Meter;
use crate::pacer;
use crate::plan::Workload;
use crate::sender::Route;

/// Number of sender and recipient pairs.
const SENDERS: usize = 16;
/// Senders that wait longer than this between acks are counted in the result.
const LONG_GAP: Duration = Duration::from_millis(250);
/// Time allowed for late duplicates to appear.
const DUPLICATE_GRACE: Duration = Duration::from_secs(2);

impl Bench<'_> {
    /// Sender `i` sends to recipient `i`.
    pub(super) async fn steady_load(&mut self) -> Result<Value> {
        let rate = self.plan.rate;
        let to = self.create_inboxes(SENDERS).await?;
        let recipients = self.attach(&to, SENDERS).await?;
        let senders = self.open(SENDERS, &|index| Route::One(index, Arc::clone(&to))).await?;
        runtime::sleep(SETTLE_TIME).await;

        self.phase(&format!("{rate} messages per second"));
        let meter = Meter::begin(&self.cluster.pids());
        let began = self.clock.now();
        let due = pacer::pace(self.clock, rate, self.plan.seconds, SENDERS);
        let tasks = senders.into_iter().zip(due).map(|(sender, due)| runtime::spawn(sender.open_loop(due)));
        let running = Running(tasks.collect());
        let mut failover = Value::Null;
        if self.workload == Workload::W5 {
            runtime::sleep(Duration::from_secs(self.plan.seconds) / 3).await;
            let what = self.cluster.kill_leader(&to).await?;
            failover["killed"] = json!({ "what": what, "at_ms": (self.clock.now() - began) / 1_000_000 });
        }
        let sent = running.done().await;
        self.wait_for_deliveries().await;
        let usage = meter.end();
        if self.workload == Workload::W5 {
            failover["confirmed_never_delivered_2of3"] = Counts::of(&sent, &recipients.sinks).lost.into();
            self.phase("restarting the killed server");
            self.cluster.restart_killed().await?;
            // Wait for the restarted server, in case it brings back missing messages or duplicates.
            runtime::sleep(DUPLICATE_GRACE).await;
            self.wait_for_deliveries().await;
        }
        let counts = recipients.finish(&sent).await;
        let gaps = || sent.iter().map(|sent| sent.gap.longest);
        Ok(extend(
            extend(counts.json(self.workload), failover),
            json!({
                "rate": rate, "scheduled": rate * self.plan.seconds,
                "e2e_per_s": per_second(counts.delivered, began, counts.deliveries.last),
                "confirm": counts.ack_latency.json(), "e2e": counts.delivery_latency.json(),
                "send_done_ms": counts.acks.last.saturating_sub(began) / 1_000_000, "usage": usage,
                "longest_gap_all_ms": milliseconds(self.common.acks.lock().longest),
                "longest_gap_worst_recipient_ms": milliseconds(gaps().max().unwrap_or(0)),
                "recipients_with_gap_over_250ms": gaps().filter(|gap| *gap > LONG_GAP.as_nanos() as u64).count(),
                "longest_delivery_gap_worst_recipient_ms": milliseconds(counts.deliveries.longest),
            }),
        ))
    }
}
