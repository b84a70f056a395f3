//! W6: kills all servers under load and restarts them.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use serde_json::{Value, json};

use super::super::traffic::Route;
use super::super::{Bench, Cluster};
use super::{Counts, extend, milliseconds, stop};
use restante_runtime as runtime;

/// Total number of messages.
const MESSAGES: u64 = 20_000;
/// The servers are killed after this many publish acks, while the senders continue.
const CUT_AFTER: u64 = MESSAGES * 3 / 4;
/// How long the servers stay down.
const OUTAGE: Duration = Duration::from_millis(300);

impl<C: Cluster> Bench<'_, C> {
    /// The recipient attaches after the restart. The senders' clients resend unacked messages automatically.
    pub(in super::super) async fn power_cut(&mut self) -> Result<Value, C::Error> {
        let plan = self.plan.clone();
        self.progress.phase("w6 power cut: registering");
        let to = Arc::new(self.register("r", 1).await?);
        let from = self.register("s", plan.senders).await?;
        let senders = self.open(&from, |_| Route::One(0, Arc::clone(&to))).await?;

        self.progress.phase("w6 power cut: load");
        let running = self.closed_loops(senders, u64::MAX, MESSAGES);
        // The senders may finish early if the inbox quota is too small.
        while self.progress.acks.load(Relaxed) < CUT_AFTER && !running.are_done() {
            runtime::sleep(Duration::from_millis(1)).await;
        }
        self.cluster.kill_all().await?;
        let cut = self.clock.now();
        let acks_before = self.progress.acks.load(Relaxed);
        self.progress.phase("w6 power cut: all servers are down");
        runtime::sleep(OUTAGE).await;
        self.cluster.restart_killed()?;
        let started = self.clock.now();
        self.progress.phase("w6 power cut: restarting all servers");
        let recipients = self.attach(&to, plan.senders, plan.prefetch).await?;
        let attached = self.clock.now();
        let sent = running.done().await;
        let all_delivered = self.wait_for_deliveries(sent.iter().map(|sent| sent.accepted).sum()).await;
        let counts = Counts::of(&sent, &recipients);
        stop(recipients).await;
        let since = |from: u64, to: u64| milliseconds(to.saturating_sub(from));
        let (first, last) = (counts.deliveries.first, counts.deliveries.last);
        Ok(extend(
            counts.json("w6"),
            json!({
                "all_delivered": all_delivered, "acks_before_cut": acks_before,
                "away_ms": OUTAGE.as_millis() as u64, "nodes_up_ms": since(cut, attached),
                "first_delivery_ms": since(cut, first), "last_delivery_ms": since(cut, last),
                "first_delivery_after_start_ms": since(started, first),
                "last_delivery_after_start_ms": since(started, last),
            }),
        ))
    }
}
