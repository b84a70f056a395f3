//! The [`Queue`] handle.

use std::fmt::Display;

use futures::TryFutureExt as _;

use super::ack_and_send::Outgoing;
use super::client::Client;
use super::job::{JobContext, Verdict};
use super::queue_consumer::QueueConsumer;
use crate::error::Error;
use crate::message::{Delivery, Message, PublishAck};
use crate::settings::{ConsumeOptions, WorkerOptions};
use restante_proto::messaging::sharing::Recipients;
use restante_proto::{BadName, Name};

/// A work queue, by name. Creating the handle does not contact the cluster.
#[derive(Debug, Clone)]
pub struct Queue {
    pub(super) client: Client,
    name: Result<Name, BadName>,
}

impl Client {
    /// Returns a handle for the queue `name`. If the name is invalid, its methods fail with [`Error::InvalidName`].
    pub fn queue(&self, name: &str) -> Queue {
        Queue { client: self.clone(), name: Name::new(name) }
    }
}

impl Queue {
    /// The queue's name.
    ///
    /// # Errors
    /// [`Error::InvalidName`].
    pub fn name(&self) -> Result<Name, Error> {
        Ok(self.name.clone()?)
    }

    /// Sends one message as the anonymous sender, and waits until it is durable. To send many, use
    /// [`Producer::send_to_queue`](crate::Producer::send_to_queue).
    ///
    /// # Errors
    /// The same as [`Client::send_to`].
    pub async fn send(&self, message: impl Into<Message>) -> Result<PublishAck, Error> {
        self.client.send_to(Recipients::Queue(self.name()?), message).await
    }

    /// Starts a consumer that holds up to `prefetch` leases, and competes with the queue's other consumers.
    ///
    /// # Errors
    /// The same as [`Queue::consume_with`].
    pub async fn consume(&self, prefetch: u32) -> Result<QueueConsumer, Error> {
        self.consume_with(ConsumeOptions::default().prefetch(prefetch)).await
    }

    /// Starts a consumer with the given options.
    ///
    /// # Errors
    /// [`Error::InvalidName`], [`Error::InvalidPrefetch`], [`Error::Rejected`] if the queue does not exist or the lease
    /// duration is out of range, or a timeout.
    pub async fn consume_with(&self, options: ConsumeOptions) -> Result<QueueConsumer, Error> {
        QueueConsumer::start(&self.client, self.name()?, options).await
    }

    /// Runs `handler` on each message, on up to `concurrency` at a time, until the client is closed.
    ///
    /// If the handler returns `Ok`, the message is acked and the results, if any, are sent
    /// [atomically](crate::Job::ack_and_send). Otherwise it is [retried](crate::Job::retry). This is a shorthand for
    /// [`Worker::run`](crate::Worker::run), which also serves several queues, stores results and stops gracefully.
    ///
    /// ```no_run
    /// # use restante_client::{Client, Error, Outgoing};
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// client
    ///     .queue("texts")
    ///     .work(8, async |message| {
    ///         let text = str::from_utf8(&message.payload)?;
    ///         Ok::<_, std::str::Utf8Error>([Outgoing::to_queue("shouts", text.to_uppercase())])
    ///     })
    ///     .await
    /// # }
    /// ```
    ///
    /// # Errors
    /// Those of [`Client::worker`] and [`Worker::run`](crate::Worker::run).
    pub async fn work<F, R, E>(&self, concurrency: u32, mut handler: impl FnMut(Delivery) -> F) -> Result<(), Error>
    where
        F: Future<Output = Result<R, E>>,
        R: IntoIterator<Item = Outgoing>,
        E: Display,
    {
        let worker = self.client.worker([self.name()?.as_str()], WorkerOptions::new(concurrency)).await?;
        let send = |results: R| Verdict::Send(results.into_iter().collect());
        worker.run(|job: JobContext| handler(job.into_delivery()).map_ok(send)).await
    }
}
