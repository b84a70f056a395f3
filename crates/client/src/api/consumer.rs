//! The [`Consumer`] handle.

use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};

use futures::FutureExt as _;

use super::client::{Client, unexpected};
use super::settle::outcome;
use crate::connection::shared::{LazyNow, Shared, State};
use crate::error::Error;
use crate::message::{AckTarget, Acker, Delivery, DeliveryBatch, Message, Settling};
use crate::session::{ClientSession, Hold, Next, Response, Token};
use restante_proto::messaging::internal::is_reply_name;
use restante_proto::messaging::sharing::Address;
use restante_proto::queue::{LeaseStatus, Nack};
use restante_proto::{ErrorCode, Name, Offset, RegistrationId, limits};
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
/// consumer fences the previous one; use a [`Queue`](crate::Queue) for that.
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
    attachment: Arc<Attachment>,
}

/// The part of a consumer that its messages refer to for acking.
struct Attachment {
    shared: Arc<Shared>,
    name: Name,
    key: usize,
    /// Cleared on detach, after which the session may reuse `key` for another consumer. Only accessed under the
    /// session's lock, so that an ack cannot race with that reuse.
    open: AtomicBool,
}

impl Attachment {
    /// Acks the offsets `first..=last`, or everything up to `last` if there is no `first`.
    fn ack_with(&self, first: Option<Offset>, last: Offset) {
        self.shared.with_lazy_time(|state, _| {
            state.notify_driver();
            match (self.open.load(Relaxed), first) {
                (true, None) => state.session.ack_up_to(self.key, last),
                (true, Some(first)) => state.session.ack_range(self.key, first, last),
                (false, _) => {}
            }
        });
        let cumulative = first.is_none();
        runtime::observe(|| Event::ClientAck { inbox: self.name.to_string(), offset: last.0, cumulative });
    }

    fn hold(&self, session: &mut ClientSession, offset: Offset) -> Result<Hold, Error> {
        if self.open.load(Relaxed) { session.hold(self.key, offset) } else { Err(Error::Closed) }
    }

    /// Starts detaching, unless that has already happened.
    fn detach(&self, session: &mut ClientSession, token: Option<Token>) {
        if self.open.swap(false, Relaxed) {
            session.detach(self.key, token);
        }
    }
}

impl AckTarget for Attachment {
    fn ack(&self, first: Offset, last: Offset) {
        self.ack_with(Some(first), last);
    }

    fn nack(&self, offset: Offset, nack: Nack) -> Result<Settling, Error> {
        let token = self.shared.with_and_notify(|state, _| {
            let hold = self.hold(&mut state.session, offset)?;
            let token = state.responses.add();
            state.session.nack(hold, nack, token);
            Ok::<_, Error>(token)
        })?;
        Ok(Box::pin(self.shared.response(token).map(outcome)))
    }

    fn ack_and_send(self: Arc<Self>, offset: Offset, results: Vec<(Address, Message)>) -> Result<Settling, Error> {
        let hold = self.shared.with(|state, _| self.hold(&mut state.session, offset))?;
        let ack = self.shared.with(|state, _| state.session.held_delivery(hold));
        let ack = ack.ok_or(Error::LeaseEnded(LeaseStatus::Expired))?;
        let response =
            self.shared.request(|session, _, token| session.ack_and_send(&self.name, ack, &results, false, token));
        Ok(Box::pin(async move {
            let result = outcome(response.await);
            let has_left = matches!(result, Ok(()) | Err(Error::LeaseEnded(LeaseStatus::Forgotten)));
            self.shared.with_and_notify(|state, _| state.session.end_hold(hold, has_left));
            result
        }))
    }
}

impl fmt::Debug for Consumer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Consumer").field("name", &self.attachment.name).finish_non_exhaustive()
    }
}

impl Client {
    /// Attaches as the exclusive consumer of the inbox of `name`, fencing any previous consumer.
    ///
    /// `prefetch` limits the number of unacked messages. All of them may be held in memory, so keep it small for large
    /// messages.
    ///
    /// # Errors
    /// [`Error::InvalidPrefetch`], [`Error::Rejected`] if the name is not registered, or a timeout.
    pub async fn consume(&self, name: &str, prefetch: u32) -> Result<Consumer, Error> {
        if is_reply_name(name) {
            return Err(ErrorCode::NotRegistered.into());
        }
        self.consume_any(Name::new(name)?, prefetch).await
    }

    /// Attaches to the inbox of a client or to a reply inbox.
    pub(super) async fn consume_any(&self, name: Name, prefetch: u32) -> Result<Consumer, Error> {
        if prefetch == 0 || prefetch > limits::PREFETCH_MAX {
            return Err(Error::InvalidPrefetch { requested: prefetch });
        }
        match self.request(|session, now, token| session.attach(now, &name, prefetch, token)).await? {
            Response::ConsumerAttached(key) => Ok(Consumer::new(self.clone(), name, key)),
            other => unexpected(&other),
        }
    }
}

impl Consumer {
    fn new(client: Client, name: Name, key: usize) -> Self {
        let shared = Arc::clone(&client.handle.0);
        Self { client, attachment: Arc::new(Attachment { shared, name, key, open: AtomicBool::new(true) }) }
    }

    /// The name that owns the inbox.
    pub fn name(&self) -> &Name {
        &self.attachment.name
    }

    /// The registration that owns the inbox. Registering the same name again creates a different inbox.
    pub fn registration(&self) -> Option<RegistrationId> {
        self.attachment.shared.with(|state, _| state.session.consumer_id(self.attachment.key))
    }

