//! Benchmark workloads for a Restante cluster.
//!
//! The workloads use only the client library, with one connection per sender and recipient, so they measure what an
//! application would see. Every message has a unique id, and a run that loses or duplicates one fails regardless of its
//! speed.
//!
//! The caller provides the servers through the [`Cluster`] trait. Result fields use the same names as the benchmarks of
//! other brokers, for comparison: `confirm` is publish ack latency, `e2e` is delivery latency, and `broker` means
//! server.

mod clock;
mod latency;
mod ledger;
mod meter;
mod pacer;
mod payload;
pub mod report;
mod traffic;
mod workloads;

use std::collections::BTreeSet;
use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use futures::future::try_join_all;
use parking_lot::Mutex;
use restante_client::{self as client, Client, ClientSettings, Registration};
use restante_proto::Name;
use restante_proto::sharing::Address;
use restante_runtime as runtime;
use serde_json::{Value, json};
use tokio::sync::Notify;

use self::clock::Clock;
use self::payload::PayloadGenerator;
use self::traffic::Gap;

/// The servers under test.
#[expect(async_fn_in_trait, reason = "the benchmark awaits these futures on its own task, so they need not be `Send`")]
pub trait Cluster {
    /// An error from controlling the servers or from a client.
    type Error: From<client::Error> + From<client::BackupError>;

    /// The servers' `host:port` addresses.
    fn addresses(&self) -> Vec<String>;
    /// The client settings for `servers`, with the credentials and TLS settings that the cluster needs. The user must
    /// have [`PERMISSIONS`].
    fn settings(&self, servers: Vec<String>) -> ClientSettings;
    /// Like [`Cluster::settings`], for a user that may download a backup.
    fn admin_settings(&self, servers: Vec<String>) -> ClientSettings;
    /// The process ids of the local servers whose resource usage can be measured.
    fn pids(&self) -> Vec<u32>;
    /// The data directories of the local servers.
    fn data_directories(&self) -> Vec<PathBuf>;
    /// Kills the leader with SIGKILL and returns a description of it.
    async fn kill_leader(&mut self) -> Result<String, Self::Error>;
    /// Kills all servers at once with SIGKILL.
    async fn kill_all(&mut self) -> Result<(), Self::Error>;
    /// Restarts the killed servers without waiting for them to become ready.
    fn restart_killed(&mut self) -> Result<(), Self::Error>;
}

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

/// A benchmark scenario.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Workload {
    /// Maximum throughput with many senders and recipients.
    W1,
    /// Latency of one message at a time.
    W2,
    /// Latency under a steady load.
    W3,
    /// Filling and then draining the inbox of an offline recipient.
    W4,
    /// Failover: the leader is killed under a steady load.
    W5,
    /// Power cut: all servers are killed under load and restarted.
    W6,
    /// Maximum throughput of one queue whose workers ack each message.
    W7,
    /// Maximum throughput with `send_batch` and `next_batch`.
    Batch,
    /// A deep backlog: memory, disk, and the time to restart and drain. Not run by default.
    W8,
    /// Registering many names and restarting with them. Not run by default.
    Names,
    /// Filling a retained topic and reading it from the start. Not run by default.
    Replay,
    /// A deep backlog behind one key of a queue, and a message with another key. Not run by default.
    BlockedKey,
}

impl Workload {
    /// The workloads run by default, in order.
    pub const DEFAULT: [Self; 8] = [Self::W1, Self::W2, Self::W3, Self::W4, Self::W5, Self::W6, Self::W7, Self::Batch];
    /// All workloads.
    pub const ALL: [Self; 12] = [
        Self::W1,
        Self::W2,
        Self::W3,
        Self::W4,
        Self::W5,
        Self::W6,
        Self::W7,
        Self::Batch,
        Self::W8,
        Self::Names,
        Self::Replay,
        Self::BlockedKey,
    ];

