//! W6: kills all servers under load and restarts them.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use anyhow::Result;
use restante_runtime as runtime;
use serde_json::{Value, json};

use super::{Bench, extend, milliseconds};
use crate::sender::Route;

/// Total number of messages.
const MESSAGES: u64 = 20_000;
/// The servers are killed after this many publish acks, while the senders continue.
const CUT_AFTER: u64 = MESSAGES * 3 / 4;
/// How long the servers stay down.
const OUTAGE: Duration = Duration::from_millis(300);

impl Bench<'_> {
    /// The recipient attaches after the restart. The senders' clients resend unacked messages automatically.
    pub(super) async fn power_cut(&mut self) -> Result<Value> {
        let plan = self.plan;
        let to = self.create_inboxes(1).await?;
        let senders = self.open(plan.senders, &|_| Route::One(0, Arc::clone(&to))).await?;

        self.phase("load");
        let running = self.closed_loops(senders, u64::MAX, MESSAGES);
        // The senders may finish early if the inbox quota is too small.
        while self.common.progress.acks.load(Relaxed) < CUT_AFTER && !running.are_done() {
            runtime::sleep(Duration::from_millis(1)).await;
        }
        self.cluster.kill_all().await?;
        let cut = self.clock.now();
        let acks_before = self.common.progress.acks.load(Relaxed);
        self.phase("all servers are down");
        runtime::sleep(OUTAGE).await;
        let started = self.clock.now();
        self.cluster.restart_killed().await?;
        self.phase("restarting all servers");
        let recipients = self.attach(&to, plan.senders).await?;
        let attached = self.clock.now();
        let sent = running.done().await;
        self.wait_for_deliveries().await;
        let counts = recipients.finish(&sent).await;
        let since = |from: u64, to: u64| milliseconds(to.saturating_sub(from));
        let first = counts.deliveries.first;
        let last = counts.deliveries.last;
        Ok(extend(
            counts.json(self.workload),
            json!({
                "acks_before_cut": acks_before,
                "away_ms": OUTAGE.as_millis() as u64, "nodes_up_ms": since(cut, attached),
                "first_delivery_ms": since(cut, first), "last_delivery_ms": since(cut, last),
                "first_delivery_after_start_ms": since(started, first),
                "last_delivery_after_start_ms": since(started, last),
            }),
        ))
    }
}
