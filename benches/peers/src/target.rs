//! The interface between the workloads and a broker.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use async_trait::async_trait;
use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::task::JoinHandle;

use crate::cluster::Cluster;
use crate::ledger::Sink;

/// The prefetch of a consumer of Restante or of a tuned peer. It is the most that a RabbitMQ quorum queue allows.
pub const PREFETCH: usize = 2000;
/// The prefetch of each consumer of the work queue.
pub const WORKER_PREFETCH: usize = 256;
/// The number of consumers that share the work queue.
pub const WORKERS: usize = 16;
/// A tuned peer's consumer sends one cumulative ack after this many messages, or [`ACK_DELAY`] after the first of them.
pub const ACK_EVERY: usize = 500;
pub const ACK_DELAY: Duration = Duration::from_millis(50);
/// The pause before a consumer or producer reconnects.
pub const RECONNECT_DELAY: Duration = Duration::from_millis(100);

/// Resolves when the broker has acked a send.
pub type PublishAck = BoxFuture<'static, Result<()>>;

/// A running cluster of one broker, configured for one workload.
///
/// In the work queue workload, the only "inbox" is a queue with [`WORKERS`] consumers.
#[async_trait]
pub trait Target: Send + Sync {
    fn cluster(&self) -> &Cluster;

    fn describe(&self) -> Description;

    /// Creates durable inboxes, without connecting consumers.
    async fn create_inboxes(&self, inboxes: &[String]) -> Result<()>;

    /// Opens a producer on a new connection. `index` selects the server, round-robin.
    async fn producer(&self, index: usize) -> Result<Box<dyn Producer>>;

    /// Attaches a consumer on a new connection. It passes each message to `sink` and then acks it, and it reconnects
    /// by itself. `index` selects the server, round-robin.
    async fn consumer(&self, index: usize, inbox: &str, sink: Arc<Sink>) -> Result<Consumer>;

    /// Returns the number of unacked messages in these inboxes, or 0 if the broker does not report it.
    async fn backlog(&self, inboxes: &[String]) -> Result<u64>;

    /// Returns the index in [`Target::cluster`] of the server that leads the first of `inboxes`.
    async fn leader(&self, inboxes: &[String]) -> Result<usize>;
}

/// What was measured. It is stored with each result.
pub struct Description {
    pub version: String,
    pub publish_ack_means: &'static str,
    pub settings: String,
}

#[async_trait]
pub trait Producer: Send {
    /// Does the client's setup for each inbox, before the measurement starts.
    async fn prepare(&mut self, _inboxes: &[String]) -> Result<()> {
        Ok(())
    }

    /// Queues one message. `id` is unique within the workload, and a resend repeats it.
    async fn send(&mut self, inbox: &str, id: u64, payload: Bytes) -> Result<PublishAck>;

    /// Queues many messages with one call.
    async fn send_batch(&mut self, _inbox: &str, _payloads: Vec<Bytes>) -> Result<PublishAck> {
        bail!("the batch workload is not implemented for this target")
    }

    fn recovery(&self) -> Recovery {
        Recovery::Manual
    }
}

/// What a client library does by itself when its server fails. The failover workload does the rest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Recovery {
    Manual,
    Reconnects,
    ReconnectsAndResends,
}

/// A running consumer. Dropping it disconnects it.
pub struct Consumer(JoinHandle<()>);

impl Consumer {
    pub fn spawn(task: impl Future<Output = ()> + Send + 'static) -> Self {
        Self(tokio::spawn(task))
    }
}

impl Drop for Consumer {
    fn drop(&mut self) {
        self.0.abort();
    }
}