    /// A short description.
    pub fn title(self) -> &'static str {
        match self {
            Self::W1 | Self::Batch => "throughput",
            Self::W2 => "latency",
            Self::W3 => "latency under load",
            Self::W4 => "backlog",
            Self::W5 => "failover",
            Self::W6 => "power cut",
            Self::W7 => "work queue",
            Self::Replay => "retained topic",
            Self::BlockedKey => "backlog behind one key",
            Self::W8 => "deep backlog",
            Self::Names => "many registrations",
        }
    }

    /// Whether the workload kills servers, which requires a cluster that the benchmark started.
    pub fn kills(self) -> bool {
        matches!(self, Self::W5 | Self::W6 | Self::W8 | Self::Names)
    }
}

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Batch => write!(f, "batch"),
            Self::W8 => write!(f, "w8"),
            Self::Replay => write!(f, "replay"),
            Self::BlockedKey => write!(f, "blocked-key"),
            Self::Names => write!(f, "names"),
            numbered => write!(f, "w{}", *numbered as usize + 1),
        }
    }
}

impl FromStr for Workload {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        let found = Self::ALL.into_iter().find(|workload| workload.to_string().eq_ignore_ascii_case(text));
        found.ok_or_else(|| format!("unknown workload {text:?}: use w1 to w8, batch, names, replay or blocked-key"))
    }
}

/// Workload parameters.
#[derive(Debug, Clone)]
pub struct Plan {
    /// Payload size in bytes. The minimum is 16, for the message id and timestamp.
    pub payload_bytes: usize,
    /// Number of senders in W1, W4, W6 and W8.
    pub senders: usize,
    /// Number of recipients in W1.
    pub recipients: usize,
    /// Maximum unacked sends per sender in W1, W4, W6 and W8.
    pub max_in_flight: usize,
    /// Duration of W1, W3, W5, W7 and the batch workload, in seconds.
    pub seconds: u64,
    /// Ends W1, W7 and the batch workload early after this many sends.
    pub messages: Option<u64>,
    /// Number of messages in W2.
    pub singles: u64,
    /// Messages per second in W3 and W5.
    pub rate: u64,
    /// Number of messages in W4 and the replay workload.
    pub backlog: u64,
    /// Number of messages in W8 and the blocked-key workload.
    pub deep_backlog: u64,
    /// Number of inboxes over which W8 interleaves its messages.
    pub inboxes: usize,
    /// The TTL of W8's messages, which gives each a timer. A message that expires counts as lost.
    pub ttl: Option<Duration>,
    /// Whether each message of W8 has an idempotency key.
    pub idempotency_keys: bool,
    /// Number of keys over which W7 spreads its messages, or 0 for none.
    pub keys: u64,
    /// Messages per call in the batch workload.
    pub batch_size: u64,
    /// Prefetch of each consumer, except in W4, W8 and the batch workload.
    pub prefetch: u32,
    /// Number of names that [`Workload::Names`] registers.
    pub names: usize,
    /// See [`ClientSettings::heartbeat_timeout`]. The connect timeout is half of it.
    pub heartbeat_timeout: Duration,
}

/// Live progress, for display.
#[derive(Debug, Default)]
pub struct Progress {
    phase: Mutex<String>,
    acks: AtomicU64,
    deliveries: AtomicU64,
}

impl Progress {
    /// The current phase, and the numbers of publish acks and deliveries so far.
    pub fn now(&self) -> (String, u64, u64) {
        (self.phase.lock().clone(), self.acks.load(Relaxed), self.deliveries.load(Relaxed))
    }

    fn phase(&self, text: impl Into<String>) {
        *self.phase.lock() = text.into();
    }

    fn reset(&self) {
        self.acks.store(0, Relaxed);
        self.deliveries.store(0, Relaxed);
    }
}

/// Request timeout, long enough for all servers to restart after a power cut.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// Number of concurrent requests when registering names or attaching and closing consumers.
const CONCURRENCY: usize = 1000;

