//! Restante as a [`Target`], through its Rust client.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use async_trait::async_trait;
use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::try_join_all;
use parking_lot::Mutex;
use restante_client::{
    self as client, BatchError, Client, ClientSettings, Message, QueueOptions, Recipients, Registration, Retention,
    Start, TopicEvent,
};
use restante_proto::request::query::Query;
use restante_proto::{Name, limits};
use restante_runtime as runtime;
use tokio::sync::OnceCell;

use crate::common::unique_names;
use crate::plan::{Plan, RESULT_BYTES, WORKER_PREFETCH, Workload};
use crate::sink::Sink;
use crate::target::{BatchAck, ConsumerTask, Producer, PublishAck, Target};

/// What the workloads need. The names of their clients, queues and topics start with `bench-`, and in a topic pattern a
/// wildcard is a whole level.
pub const PERMISSIONS: [&str; 9] = [
    "manage client:bench-*",
    "send client:bench-*",
    "consume client:bench-*",
    "manage queue:bench-*",
    "send queue:bench-*",
    "consume queue:bench-*",
    "manage topic:*",
    "publish topic:*",
    "subscribe topic:*",
];

/// Request timeout, long enough for all servers to restart after a power cut.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the servers may take to restart with a deep backlog.
const RESTART_TIMEOUT: Duration = Duration::from_secs(1800);
/// Number of concurrent requests when registering and deregistering names.
const CONCURRENCY: usize = 1000;
/// Maximum deliveries processed per clock read and ack.
const BATCH_SIZE: usize = 1024;
/// The prefetch of consumers that drain a backlog or receive batches.
const BULK_PREFETCH: u32 = 16 * limits::PREFETCH_DEFAULT;
/// Approximate limit on the payload bytes that one consumer of a deep backlog prefetches.
const PREFETCH_BYTES: usize = 32 << 20;

/// How long W7's queue keeps results. It outlasts a run of the default length, and the queue is deleted afterwards.
const RESULT_TTL: Duration = Duration::from_secs(60);
/// The limit on those results. The cluster's default would stop the queue before they expire.
const RESULTS_BYTES_MAX: u64 = 1 << 40;

/// The clients of one workload on a Restante cluster.
pub struct Restante {
    pub(crate) workload: Workload,
    pub(crate) plan: Plan,
    settings: ClientSettings,
    /// Connections for reading the backlog, and for W8's consumers, of which there may be a million.
    shared: [OnceCell<Client>; 3],
    created: Mutex<Created>,
}

/// What [`Restante::clean_up`] removes.
#[derive(Default)]
struct Created {
    registered: Vec<Registration>,
    /// Names with an outstanding registration request.
    registering: BTreeSet<Name>,
    /// Queues or topics, depending on the workload.
    destinations: Vec<Name>,
}

/// What a workload sends to.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Inbox,
    Queue,
    Topic,
}

impl Kind {
    fn of(workload: Workload) -> Self {
        match workload {
            Workload::W7 | Workload::BlockedKey => Self::Queue,
            Workload::Replay => Self::Topic,
            _ => Self::Inbox,
        }
    }
}

impl Restante {
    /// Prepares for one run of `workload`. The user in `settings` must have [`PERMISSIONS`].
    pub fn new(settings: ClientSettings, workload: Workload, plan: Plan) -> Self {
        Self { workload, plan, settings, shared: Default::default(), created: Mutex::default() }
    }

    /// The prefetch of each consumer.
    pub fn prefetch(&self) -> u32 {
        match self.workload {
            Workload::W7 | Workload::BlockedKey => WORKER_PREFETCH as u32,
            Workload::W4 | Workload::Batch => BULK_PREFETCH,
            Workload::W8 => BULK_PREFETCH.min((PREFETCH_BYTES / self.plan.payload_bytes.max(1)) as u32),
            _ => self.plan.prefetch,
        }
    }

    fn keeps_results(&self) -> bool {
        self.workload == Workload::W7 && self.plan.results
    }

    /// Opens a new connection, choosing the server round-robin by `turn`.
    pub(crate) async fn connect(&self, turn: usize) -> Result<Client> {
        let mut settings = self.settings.clone();
        let first = turn % settings.servers.len().max(1);
        settings.servers.rotate_left(first);
        self.connect_with(settings).await
    }

    pub(crate) async fn connect_with(&self, mut settings: ClientSettings) -> Result<Client> {
        settings.timeout = REQUEST_TIMEOUT;
        settings.heartbeat_timeout = self.plan.heartbeat_timeout;
        settings.connect_timeout = self.plan.heartbeat_timeout / 2;
        settings.agent = concat!("restante-bench/", env!("CARGO_PKG_VERSION")).to_owned();
        Ok(Client::connect_with(settings).await?)
    }

