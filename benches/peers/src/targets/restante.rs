//! Restante, through its Rust client. The servers run with their defaults, except in W8.

use std::process::Command;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use async_trait::async_trait;
use restante_bench::{ConsumerTask, Name, Producer, Sink, Target, Workload};
use restante_client::{Client, ClientSettings};

use crate::cluster::{Cluster, SERVERS, port, retry, version};
use crate::options::Options;
use crate::target::{Broker, Description, Recovery};

pub(super) const PORT: u16 = 13_222;
const NAMES: [&str; SERVERS] = ["a", "b", "c"];

pub struct Restante {
    cluster: Cluster,
    program: String,
    flags: Vec<String>,
    clients: restante_bench::Restante,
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
            Workload::W8 => {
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
        let settings = ClientSettings::new((0..SERVERS).map(address));
        let clients = restante_bench::Restante::new(settings, options.workload, options.plan.clone());
        Ok(Self { cluster, program, flags, clients, admin })
    }
}

#[async_trait]
impl Broker for Restante {
    fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    fn describe(&self) -> Description {
        let flags = if self.flags.is_empty() { "defaults".into() } else { self.flags.join(" ") };
        Description {
            version: version(&self.program, "--version"),
            publish_ack_means: "synced on a majority",
            settings: format!("{flags}; prefetch {}", self.clients.prefetch()),
        }
    }

    fn recovery(&self) -> Recovery {
        Recovery::ReconnectsAndResends
    }

    async fn leader(&self, _inboxes: &[Name]) -> Result<usize> {
        let leader = self.admin.admin().status().await?.leader;
        leader.and_then(|leader| NAMES.iter().position(|name| *name == leader.as_str())).context("there is no leader")
    }
}

#[async_trait]
impl Target for Restante {
    async fn create_inboxes(&self, inboxes: &[Name]) -> Result<()> {
        self.clients.create_inboxes(inboxes).await
    }

    async fn producer(&self, index: usize) -> Result<Box<dyn Producer>> {
        self.clients.producer(index).await
    }

    async fn consumer(&self, index: usize, inbox: &str, sink: Arc<Sink>) -> Result<ConsumerTask> {
        self.clients.consumer(index, inbox, sink).await
    }

    async fn backlog(&self, inboxes: &[Name]) -> Result<u64> {
        self.clients.backlog(inboxes).await
    }
}