/// Runs workloads against one cluster.
pub struct Bench<'a, C: Cluster> {
    cluster: &'a mut C,
    plan: Plan,
    progress: Arc<Progress>,
    clock: Clock,
    generator: Arc<PayloadGenerator>,
    /// Makes this run's client names unique.
    tag: u64,
    /// Registrations to remove during cleanup.
    registered: Vec<Registration>,
    /// Names with an outstanding registration request, which may also need cleanup.
    registering: Vec<Name>,
    /// Queues and topics to delete during cleanup.
    created: Vec<Address>,
    /// W1's throughput. W3 runs a second time at half of it.
    w1_throughput: Option<u64>,
    /// Timing of all senders' publish acks in the current workload.
    acks: Arc<Mutex<Gap>>,
    /// Notified when messages are delivered.
    arrived: Arc<Notify>,
}

impl<'a, C: Cluster> Bench<'a, C> {
    /// Creates a benchmark of `cluster`.
    pub fn new(cluster: &'a mut C, plan: Plan, progress: Arc<Progress>) -> Self {
        Self {
            cluster,
            progress,
            clock: Clock::default(),
            generator: Arc::new(PayloadGenerator::new(plan.payload_bytes)),
            plan,
            tag: runtime::unix_millis() << 16 | u64::from(std::process::id()) & 0xffff,
            registered: Vec::new(),
            registering: Vec::new(),
            created: Vec::new(),
            w1_throughput: None,
            acks: Arc::default(),
            arrived: Arc::default(),
        }
    }

    /// Runs one workload and then deregisters its clients. Returns its results, or `None` if `interrupt` was notified
    /// first.
    ///
    /// # Errors
    /// The servers are unreachable, exit unexpectedly or reject a request.
    pub async fn run(&mut self, workload: Workload, interrupt: &Notify) -> Result<Option<Vec<Value>>, C::Error> {
        self.reset();
        let results = tokio::select! {
            biased;
            () = interrupt.notified() => None,
            results = self.measure(workload) => Some(results),
        };
        let prefix = if results.is_none() { "interrupted, " } else { "" };
        self.progress.phase(format!("{workload} {}: {prefix}cleaning up", workload.title()));
        let cleaned = self.clean_up().await;
        let results = results.transpose()?;
        cleaned?;
        Ok(results)
    }

    fn reset(&mut self) {
        self.progress.reset();
        self.acks = Arc::default();
    }

    async fn measure(&mut self, workload: Workload) -> Result<Vec<Value>, C::Error> {
        match workload {
            Workload::W1 => Ok(vec![self.throughput().await?]),
            Workload::W2 => Ok(vec![self.latency().await?]),
            Workload::W3 => {
                let mut results = vec![self.latency_under_load("w3", self.plan.rate).await?];
                if let Some(half) = self.w1_throughput.map(|reached| reached / 2).filter(|half| *half > 0) {
                    self.clean_up().await?;
                    self.reset();
                    results.push(self.latency_under_load("w3-half", half).await?);
                }
                Ok(results)
            }
            Workload::W4 => Ok(vec![self.backlog().await?]),
            Workload::W5 => Ok(vec![self.failover().await?]),
            Workload::W6 => Ok(vec![self.power_cut().await?]),
            Workload::W7 => Ok(vec![self.work_queue().await?]),
            Workload::Replay => Ok(vec![self.replay().await?]),
            Workload::BlockedKey => Ok(vec![self.blocked_key().await?]),
            Workload::Batch => Ok(vec![self.batches().await?]),
            Workload::W8 => Ok(vec![self.deep_backlog().await?]),
            Workload::Names => Ok(vec![self.names().await?]),
        }
    }

    /// Opens a new connection, choosing the server round-robin by `turn`.
    async fn connect(&self, turn: usize) -> Result<Client, client::Error> {
        let mut servers = self.cluster.addresses();
        if !servers.is_empty() {
            let first = turn % servers.len();
            servers.rotate_left(first);
        }
        self.connect_with(self.cluster.settings(servers)).await
    }

