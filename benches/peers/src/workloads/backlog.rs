//! W4, W6 and W8: a backlog in one inbox whose consumer is offline.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use serde_json::Value;
use tokio::time::{sleep, timeout};

use super::{DELIVERY_TIMEOUT, PRODUCERS, closed_loop, create_inboxes, open_producers, per_second};
use crate::ledger::{Ledger, Sink};
use crate::meter::{Meter, rss_mib};
use crate::options::Options;
use crate::target::{Consumer, RECONNECT_DELAY, Target};

/// The time that restarted servers have to accept a consumer, and then to deliver a message.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

struct Backlog {
    inboxes: Arc<[String]>,
    ledger: Arc<Ledger>,
    stored: u64,
    result: Value,
}

/// W4: the rates at which the backlog fills and drains.
pub async fn fill_and_drain(target: &dyn Target, options: &Options) -> Result<Value> {
    let mut backlog = Backlog::fill(target, options).await?;
    sleep(Duration::from_secs(1)).await;
    let start = backlog.ledger.now();
    let _consumer = target.consumer(0, &backlog.inboxes[0], Sink::new(&backlog.ledger)).await?;
    backlog.drain().await;
    let elapsed = backlog.ledger.last_delivery().saturating_sub(start);
    backlog.result["drained_per_s"] = per_second(backlog.ledger.delivered(), elapsed).into();
    Ok(backlog.result)
}

/// W6: what is lost when all servers are killed right after the last publish ack.
pub async fn crash_recovery(target: &dyn Target, options: &Options) -> Result<Value> {
    let mut backlog = Backlog::fill(target, options).await?;
    let _consumer = backlog.restart(target).await?;
    backlog.drain().await;
    Ok(backlog.result)
}

/// W8: the memory and disk that a deep backlog takes, and the time to restart with it.
pub async fn deep_backlog(target: &dyn Target, options: &Options) -> Result<Value> {
    let mut backlog = Backlog::fill(target, options).await?;
    sleep(Duration::from_secs(2)).await;
    backlog.result["rss_mib"] = rss_mib(&target.cluster().pids()).into();
    backlog.result["disk_mib"] = target.cluster().disk_mib().into();
    // The figures so far are valid even if the restart fails.
    if let Err(error) = backlog.restart(target).await {
        backlog.result["failed"] = format!("{error:#}").into();
    }
    Ok(backlog.result)
}

impl Backlog {
    async fn fill(target: &dyn Target, options: &Options) -> Result<Self> {
        let inboxes = create_inboxes(target, 1).await?;
        let ledger = Ledger::new(options.messages, options.payload_bytes);
        let producers = open_producers(target, PRODUCERS, &inboxes).await?;
        let meter = Meter::start(target.cluster().pids());
        let sent = closed_loop::send(producers, &inboxes, &ledger, options).await?;
        let mut result = sent.json();
        result["usage"] = meter.stop().json();
        result["requested"] = options.messages.into();
        Ok(Self { inboxes, ledger, stored: sent.publish_acks, result })
    }

    /// Kills and starts all servers, attaches the consumer, and records the time from the start to the first delivery.
    async fn restart(&mut self, target: &dyn Target) -> Result<Consumer> {
        target.cluster().kill_all();
        let start = self.ledger.now();
        target.cluster().start().await?;
        let consumer = self.reattach(target).await.context("cannot attach a consumer after the restart")?;
        self.ledger.wait_for_count(1, RECOVERY_TIMEOUT).await;
        let first_delivery = self.ledger.first_delivery().context("nothing was delivered after the restart")?;
        self.result["restart_s"] = (first_delivery - start).as_secs_f64().into();
        Ok(consumer)
    }

    async fn reattach(&self, target: &dyn Target) -> Result<Consumer> {
        let start = self.ledger.now();
        loop {
            // A broker without a leader may drop the request, so early attempts time out quickly. Later ones allow
            // for a broker that answers slowly.
            let elapsed = self.ledger.now() - start;
            let limit = Duration::from_millis(if elapsed.as_secs() < 20 { 1500 } else { 12_000 });
            let attempt = timeout(limit, target.consumer(0, &self.inboxes[0], Sink::new(&self.ledger))).await;
            let attempt = attempt.unwrap_or_else(|elapsed| Err(elapsed.into()));
            if attempt.is_ok() || elapsed > RECOVERY_TIMEOUT {
                return attempt;
            }
            sleep(RECONNECT_DELAY).await;
        }
    }

    async fn drain(&mut self) {
        self.ledger.wait_for_count(self.stored, DELIVERY_TIMEOUT).await;
        self.result["lost"] = self.stored.saturating_sub(self.ledger.delivered()).into();
        self.result["duplicates"] = self.ledger.duplicates().into();
    }
}
