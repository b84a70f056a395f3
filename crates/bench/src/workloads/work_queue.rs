//! Queues: the throughput of competing workers (W7), and a deep backlog behind one key.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{join_all, try_join_all};
use parking_lot::Mutex;
use restante_client::{self as client, Client, Message, QueueConsumer, QueueOptions};
use restante_proto::Name;
use restante_proto::sharing::Address;
use restante_runtime as runtime;
use serde_json::{Value, json};

use super::super::ledger::Ledger;
use super::super::meter::{self, Meter};
use super::super::traffic::{BATCH_SIZE, Common, Keys, Received, Route, Sender, Shape};
use super::super::{Bench, Cluster};
use super::{Counts, IDLE_TIMEOUT, SETTLE_TIME, extend, milliseconds, per_second, tenths};

/// Number of senders, and of workers, in W7.
const WORKERS: usize = 16;
/// The prefetch of each worker.
const WORKER_PREFETCH: u32 = 256;

/// What all workers have received.
struct Processed {
    received: Received,
    /// The sequence of the last message of each sender's keys. Empty if messages have no keys.
    last_of_key: Vec<Vec<u64>>,
    /// Messages that arrived after a later one with their key.
    reordered: u64,
}

impl<C: Cluster> Bench<'_, C> {
    pub(in super::super) async fn work_queue(&mut self) -> Result<Value, C::Error> {
        let keys = self.plan.keys.div_ceil(WORKERS as u64);
        self.progress.phase("w7 work queue: registering");
        let (admin, queue) = self.create_queue().await?;
        let senders =
            self.open_for_queue(&queue, WORKERS, if keys > 0 { Keys::PerSender(keys) } else { Keys::None }).await?;
        let received = Received { ledger: Ledger::new(WORKERS), ..Received::default() };
        let processed = Arc::new(Mutex::new(Processed {
            received,
            last_of_key: vec![vec![0; keys as usize]; WORKERS],
            reordered: 0,
        }));
        let (stop, stopped) = runtime::watch(());
        let starting = (0..WORKERS).map(async |index| {
            let client = self.connect(index + 1).await?;
            let consumer = client.queue(&queue).consume(WORKER_PREFETCH).await?;
            Ok::<_, client::Error>(runtime::spawn(work(
                client,
                consumer,
                processed.clone(),
                self.common(),
                stopped.clone(),
            )))
        });
        let workers = try_join_all(starting).await?;
        runtime::sleep(SETTLE_TIME).await;

        self.progress.phase("w7 work queue");
        let meter = Meter::begin(&self.cluster.pids());
        let start = self.clock.now();
        let until = start + self.plan.seconds * 1_000_000_000;
        let sent = self.closed_loops(senders, until, self.plan.messages.unwrap_or(u64::MAX)).done().await;
        let all_delivered = self.wait_for_deliveries(sent.iter().map(|sent| sent.accepted).sum()).await;
        let (left, acked_at) = self.wait_until_acked(&admin, &queue).await?;
        let usage = meter.end();
        drop(stop);
        join_all(workers).await;
        admin.close().await;

        let (mut counts, processed) = (Counts::of(&sent, &[]), processed.lock());
        counts.add_recipient(&sent, 0, &processed.received);
        // Workers run concurrently, so only the messages of one key have an order.
        counts.reordered = processed.reordered;
        let per_million = |seconds: f64| (seconds * 1e8 / counts.delivered.max(1) as f64).round() / 100.0;
        Ok(extend(
            counts.json("w7"),
            json!({
                "keys": keys * WORKERS as u64, "all_delivered": all_delivered, "empty": { "left": left },
                "acked_per_s": per_second(counts.accepted, start, counts.acks.last),
                "e2e_per_s": per_second(counts.delivered, start, acked_at),
                "broker_cpu_s_per_M": per_million(usage.broker_cpu_s),
                "client_cpu_s_per_M": per_million(usage.client_cpu_s),
                "peak_rss_mb": tenths(usage.peak_rss_mb), "confirm": counts.ack_latency.json(),
                "e2e": counts.delivery_latency.json(), "usage": usage,
            }),
        ))
    }

    /// Fills a queue with messages of one key, leases the first, and measures how soon one with another key arrives.
    pub(in super::super) async fn blocked_key(&mut self) -> Result<Value, C::Error> {
        self.progress.phase("blocked-key: registering");
        let (client, name) = self.create_queue().await?;
        let senders = self.open_for_queue(&name, self.plan.senders, Keys::One).await?;
        let queue = client.queue(&name);
        let mut consumer = queue.consume(WORKER_PREFETCH).await?;

        self.progress.phase("blocked-key: filling");
        let meter = Meter::begin(&self.cluster.pids());
        let start = self.clock.now();
        let sent = self.closed_loops(senders, u64::MAX, self.plan.deep_backlog).done().await;
        let mut counts = Counts::of(&sent, &[]);
        let first = runtime::timeout(IDLE_TIMEOUT, consumer.next()).await.ok().flatten().transpose()?;
        let later_sent = self.clock.now();
        queue.send(Message::new("later").key("later")).await?;
        let later = runtime::timeout(IDLE_TIMEOUT, consumer.next()).await.ok().flatten().transpose()?;
        let later_ms = milliseconds(self.clock.now() - later_sent);
        let (usage, full_rss_mb) = (meter.end(), meter::resident_mb(&self.cluster.pids()));
        counts.lost = u64::from(first.is_none()) + u64::from(later.is_none());
        counts.reordered = u64::from(later.as_ref().is_some_and(|job| job.payload != "later"));
        let blocked = queue.info().await?.stats.blocked;
        drop((first, later, consumer));
        client.close().await;
        Ok(extend(
            counts.json("blocked-key"),
            json!({
                "blocked": blocked, "fill_per_s": per_second(counts.accepted, start, counts.acks.last),
                "later_ms": later_ms, "full_rss_mb": tenths(full_rss_mb),
                "peak_rss_mb": tenths(usage.peak_rss_mb.max(full_rss_mb)), "usage": usage,
            }),
        ))
    }

    /// Creates a queue, and returns its name with a connection.
    async fn create_queue(&mut self) -> Result<(Client, Name), client::Error> {
        let (client, name) = (self.connect(0).await?, self.name("queue")?);
        self.created.push(Address::Queue(name.clone()));
        client.queue(&name).create(QueueOptions::new()).await?;
        Ok((client, name))
    }

    async fn open_for_queue(&mut self, queue: &Name, count: usize, keys: Keys) -> Result<Vec<Sender>, C::Error> {
        let (from, to) = (self.register("s", count).await?, Arc::new(vec![queue.clone()]));
        let senders = self.open(&from, |_| Route::One(0, Arc::clone(&to))).await?;
        let shape = Shape { to: client::Recipients::Queue, keys, ..Shape::default() };
        Ok(senders.into_iter().map(|sender| sender.with_shape(shape)).collect())
    }

    /// Waits until a queue is empty, or [`IDLE_TIMEOUT`] has passed. Returns how many messages are left, and when that
    /// was asked.
    async fn wait_until_acked(&self, client: &Client, queue: &Name) -> Result<(u64, u64), client::Error> {
        let deadline = self.clock.now() + IDLE_TIMEOUT.as_nanos() as u64;
        loop {
            let asked_at = self.clock.now();
            let left = client.queue(queue).info().await?.stats.held();
            if left == 0 || asked_at > deadline {
                return Ok((left, asked_at));
            }
            runtime::sleep(Duration::from_millis(5)).await;
        }
    }
}