    async fn connect_with(&self, mut settings: ClientSettings) -> Result<Client, client::Error> {
        settings.timeout = REQUEST_TIMEOUT;
        settings.heartbeat_timeout = self.plan.heartbeat_timeout;
        settings.connect_timeout = self.plan.heartbeat_timeout / 2;
        settings.agent = concat!("restante-bench/", env!("CARGO_PKG_VERSION")).to_owned();
        Client::connect_with(settings).await
    }

    /// A name that no other run or workload uses.
    fn name(&self, suffix: &str) -> Result<Name, client::Error> {
        Ok(Name::new(&format!("bench-{:x}-{suffix}", self.tag))?)
    }

    /// Registers `count` names.
    async fn register(&mut self, role: &str, count: usize) -> Result<Vec<Name>, C::Error> {
        let names = (0..count).map(|index| self.name(&format!("{role}-{index}"))).collect::<Result<Vec<_>, _>>()?;
        let client = self.connect(0).await?;
        for chunk in names.chunks(CONCURRENCY) {
            self.registering.extend_from_slice(chunk);
            let registered = try_join_all(chunk.iter().map(|name| client.register(name))).await?;
            self.registered.extend(registered);
            self.registering.truncate(self.registering.len() - chunk.len());
        }
        client.close().await;
        Ok(names)
    }

    /// Removes the benchmark's clients, queues and topics. Safe to call again after a cancellation.
    async fn clean_up(&mut self) -> Result<(), C::Error> {
        // Give the next workload new names, even if this cleanup fails.
        self.tag = self.tag.wrapping_add(1 << 40);
        let client = self.connect(0).await?;
        let ignore_rejection = |done: Result<(), client::Error>| match done {
            Err(client::Error::Rejected(_)) => Ok(()),
            done => done,
        };
        // Deregister by id: deregistering by name needs an extra lookup, and there may be a million names.
        for chunk in self.registered.chunks(CONCURRENCY) {
            let deregistered = chunk.iter().map(async |one| ignore_rejection(client.deregister_exactly(one).await));
            try_join_all(deregistered).await?;
        }
        let deregistered = self.registering.iter().map(async |name| ignore_rejection(client.deregister(name).await));
        try_join_all(deregistered).await?;
        for address in &self.created {
            match address {
                Address::Queue(name) => ignore_rejection(client.queue(name).delete().await.map(drop))?,
                Address::Topic(name) => ignore_rejection(client.topic(name).delete().await)?,
                Address::Inbox(_) | Address::Broadcast => {}
            }
        }
        self.created.clear();
        self.registered.clear();
        self.registering.clear();
        client.close().await;
        Ok(())
    }

    /// Waits up to 20 s for these inboxes to become empty.
    async fn wait_until_empty(&self, names: &[Name]) -> Result<Value, C::Error> {
        let began = self.clock.now();
        let client = self.connect(0).await?;
        loop {
            let left = Self::backlog_of(&client, names).await?;
            let ms = (self.clock.now() - began) / 1_000_000;
            if left == 0 || ms > 20_000 {
                client.close().await;
                return Ok(json!({ "left": left, "ms": ms }));
            }
            runtime::sleep(Duration::from_millis(20)).await;
        }
    }

    /// The total backlog of these inboxes, in messages.
    async fn backlog_of(client: &Client, names: &[Name]) -> Result<u64, client::Error> {
        let (rows, names) = (client.clients().await?, names.iter().collect::<BTreeSet<_>>());
        Ok(rows.iter().filter(|row| names.contains(&row.name)).map(|row| row.backlog).sum())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn workload_names_round_trip() {
        for workload in Workload::ALL {
            assert_eq!(workload.to_string().parse(), Ok(workload));
            assert_eq!(workload.to_string().to_uppercase().parse(), Ok(workload));
        }
        assert!("w9".parse::<Workload>().is_err() && "".parse::<Workload>().is_err());
    }
}
