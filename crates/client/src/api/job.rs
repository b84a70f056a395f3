//! A leased message, and the ways to settle it.

use std::fmt::{self, Display};
use std::ops::Deref;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use super::ack_and_send::{AckFuture, Outgoing, check_results};
use crate::connection::shared::Shared;
use crate::error::{Error, SendError};
use crate::message::{Delivery, Message, millis_rounded_up};
use crate::session::{LeaseId, Response};
use restante_proto::queue::{Nack, check_lease};
use restante_proto::sharing::{Address, Delivered};
use restante_proto::{ConsumerId, Name, SendRejection, Tag};
use restante_runtime as runtime;

/// The first pause before results are offered to a full destination again. It doubles up to [`FULL_PAUSE_MAX`].
const FULL_PAUSE_MIN: Duration = Duration::from_millis(20);
const FULL_PAUSE_MAX: Duration = Duration::from_secs(1);

/// What the jobs of one consumer have in common.
pub(super) struct Source {
    pub(super) shared: Arc<Shared>,
    /// The sender of results and replies.
    pub(super) sender: Name,
}

/// A message that is leased to this consumer. It dereferences to its [`Delivery`], and can move to another task.
///
/// The methods that settle a job queue their command at once, and it is resent across failovers until the cluster
/// answers. Awaiting the returned future is optional, and tells the outcome. Dropping a job unsettled
/// [retries](Job::retry) it, with the error `dropped without an ack` or `panicked`.
pub struct Job {
    delivery: Delivery,
    lease: LeaseId,
    source: Arc<Source>,
    on_drop: OnDrop,
}

enum OnDrop {
    /// The job was settled.
    Nothing,
    Retry,
    /// An ack-and-send failed with this error.
    RetryWith(String),
}

impl fmt::Debug for Job {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Job").field("lease", &self.lease).field("delivery", &self.delivery).finish_non_exhaustive()
    }
}

impl Deref for Job {
    type Target = Delivery;

    fn deref(&self) -> &Delivery {
        &self.delivery
    }
}

impl Job {
    pub(super) fn new(source: &Arc<Source>, lease: LeaseId, delivery: Delivery) -> Self {
        Self { delivery, lease, source: Arc::clone(source), on_drop: OnDrop::Retry }
    }

    /// The cluster's consumer that holds the lease.
    pub fn consumer(&self) -> ConsumerId {
        self.lease.consumer
    }

    /// The lease's number within [`Job::consumer`].
    pub fn tag(&self) -> Tag {
        self.lease.tag
    }

    /// Removes the message from the queue.
    pub fn ack(self) -> AckFuture {
        self.settle(None)
    }

    /// Makes the message available again at once, without counting the attempt.
    pub fn release(self) -> AckFuture {
        self.nack(Nack::Release)
    }

    /// Counts a failed attempt. The message is delivered again after the queue's backoff, or is dead-lettered if this
    /// was its last attempt. The first 256 bytes of `error` are stored with it.
    pub fn retry(self, error: impl Display) -> AckFuture {
        self.nack(Nack::Retry { delay_ms: None, error: Some(error.to_string()) })
    }

    /// Like [`Job::retry`], with a `delay` that replaces the backoff. It is rounded up to milliseconds.
    pub fn retry_after(self, delay: Duration, error: impl Display) -> AckFuture {
        self.nack(Nack::Retry { delay_ms: Some(millis_rounded_up(delay)), error: Some(error.to_string()) })
    }

    /// Moves the message to the dead-letter queue now. The first 256 bytes of `reason` are stored with it.
    pub fn dead_letter(self, reason: impl Display) -> AckFuture {
        self.nack(Nack::DeadLetter { reason: reason.to_string() })
    }

    /// Gives the message back with any kind of nack.
    pub fn nack(self, nack: Nack) -> AckFuture {
        self.settle(Some(nack))
    }

    fn settle(mut self, nack: Option<Nack>) -> AckFuture {
        self.on_drop = OnDrop::Nothing;
        let shared = &self.source.shared;
        let token = shared.with_lazy_time(|state, _| {
            let token = state.responses.add();
            state.session.settle_lease(self.lease, nack, Some(token));
            state.notify_driver_of_settlements();
            token
        });
        AckFuture::new(Ok(shared.response(token)))
    }

    /// Moves the lease's deadline to `duration` from now, rounded up to milliseconds. Only a consumer without
    /// [automatic extension](crate::ConsumeOptions::auto_extend) needs this.
    ///
    /// The future fails with [`Error::Rejected`] unless `duration` is between 1 ms and 12 hours.
    pub fn extend(&self, duration: Duration) -> AckFuture {
        AckFuture::new(check_lease(millis_rounded_up(duration)).map_err(Error::from).map(|lease_ms| {
            self.source.shared.request(|session, now, token| session.extend_lease(now, self.lease, lease_ms, token))
        }))
    }

