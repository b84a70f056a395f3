//! Restante, through its Rust client. The servers run with their defaults, except in W8.

use std::process::Command;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use async_trait::async_trait;
use bytes::Bytes;
use restante_client::{Client, QueueOptions};

use crate::cluster::{Cluster, SERVERS, port, retry, version};
use crate::ledger::Sink;
use crate::options::{Options, Workload};
use crate::target::{Consumer, Description, PREFETCH, Producer, PublishAck, Recovery, Target, WORKER_PREFETCH};

pub(super) const PORT: u16 = 13_222;
const NAMES: [&str; SERVERS] = ["a", "b", "c"];
/// The prefetch in the batch workload, where [`PREFETCH`] would allow only two batches.
const BATCH_PREFETCH: usize = 16_384;

pub struct Restante {
    cluster: Cluster,
    program: String,
    flags: Vec<String>,
    prefetch: usize,
    /// Whether the workload's only "inbox" is a queue.
    is_queue: bool,
    admin: Client,
}

fn address(index: usize) -> String {
    format!("127.0.0.1:{}", port(PORT, index))
}

/// Connects to server `index`, with the others as fallbacks.
async fn connect(index: usize) -> Result<Client> {
    let addresses: Vec<String> = (index..index + SERVERS).map(address).collect();
    Ok(Client::connect(addresses).await?)
}

/// Connects to server `index` and completes a write through it.
async fn connect_when_ready(index: usize) -> Result<Client> {
    let client = connect(index).await?;
    client.ensure_registered("ready").await?;
    Ok(client)
}

impl Restante {
    pub async fn start(options: &Options) -> Result<Self> {
        let program = std::env::var("RESTANTE").unwrap_or_else(|_| "restante".into());
        let flags = match options.workload {
            // The default inbox quota depends on the free disk space.
            Workload::DeepBacklog => {
                vec![format!("--memory-limit={}", options.memory_limit), "--inbox-bytes=64GiB".into()]
            }
            _ => Vec::new(),
        };
        let cluster = Cluster::new("restante")?;
        let members: Vec<_> = (0..SERVERS).map(|index| format!("{}={}", NAMES[index], address(index))).collect();
        for (index, name) in NAMES.into_iter().enumerate() {
            let mut command = Command::new(&program);
            command.args(["serve", "--name", name, "--cluster", &members.join(",")]);
            command.arg("--data").arg(format!("{}/{name}", cluster.directory)).args(&flags);
            cluster.add(command, port(PORT, index))?;
        }
        cluster.start().await?;
        let admin = retry(|| connect_when_ready(0)).await?;
        for index in 1..SERVERS {
            retry(|| connect_when_ready(index)).await?;
        }
        let prefetch = match options.workload {
            Workload::Batch => BATCH_PREFETCH,
            Workload::WorkQueue => WORKER_PREFETCH,
            _ => PREFETCH,
        };
        Ok(Self { cluster, program, flags, prefetch, is_queue: options.workload == Workload::WorkQueue, admin })
    }
}

#[async_trait]
impl Target for Restante {
    fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    fn describe(&self) -> Description {
        let flags = if self.flags.is_empty() { "defaults".into() } else { self.flags.join(" ") };
        let acks =
            if self.is_queue { "one ack for each message" } else { "one ack for the messages that arrive together" };
        Description {
            version: version(&self.program, "--version"),
            publish_ack_means: "synced on a majority",
            settings: format!("{flags}; prefetch {}, {acks}", self.prefetch),
        }
    }

    async fn create_inboxes(&self, inboxes: &[String]) -> Result<()> {
        for inbox in inboxes {
            if self.is_queue {
                self.admin.queue(inbox).create(QueueOptions::new()).await?;
            } else {
                self.admin.ensure_registered(inbox).await?;
            }
        }
        Ok(())
    }

    async fn producer(&self, index: usize) -> Result<Box<dyn Producer>> {
        let client = connect(index).await?;
        let name = format!("sender-{index:02}");
        client.ensure_registered(&name).await?;
        Ok(Box::new(RestanteProducer { producer: client.open_producer(&name).await?, is_queue: self.is_queue }))
    }

    async fn consumer(&self, index: usize, inbox: &str, sink: Arc<Sink>) -> Result<Consumer> {
        let prefetch = self.prefetch;
        if self.is_queue {
            let mut consumer = connect(index).await?.queue(inbox).consume(prefetch as u32).await?;
            return Ok(Consumer::spawn(async move {
                while let Some(Ok(job)) = consumer.next().await {
                    sink.receive(&job.payload);
                    drop(job.ack());
                }
            }));
        }
        let mut consumer = connect(index).await?.consume(inbox, prefetch as u32).await?;
        Ok(Consumer::spawn(async move {
            while let Some(Ok(batch)) = consumer.next_batch(1024).await {
                sink.receive_all(batch.iter().map(|message| &message.payload[..]));
                batch.ack();
            }
        }))
    }

    async fn backlog(&self, _inboxes: &[String]) -> Result<u64> {
        if self.is_queue {
            return Ok(self.admin.queues().await?.iter().map(|queue| queue.stats.held()).sum());
        }
        Ok(self.admin.clients().await?.iter().map(|client| client.backlog).sum())
    }

    async fn leader(&self, _inboxes: &[String]) -> Result<usize> {
        let leader = self.admin.admin().status().await?.leader;
        leader.and_then(|leader| NAMES.iter().position(|name| *name == leader.as_str())).context("there is no leader")
    }
}

struct RestanteProducer {
    producer: restante_client::Producer,
    is_queue: bool,
}

#[async_trait]
impl Producer for RestanteProducer {
    async fn send(&mut self, inbox: &str, _id: u64, payload: Bytes) -> Result<PublishAck> {
        let ack = if self.is_queue {
            self.producer.send_to_queue(inbox, payload).await?
        } else {
            self.producer.send(inbox, payload).await?
        };
        Ok(Box::pin(async move { Ok(ack.await.map(drop)?) }))
    }

    async fn send_batch(&mut self, inbox: &str, payloads: Vec<Bytes>) -> Result<PublishAck> {
        let acks = self.producer.send_batch(inbox, payloads).await?;
        Ok(Box::pin(async move { Ok(acks.await.map(drop)?) }))
    }

    fn recovery(&self) -> Recovery {
        Recovery::ReconnectsAndResends
    }
}
