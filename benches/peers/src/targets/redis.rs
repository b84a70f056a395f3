//! Redis Streams: a master, two replicas and three sentinels, with a stream for each inbox.

use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use async_trait::async_trait;
use bytes::Bytes;
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, Client, Value};
use restante_bench::{ConsumerTask, Name, Producer, PublishAck, Sink, Target, WORKER_PREFETCH, Workload};
use tokio::sync::{mpsc, oneshot};

use crate::cluster::{Cluster, SERVERS, home, port, retry, version};
use crate::target::{ACK_DELAY, ACK_EVERY, Broker, Description, PREFETCH, RECONNECT_DELAY};

const PORT: u16 = 16_379;
const SENTINEL_PORT: u16 = 16_389;
/// The name of the master at the sentinels, and of every consumer group.
const NAME: &str = "peers";
/// How long an idle read blocks. It must be less than [`RESPONSE_TIMEOUT`].
const BLOCK_MS: u64 = 2000;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(4);

pub struct Redis {
    cluster: Cluster,
    appendfsync: &'static str,
    rewrite_min_size: &'static str,
    uses_groups: bool,
    prefetch: usize,
}

fn program() -> String {
    format!("{}/conda/redis/bin/redis-server", home())
}

async fn connect(port: u16) -> Result<MultiplexedConnection> {
    let config = AsyncConnectionConfig::new()
        .set_connection_timeout(Some(Duration::from_secs(2)))
        .set_response_timeout(Some(RESPONSE_TIMEOUT));
    let client = Client::open(format!("redis://127.0.0.1:{port}/"))?;
    Ok(client.get_multiplexed_async_connection_with_config(&config).await?)
}

async fn master_port() -> Result<u16> {
    for index in 0..SERVERS {
        let Ok(mut sentinel) = connect(port(SENTINEL_PORT, index)).await else { continue };
        let mut request = redis::cmd("SENTINEL");
        request.arg("get-master-addr-by-name").arg(NAME);
        if let Ok((_, port)) = request.query_async::<(String, String)>(&mut sentinel).await {
            return Ok(port.parse()?);
        }
    }
    bail!("no sentinel answered")
}

async fn connect_to_master() -> Result<MultiplexedConnection> {
    connect(master_port().await?).await
}

/// Fails unless the `INFO` of the server on `port` contains `text` `count` times.
async fn check_info(port: u16, text: &str, count: usize) -> Result<()> {
    let info: String = redis::cmd("INFO").query_async(&mut connect(port).await?).await?;
    ensure!(info.matches(text).count() == count, "the server on port {port} does not report {text} {count} times");
    Ok(())
}

impl Redis {
    pub async fn start(appendfsync: &'static str, tuned: bool, workload: Workload) -> Result<Self> {
        // Each AOF rewrite forks a process that competes for the cores, so the tuned target rewrites rarely. W8 keeps
        // the default, because a rewritten AOF is smaller and loads faster.
        let rewrite_min_size = if tuned && workload != Workload::W8 { "1gb" } else { "64mb" };
        let cluster = Cluster::new("redis")?;
        let directory = &cluster.directory;
        for index in 0..SERVERS {
            std::fs::create_dir(format!("{directory}/r{index}"))?;
            let config = format!(
                "bind 127.0.0.1
                port {port}
                dir \"{directory}/r{index}\"
                appendonly yes
                appendfsync {appendfsync}
                auto-aof-rewrite-min-size {rewrite_min_size}
                save \"\"
                repl-diskless-sync-delay 0
                repl-backlog-size 64mb
                client-output-buffer-limit replica 0 0 0
                {role}\n",
                port = port(PORT, index),
                role = if index == 0 { String::new() } else { format!("replicaof 127.0.0.1 {PORT}") },
            );
            let mut command = Command::new(program());
            command.arg(cluster.write(&format!("r{index}.conf"), &config)?);
            cluster.add(command, port(PORT, index))?;
        }
        cluster.start().await?;
        retry(|| check_info(PORT, "state=online", SERVERS - 1)).await?;

        // The sentinels start after the replicas are online, or they would not discover them for another 10 s.
        for index in 0..SERVERS {
            let config = format!(
                "bind 127.0.0.1
                port {port}
                dir \"{directory}\"
                sentinel monitor {NAME} 127.0.0.1 {PORT} 2
                sentinel down-after-milliseconds {NAME} 1000
                sentinel failover-timeout {NAME} 5000\n",
                port = port(SENTINEL_PORT, index),
            );
            let mut command = Command::new(program());
            command.arg(cluster.write(&format!("sentinel{index}.conf"), &config)?).arg("--sentinel");
            cluster.add(command, port(SENTINEL_PORT, index))?;
        }
        cluster.start().await?;
        for index in 0..SERVERS {
            retry(|| check_info(port(SENTINEL_PORT, index), "slaves=2,sentinels=3", 1)).await?;
        }
        let is_queue = workload == Workload::W7;
        let prefetch = if is_queue { WORKER_PREFETCH } else { PREFETCH };
        Ok(Self { cluster, appendfsync, rewrite_min_size, uses_groups: is_queue || !tuned, prefetch })
    }
}

