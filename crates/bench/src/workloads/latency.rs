//! W2: one sender, one recipient, one message at a time.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use restante_runtime as runtime;
use serde_json::{Value, json};

use super::{Bench, SETTLE_TIME, extend, tenths};
use crate::meter::Meter;
use crate::sender::Route;

/// W2 stops after this time even if messages remain.
const TIME_LIMIT: Duration = Duration::from_secs(40);

impl Bench<'_> {
    pub(super) async fn latency(&mut self) -> Result<Value> {
        let plan = self.plan;
        let to = self.create_inboxes(1).await?;
        let recipients = self.attach(&to, 1).await?;
        let mut senders = self.open(1, &|_| Route::One(0, Arc::clone(&to))).await?;
        let Some(mut sender) = senders.pop() else { unreachable!("one sender was opened") };
        runtime::sleep(SETTLE_TIME).await;

        self.phase("sending");
        let meter = Meter::begin(&self.cluster.pids());
        let start = self.clock.now();
        for _ in 0..plan.singles {
            if self.clock.now() - start > TIME_LIMIT.as_nanos() as u64 {
                break;
            }
            // Wait for this message's delivery before sending the next.
            recipients.sinks[0].wait_for(sender.send_one().await?).await;
        }
        let usage = meter.end();
        let sent = [sender.finish().await];
        let counts = recipients.finish(&sent).await;
        let million = counts.delivered.max(1) as f64 / 1e6;
        Ok(extend(
            counts.json(self.workload),
            json!({
                "confirm": counts.ack_latency.json(), "e2e": counts.delivery_latency.json(),
                "broker_cpu_s_per_M": tenths(usage.broker_cpu_s / million), "usage": usage,
            }),
        ))
    }
}
