//! The workloads, with their shared setup and accounting.

mod backlog;
mod deep_backlog;
mod latency;
mod names;
mod open_loop;
mod power_cut;
mod replay;
mod throughput;
mod work_queue;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures::future::{join_all, try_join_all};
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use restante_client as client;
use restante_proto::{Name, limits};
use restante_runtime as runtime;
use serde_json::{Value, json};

use super::latency::Latency;
use super::ledger::Ledger;
use super::traffic::{Common, Gap, Received, Recipient, Route, Sender, Sent};
use super::{Bench, CONCURRENCY, Cluster};

/// Idle time between setup and measurement.
const SETTLE_TIME: Duration = Duration::from_millis(500);
/// Undelivered messages count as lost after this long without any delivery.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The prefetch of consumers that drain a backlog or receive batches.
const BULK_PREFETCH: u32 = 16 * limits::PREFETCH_DEFAULT;

impl<C: Cluster> Bench<'_, C> {
    fn common(&self) -> Common {
        Common {
            clock: self.clock,
            generator: Arc::clone(&self.generator),
            progress: Arc::clone(&self.progress),
            acks: Arc::clone(&self.acks),
            arrived: Arc::clone(&self.arrived),
        }
    }

    /// Attaches a consumer to each inbox.
    async fn attach(&self, names: &[Name], senders: usize, prefetch: u32) -> Result<Vec<Recipient>, client::Error> {
        let attaching = names.iter().enumerate().map(async |(index, name)| {
            // Connect to a different server than the sender with the same index.
            let client = self.connect(index + 1).await?;
            Recipient::attach(client, name, prefetch, senders, self.common()).await
        });
        stream::iter(attaching).buffered(CONCURRENCY).try_collect().await
    }

    /// Opens a producer for each name.
    async fn open(&self, names: &[Name], route: impl Fn(usize) -> Route) -> Result<Vec<Sender>, client::Error> {
        let opening = names.iter().enumerate().map(async |(index, name)| {
            let client = self.connect(index).await?;
            Sender::open(client, name, index, route(index), self.common()).await
        });
        try_join_all(opening).await
    }

    /// Starts all senders in closed-loop mode, dividing `limit` among them.
    fn closed_loops(&self, senders: Vec<Sender>, until: u64, limit: u64) -> Running {
        let all = senders.len() as u64;
        let tasks = senders.into_iter().enumerate().map(|(index, sender)| {
            runtime::spawn(sender.closed_loop(self.plan.max_in_flight, until, share(limit, all, index)))
        });
        Running(tasks.collect())
    }

    /// Waits for `messages` deliveries. Returns `false` if deliveries stop for [`IDLE_TIMEOUT`] first.
    async fn wait_for_deliveries(&self, messages: u64) -> bool {
        let mut before = (u64::MAX, self.clock.now());
        loop {
            let arrived = self.progress.deliveries.load(Relaxed);
            if arrived >= messages {
                return true;
            }
            if arrived != before.0 {
                before = (arrived, self.clock.now());
            }
            if self.clock.now() - before.1 > IDLE_TIMEOUT.as_nanos() as u64 {
                return false;
            }
            runtime::sleep(Duration::from_millis(2)).await;
        }
    }
}

/// The share of the part at `index` when `total` is divided into `parts`.
fn share(total: u64, parts: u64, index: usize) -> u64 {
    total / parts + u64::from((index as u64) < total % parts)
}

/// Stops all recipients.
async fn stop(recipients: Vec<Recipient>) {
    stream::iter(recipients).for_each_concurrent(CONCURRENCY, Recipient::stop).await;
}

/// Running sender tasks.
struct Running(Vec<restante_runtime::JoinHandle<Sent>>);

impl Running {
    /// Whether all senders have finished.
    fn are_done(&self) -> bool {
        self.0.iter().all(restante_runtime::JoinHandle::is_finished)
    }

