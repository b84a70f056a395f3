//! The [`Consumer`] handle.

use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};

use super::client::Client;
use crate::error::Error;
use crate::message::Delivery;
use crate::session::Next;
use restante_proto::{Name, Offset, RegistrationId};
use restante_runtime as runtime;
use restante_runtime::Event;

/// The exclusive consumer of an inbox: a [`Stream`](futures::Stream) of messages in offset order.
///
/// Dropping it detaches in the background. Unacked messages go to the next consumer, marked as redelivered if the
/// application had received them.
///
/// ```no_run
/// # use restante_client::{Client, Error};
/// # async fn example(client: Client) -> Result<(), Error> {
/// let mut consumer = client.consume("bob", 1024).await?;
/// while let Some(message) = consumer.next().await {
///     let message = message?;
///     // Process the message durably, then ack it.
///     message.ack();
///     if message.payload == "stop" {
///         break;
///     }
/// }
/// consumer.flush().await?; // the acks are durable
/// consumer.close().await
/// # }
/// ```
///
/// Messages can be processed concurrently and acked in any order. Two processes cannot share an inbox, because each new
/// consumer fences the previous one.
///
/// ```no_run
/// # use restante_client::{Client, Delivery, Error};
/// # async fn work(job: &Delivery) {}
/// # async fn example(client: Client) -> Result<(), Error> {
/// use futures::TryStreamExt as _;
///
/// let jobs = client.consume("jobs", 5).await?; // five at a time
/// jobs.try_for_each_concurrent(None, async |job| {
///     work(&job).await;
///     job.ack();
///     Ok(())
/// })
/// .await
/// # }
/// ```
pub struct Consumer {
    client: Client,
    name: Name,
    key: usize,
    open: bool,
}

impl fmt::Debug for Consumer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Inbox").field("name", &self.name).finish_non_exhaustive()
    }
}

impl Consumer {
    pub(super) fn new(client: Client, name: Name, key: usize) -> Self {
        Self { client, name, key, open: true }
    }

    /// The name that owns the inbox.
    pub fn name(&self) -> &Name {
        &self.name
    }

    /// The registration that owns the inbox. Registering the same name again creates a different inbox.
    pub fn registration(&self) -> Option<RegistrationId> {
        self.client.handle.0.with(|state, _| state.session.registration_of(self.key))
    }

    /// Whether the consumer has stopped receiving messages.
    pub(super) fn has_ended(&self) -> bool {
        self.client.handle.0.with(|state, _| state.session.has_ended(self.key))
    }

    /// Returns the next message, or `None` once the consumer has ended. Cancel safe.
    ///
    /// If the consumer ends abnormally, one error such as [`Error::Fenced`] or [`Error::RegistrationEnded`] precedes
    /// `None`.
    pub async fn next(&mut self) -> Option<Result<Delivery, Error>> {
        poll_fn(|context| self.poll_delivery(context)).await
    }

    fn poll_delivery(&self, context: &mut Context<'_>) -> Poll<Option<Result<Delivery, Error>>> {
        let next = self.client.handle.0.with(|state, _| {
            let next = state.session.next_delivery(self.key);
            if let Next::Pending = next {
                state.wait_for_arrival(self.key, context.waker());
            }
            next
        });
        match next {
            Next::Delivery(delivery) => {
                runtime::observe(|| Event::ClientDelivery {
                    inbox: self.name.to_string(),
                    offset: delivery.offset.0,
                    from: delivery.from.to_string(),
                    producer: delivery.producer.0,
                    sequence: delivery.sequence.0,
                });
                Poll::Ready(Some(Ok(delivery)))
            }
            Next::Pending => Poll::Pending,
            Next::Ended(error) => Poll::Ready(error.map(Err)),
        }
    }

    /// Acks every received message up to and including `up_to`. Returns immediately; use [`Consumer::flush`] to wait
    /// for durability.
    pub fn ack_up_to(&self, up_to: Offset) {
        self.client.handle.0.with_and_notify(|state, _| state.session.ack_up_to(self.key, up_to));
        self.observe_ack(true, up_to);
    }

    /// Acks the single received message at `offset`. Returns immediately; use [`Consumer::flush`] to wait for
    /// durability.
    pub fn ack(&self, offset: Offset) {
        self.client.handle.0.with_and_notify(|state, _| state.session.ack_one(self.key, offset));
        self.observe_ack(false, offset);
    }

    fn observe_ack(&self, cumulative: bool, offset: Offset) {
        runtime::observe(|| Event::ClientAck { inbox: self.name.to_string(), offset: offset.0, cumulative });
    }

    /// Waits until all acks so far are durable.
    ///
    /// # Errors
    /// A timeout, or an error such as [`Error::Fenced`] if the acks can no longer take effect.
    pub async fn flush(&self) -> Result<(), Error> {
        self.client.handle.0.request(|session, now, token| session.flush(now, self.key, token)).await.map(drop)
    }

    /// Flushes acks and detaches. The next consumer gets the unacked messages, marked as redelivered only if the
    /// application had received them.
    ///
    /// Closing also succeeds if the consumer was fenced or its registration ended, although the last acks may then have
    /// been ignored. Call [`Consumer::flush`] first to find out.
    ///
    /// # Errors
    /// A timeout, in which case detaching continues in the background, or the error that shut the client down.
    pub async fn close(mut self) -> Result<(), Error> {
        self.open = false;
        let response = self.client.handle.0.request(|session, _, token| session.detach(self.key, Some(token)));
        self.client.with_timeout(response, "detaching").await
    }
}

impl futures::Stream for Consumer {
    type Item = Result<Delivery, Error>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.poll_delivery(context)
    }
}

impl Drop for Consumer {
    fn drop(&mut self) {
        if self.open {
            self.client.handle.0.with_and_notify(|state, _| state.session.detach(self.key, None));
        }
    }
}
