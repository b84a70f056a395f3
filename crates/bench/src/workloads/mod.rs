//! The workloads, with their shared setup and accounting.

mod backlog;
mod blocked_key;
mod deep_backlog;
mod latency;
mod names;
mod open_loop;
mod power_cut;
mod throughput;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use futures::future::{join_all, try_join_all};
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use restante_client::ClientSettings;
use restante_proto::Name;
use restante_runtime as runtime;
use serde_json::{Value, json};

use crate::clock::Clock;
use crate::common::{Common, Gap, Progress, unique_names};
use crate::latency::Latency;
use crate::ledger::Ledger;
use crate::meter::{Meter, Usage};
use crate::payload::PayloadGenerator;
use crate::plan::{BATCHES_IN_FLIGHT, Plan, Workload};
use crate::restante::Restante;
use crate::sender::{Route, Sender, Sent};
use crate::sink::{IDLE_TIMEOUT, Received, Sink};
use crate::target::{Cluster, ConsumerTask, Target};

/// Idle time between setup and measurement.
const SETTLE_TIME: Duration = Duration::from_millis(500);
/// Number of clients that connect or close at the same time.
const CONCURRENCY: usize = 64;
/// How long the acks may take after the last delivery, in milliseconds.
const ACK_TIMEOUT_MS: u64 = 20_000;

/// One run of one workload.
pub struct Bench<'a> {
    workload: Workload,
    plan: &'a Plan,
    target: &'a dyn Target,
    cluster: &'a mut dyn Cluster,
    clock: Clock,
    common: Arc<Common>,
}

impl Restante {
    /// Like [`Bench::run`], including the workloads that need Restante's own features. The user in `admin` must be
    /// allowed to download a backup.
    ///
    /// # Errors
    /// An error of `cluster` or of the client library.
    pub async fn run(
        &self,
        cluster: &mut dyn Cluster,
        admin: ClientSettings,
        progress: Arc<Progress>,
    ) -> Result<Value> {
        let mut bench = Bench::new(self.workload, &self.plan, self, cluster, progress);
        match self.workload {
            Workload::Names => bench.names(self, admin).await,
            Workload::BlockedKey => bench.blocked_key(self).await,
            _ => bench.run().await,
        }
    }
}

impl<'a> Bench<'a> {
    /// Prepares a run. `target` must be configured for `workload`, and `progress` must be new.
    pub fn new(
        workload: Workload,
        plan: &'a Plan,
        target: &'a dyn Target,
        cluster: &'a mut dyn Cluster,
        progress: Arc<Progress>,
    ) -> Self {
        let clock = Clock::default();
        let generator = PayloadGenerator::new(plan.payload_bytes);
        let common = Arc::new(Common { clock, generator, progress, acks: Default::default() });
        Self { workload, plan, target, cluster, clock, common }
    }

    /// Runs the workload and returns its figures as a JSON object. Failed sends and lost messages are counted there.
    ///
    /// # Errors
    /// An error of the cluster or the target, or if the workload needs [`Restante::run`].
    pub async fn run(mut self) -> Result<Value> {
        match self.workload {
            Workload::W1 => self.throughput().await,
            Workload::W2 => self.latency().await,
            Workload::W3 | Workload::W5 => self.steady_load().await,
            Workload::W4 | Workload::Replay => self.backlog().await,
            Workload::W6 => self.power_cut().await,
            Workload::W7 => self.work_queue().await,
            Workload::W8 => self.deep_backlog().await,
            Workload::Batch => self.batches().await,
            Workload::Names | Workload::BlockedKey => bail!("only `restante bench` runs {}", self.workload),
        }
    }

    fn phase(&self, step: &str) {
        self.common.progress.phase(format!("{} {}: {step}", self.workload, self.workload.title()));
    }

    async fn create_inboxes(&self, count: usize) -> Result<Arc<Vec<Name>>> {
        self.phase("registering");
        let names = unique_names("r", 0..count)?;
        self.target.create_inboxes(&names).await.context("cannot create the inboxes")?;
        Ok(Arc::new(names))
    }

    /// Attaches a consumer to each inbox.
    async fn attach(&self, inboxes: &[Name], senders: usize) -> Result<Recipients> {
        self.attach_many(inboxes, inboxes.len(), &|| Ledger::new(senders)).await
    }

    /// Attaches `count` consumers to `inboxes` in turn.
    async fn attach_many(&self, inboxes: &[Name], count: usize, ledger: &dyn Fn() -> Ledger) -> Result<Recipients> {
        let sinks: Vec<_> =
            inboxes.iter().map(|_| Sink::new(&self.common, ledger(), Some(Latency::default()))).collect();
        // Each consumer connects to a different server than the sender with the same index.
        let attaching = (1..=count).zip(inboxes.iter().zip(&sinks).cycle());
        let attaching = attaching.map(|(turn, (inbox, sink))| self.target.consumer(turn, inbox, Arc::clone(sink)));
        let consumers = stream::iter(attaching).buffered(CONCURRENCY).try_collect().await;
        Ok(Recipients { consumers: consumers.context("cannot attach a consumer")?, sinks })
    }

    /// Opens `count` producers.
    async fn open(&self, count: usize, route: &dyn Fn(usize) -> Route) -> Result<Vec<Sender>> {
        let opening = (0..count).map(async |index| {
            let mut producer = self.target.producer(index).await?;
            let route = route(index);
            let (Route::Spread(_, inboxes) | Route::One(_, inboxes)) = &route;
            producer.prepare(inboxes).await?;
            anyhow::Ok(Sender::new(index, producer, route, Arc::clone(&self.common)))
        });
        try_join_all(opening).await.context("cannot open a producer")
    }

