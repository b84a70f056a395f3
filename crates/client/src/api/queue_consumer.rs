//! The [`QueueConsumer`] handle.

use std::fmt::{self, Display};
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};

use super::ack_and_send::{Outgoing, sender_name};
use super::client::{Client, unexpected};
use super::job::{AckAndSendError, Job, Source};
use crate::error::Error;
use crate::message::Delivery;
use crate::session::{NextJob, Response};
use crate::settings::ConsumeOptions;
use restante_proto::{ConsumerId, Name, limits};

type Sending = Pin<Box<dyn Future<Output = Result<(), AckAndSendError>> + Send>>;

/// One of the competing consumers of a queue: a [`Stream`](futures::Stream) of [`Job`]s.
///
/// The client extends the leases of prefetched messages and of unsettled jobs, and keeps them across failovers. If an
/// outage outlasts the queue's grace period, those leases end and the consumer continues with new ones.
///
/// Dropping the consumer [closes](QueueConsumer::close) it in the background, so keep it until its jobs are settled.
///
/// ```no_run
/// # use restante_client::{Client, Error};
/// # async fn resize(image: &[u8]) -> std::io::Result<()> { Ok(()) }
/// # async fn example(client: Client) -> Result<(), Error> {
/// let mut jobs = client.queue("images").consume(16).await?;
/// while let Some(job) = jobs.next().await {
///     let job = job?;
///     match resize(&job.payload).await {
///         Ok(()) => job.ack(),
///         Err(error) => job.retry(error),
///     };
/// }
/// # Ok(())
/// # }
/// ```
pub struct QueueConsumer {
    client: Client,
    queue: Name,
    source: Arc<Source>,
    key: usize,
    open: bool,
}

impl fmt::Debug for QueueConsumer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("QueueConsumer").field("queue", &self.queue).finish_non_exhaustive()
    }
}

impl QueueConsumer {
    pub(super) async fn start(client: &Client, queue: Name, options: ConsumeOptions) -> Result<Self, Error> {
        if !(1..=limits::PREFETCH_MAX).contains(&options.prefetch) {
            return Err(Error::InvalidPrefetch { requested: options.prefetch });
        }
        let sender = sender_name(options.sender.as_deref())?;
        let source = Arc::new(Source { shared: Arc::clone(&client.handle.0), sender });
        match client.request(|session, now, token| session.consume_queue(now, &queue, &options, token)).await? {
            Response::ConsumerAttached(key) => Ok(Self { client: client.clone(), queue, source, key, open: true }),
            other => unexpected(&other),
        }
    }

    /// The queue's name.
    pub fn queue(&self) -> &Name {
        &self.queue
    }

    /// The id under which the cluster lists this consumer, or `None` while it has none. It changes after an outage that
    /// outlasts the grace period.
    pub fn id(&self) -> Option<ConsumerId> {
        self.source.shared.with_lazy_time(|state, _| state.session.consumer_id(self.key))
    }

    /// Returns the next job, or `None` once the consumer has ended. Cancel safe.
    ///
    /// A message whose lease or TTL has run out while it was prefetched is not returned. A redelivered message is
    /// returned only after the cluster has recorded its start, which takes a round trip.
    ///
    /// If the consumer ends abnormally, one error precedes `None`: for example [`Error::Rejected`] with `NoSuchQueue`
    /// after the queue was deleted.
    pub async fn next(&mut self) -> Option<Result<Job, Error>> {
        poll_fn(|context| self.poll_job(context)).await
    }

    fn poll_job(&self, context: &Context<'_>) -> Poll<Option<Result<Job, Error>>> {
        let next = self.source.shared.with(|state, now| {
            let next = state.session.next_job(now, self.key);
            if let NextJob::Pending = next {
                state.wait_for_arrival(self.key, context.waker());
            }
            state.notify_driver_of_settlements();
            next
        });
        match next {
            NextJob::Job(lease, delivery) => Poll::Ready(Some(Ok(Job::new(&self.source, lease, delivery)))),
            NextJob::Pending => Poll::Pending,
            NextJob::Ended(error) => Poll::Ready(error.map(Err)),
        }
    }

    /// Runs `handler` on each message, on up to `concurrency` at a time (at least 1), until the consumer ends.
    ///
    /// If the handler returns `Ok`, the message is acked and the results, if any, are sent
    /// [atomically](Job::ack_and_send). While a destination is full, the message
    /// [waits](Job::ack_and_send_when_ready) and takes up one place of the prefetch. If the handler returns `Err` or a
    /// result is rejected for another reason, the message is [retried](Job::retry) with that error.
    ///
    /// The handlers run on the calling task, so spawn work that needs a core of its own. Dropping the future cancels
    /// them, which counts an attempt for each.
    ///
    /// # Errors
    /// The error that ended the consumer. It returns `Ok` if the client was closed.
    pub async fn work<F, R, E>(&mut self, concurrency: u32, mut handler: impl FnMut(Delivery) -> F) -> Result<(), Error>
    where
        F: Future<Output = Result<R, E>>,
        R: IntoIterator<Item = Outgoing>,
        E: Display,
    {
        let (mut handling, mut sending) = (FuturesUnordered::new(), FuturesUnordered::new());
        let mut is_open = true;
        poll_fn(|context| {
            loop {
                while is_open && handling.len() < concurrency.max(1) as usize {
                    let Poll::Ready(next) = self.poll_job(context) else { break };
                    match next.transpose()? {
                        Some(job) => handling.push(handler(Delivery::clone(&job)).map(|result| settle(job, result))),
                        None => is_open = false,
                    }
                }
                // Dropping an error retries its job.
                while let Poll::Ready(Some(_)) = sending.poll_next_unpin(context) {}
                match handling.poll_next_unpin(context) {
                    Poll::Ready(Some(results)) => sending.extend(results),
                    Poll::Ready(None) if !is_open => return Poll::Ready(Ok(())),
                    _ => return Poll::Pending,
                }
            }
        })
        .await
    }

    /// Waits for the outcomes of all acks, nacks and ack-and-sends so far, then ends the consumer.
    ///
    /// Prefetched messages return to the queue as if they had never been delivered. A job that is still unsettled loses
    /// its lease, and counts an attempt.
    ///
    /// # Errors
    /// A timeout, in which case closing continues in the background, or the error that shut the client down.
    pub async fn close(mut self) -> Result<(), Error> {
        self.open = false;
        let closed = self.client.request(|session, _, token| session.detach(self.key, Some(token)));
        self.client.with_timeout(closed, "closing a queue consumer").await
    }
}

/// Settles a job with its handler's result. Returns a future if there are messages, which may have to be sent again.
fn settle<R: IntoIterator<Item = Outgoing>, E: Display>(job: Job, result: Result<R, E>) -> Option<Sending> {
    match result.map(Vec::from_iter) {
        Ok(results) if !results.is_empty() => return Some(Box::pin(job.ack_and_send_when_ready(results))),
        Ok(_) => drop(job.ack()),
        Err(error) => drop(job.retry(error)),
    }
    None
}

impl futures::Stream for QueueConsumer {
    type Item = Result<Job, Error>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.poll_job(context)
    }
}

impl Drop for QueueConsumer {
    fn drop(&mut self) {
        if self.open {
            self.source.shared.with_and_notify(|state, _| state.session.detach(self.key, None));
        }
    }
}
