//! etcd as a reference for a mature Raft implementation: a send is a put, a consumer watches a prefix, and an ack is a
//! delete. etcd is not a broker, and is not designed for this load.

use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use async_trait::async_trait;
use bytes::Bytes;
use etcd_client::{Client, ConnectOptions, GetOptions, KvClient, Txn, TxnOp, WatchFilterType, WatchOptions};
use restante_bench::{ConsumerTask, Name, Producer, PublishAck, Sink, Target};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use crate::cluster::{Cluster, SERVERS, home, port, retry, version};
use crate::target::{Broker, Description, PREFETCH, RECONNECT_DELAY};

const PORT: u16 = 12_379;
const PEER_PORT: u16 = 12_389;
/// etcd's default limit on the operations in a transaction.
const TXN_OPERATIONS_MAX: usize = 128;

pub struct Etcd {
    cluster: Cluster,
}

fn program() -> String {
    format!("{}/bin/etcd", home())
}

fn url(first_port: u16, index: usize) -> String {
    format!("http://127.0.0.1:{}", port(first_port, index))
}

fn prefix(inbox: &str) -> String {
    format!("{inbox}/")
}

async fn connect(index: usize) -> Result<Client> {
    let interval = Duration::from_secs(2);
    let options =
        ConnectOptions::new().with_connect_timeout(Duration::from_secs(1)).with_keep_alive(interval, interval);
    let mut client = Client::connect([url(PORT, index)], Some(options)).await?;
    // The client connects lazily, so only a request shows whether the server is up.
    timeout(interval, client.status()).await??;
    Ok(client)
}

async fn check_writable() -> Result<()> {
    connect(0).await?.put("ready", "", None).await?;
    Ok(())
}

impl Etcd {
    pub async fn start() -> Result<Self> {
        let cluster = Cluster::new("etcd")?;
        let members: Vec<_> = (0..SERVERS).map(|index| format!("e{index}={}", url(PEER_PORT, index))).collect();
        for index in 0..SERVERS {
            let client_url = url(PORT, index);
            let peer_url = url(PEER_PORT, index);
            let mut command = Command::new(program());
            command.args([
                format!("--name=e{index}"),
                format!("--data-dir={}/e{index}", cluster.directory),
                format!("--listen-client-urls={client_url}"),
                format!("--advertise-client-urls={client_url}"),
                format!("--listen-peer-urls={peer_url}"),
                format!("--initial-advertise-peer-urls={peer_url}"),
                format!("--initial-cluster={}", members.join(",")),
                format!("--quota-backend-bytes={}", 8_u64 << 30),
            ]);
            command.args(["--auto-compaction-mode=revision", "--auto-compaction-retention=20000", "--log-level=error"]);
            cluster.add(command, port(PORT, index))?;
        }
        cluster.start().await?;
        retry(check_writable).await?;
        Ok(Self { cluster })
    }
}

#[async_trait]
impl Broker for Etcd {
    fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    fn describe(&self) -> Description {
        Description {
            version: version(&program(), "--version"),
            publish_ack_means: "synced on a majority",
            settings: format!("a put per message, a watch per inbox, up to {TXN_OPERATIONS_MAX} deletes per ack"),
        }
    }

    async fn leader(&self, _inboxes: &[Name]) -> Result<usize> {
        for index in 0..SERVERS {
            let status = connect(index).await?.status().await?;
            if status.header().is_some_and(|header| header.member_id() == status.leader()) {
                return Ok(index);
            }
        }
        bail!("there is no leader")
    }
}

#[async_trait]
impl Target for Etcd {
    async fn create_inboxes(&self, _inboxes: &[Name]) -> Result<()> {
        Ok(())
    }

    async fn producer(&self, index: usize) -> Result<Box<dyn Producer>> {
        Ok(Box::new(EtcdProducer(connect(index).await?.kv_client())))
    }

    async fn consumer(&self, mut index: usize, inbox: &str, sink: Arc<Sink>) -> Result<ConsumerTask> {
        let prefix = prefix(inbox);
        let mut client = Some(connect(index).await?);
        Ok(ConsumerTask::spawn(async move {
            loop {
                if let Some(client) = client.take() {
                    consume(client, &prefix, &sink).await.ok();
                }
                sleep(RECONNECT_DELAY).await;
                index += 1;
                client = connect(index).await.ok();
            }
        }))
    }

    async fn backlog(&self, inboxes: &[Name]) -> Result<u64> {
        let mut client = connect(0).await?;
        let mut backlog = 0;
        for inbox in inboxes {
            let options = GetOptions::new().with_prefix().with_count_only();
            backlog += client.get(prefix(inbox), Some(options)).await?.count() as u64;
        }
        Ok(backlog)
    }
}

struct EtcdProducer(KvClient);

#[async_trait]
impl Producer for EtcdProducer {
    async fn send(&mut self, inbox: &Name, id: u64, payload: Bytes) -> Result<PublishAck> {
        let mut client = self.0.clone();
        let key = format!("{}{id:016}", prefix(inbox));
        // A task starts the request at once, so that sends overlap.
        let put = tokio::spawn(async move { client.put(key, payload.to_vec(), None).await });
        Ok(Box::pin(async move { Ok(put.await?.map(drop)?) }))
    }
}

/// Reads the stored keys in pages, then watches for new ones, until a request fails.
async fn consume(client: Client, prefix: &str, sink: &Sink) -> Result<()> {
    let mut kv = client.kv_client();
    let revision = loop {
        let page = kv.get(prefix, Some(GetOptions::new().with_prefix().with_limit(PREFETCH as i64))).await?;
        if page.kvs().is_empty() {
            break page.header().context("the response has no header")?.revision();
        }
        let mut keys = Vec::new();
        for entry in page.kvs() {
            sink.receive(entry.value());
            keys.push(entry.key().to_vec());
        }
        delete(&mut kv, &keys).await?;
    };
    let options = WatchOptions::new().with_prefix().with_start_revision(revision + 1);
    let mut watch =
        client.watch_client().watch(prefix, Some(options.with_filters([WatchFilterType::NoDelete]))).await?;
    let (acks, mut ack_queue) = mpsc::unbounded_channel();
    let receive = async move {
        while let Some(response) = watch.message().await? {
            ensure!(!response.canceled(), "the watch was canceled");
            for entry in response.events().iter().filter_map(|event| event.kv()) {
                sink.receive(entry.value());
                acks.send(entry.key().to_vec())?;
            }
        }
        anyhow::Ok(())
    };
    let ack = async move {
        let mut keys = Vec::new();
        while ack_queue.recv_many(&mut keys, TXN_OPERATIONS_MAX).await > 0 {
            delete(&mut kv, &keys).await?;
            keys.clear();
        }
        anyhow::Ok(())
    };
    tokio::try_join!(receive, ack).map(drop)
}

async fn delete(client: &mut KvClient, keys: &[Vec<u8>]) -> Result<()> {
    for keys in keys.chunks(TXN_OPERATIONS_MAX) {
        let deletes: Vec<_> = keys.iter().map(|key| TxnOp::delete(key.clone(), None)).collect();
        client.txn(Txn::new().and_then(deletes)).await?;
    }
    Ok(())
}
