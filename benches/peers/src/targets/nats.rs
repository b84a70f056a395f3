//! NATS JetStream: one file stream with three replicas, and a subject and a durable pull consumer for each inbox.

use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use async_nats::jetstream::consumer::{AckPolicy, PullConsumer, pull};
use async_nats::jetstream::context::ContextBuilder;
use async_nats::jetstream::stream::{self, RetentionPolicy, StorageType};
use async_nats::jetstream::{self, Message};
use async_nats::{ConnectOptions, HeaderMap, ServerAddr};
use async_trait::async_trait;
use bytes::Bytes;
use futures::future::try_join_all;
use restante_bench::{ConsumerTask, Name, Producer, PublishAck, Sink, Target, WORKER_PREFETCH, WORKERS, Workload};

use super::nats_batches::BatchProducer;
use super::next_to_ack;
use crate::cluster::{Cluster, SERVERS, home, port, retry, version};
use crate::target::{ACK_EVERY, Broker, Description, PREFETCH, RECONNECT_DELAY, Recovery};

const PORT: u16 = 14_222;
const ROUTE_PORT: u16 = 14_232;
const STREAM: &str = "INBOXES";

/// How messages are retained and acked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mode {
    /// Work-queue retention and an ack for each message. Each consumer is a Raft group on disk.
    Durable,
    /// Limits retention, which keeps acked messages, and cumulative acks. Each consumer is in one server's memory.
    Tuned,
    /// Like `Durable`, with the consumer in the memory of three servers. Work-queue retention requires explicit acks
    /// and as many consumer replicas as stream replicas.
    TunedQueue,
}

pub struct Nats {
    cluster: Cluster,
    sync_always: bool,
    /// Whether producers send fast-ingest batches.
    batches: bool,
    mode: Mode,
    workload: Workload,
    admin: async_nats::Client,
}

fn program() -> String {
    format!("{}/bin/nats-server", home())
}

pub fn subject(inbox: &str) -> String {
    format!("inbox.{inbox}")
}

/// Connects to server `index`, with the others as fallbacks.
async fn connect(index: usize) -> Result<async_nats::Client> {
    let addresses = (index..index + SERVERS).map(|index| format!("nats://127.0.0.1:{}", port(PORT, index)).parse());
    let addresses: Vec<ServerAddr> = addresses.collect::<Result<_, _>>()?;
    let options = ConnectOptions::new()
        .retain_servers_order()
        .ignore_discovered_servers()
        .connection_timeout(Duration::from_secs(2))
        .reconnect_delay_callback(|attempts| Duration::from_millis(if attempts < 2 { 0 } else { 50 }));
    Ok(options.connect(addresses).await?)
}

fn context(client: async_nats::Client, timeout_s: u64) -> jetstream::Context {
    let timeout = Duration::from_secs(timeout_s);
    ContextBuilder::new().timeout(timeout).ack_timeout(timeout).build(client)
}

impl Nats {
    pub async fn start(sync_always: bool, batches: bool, tuned: bool, workload: Workload) -> Result<Self> {
        let mode = match workload {
            _ if !tuned => Mode::Durable,
            // In a failover, a cumulative ack can cover deliveries that never arrived, and a consumer with one replica
            // is unavailable while its server is down. Neither is a fair configuration for that workload.
            Workload::W5 => Mode::Durable,
            Workload::W7 => Mode::TunedQueue,
            _ => Mode::Tuned,
        };
        let cluster = Cluster::new("nats")?;
        let routes: Vec<_> =
            (0..SERVERS).map(|index| format!("nats://127.0.0.1:{}", port(ROUTE_PORT, index))).collect();
        for index in 0..SERVERS {
            let config = format!(
                "server_name: n{index}
                listen: 127.0.0.1:{port}
                jetstream {{
                  store_dir: \"{directory}/n{index}\"
                  max_memory_store: 2GB
                  max_file_store: 20GB
                  {sync}
                }}
                cluster {{
                  name: peers
                  listen: 127.0.0.1:{route_port}
                  routes: [{routes}]
                }}\n",
                port = port(PORT, index),
                route_port = port(ROUTE_PORT, index),
                directory = cluster.directory,
                sync = if sync_always { "sync_interval: always" } else { "" },
                routes = routes.join(", "),
            );
            let mut command = Command::new(program());
            command.arg("-c").arg(cluster.write(&format!("n{index}.conf"), &config)?);
            cluster.add(command, port(PORT, index))?;
        }
        cluster.start().await?;
        let nats = Self { cluster, sync_always, batches, mode, workload, admin: retry(|| connect(0)).await? };
        retry(|| nats.create_stream()).await?;
        Ok(nats)
    }

    async fn create_stream(&self) -> Result<()> {
        let config = stream::Config {
            name: STREAM.into(),
            subjects: vec![subject(">")],
            retention: if self.mode == Mode::Tuned { RetentionPolicy::Limits } else { RetentionPolicy::WorkQueue },
            storage: StorageType::File,
            num_replicas: SERVERS,
            allow_batch_publish: self.batches,
            ..Default::default()
        };
        // The timeout is short because a request gets no reply until the cluster has a leader.
        context(self.admin.clone(), 2).create_stream(config).await?;
        Ok(())
    }