    /// Waits for all senders and returns their statistics.
    async fn done(self) -> Vec<Sent> {
        let all = join_all(self.0).await;
        // A panicked task counts as one error. Its sends are missing from the totals.
        all.into_iter().map(|sent| sent.unwrap_or_else(|error| panicked(&error))).collect()
    }
}

fn panicked(error: &tokio::task::JoinError) -> Sent {
    Sent { errors: 1, first_error: Some(error.to_string()), ..Sent::default() }
}

/// A workload's totals.
#[derive(Default)]
struct Counts {
    sent: u64,
    accepted: u64,
    errors: u64,
    first_error: Option<String>,
    delivered: u64,
    lost: u64,
    duplicated: u64,
    reordered: u64,
    altered: u64,
    ack_latency: Latency,
    delivery_latency: Latency,
    /// Timing of all publish acks.
    acks: Gap,
    /// Timing of all deliveries. `longest` is the maximum over individual recipients.
    deliveries: Gap,
}

impl Counts {
    fn of(sent: &[Sent], recipients: &[Recipient]) -> Self {
        let mut counts = Self::default();
        for one in sent {
            counts.sent += one.sent;
            counts.accepted += one.accepted;
            counts.errors += one.errors;
            counts.first_error = counts.first_error.or_else(|| one.first_error.clone());
            counts.ack_latency.add(&one.latency);
            counts.acks = merge_gaps(counts.acks, one.gap);
        }
        for (index, recipient) in recipients.iter().enumerate() {
            counts.add_recipient(sent, index, &recipient.received.lock());
        }
        counts
    }

    fn add_recipient(&mut self, sent: &[Sent], index: usize, received: &Received) {
        self.add_inbox(sent, index, &received.ledger);
        if let Some(error) = &received.error {
            self.failed(error);
        }
        self.delivery_latency.add(&received.latency);
        self.deliveries = merge_gaps(self.deliveries, received.gap);
    }

    /// Adds what the recipient at `index` received.
    fn add_inbox(&mut self, sent: &[Sent], index: usize, ledger: &Ledger) {
        self.delivered += ledger.delivered;
        self.duplicated += ledger.duplicated;
        self.reordered += ledger.reordered;
        self.altered += ledger.altered;
        for (sender, one) in sent.iter().enumerate() {
            self.lost += ledger.lost(sender, one.to(index), one.unacked.get(&index).unwrap_or(&BTreeSet::new()));
        }
    }

    fn failed(&mut self, error: &str) {
        self.errors += 1;
        self.first_error.get_or_insert_with(|| error.to_owned());
    }

    /// The fields common to all results.
    fn json(&self, workload: &str) -> Value {
        json!({
            "w": workload, "sent": self.sent, "confirmed": self.accepted, "errors": self.errors,
            "first_err": self.first_error, "delivered": self.delivered, "lost": self.lost, "dups": self.duplicated,
            "disordered": self.reordered, "altered": self.altered,
        })
    }
}

/// Combines two trackers into one that spans both.
fn merge_gaps(one: Gap, other: Gap) -> Gap {
    let first = [one.first, other.first].into_iter().filter(|first| *first > 0).min().unwrap_or(0);
    Gap { first, last: one.last.max(other.last), longest: one.longest.max(other.longest) }
}

/// Merges the JSON object `more` into `to`.
fn extend(mut to: Value, more: Value) -> Value {
    if let (Value::Object(to), Value::Object(more)) = (&mut to, more) {
        to.extend(more);
    }
    to
}

/// Rounds to one decimal place.
fn tenths(index: f64) -> f64 {
    (index * 10.0).round() / 10.0
}

/// The rate of `count` events between `from` and `to`, in nanoseconds.
fn per_second(count: u64, from: u64, to: u64) -> f64 {
    let seconds = to.saturating_sub(from) as f64 / 1e9;
    if seconds > 0.0 { (count as f64 / seconds).round() } else { 0.0 }
}

fn seconds(from: u64, to: u64) -> f64 {
    to.saturating_sub(from) as f64 / 1e9
}

fn milliseconds(nanoseconds: u64) -> f64 {
    tenths(nanoseconds as f64 / 1e6)
}