#[async_trait]
impl Broker for Redis {
    fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    fn describe(&self) -> Description {
        let reads = if self.uses_groups { "XREADGROUP and XACKDEL" } else { "XREAD, and XTRIM as a cumulative ack" };
        Description {
            version: version(&program(), "--version").split(" sha=").next().unwrap_or_default().into(),
            publish_ack_means: match self.appendfsync {
                "always" => "synced on the master and one replica; a failover can lose it",
                _ => "received by the master and one replica, synced every second",
            },
            settings: format!("pipelined XADD and WAIT 1; {reads}; AOF rewrites from {}", self.rewrite_min_size),
        }
    }

    async fn leader(&self, _inboxes: &[Name]) -> Result<usize> {
        Ok(usize::from(master_port().await? - PORT))
    }
}

#[async_trait]
impl Target for Redis {
    async fn create_inboxes(&self, inboxes: &[Name]) -> Result<()> {
        if self.uses_groups {
            let mut pipeline = redis::pipe();
            for inbox in inboxes {
                pipeline.cmd("XGROUP").arg("CREATE").arg(inbox.as_str()).arg(NAME).arg("$").arg("MKSTREAM").ignore();
            }
            pipeline.query_async::<()>(&mut connect_to_master().await?).await?;
        }
        Ok(())
    }

    async fn producer(&self, _index: usize) -> Result<Box<dyn Producer>> {
        let (sends, queue) = mpsc::unbounded_channel();
        tokio::spawn(write(connect_to_master().await?, queue));
        Ok(Box::new(RedisProducer(sends)))
    }

    async fn consumer(&self, index: usize, inbox: &str, sink: Arc<Sink>) -> Result<ConsumerTask> {
        let mut connection = Some(connect_to_master().await?);
        let mut reader = Reader { stream: inbox.into(), prefetch: self.prefetch, last_id: b"0-0".into(), sink };
        let member = self.uses_groups.then(|| format!("consumer-{index}"));
        Ok(ConsumerTask::spawn(async move {
            loop {
                match (connection, &member) {
                    (Some(connection), Some(member)) => reader.read_in_group(connection, member).await.ok(),
                    (Some(connection), None) => reader.read_and_trim(connection).await.ok(),
                    (None, _) => None,
                };
                tokio::time::sleep(RECONNECT_DELAY).await;
                connection = connect_to_master().await.ok();
            }
        }))
    }

    async fn backlog(&self, inboxes: &[Name]) -> Result<u64> {
        let mut pipeline = redis::pipe();
        for inbox in inboxes {
            pipeline.cmd("XLEN").arg(inbox.as_str());
        }
        let lengths: Vec<u64> = pipeline.query_async(&mut connect_to_master().await?).await?;
        Ok(lengths.iter().sum())
    }
}

struct QueuedSend {
    stream: String,
    payload: Bytes,
    ack: oneshot::Sender<()>,
}

struct RedisProducer(mpsc::UnboundedSender<QueuedSend>);

#[async_trait]
impl Producer for RedisProducer {
    async fn send(&mut self, inbox: &Name, _id: u64, payload: Bytes) -> Result<PublishAck> {
        let (ack, acked) = oneshot::channel();
        self.0.send(QueuedSend { stream: inbox.to_string(), payload, ack }).map_err(|_| anyhow!("connection lost"))?;
        Ok(Box::pin(async move { acked.await.context("the pipeline failed, or WAIT timed out") }))
    }
}