    async fn create_consumer(&self, inbox: &str) -> Result<()> {
        let max_ack_pending = if self.workload == Workload::W7 { WORKERS * WORKER_PREFETCH } else { PREFETCH };
        let config = pull::Config {
            durable_name: Some(inbox.into()),
            filter_subject: subject(inbox),
            ack_policy: if self.mode == Mode::Tuned { AckPolicy::All } else { AckPolicy::Explicit },
            max_ack_pending: max_ack_pending as i64,
            num_replicas: if self.mode == Mode::Tuned { 1 } else { SERVERS },
            memory_storage: self.mode != Mode::Durable,
            ..Default::default()
        };
        context(self.admin.clone(), 20).create_consumer_on_stream(config, STREAM).await?;
        Ok(())
    }
}

#[async_trait]
impl Broker for Nats {
    fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    fn describe(&self) -> Description {
        let settings = match self.mode {
            Mode::Durable => "work-queue retention, an ack per message, consumers on three servers' disks",
            Mode::Tuned => "limits retention, cumulative acks, each consumer in one server's memory",
            Mode::TunedQueue => "work-queue retention, an ack per message, the consumer in three servers' memory",
        };
        Description {
            version: version(&program(), "--version"),
            publish_ack_means: match self.sync_always {
                true => "synced on a majority",
                false => "written on a majority, synced every two minutes",
            },
            settings: if self.batches { format!("fast-ingest batches, {settings}") } else { settings.into() },
        }
    }

    fn recovery(&self) -> Recovery {
        Recovery::Reconnects
    }

    async fn leader(&self, _inboxes: &[Name]) -> Result<usize> {
        let stream = context(self.admin.clone(), 5).get_stream(STREAM).await?;
        let leader = stream.cached_info().cluster.as_ref().and_then(|cluster| cluster.leader.as_deref());
        Ok(leader.context("the stream has no leader")?.trim_start_matches('n').parse()?)
    }
}

#[async_trait]
impl Target for Nats {
    async fn create_inboxes(&self, inboxes: &[Name]) -> Result<()> {
        for group in inboxes.chunks(16) {
            let mut requests = Vec::new();
            for inbox in group {
                requests.push(retry(move || self.create_consumer(inbox)));
            }
            try_join_all(requests).await?;
        }
        Ok(())
    }

    async fn producer(&self, index: usize) -> Result<Box<dyn Producer>> {
        if self.batches {
            return Ok(Box::new(BatchProducer::new(connect(index).await?, index).await?));
        }
        // Deduplication costs throughput, so it is used only where messages are resent.
        let deduplicate = matches!(self.workload, Workload::W5 | Workload::W6);
        let context = context(connect(index).await?, if deduplicate { 3 } else { 15 });
        Ok(Box::new(NatsProducer { context, deduplicate }))
    }

    async fn consumer(&self, index: usize, inbox: &str, sink: Arc<Sink>) -> Result<ConsumerTask> {
        let context = context(connect(index).await?, 10);
        let consumer: PullConsumer = context.get_consumer_from_stream(inbox, STREAM).await?;
        let prefetch = if self.workload == Workload::W7 { WORKER_PREFETCH } else { PREFETCH };
        let ack_every = if self.mode == Mode::Tuned { ACK_EVERY } else { 1 };
        Ok(ConsumerTask::spawn(async move {
            let receive = |message: &Message| sink.receive(&message.payload);
            // The stream fails when it misses a heartbeat, and is then opened again.
            loop {
                let request = consumer.stream().max_messages_per_batch(prefetch);
                let request = request.heartbeat(Duration::from_secs(1)).expires(Duration::from_secs(10));
                let Ok(mut messages) = request.messages().await else {
                    tokio::time::sleep(RECONNECT_DELAY).await;
                    continue;
                };
                while let Some(last) = next_to_ack(&mut messages, ack_every, receive).await {
                    last.ack().await.ok();
                }
            }
        }))
    }

    async fn backlog(&self, inboxes: &[Name]) -> Result<u64> {
        let stream = context(self.admin.clone(), 5).get_stream(STREAM).await?;
        if self.mode != Mode::Tuned {
            return Ok(stream.cached_info().state.messages);
        }
        let requests: Vec<_> = inboxes.iter().map(|inbox| stream.consumer_info(inbox.as_str())).collect();
        let consumers = try_join_all(requests).await.map_err(|error| anyhow!("{error}"))?;
        Ok(consumers.iter().map(|consumer| consumer.num_pending + consumer.num_ack_pending as u64).sum())
    }
}

struct NatsProducer {
    context: jetstream::Context,
    deduplicate: bool,
}

#[async_trait]
impl Producer for NatsProducer {
    async fn send(&mut self, inbox: &Name, id: u64, payload: Bytes) -> Result<PublishAck> {
        let ack = if self.deduplicate {
            let mut headers = HeaderMap::new();
            headers.insert("Nats-Msg-Id", id.to_string());
            self.context.publish_with_headers(subject(inbox), headers, payload).await?
        } else {
            self.context.publish(subject(inbox), payload).await?
        };
        let ack = ack.into_future();
        Ok(Box::pin(async move { Ok(ack.await.map(drop)?) }))
    }
}
