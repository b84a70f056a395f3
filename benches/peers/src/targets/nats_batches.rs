//! A producer for NATS JetStream's fast-ingest batches (ADR-50, nats-server 2.14 and later).
//!
//! The messages of a batch share one publish ack. Synadia's `jetstream-extra` 0.3 waits for that ack before it starts the
//! next batch, and needs an older async-nats, so this module speaks the protocol itself. A message's reply subject gives
//! its batch and its position.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use async_nats::{Client, Subscriber};
use async_trait::async_trait;
use bytes::Bytes;
use futures::future::{BoxFuture, Shared};
use futures::{FutureExt as _, StreamExt as _};
use restante_bench::{BatchAck, Name, Producer, PublishAck};
use serde_json::Value;
use tokio::sync::Mutex;

use super::nats::subject;

/// The most messages between two flow control acks. The workloads limit the sends in flight, so these acks are ignored.
const FLOW: u16 = 10_000;
const TIMEOUT: Duration = Duration::from_secs(15);

/// The publish ack of a batch, which all its sends await. The first poll ends the batch.
type SharedAck = Shared<BoxFuture<'static, Result<(), String>>>;

#[derive(Clone, Copy)]
enum Operation {
    Start = 0,
    Append = 1,
    /// Ends the batch without storing this message.
    End = 3,
}

/// Puts consecutive sends in one batch, and ends it when the sender first waits for one of them.
pub struct BatchProducer {
    connection: Arc<Connection>,
    batches: u64,
    open: Option<(Arc<Batch>, SharedAck)>,
}

struct Connection {
    client: Client,
    /// The first token of the reply subjects.
    prefix: String,
    replies: Mutex<Subscriber>,
}

struct Batch {
    connection: Arc<Connection>,
    /// Unique among all producers.
    id: String,
    /// Any subject of the stream, for the message that ends the batch.
    subject: String,
    /// The number of messages so far, or 0 once the batch has ended.
    messages: AtomicU64,
}

impl BatchProducer {
    pub async fn new(client: Client, index: usize) -> Result<Self> {
        let prefix = format!("replies{index}");
        let replies = Mutex::new(client.subscribe(format!("{prefix}.>")).await?);
        Ok(Self { connection: Arc::new(Connection { client, prefix, replies }), batches: 0, open: None })
    }

    fn start(&mut self, inbox: &Name) -> Arc<Batch> {
        self.batches += 1;
        let connection = self.connection.clone();
        let id = format!("{}-{}", self.connection.prefix, self.batches);
        Arc::new(Batch { connection, id, subject: subject(inbox), messages: AtomicU64::new(0) })
    }
}

impl Batch {
    async fn publish(&self, subject: String, position: u64, operation: Operation, payload: Bytes) -> Result<()> {
        let Connection { client, prefix, .. } = &*self.connection;
        let reply = format!("{prefix}.{}.{FLOW}.fail.{position}.{}.$FI", self.id, operation as u8);
        Ok(client.publish_with_reply(subject, reply, payload).await?)
    }

    async fn append(&self, inbox: &Name, payload: Bytes) -> Result<()> {
        let position = self.messages.fetch_add(1, Relaxed) + 1;
        let operation = if position == 1 { Operation::Start } else { Operation::Append };
        self.publish(subject(inbox), position, operation, payload).await
    }

    /// Ends the batch, and returns its number of messages.
    async fn end(&self) -> Result<u64> {
        let messages = self.messages.swap(0, Relaxed);
        self.publish(self.subject.clone(), messages + 1, Operation::End, Bytes::new()).await?;
        Ok(messages)
    }

    /// Waits until all `messages` are stored. The batches of a producer must be awaited in order.
    async fn publish_ack(&self, messages: u64) -> Result<()> {
        let mut replies = self.connection.replies.lock().await;
        loop {
            let reply = tokio::time::timeout(TIMEOUT, replies.next()).await?.context("the connection closed")?;
            let reply: Value = serde_json::from_slice(&reply.payload)?;
            if reply["type"] != "ack" {
                let is_complete = reply["batch"] == self.id && reply["count"] == messages && reply["error"].is_null();
                ensure!(is_complete, "batch {} of {messages} messages failed: {reply}", self.id);
                return Ok(());
            }
        }
    }
}

#[async_trait]
impl Producer for BatchProducer {
    async fn send(&mut self, inbox: &Name, _id: u64, payload: Bytes) -> Result<PublishAck> {
        let open = self.open.take().filter(|(batch, _)| batch.messages.load(Relaxed) > 0).unwrap_or_else(|| {
            let batch = self.start(inbox);
            let ending = batch.clone();
            let stored = async move { ending.publish_ack(ending.end().await?).await };
            (batch, stored.map(|stored| stored.map_err(|error| format!("{error:#}"))).boxed().shared())
        });
        let (batch, stored) = self.open.insert(open);
        batch.append(inbox, payload).await?;
        Ok(Box::pin(stored.clone().map(|stored| stored.map_err(|error| anyhow!(error)))))
    }

    async fn send_batch(&mut self, inbox: &Name, payloads: Vec<Bytes>) -> Result<BatchAck> {
        let batch = self.start(inbox);
        for payload in payloads {
            batch.append(inbox, payload).await?;
        }
        let messages = batch.end().await?;
        Ok(Box::pin(async move {
            let Err(error) = batch.publish_ack(messages).await else { return Vec::new() };
            (0..messages as usize).map(|index| (index, anyhow!("{error:#}"))).collect()
        }))
    }

    fn acks_in_order(&self) -> bool {
        true
    }
}
