//! W1, W7 and the batch workload: maximum throughput with consumers attached.

use std::time::Duration;

use anyhow::{Context as _, Result};
use serde_json::Value;
use tokio::time::{sleep, timeout};

use super::{
    BATCH_PAIRS, DELIVERY_TIMEOUT, PRODUCERS, SETTLE_TIME, attach_consumers, closed_loop, create_inboxes,
    open_producers, per_second,
};
use crate::ledger::{Ledger, Sink};
use crate::meter::Meter;
use crate::options::{Options, Workload};
use crate::target::{Target, WORKERS};

pub async fn run(target: &dyn Target, options: &Options) -> Result<Value> {
    let (inboxes, clients) = match options.workload {
        Workload::WorkQueue => (1, WORKERS),
        Workload::Batch => (BATCH_PAIRS, BATCH_PAIRS),
        _ => (PRODUCERS, PRODUCERS),
    };
    let inboxes = create_inboxes(target, inboxes).await?;
    let ledger = Ledger::new(options.messages, options.payload_bytes);
    let (_consumers, sinks) = attach_consumers(target, clients, &inboxes, &ledger).await?;
    let producers = open_producers(target, clients, &inboxes).await?;
    sleep(SETTLE_TIME).await;

    let meter = Meter::start(target.cluster().pids());
    let sent = closed_loop::send(producers, &inboxes, &ledger, options).await?;
    ledger.wait_for_count(sent.publish_acks, DELIVERY_TIMEOUT).await;
    let (completed_at, unacked) = wait_until_acked(target, &inboxes, &ledger).await?;
    let usage = meter.stop();

    let delivered = ledger.delivered();
    let mut result = sent.json();
    result["completed_per_s"] = per_second(delivered, completed_at - sent.start).into();
    result["server_cpu_s_per_million"] = (usage.server_cpu_s * 1e6 / delivered as f64).into();
    result["client_cpu_s_per_million"] = (usage.client_cpu_s * 1e6 / delivered as f64).into();
    result["delivery_latency"] = Sink::latency(&sinks).json();
    result["lost"] = sent.publish_acks.saturating_sub(delivered).into();
    result["duplicates"] = ledger.duplicates().into();
    result["unacked"] = unacked.into();
    result["usage"] = usage.json();
    Ok(result)
}

/// Polls the backlog until it is empty, for up to 20 s. Returns the start time and the result of the last poll, so a
/// slow query does not count against the broker.
async fn wait_until_acked(target: &dyn Target, inboxes: &[String], ledger: &Ledger) -> Result<(Duration, u64)> {
    let deadline = ledger.now() + Duration::from_secs(20);
    loop {
        let asked_at = ledger.now();
        let backlog = timeout(Duration::from_secs(5), target.backlog(inboxes)).await;
        let backlog = backlog.unwrap_or_else(|elapsed| Err(elapsed.into()));
        if matches!(backlog, Ok(0)) || asked_at > deadline {
            return Ok((asked_at, backlog.context("cannot read the backlog")?));
        }
        sleep(Duration::from_millis(20)).await;
    }
}
