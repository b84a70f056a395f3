//! Restante, through its Rust client. The servers run with their defaults, except in W8.

use std::process::Command;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use async_trait::async_trait;
use bytes::Bytes;
use restante_client::Client;

use crate::cluster::{Cluster, SERVERS, port, retry, version};
use crate::ledger::Sink;
use crate::options::{Options, Workload};
use crate::target::{Consumer, Description, PREFETCH, Producer, PublishAck, Recovery, Target};

const PORT: u16 = 13_222;
const NAMES: [&str; SERVERS] = ["a", "b", "c"];
/// The prefetch in the batch workload, where [`PREFETCH`] would allow only two batches.
const BATCH_PREFETCH: usize = 16_384;

pub struct Restante {
    cluster: Cluster,
    program: String,
    flags: Vec<String>,
    prefetch: usize,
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
        let prefetch = if options.workload == Workload::Batch { BATCH_PREFETCH } else { PREFETCH };
        Ok(Self { cluster, program, flags, prefetch, admin })
    }
}

#[async_trait]
impl Target for Restante {
    fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    fn describe(&self) -> Description {
        let flags = if self.flags.is_empty() { "defaults".into() } else { self.flags.join(" ") };
        Description {
            version: version(&self.program, "--version"),
            publish_ack_means: "synced on a majority",
            settings: format!("{flags}; prefetch {}, one ack for the messages that arrive together", self.prefetch),
        }
    }

    async fn create_inboxes(&self, inboxes: &[String]) -> Result<()> {
        for inbox in inboxes {
            self.admin.ensure_registered(inbox).await?;
        }
        Ok(())
    }

    async fn producer(&self, index: usize) -> Result<Box<dyn Producer>> {
        let client = connect(index).await?;
        let name = format!("sender-{index:02}");
        client.ensure_registered(&name).await?;
        Ok(Box::new(RestanteProducer(client.open_producer(&name).await?)))
    }

    async fn consumer(&self, index: usize, inbox: &str, sink: Arc<Sink>) -> Result<Consumer> {
        let prefetch = self.prefetch;
        let mut consumer = connect(index).await?.consume(inbox, prefetch as u32).await?;
        Ok(Consumer::spawn(async move {
            while let Some(Ok(batch)) = consumer.next_batch(1024).await {
                sink.receive_all(batch.iter().map(|message| &message.payload[..]));
                batch.ack();
            }
        }))
    }

    async fn backlog(&self, _inboxes: &[String]) -> Result<u64> {
        Ok(self.admin.clients().await?.iter().map(|client| client.backlog).sum())
    }

    async fn leader(&self, _inboxes: &[String]) -> Result<usize> {
        let leader = self.admin.admin().status().await?.leader;
        leader.and_then(|leader| NAMES.iter().position(|name| *name == leader.as_str())).context("there is no leader")
    }
}

struct RestanteProducer(restante_client::Producer);

#[async_trait]
impl Producer for RestanteProducer {
    async fn send(&mut self, inbox: &str, _id: u64, payload: Bytes) -> Result<PublishAck> {
        let ack = self.0.send(inbox, payload).await?;
        Ok(Box::pin(async move { Ok(ack.await.map(drop)?) }))
    }

    async fn send_batch(&mut self, inbox: &str, payloads: Vec<Bytes>) -> Result<PublishAck> {
        let acks = self.0.send_batch(inbox, payloads).await?;
        Ok(Box::pin(async move { Ok(acks.await.map(drop)?) }))
    }

    fn recovery(&self) -> Recovery {
        Recovery::ReconnectsAndResends
    }
}
