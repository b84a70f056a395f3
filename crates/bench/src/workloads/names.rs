//! Measures the CPU, memory and restart cost of many registrations.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use anyhow::Result;
use restante_client::ClientSettings;
use restante_runtime as runtime;
use serde_json::{Value, json};

use super::{Bench, SETTLE_TIME, extend, milliseconds, per_second, tenths};
use crate::common::unique_names;
use crate::meter::{self, Meter};
use crate::restante::Restante;
use crate::sender::{Route, Sender};

/// Messages sent before registering, to measure idle latency.
const BASELINE_MESSAGES: u64 = 1000;

impl Bench<'_> {
    /// A probe client keeps sending during the registrations and the snapshot, to show whether those or checkpoints
    /// stall other clients.
    pub(super) async fn names(&mut self, restante: &Restante, admin: ClientSettings) -> Result<Value> {
        let names = self.plan.names;
        let to = self.create_inboxes(1).await?;
        let mut senders = self.open(3, &|_| Route::One(0, Arc::clone(&to))).await?;
        let (Some(mut after), Some(meanwhile), Some(mut alone)) = (senders.pop(), senders.pop(), senders.pop()) else {
            unreachable!("three senders were opened")
        };
        // The probe messages are only consumed at the end.
        runtime::sleep(SETTLE_TIME).await;
        for _ in 0..BASELINE_MESSAGES {
            alone.send_one().await?;
        }
        let alone = alone.finish().await;

        self.phase(&format!("registering {names}"));
        let pids = self.cluster.pids();
        let before = meter::resident_mb(&pids);
        let metered = Meter::begin(&pids);
        let stopped = Arc::new(AtomicBool::new(false));
        let probing = runtime::spawn(send_until(meanwhile, Arc::clone(&stopped)));
        let start = self.clock.now();
        let result = self.target.create_inboxes(&unique_names("n", 0..names)?).await;
        let end = self.clock.now();
        let usage = metered.end();
        runtime::sleep(SETTLE_TIME).await;
        let resident = meter::resident_mb(&pids);

        self.phase("downloading a snapshot");
        let snapshot = match result {
            Ok(()) => self.snapshot(restante, admin).await,
            Err(error) => Err(error),
        };
        stopped.store(true, Relaxed);
        let meanwhile = probing.await.unwrap_or_else(|error| super::panicked(&error));
        let (snapshot_bytes, snapshot_ms) = snapshot?;

        self.phase("restarting all servers");
        self.cluster.kill_all().await?;
        let killed = self.clock.now();
        self.cluster.restart_killed().await?;
        after.send_one().await?;
        let served = self.clock.now();
        let after = after.finish().await;

        // Unlike `max`, `clamp` keeps the NaN of an unknown size.
        let growth = (resident - before).clamp(0.0, f64::INFINITY);
        let per_name = growth * 1024.0 * 1024.0 / pids.len().max(1) as f64 / names.max(1) as f64;
        let million = names.max(1) as f64 / 1e6;
        let recipients = self.attach(&to, 3).await?;
        let sent = [alone, meanwhile, after];
        self.wait_for_deliveries().await;
        let counts = recipients.finish(&sent).await;
        Ok(extend(
            counts.json(self.workload),
            json!({
                "names": names, "registered_per_s": per_second(names as u64, start, end),
                "broker_cpu_s_per_M": tenths(usage.broker_cpu_s / million), "bytes_per_name": per_name.round(),
                "resident_mb": tenths(resident), "peak_rss_mb": tenths(usage.peak_rss_mb),
                "alone": sent[0].latency.json(), "meanwhile": sent[1].latency.json(),
                "longest_wait_ms": milliseconds(sent[1].gap.longest),
                "first_ack_after_start_ms": milliseconds(served - killed), "usage": usage,
                "snapshot_bytes": snapshot_bytes, "snapshot_ms": snapshot_ms,
            }),
        ))
    }

    /// Downloads a backup, and returns its size in bytes and the time in milliseconds.
    async fn snapshot(&self, restante: &Restante, admin: ClientSettings) -> Result<(usize, f64)> {
        let client = restante.connect_with(admin).await?;
        let began = self.clock.now();
        let mut backup = client.admin().backup().await?;
        let mut bytes = 0;
        while let Some(part) = backup.next().await? {
            bytes += part.len();
        }
        let took = milliseconds(self.clock.now() - began);
        client.close().await;
        Ok((bytes, took))
    }
}

/// Sends one message at a time until `stopped` is set.
async fn send_until(mut sender: Sender, stopped: Arc<AtomicBool>) -> super::Sent {
    while !stopped.load(Relaxed) {
        if sender.send_one().await.is_err() {
            break;
        }
    }
    sender.finish().await
}