    /// Sends a backlog of `messages`. Returns the outcomes, the publish acks per second and the resource usage.
    async fn fill(&self, senders: Vec<Sender>, messages: u64) -> (Vec<Sent>, f64, Usage) {
        self.phase("filling");
        let meter = Meter::begin(&self.cluster.pids());
        let start = self.clock.now();
        let until = self.plan.fill_timeout.map_or(u64::MAX, |timeout| start + timeout.as_nanos() as u64);
        let sent = self.closed_loops(senders, until, messages).done().await;
        let rate = per_second(self.common.progress.acks.load(Relaxed), start, self.common.acks.lock().last);
        (sent, rate, meter.end())
    }

    /// Polls the backlog of these inboxes until it is empty. Returns what is left, and when the last poll started, so
    /// that a slow query does not count against the broker.
    async fn wait_until_empty(&self, inboxes: &[Name]) -> Result<(Value, u64)> {
        let began = self.clock.now();
        loop {
            let asked_at = self.clock.now();
            let left = self.target.backlog(inboxes).await;
            let ms = (asked_at - began) / 1_000_000;
            if matches!(left, Ok(0)) || ms > ACK_TIMEOUT_MS {
                return Ok((json!({ "left": left.context("cannot read the backlog")?, "ms": ms }), asked_at));
            }
            runtime::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Starts all senders in closed-loop mode, dividing `limit` among them.
    fn closed_loops(&self, senders: Vec<Sender>, until: u64, limit: u64) -> Running {
        let all = senders.len() as u64;
        let tasks = senders.into_iter().enumerate().map(|(index, sender)| {
            let limit = share(limit, all, index);
            match self.workload {
                Workload::Batch => {
                    runtime::spawn(sender.batch_loop(self.plan.batch_size, BATCHES_IN_FLIGHT, until, limit))
                }
                _ => runtime::spawn(sender.closed_loop(self.plan.max_in_flight, until, limit)),
            }
        });
        Running(tasks.collect())
    }

    /// Waits for as many deliveries as publish acks, or until deliveries stop for [`IDLE_TIMEOUT`].
    async fn wait_for_deliveries(&self) {
        let mut before = (u64::MAX, self.clock.now());
        loop {
            let arrived = self.common.progress.deliveries.load(Relaxed);
            if arrived >= self.common.progress.acks.load(Relaxed) {
                return;
            }
            if arrived != before.0 {
                before = (arrived, self.clock.now());
            }
            if self.clock.now() - before.1 > IDLE_TIMEOUT.as_nanos() as u64 {
                return;
            }
            runtime::sleep(Duration::from_millis(2)).await;
        }
    }
}

/// The share of the part at `index` when `total` is divided into `parts`.
fn share(total: u64, parts: u64, index: usize) -> u64 {
    total / parts + u64::from((index as u64) < total % parts)
}

/// Running consumers, and the sink of each inbox.
struct Recipients {
    consumers: Vec<ConsumerTask>,
    sinks: Vec<Arc<Sink>>,
}

impl Recipients {
    /// Stops the consumers, and compares what they received with `sent`.
    async fn finish(self, sent: &[Sent]) -> Counts {
        let stopping = stream::iter(self.consumers).map(ConsumerTask::stop).buffer_unordered(CONCURRENCY);
        let stopped: Vec<_> = stopping.collect().await;
        let mut counts = Counts::of(sent, &self.sinks);
        stopped.into_iter().for_each(|result| counts.add_result(result));
        counts
    }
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
    fn of(sent: &[Sent], sinks: &[Arc<Sink>]) -> Self {
        let mut counts = Self::default();
        for one in sent {
            counts.sent += one.sent;
            counts.accepted += one.accepted;
            counts.errors += one.errors;
            counts.first_error = counts.first_error.or_else(|| one.first_error.clone());
            counts.ack_latency.add(&one.latency);
            counts.acks = merge_gaps(counts.acks, one.gap);
        }
        for (index, sink) in sinks.iter().enumerate() {
            counts.add_inbox(sent, index, sink);
        }
        counts
    }

    /// Adds what the inbox at `index` received.
    fn add_inbox(&mut self, sent: &[Sent], index: usize, sink: &Sink) {
        let Received { ledger, latency, gap } = &*sink.received.lock();
        latency.iter().for_each(|latency| self.delivery_latency.add(latency));
        self.deliveries = merge_gaps(self.deliveries, *gap);
        self.delivered += ledger.delivered;
        self.duplicated += ledger.duplicated;
        self.reordered += ledger.reordered;
        self.altered += ledger.altered;
        for (sender, one) in sent.iter().enumerate() {
            self.lost += ledger.lost(sender, one.to(index), one.unacked.get(&index).unwrap_or(&BTreeSet::new()));
        }
    }

    /// Counts the error that ended a consumer, if any.
    fn add_result(&mut self, result: Result<()>) {
        if let Err(error) = result {
            self.errors += 1;
            self.first_error.get_or_insert_with(|| format!("{error:#}"));
        }
    }

    /// The fields common to all results.
    fn json(&self, workload: Workload) -> Value {
        json!({
            "w": workload.to_string(), "sent": self.sent, "confirmed": self.accepted, "errors": self.errors,
            "first_err": self.first_error, "delivered": self.delivered, "lost": self.lost, "dups": self.duplicated,
            "disordered": self.reordered, "altered": self.altered, "all_delivered": self.lost == 0,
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