    /// Returns a shared connection once the cluster answers on it. A restarted server reads its whole index first,
    /// which can take longer than a request's timeout.
    async fn shared(&self, turn: usize) -> Result<&Client> {
        let connect = || async {
            let client = self.connect(turn).await?;
            let deadline = runtime::now() + RESTART_TIMEOUT;
            while let Err(error) = client.query(Query::Queues { after: None, limit: 1 }).await {
                let is_starting = matches!(error, client::Error::TimedOut { .. } | client::Error::Unreachable { .. });
                if !(is_starting && self.workload.kills()) || runtime::now() >= deadline {
                    return Err(error.into());
                }
            }
            Ok(client)
        };
        self.shared[turn % self.shared.len()].get_or_try_init(connect).await
    }

    async fn register(&self, client: &Client, name: &Name) -> Result<()> {
        self.created.lock().registering.insert(name.clone());
        let registration = client.register(name).await?;
        let mut created = self.created.lock();
        created.registering.remove(name);
        created.registered.push(registration);
        Ok(())
    }

    async fn create(&self, client: &Client, name: &Name) -> Result<()> {
        let kind = Kind::of(self.workload);
        self.created.lock().destinations.extend((kind != Kind::Inbox).then(|| name.clone()));
        match kind {
            Kind::Inbox => self.register(client, name).await,
            Kind::Queue => {
                let options = match self.keeps_results() {
                    true => QueueOptions::new().result_ttl(RESULT_TTL).max_result_bytes(RESULTS_BYTES_MAX),
                    false => QueueOptions::new(),
                };
                Ok(client.queue(name).create(options).await.map(drop)?)
            }
            // With an object store, the topic may be larger than the default limit, which depends on the disk.
            Kind::Topic => {
                Ok(client.topic(name).retain(Retention { max_bytes: Some(1 << 50), ..Retention::default() }).await?)
            }
        }
    }

    /// Removes the clients, queues and topics that the workload created, also if it was cancelled.
    ///
    /// # Errors
    /// A [`client::Error`] if the cluster does not answer.
    pub async fn clean_up(self) -> Result<()> {
        let client = self.connect(0).await?;
        let created = self.created.into_inner();
        let ignore_rejection = |done: Result<(), client::Error>| match done {
            Err(client::Error::Rejected(_)) => Ok(()),
            done => done,
        };
        // Deregister by id: deregistering by name needs an extra lookup, and there may be a million names.
        for chunk in created.registered.chunks(CONCURRENCY) {
            try_join_all(chunk.iter().map(|one| client.deregister_exactly(one).map(ignore_rejection))).await?;
        }
        try_join_all(created.registering.iter().map(|name| client.deregister(name).map(ignore_rejection))).await?;
        for name in &created.destinations {
            ignore_rejection(match Kind::of(self.workload) {
                Kind::Queue => client.queue(name).delete().await.map(drop),
                _ => client.topic(name).delete().await,
            })?;
        }
        for client in self.shared.into_iter().filter_map(OnceCell::into_inner).chain([client]) {
            client.close().await;
        }
        Ok(())
    }
}

#[async_trait]
impl Target for Restante {
    async fn create_inboxes(&self, inboxes: &[Name]) -> Result<()> {
        let client = self.connect(0).await?;
        for chunk in inboxes.chunks(CONCURRENCY) {
            let creating: Vec<_> = chunk.iter().map(|name| self.create(&client, name)).collect();
            try_join_all(creating).await?;
        }
        client.close().await;
        Ok(())
    }

    async fn producer(&self, index: usize) -> Result<Box<dyn Producer>> {
        let client = self.connect(index).await?;
        let name = unique_names("s", index..index + 1)?.remove(0);
        self.register(&client, &name).await?;
        let producer = client.open_producer(&name).await?;
        let workload = self.workload;
        let plan = self.plan.clone();
        Ok(Box::new(RestanteProducer { client, producer, workload, plan, index: index as u64, sent: 0 }))
    }