    /// Whether the consumer has stopped receiving messages.
    pub(super) fn has_ended(&self) -> bool {
        self.attachment.shared.with(|state, _| state.session.has_ended(self.attachment.key))
    }

    /// Returns the next message, or `None` once the consumer has ended. Cancel safe. A message that expires while it
    /// waits in the prefetch is not returned.
    ///
    /// If the consumer ends abnormally, one error such as [`Error::Fenced`] or [`Error::RegistrationEnded`] precedes
    /// `None`.
    pub async fn next(&mut self) -> Option<Result<Delivery, Error>> {
        poll_fn(|context| self.poll_delivery(context)).await
    }

    /// Waits for a message, and returns it together with those that have arrived after it: between 1 and `max`
    /// messages. It does not wait for a batch to fill. Otherwise like [`Consumer::next`], at a lower cost.
    ///
    /// The cluster delivers no more than the prefetch ahead of the acks. For the highest throughput, choose a prefetch
    /// of several times `max`.
    ///
    /// ```no_run
    /// # use restante_client::{Client, Error};
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// let mut consumer = client.consume("bob", 16_000).await?;
    /// while let Some(batch) = consumer.next_batch(1000).await {
    ///     let batch = batch?;
    ///     for message in &batch {
    ///         println!("{} bytes from {}", message.payload.len(), message.from);
    ///     }
    ///     batch.ack();
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn next_batch(&mut self, max: usize) -> Option<Result<DeliveryBatch, Error>> {
        let key = self.attachment.key;
        let mut batch = Vec::new();
        let first = poll_fn(|context| {
            self.attachment.shared.with_lazy_time(|state, now| {
                let first = ready!(self.take(state, now, context));
                let Some(Ok(first)) = first else { return Poll::Ready(first.map(|error| error.map(drop))) };
                let more = state.session.queued_deliveries(key).min(max.saturating_sub(1));
                batch.reserve_exact(1 + more);
                batch.push(first);
                for _ in 0..more {
                    let Next::Delivery(delivery) = state.session.next_delivery(now, key) else { break };
                    batch.push(delivery);
                }
                Poll::Ready(Some(Ok(())))
            })
        });
        if let Err(error) = first.await? {
            return Some(Err(error));
        }
        batch.iter_mut().for_each(|delivery| self.hand_over(delivery));
        Some(Ok(DeliveryBatch(batch)))
    }

    fn poll_delivery(&self, context: &mut Context<'_>) -> Poll<Option<Result<Delivery, Error>>> {
        let mut next = self.attachment.shared.with_lazy_time(|state, now| self.take(state, now, context));
        if let Poll::Ready(Some(Ok(delivery))) = &mut next {
            self.hand_over(delivery);
        }
        next
    }

    /// Takes the next message from the session, or registers the task to be woken when there is one.
    fn take(
        &self,
        state: &mut State,
        now: LazyNow<'_>,
        context: &Context<'_>,
    ) -> Poll<Option<Result<Delivery, Error>>> {
        match state.session.next_delivery(now, self.attachment.key) {
            Next::Delivery(delivery) => Poll::Ready(Some(Ok(delivery))),
            Next::Pending => {
                state.wait_for_arrival(self.attachment.key, context.waker());
                Poll::Pending
            }
            Next::Ended(error) => Poll::Ready(error.map(Err)),
        }
    }

    /// Links a message to this consumer before the application gets it.
    fn hand_over(&self, delivery: &mut Delivery) {
        delivery.acker = Acker(Some(self.attachment.clone()));
        runtime::observe(|| Event::ClientDelivery {
            inbox: self.attachment.name.to_string(),
            offset: delivery.offset.0,
            from: delivery.from.to_string(),
            producer: delivery.producer.0,
            sequence: delivery.sequence.0,
        });
    }

    /// Acks every received message up to and including `up_to`. Returns immediately; use [`Consumer::flush`] to wait
    /// for durability.
    pub fn ack_up_to(&self, up_to: Offset) {
        self.attachment.ack_with(None, up_to);
    }

    /// Acks the single received message at `offset`. Returns immediately; use [`Consumer::flush`] to wait for
    /// durability.
    pub fn ack(&self, offset: Offset) {
        self.attachment.ack_with(Some(offset), offset);
    }

    /// Waits until all acks so far are durable. The consumer can go on receiving meanwhile.
    ///
    /// # Errors
    /// A timeout, or an error such as [`Error::Fenced`] if the acks can no longer take effect.
    pub fn flush(&self) -> impl Future<Output = Result<(), Error>> + Send + use<> {
        let Attachment { shared, key, .. } = &*self.attachment;
        shared.request(|session, now, token| session.flush(now, *key, token)).map(|response| response.map(drop))
    }

    /// Completes nacks and ack-and-sends, flushes acks and detaches. The next consumer gets the unacked messages, marked as redelivered only if the
    /// application had received them.
    ///
    /// Closing also succeeds if the consumer was fenced or its registration ended, although the last acks may then have
    /// been ignored. Call [`Consumer::flush`] first to find out.
    ///
    /// # Errors
    /// A timeout, in which case detaching continues in the background, or the error that shut the client down.
    /// [`Error::Unknown`] if the user lost its permission before the last acks were confirmed.
    pub async fn close(self) -> Result<(), Error> {
        let response = self.attachment.shared.request(|session, _, token| self.attachment.detach(session, Some(token)));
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
        self.attachment.shared.with_and_notify(|state, _| self.attachment.detach(&mut state.session, None));
    }
}
