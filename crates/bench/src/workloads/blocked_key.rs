//! A deep backlog behind one key of a queue.

use std::sync::Arc;

use anyhow::Result;
use restante_client::Message;
use restante_runtime as runtime;
use serde_json::{Value, json};

use super::{Bench, Counts, extend, milliseconds, tenths};
use crate::meter;
use crate::restante::Restante;
use crate::sender::Route;
use crate::sink::IDLE_TIMEOUT;

impl Bench<'_> {
    /// Fills a queue with messages of one key, leases the first, and measures how soon one with another key arrives.
    pub(super) async fn blocked_key(&self, restante: &Restante) -> Result<Value> {
        let client = restante.connect(0).await?;
        let to = self.create_inboxes(1).await?;
        let senders = self.open(self.plan.senders, &|_| Route::One(0, Arc::clone(&to))).await?;
        let queue = client.queue(&to[0]);
        let mut consumer = queue.consume(restante.prefetch()).await?;

        let (sent, fill_per_s, usage) = self.fill(senders, self.plan.deep_backlog).await;
        let mut counts = Counts::of(&sent, &[]);
        let first = runtime::timeout(IDLE_TIMEOUT, consumer.next()).await.ok().flatten().transpose()?;
        let later_sent = self.clock.now();
        queue.send(Message::new("later").key("later")).await?;
        let later = runtime::timeout(IDLE_TIMEOUT, consumer.next()).await.ok().flatten().transpose()?;
        let later_ms = milliseconds(self.clock.now() - later_sent);
        let full_rss_mb = meter::resident_mb(&self.cluster.pids());
        counts.lost = u64::from(first.is_none()) + u64::from(later.is_none());
        counts.reordered = u64::from(later.as_ref().is_some_and(|job| job.payload != "later"));
        let blocked = queue.info().await?.stats.blocked;
        drop((first, later, consumer));
        client.close().await;
        Ok(extend(
            counts.json(self.workload),
            json!({
                "blocked": blocked, "fill_per_s": fill_per_s,
                "later_ms": later_ms, "full_rss_mb": tenths(full_rss_mb),
                "peak_rss_mb": tenths(usage.peak_rss_mb.max(full_rss_mb)), "usage": usage,
            }),
        ))
    }
}
