//! The workloads. Each returns its figures as a JSON object.

mod backlog;
mod closed_loop;
mod latency;
mod open_loop;
mod throughput;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures::future::try_join_all;
use serde_json::Value;

use crate::ledger::{Ledger, Sink};
use crate::options::{Options, Workload};
use crate::target::{Consumer, Producer, Target};

/// The number of producers in W1, W4, W6 and W8.
pub const PRODUCERS: usize = 64;
/// The number of sends without a publish ack that each producer may have in W1, W4 and W6 to W8.
pub const MAX_IN_FLIGHT: usize = 64;
/// The number of producers in the batch workload. Each sends to an inbox of its own.
pub const BATCH_PAIRS: usize = 4;
pub const BATCH_MESSAGES: u64 = 1000;
pub const BATCHES_IN_FLIGHT: usize = 2;

/// The pause between connecting the clients and measuring.
const SETTLE_TIME: Duration = Duration::from_millis(500);
/// Undelivered messages count as lost once nothing has been delivered for this long. It exceeds the 30 s after which
/// NATS redelivers.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(35);

pub async fn run(target: &Arc<dyn Target>, options: &Options) -> Result<Value> {
    match options.workload {
        Workload::Throughput | Workload::WorkQueue | Workload::Batch => throughput::run(&**target, options).await,
        Workload::Latency => latency::run(&**target, options).await,
        Workload::LatencyUnderLoad | Workload::Failover => open_loop::run(target, options).await,
        Workload::Backlog => backlog::fill_and_drain(&**target, options).await,
        Workload::CrashRecovery => backlog::crash_recovery(&**target, options).await,
        Workload::DeepBacklog => backlog::deep_backlog(&**target, options).await,
    }
}

async fn create_inboxes(target: &dyn Target, count: usize) -> Result<Arc<[String]>> {
    let inboxes: Arc<[String]> = (0..count).map(|index| format!("inbox-{index:02}")).collect();
    target.create_inboxes(&inboxes).await.context("cannot create the inboxes")?;
    Ok(inboxes)
}

async fn open_producers(target: &dyn Target, count: usize, inboxes: &[String]) -> Result<Vec<Box<dyn Producer>>> {
    let mut producers = Vec::new();
    for index in 0..count {
        producers.push(target.producer(index).await.context("cannot open a producer")?);
    }
    for group in producers.chunks_mut(8) {
        let prepared = try_join_all(group.iter_mut().map(|producer| producer.prepare(inboxes))).await;
        prepared.context("cannot prepare a producer")?;
    }
    Ok(producers)
}

/// Attaches `count` consumers to `inboxes` in turn. Each uses the server after that of the producer with its index.
async fn attach_consumers(
    target: &dyn Target,
    count: usize,
    inboxes: &[String],
    ledger: &Arc<Ledger>,
) -> Result<(Vec<Consumer>, Vec<Arc<Sink>>)> {
    let sinks: Vec<_> = (0..count).map(|_| Sink::new(ledger)).collect();
    let mut consumers = Vec::new();
    for (index, (sink, inbox)) in sinks.iter().zip(inboxes.iter().cycle()).enumerate() {
        consumers.push(target.consumer(index + 1, inbox, Arc::clone(sink)).await.context("cannot attach a consumer")?);
    }
    Ok((consumers, sinks))
}

fn per_second(count: u64, elapsed: Duration) -> f64 {
    count as f64 / elapsed.as_secs_f64()
}
