//! The [`QueueConsumer`] handle.

use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use super::ack_and_send::sender_name;
use super::client::{Client, unexpected};
use super::job::{Job, Source};
use crate::error::Error;
use crate::session::{NextJob, Response};
use crate::settings::ConsumeOptions;
use restante_proto::{ConsumerId, Name, limits};

/// One of the competing consumers of a queue: a [`Stream`](futures::Stream) of [`Job`]s.
///
/// The client extends the leases of prefetched messages and of unsettled jobs, and keeps them across failovers and
/// outages of the cluster. If it cannot reach a working cluster within the queue's grace period, those leases end, their
/// jobs are [interrupted](Job::interrupted), and the consumer continues with new ones.
///
/// A [`Worker`](crate::Worker) adds a limit on concurrency, job timeouts and a prefetch that adapts.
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
    pub(super) source: Arc<Source>,
    pub(super) key: usize,
    open: bool,
}

impl fmt::Debug for QueueConsumer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("QueueConsumer").field("queue", self.queue()).finish_non_exhaustive()
    }
}

impl QueueConsumer {
    pub(super) async fn start(client: &Client, queue: Name, options: ConsumeOptions) -> Result<Self, Error> {
        if !(1..=limits::PREFETCH_MAX).contains(&options.prefetch) {
            return Err(Error::InvalidPrefetch { requested: options.prefetch });
        }
        let sender = sender_name(options.sender.as_deref())?;
        let source = Arc::new(Source { shared: Arc::clone(&client.handle.0), queue: queue.clone(), sender });
        match client.request(|session, now, token| session.consume_queue(now, &queue, &options, token)).await? {
            Response::ConsumerAttached(key) => Ok(Self { client: client.clone(), source, key, open: true }),
            other => unexpected(&other),
        }
    }

    /// The queue's name.
    pub fn queue(&self) -> &Name {
        &self.source.queue
    }

    /// The id under which the cluster lists this consumer, or `None` while it has none. It changes after the client
    /// was cut off for longer than the grace period.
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

    /// Changes the maximum number of leases, up to 65,536. With 0, the consumer gets no new ones. Running leases continue.
    pub fn set_prefetch(&self, prefetch: u32) {
        self.source.shared.with_and_notify(|state, _| state.session.set_prefetch(self.key, prefetch));
    }

    /// Gives back the messages that [`QueueConsumer::next`] has not returned yet, as if they had never been delivered.
    /// [Lower the prefetch](QueueConsumer::set_prefetch) first, or they may come back at once.
    pub fn return_prefetched(&self) {
        self.source.shared.with_and_notify(|state, _| state.session.return_prefetched(self.key));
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