/// Verifies and acks each job, until the sender of `stopped` is dropped.
async fn work(
    client: Client,
    mut consumer: QueueConsumer,
    processed: Arc<Mutex<Processed>>,
    common: Common,
    mut stopped: runtime::WatchReceiver<()>,
) {
    let mut jobs = Vec::new();
    let mut error = loop {
        let mut next = tokio::select! {
            biased;
            _ = stopped.changed() => break None,
            next = consumer.next() => Some(next),
        };
        // Jobs that are already there share one reading of the clock and one lock of the ledger.
        while let Some(Some(Ok(job))) = next.take_if(|next| matches!(next, Some(Ok(_)))) {
            jobs.push(job);
            next = (jobs.len() < BATCH_SIZE).then(|| consumer.next().now_or_never()).flatten();
        }
        let now = common.clock.now();
        let Processed { received, last_of_key, reordered } = &mut *processed.lock();
        common.verify(jobs.iter().map(|job| &job.payload[..]), &mut received.ledger, |id, due| {
            received.latency.record(due, now);
            if let Some(keys) = last_of_key.get_mut(usize::from(id.sender)).filter(|keys| !keys.is_empty()) {
                let index = id.sequence as usize % keys.len();
                *reordered += u64::from(std::mem::replace(&mut keys[index], id.sequence) > id.sequence);
            }
        });
        received.gap.hit(now);
        jobs.drain(..).for_each(|job| drop(job.ack()));
        match next {
            Some(Some(Err(ended))) => break Some(ended.to_string()),
            Some(None) => break Some("the consumer ended".to_owned()),
            _ => {}
        }
    };
    error = error.or(consumer.close().await.err().map(|error| format!("cannot close a consumer: {error}")));
    if error.is_some() {
        processed.lock().received.error = error;
    }
    client.close().await;
}
