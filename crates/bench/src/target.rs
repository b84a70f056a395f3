//! The interface between the workloads and a broker.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Result, bail};
use async_trait::async_trait;
use bytes::Bytes;
use futures::future::BoxFuture;
use restante_proto::Name;
use restante_runtime::{self as runtime, JoinHandle};
use tokio::sync::oneshot;

use crate::sink::Sink;

/// The processes of the servers under test.
#[async_trait(?Send)]
pub trait Cluster {
    /// The process ids of the local servers whose resource usage can be measured.
    fn pids(&self) -> Vec<u32>;
    /// The data directories of the local servers.
    fn data_directories(&self) -> Vec<PathBuf>;
    /// Kills the server that leads the first of `inboxes` with SIGKILL, and returns a description of it.
    async fn kill_leader(&mut self, inboxes: &[Name]) -> Result<String>;
    /// Kills all servers at once with SIGKILL.
    async fn kill_all(&mut self) -> Result<()>;
    /// Restarts the killed servers without waiting for a leader.
    async fn restart_killed(&mut self) -> Result<()>;
}

/// A broker's client library, configured for one workload.
///
/// An inbox is whatever that workload sends to. In W7 it is one queue with [`crate::WORKERS`] consumers.
#[async_trait]
pub trait Target: Send + Sync {
    /// Creates durable inboxes, without connecting consumers.
    async fn create_inboxes(&self, inboxes: &[Name]) -> Result<()>;

    /// Opens a producer on a new connection. `index` selects the server, round-robin. In a workload that kills servers,
    /// the producer must reconnect and resend by itself.
    async fn producer(&self, index: usize) -> Result<Box<dyn Producer>>;

    /// Attaches a consumer, which passes each message to `sink` and then acks it, and reconnects by itself. `index`
    /// selects the server, round-robin. After a restart, this waits for the servers.
    async fn consumer(&self, index: usize, inbox: &str, sink: Arc<Sink>) -> Result<ConsumerTask>;

    /// Returns the number of unacked messages in these inboxes, or 0 if the broker does not report it.
    async fn backlog(&self, inboxes: &[Name]) -> Result<u64>;
}

/// Resolves when the broker has acked a send.
pub type PublishAck = BoxFuture<'static, Result<()>>;
/// Resolves when the broker has answered a batch, to the index and the error of each message that failed.
pub type BatchAck = BoxFuture<'static, Vec<(usize, anyhow::Error)>>;

/// A connection that sends messages.
#[async_trait]
pub trait Producer: Send {
    /// Does the client's setup for each inbox, before the measurement starts.
    async fn prepare(&mut self, _inboxes: &[Name]) -> Result<()> {
        Ok(())
    }

    /// Queues one message. `id` is unique within the workload.
    async fn send(&mut self, inbox: &Name, id: u64, payload: Bytes) -> Result<PublishAck>;

    /// Queues many messages with one call.
    async fn send_batch(&mut self, _inbox: &Name, _payloads: Vec<Bytes>) -> Result<BatchAck> {
        bail!("this target cannot send batches")
    }

    /// Whether publish acks arrive in the order of the sends, so that only the oldest needs to be polled.
    fn acks_in_order(&self) -> bool {
        false
    }

    /// Closes the connection.
    async fn close(self: Box<Self>) {}
}

/// A running consumer task. Dropping the handle tells the task to stop.
#[derive(Debug)]
pub struct ConsumerTask {
    stop: oneshot::Sender<()>,
    task: JoinHandle<Result<()>>,
}

impl ConsumerTask {
    /// Runs `task` until the consumer is stopped, and then cancels it.
    pub fn spawn(task: impl Future<Output = ()> + Send + 'static) -> Self {
        Self::spawn_graceful(async |stopped| {
            tokio::select! {
                biased;
                _ = stopped => Ok(()),
                () = task => bail!("the consumer ended"),
            }
        })
    }

    /// Runs a task that flushes its acks and returns once its argument resolves.
    pub(crate) fn spawn_graceful<F>(task: impl FnOnce(oneshot::Receiver<()>) -> F) -> Self
    where
        F: Future<Output = Result<()>> + Send + 'static,
    {
        let (stop, stopped) = oneshot::channel();
        Self { stop, task: runtime::spawn(task(stopped)) }
    }

    /// Stops the task, and returns the error that ended it, if any.
    pub(crate) async fn stop(self) -> Result<()> {
        drop(self.stop);
        self.task.await?
    }
}