/// Writes all queued sends as one pipeline that ends in `WAIT 1`, until the connection fails.
///
/// With `appendfsync always`, a server syncs before it writes to any socket, so `WAIT` implies the sync. `WAITAOF`
/// guarantees it, but took up to a second on a quiet server.
async fn write(mut connection: MultiplexedConnection, mut queue: mpsc::UnboundedReceiver<QueuedSend>) -> Result<()> {
    let mut sends = Vec::new();
    while queue.recv_many(&mut sends, 512).await > 0 {
        let mut pipeline = redis::pipe();
        for send in &sends {
            pipeline.cmd("XADD").arg(&send.stream).arg("*").arg("d").arg(&send.payload[..]).ignore();
        }
        pipeline.cmd("WAIT").arg(1).arg(3000);
        let (replicas,): (u64,) = pipeline.query_async(&mut connection).await?;
        for send in sends.drain(..).filter(|_| replicas > 0) {
            send.ack.send(()).ok();
        }
    }
    Ok(())
}

/// Reads a stream until the connection fails. Acks share a pipeline with the next read.
struct Reader {
    stream: String,
    prefetch: usize,
    /// The id of the last entry that `XREAD` returned.
    last_id: Vec<u8>,
    sink: Arc<Sink>,
}

impl Reader {
    async fn read_in_group(&self, mut connection: MultiplexedConnection, member: &str) -> Result<()> {
        // The id `0` returns what this member has received and not acked, and `>` returns new entries.
        let mut from = "0";
        let mut ids: Vec<Vec<u8>> = Vec::new();
        loop {
            let mut pipeline = redis::pipe();
            if !ids.is_empty() {
                pipeline.cmd("XACKDEL").arg(&self.stream).arg(NAME).arg("IDS").arg(ids.len()).arg(&ids).ignore();
            }
            pipeline.cmd("XREADGROUP").arg("GROUP").arg(NAME).arg(member).arg("COUNT").arg(self.prefetch);
            pipeline.arg("BLOCK").arg(BLOCK_MS).arg("STREAMS").arg(&self.stream).arg(from);
            let (reply,): (Value,) = pipeline.query_async(&mut connection).await?;
            ids = self.receive(reply);
            if ids.is_empty() {
                from = ">";
            }
        }
    }

    async fn read_and_trim(&mut self, mut connection: MultiplexedConnection) -> Result<()> {
        let mut unacked = 0;
        let mut unacked_since = Instant::now();
        loop {
            let mut pipeline = redis::pipe();
            if unacked >= ACK_EVERY || (unacked > 0 && unacked_since.elapsed() >= ACK_DELAY) {
                let (ms, sequence) = str::from_utf8(&self.last_id)?.split_once('-').context("invalid entry id")?;
                let next_id = format!("{ms}-{}", sequence.parse::<u64>()? + 1);
                pipeline.cmd("XTRIM").arg(&self.stream).arg("MINID").arg(next_id).ignore();
                unacked = 0;
            }
            let block_ms = if unacked > 0 { ACK_DELAY.as_millis() as u64 } else { BLOCK_MS };
            pipeline.cmd("XREAD").arg("COUNT").arg(self.prefetch).arg("BLOCK").arg(block_ms);
            pipeline.arg("STREAMS").arg(&self.stream).arg(&self.last_id[..]);
            let (reply,): (Value,) = pipeline.query_async(&mut connection).await?;
            let mut ids = self.receive(reply);
            if unacked == 0 {
                unacked_since = Instant::now();
            }
            unacked += ids.len();
            if let Some(id) = ids.pop() {
                self.last_id = id;
            }
        }
    }

    /// Passes the payloads in `[[stream, [[id, [field, payload]], ...]]]` to the sink, and returns the ids.
    fn receive(&self, reply: Value) -> Vec<Vec<u8>> {
        let items = |value: Value| if let Value::Array(items) = value { items } else { Vec::new() };
        let mut ids = Vec::new();
        let mut payloads = Vec::new();
        for entry in items(reply).into_iter().filter_map(|stream| items(stream).pop()).flat_map(items) {
            let mut entry = items(entry);
            if let Some(Value::BulkString(payload)) = entry.pop().and_then(|fields| items(fields).pop()) {
                payloads.push(payload);
            }
            if let Some(Value::BulkString(id)) = entry.pop() {
                ids.push(id);
            }
        }
        self.sink.receive_all(payloads.iter().map(Vec::as_slice));
        ids
    }
}