    async fn consumer(&self, index: usize, inbox: &str, sink: Arc<Sink>) -> Result<ConsumerTask> {
        // A connection closes when its last handle is dropped.
        let client = match self.workload {
            Workload::W8 => self.shared(index).await?.clone(),
            _ => self.connect(index).await?,
        };
        Ok(match Kind::of(self.workload) {
            Kind::Inbox => {
                let mut consumer = client.consume(inbox, self.prefetch()).await?;
                ConsumerTask::spawn_graceful(|mut stopped| async move {
                    while let Some(batch) = until(&mut stopped, consumer.next_batch(BATCH_SIZE)).await? {
                        sink.receive_all(batch.iter().map(|message| &message.payload[..]));
                        batch.ack();
                    }
                    Ok(consumer.close().await?)
                })
            }
            Kind::Queue => {
                let mut consumer = client.queue(inbox).consume(self.prefetch()).await?;
                let keeps_results = self.keeps_results();
                ConsumerTask::spawn_graceful(|mut stopped| async move {
                    while let Some(first) = until(&mut stopped, consumer.next()).await? {
                        let jobs = with_ready(first, || consumer.next().now_or_never().flatten())?;
                        sink.receive_all(jobs.iter().map(|job| &job.payload[..]));
                        match keeps_results {
                            true => jobs.into_iter().for_each(complete),
                            false => jobs.into_iter().for_each(|job| drop(job.ack())),
                        }
                    }
                    Ok(consumer.close().await?)
                })
            }
            Kind::Topic => {
                let mut reader = client.topic(inbox).read(Start::Earliest).await?;
                ConsumerTask::spawn_graceful(|mut stopped| async move {
                    while let Some(first) = until(&mut stopped, reader.next()).await? {
                        let events = with_ready(first, || reader.next().now_or_never().flatten())?;
                        sink.receive_all(events.iter().filter_map(|event| match event {
                            TopicEvent::Message(message) => Some(&message.payload[..]),
                            _ => None,
                        }));
                    }
                    Ok(())
                })
            }
        })
    }

    async fn backlog(&self, inboxes: &[Name]) -> Result<u64> {
        let client = self.shared(0).await?;
        Ok(match (Kind::of(self.workload), inboxes) {
            (Kind::Queue, [queue]) => client.queue(queue).info().await?.stats.held(),
            _ => {
                let rows = client.clients().await?;
                let names = inboxes.iter().collect::<BTreeSet<_>>();
                rows.iter().filter(|row| names.contains(&row.name)).map(|row| row.backlog).sum()
            }
        })
    }
}

/// Acks a job with the start of its payload as the result, so that no two results are equal.
fn complete(job: client::Job) {
    let result = job.payload.slice(..job.payload.len().min(RESULT_BYTES));
    drop(job.complete(result));
}

/// Awaits a consumer's `next` item, or returns `None` once `stopped` resolves.
async fn until<T>(
    stopped: impl Future,
    next: impl Future<Output = Option<Result<T, client::Error>>>,
) -> Result<Option<T>> {
    tokio::select! {
        biased;
        _ = stopped => Ok(None),
        next = next => Ok(Some(next.context("the consumer ended")??)),
    }
}

/// Collects `first` and the items that are ready behind it, so that they share one reading of the clock.
fn with_ready<T, E>(first: T, ready: impl FnMut() -> Option<Result<T, E>>) -> Result<Vec<T>, E> {
    std::iter::once(Ok(first)).chain(std::iter::from_fn(ready)).take(BATCH_SIZE).collect()
}

struct RestanteProducer {
    client: Client,
    producer: client::Producer,
    workload: Workload,
    plan: Plan,
    index: u64,
    sent: u64,
}

impl RestanteProducer {
    /// Gives the next message the options of its workload.
    fn message(&self, payload: Bytes) -> Message {
        let mut message = Message::new(payload);
        let keys = self.plan.keys_per_sender();
        match self.workload {
            Workload::W7 if keys > 0 => message.key((self.index * keys + self.sent % keys).to_string()),
            Workload::BlockedKey => message.key("first"),
            Workload::W8 => {
                if let Some(ttl) = self.plan.ttl {
                    message = message.ttl(ttl);
                }
                // Keys are hashed, so the cluster sees these as random.
                if self.plan.idempotency_keys { message.idempotency_key(self.sent.to_string()) } else { message }
            }
            _ => message,
        }
    }
}

#[async_trait]
impl Producer for RestanteProducer {
    async fn send(&mut self, inbox: &Name, _id: u64, payload: Bytes) -> Result<PublishAck> {
        let to = match Kind::of(self.workload) {
            Kind::Inbox => Recipients::Client(inbox.clone()),
            Kind::Queue => Recipients::Queue(inbox.clone()),
            Kind::Topic => Recipients::Topic(inbox.clone()),
        };
        let ack = self.producer.send_to(to, self.message(payload)).await?;
        self.sent += 1;
        Ok(Box::pin(ack.map(|ack| Ok(ack.map(drop)?))))
    }

    async fn send_batch(&mut self, inbox: &Name, payloads: Vec<Bytes>) -> Result<BatchAck> {
        let failures = |error: BatchError| error.failures().map(|(at, error)| (at, error.clone().into())).collect();
        let acks = self.producer.send_batch(inbox, payloads).await?;
        Ok(Box::pin(acks.map(move |acks| acks.err().map_or_else(Vec::new, failures))))
    }

    fn acks_in_order(&self) -> bool {
        true
    }

    async fn close(self: Box<Self>) {
        drop(self.producer);
        self.client.close().await;
    }
}
