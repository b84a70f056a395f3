//! W2: one sender, one recipient, one message at a time.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use serde_json::{Value, json};

use super::super::meter::Meter;
use super::super::traffic::Route;
use super::super::{Bench, Cluster};
use super::{Counts, IDLE_TIMEOUT, SETTLE_TIME, extend, stop, tenths};
use restante_runtime as runtime;

/// W2 stops after this time even if messages remain.
const TIME_LIMIT: Duration = Duration::from_secs(40);

impl<C: Cluster> Bench<'_, C> {
    pub(in super::super) async fn latency(&mut self) -> Result<Value, C::Error> {
        let plan = self.plan.clone();
        self.progress.phase("w2 latency: registering");
        let to = Arc::new(self.register("r", 1).await?);
        let from = self.register("s", 1).await?;
        let recipients = self.attach(&to, 1, plan.prefetch).await?;
        let mut senders = self.open(&from, |_| Route::One(0, Arc::clone(&to))).await?;
        let Some(mut sender) = senders.pop() else { unreachable!("one sender was opened") };
        runtime::sleep(SETTLE_TIME).await;

        self.progress.phase("w2 latency");
        let meter = Meter::begin(&self.cluster.pids());
        let start = self.clock.now();
        let mut undelivered = 0_u64;
        for message in 1..=plan.singles {
            if self.clock.now() - start > TIME_LIMIT.as_nanos() as u64 {
                break;
            }
            let received = sender.send_one().await?;
            // Wait for this message's delivery before sending the next.
            while received && self.progress.deliveries.load(Relaxed) + undelivered < message {
                if runtime::timeout(IDLE_TIMEOUT, self.arrived.notified()).await.is_err() {
                    undelivered += 1;
                }
            }
        }
        let usage = meter.end();
        let sent = [sender.finish().await];
        let counts = Counts::of(&sent, &recipients);
        stop(recipients).await;
        let million = counts.delivered.max(1) as f64 / 1e6;
        Ok(extend(
            counts.json("w2"),
            json!({
                "confirm": counts.ack_latency.json(), "e2e": counts.delivery_latency.json(),
                "broker_cpu_s_per_M": tenths(usage.broker_cpu_s / million), "usage": usage,
            }),
        ))
    }
}