    /// Acks the message and sends `results` in one atomic operation: both happen, or neither. So a job's results appear
    /// exactly once, even if its worker dies or loses the lease and the job runs again.
    ///
    /// There may be up to 32 results without idempotency keys, which together must fit the server's payload limit. They come
    /// from the [sender](crate::ConsumeOptions::sender) in the consumer's options. The lease is extended until the outcome
    /// is known.
    ///
    /// If a result is invalid or rejected, for example by a full queue, the [`AckAndSendError`] gives the job back. If
    /// that error or the future is dropped, the job is [retried](Job::retry). To wait for a full destination instead,
    /// use [`Job::ack_and_send_when_ready`].
    ///
    /// ```no_run
    /// # use restante_client::{Error, Job, Outgoing};
    /// # async fn example(job: Job) -> Result<(), Error> {
    /// let total = job.payload.len().to_string();
    /// job.ack_and_send([Outgoing::to_queue("totals", total), Outgoing::to_topic("progress", "done")]).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn ack_and_send(self, results: impl IntoIterator<Item = Outgoing>) -> AckAndSendFuture {
        self.send(results, false)
    }

    /// Like [`Job::ack_and_send`], but waits while a destination [is full](AckAndSendError::is_full). The job stays leased
    /// and costs no attempt, so a full queue slows its upstream workers instead of dead-lettering their jobs.
    ///
    /// The results are queued at once. If they are rejected, they are offered again at least once per second for as long
    /// as the future is polled. There is no time limit: it waits forever for a result that is larger than the
    /// destination's limit. Dropping the future while it waits [retries](Job::retry) the job.
    pub fn ack_and_send_when_ready(
        self,
        results: Vec<Outgoing>,
    ) -> impl Future<Output = Result<(), AckAndSendError>> + Send + use<> {
        let mut sending = self.ack_and_send(results.iter().cloned());
        async move {
            let mut pause = FULL_PAUSE_MIN;
            loop {
                let Err(mut failed) = sending.await else { return Ok(()) };
                let is_full = failed.is_full();
                let Some(job) = failed.job.take_if(|_| is_full) else { return Err(failed) };
                runtime::sleep(pause).await;
                pause = (pause * 2).min(FULL_PAUSE_MAX);
                sending = job.ack_and_send(results.iter().cloned());
            }
        }
    }

    /// Acks a request and sends `message` to its requester, atomically. It is a plain ack if the message is not a request
    /// or the requester is gone. Otherwise like [`Job::ack_and_send`].
    pub fn reply(self, message: impl Into<Message>) -> AckAndSendFuture {
        let reply = self.reply_to().map(|to| Outgoing::new(Address::Inbox(to), self.delivery.reply(message)));
        self.send(reply, true)
    }

    fn send(mut self, results: impl IntoIterator<Item = Outgoing>, is_reply: bool) -> AckAndSendFuture {
        let results = match check_results(results) {
            Ok(results) if results.is_empty() => return AckAndSendFuture { outcome: self.ack(), job: None },
            Ok(results) => results,
            Err(error) => {
                self.on_drop = OnDrop::RetryWith(error.to_string());
                return AckAndSendFuture { outcome: AckFuture::new(Err(error)), job: Some(self) };
            }
        };
        self.on_drop = OnDrop::Nothing;
        let (Source { shared, sender }, LeaseId { consumer, tag }) = (&*self.source, self.lease);
        let ack = Delivered::Lease { consumer, tag };
        let response = shared.request(|session, _, token| session.ack_and_send(sender, ack, &results, is_reply, token));
        AckAndSendFuture { outcome: AckFuture::new(Ok(response)), job: Some(self) }
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        let error = match &mut self.on_drop {
            OnDrop::Nothing => return,
            OnDrop::Retry if std::thread::panicking() => "panicked".to_owned(),
            OnDrop::Retry => "dropped without an ack".to_owned(),
            OnDrop::RetryWith(error) => std::mem::take(error),
        };
        let nack = Nack::Retry { delay_ms: None, error: Some(error) };
        self.source.shared.with_and_notify(|state, _| state.session.settle_lease(self.lease, Some(nack), None));
    }
}

/// Resolves once an ack-and-send is durable. Dropping it does not cancel the operation.
#[derive(Debug)]
pub struct AckAndSendFuture {
    outcome: AckFuture,
    /// Kept to be given back.
    job: Option<Job>,
}

impl Future for AckAndSendFuture {
    type Output = Result<(), AckAndSendError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let response = ready!(self.outcome.poll_response(context));
        let mut job = self.job.take();
        let error = match (response, &mut job) {
            (Ok(Response::NotAcked { error, .. }), Some(job)) => {
                job.on_drop = OnDrop::RetryWith(error.to_string());
                error
            }
            (Ok(_), _) => return Poll::Ready(Ok(())),
            (Err(error), _) => error,
        };
        let job = job.filter(|job| !matches!(job.on_drop, OnDrop::Nothing)).map(Box::new);
        Poll::Ready(Err(AckAndSendError { error, job }))
    }
}

/// Why [`Job::ack_and_send`] or [`Job::reply`] failed.
#[derive(Debug, thiserror::Error)]
#[error("{error}")]
#[non_exhaustive]
pub struct AckAndSendError {
    /// [`Error::Send`] if a result was rejected, [`Error::LeaseEnded`], or why the results are invalid. Nothing has
    /// changed, unless it is [`Error::Forgotten`], [`SendError::Unknown`](crate::SendError::Unknown) or a shutdown.
    pub error: Error,
    /// The job, if it is still unsettled. Dropping it retries it with `error`.
    pub job: Option<Box<Job>>,
}

impl AckAndSendError {
    /// Whether a result was rejected only for lack of space: in a queue, an inbox, a topic's subscriber, a storage
    /// quota or a share of one. The same results can succeed once messages have been consumed.
    pub fn is_full(&self) -> bool {
        matches!(
            self.error,
            Error::Send(SendError::Rejected(
                SendRejection::QueueFull
                    | SendRejection::InboxFull
                    | SendRejection::SubscriberFull
                    | SendRejection::StorageQuota { .. }
                    | SendRejection::ShareExceeded(_)
            ))
        )
    }
}

impl From<AckAndSendError> for Error {
    fn from(failed: AckAndSendError) -> Self {
        failed.error
    }
}
