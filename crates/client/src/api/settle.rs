//! Nacks and ack-and-sends of the messages of inboxes and cursors.

use std::fmt::{self, Display};
use std::future::ready;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use super::ack_and_send::{Outgoing, check_results};
use crate::error::Error;
use crate::message::{AckTarget, Delivery, Settling, millis_rounded_up};
use crate::session::Response;
use restante_proto::queue::Nack;
use restante_runtime as runtime;

/// Resolves once the nack of an inbox message is durable. It has no timeout, and dropping it does not cancel the nack.
pub struct NackFuture(Settling);

impl fmt::Debug for NackFuture {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NackFuture").finish_non_exhaustive()
    }
}

impl Future for NackFuture {
    type Output = Result<(), Error>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.0.as_mut().poll(context)
    }
}

impl Delivery {
    /// Gives an inbox message back without counting the attempt. See [`Delivery::nack`].
    pub fn release(&self) -> NackFuture {
        self.nack(Nack::Release)
    }

    /// Counts a failed attempt of an inbox message. It returns after the inbox's backoff, or is dead-lettered if this was
    /// its last attempt. See [`Delivery::nack`] and [`Client::set_inbox_retry`](crate::Client::set_inbox_retry).
    pub fn retry(&self, error: impl Display) -> NackFuture {
        self.nack(Nack::Retry { delay_ms: None, error: Some(error.to_string()) })
    }

    /// Like [`Delivery::retry`], with a `delay` that replaces the backoff. It is rounded up to milliseconds.
    pub fn retry_after(&self, delay: Duration, error: impl Display) -> NackFuture {
        self.nack(Nack::Retry { delay_ms: Some(millis_rounded_up(delay)), error: Some(error.to_string()) })
    }

    /// Gives an inbox message back without counting the attempt. It returns after `delay`, rounded up to milliseconds. See
    /// [`Delivery::nack`].
    pub fn postpone(&self, delay: Duration) -> NackFuture {
        self.nack(Nack::Postpone { delay_ms: millis_rounded_up(delay) })
    }

    /// Moves an inbox message to the inbox's dead-letter queue now. See [`Delivery::nack`].
    pub fn dead_letter(&self, reason: impl Display) -> NackFuture {
        self.nack(Nack::DeadLetter { reason: reason.to_string() })
    }

    /// Gives back a message of an inbox's [`Consumer`](crate::Consumer). Unless it is dead-lettered, it returns at the end
    /// of the inbox under a new offset, so later messages overtake it.
    ///
    /// The nack is queued at once and takes effect once, also across failovers. Later acks that cover the offset do not
    /// affect the message. Awaiting the future is optional.
    ///
    /// The future fails with [`Error::Rejected`] and `NoSuchMessage` if the message was already acked or has left the
    /// inbox, with [`Error::Unsettled`], with [`Error::Unsupported`] for any other kind of message, or with the error that
    /// ended the consumer.
    pub fn nack(&self, nack: Nack) -> NackFuture {
        let queued = self.ack_target().and_then(|target| target.nack(self.offset, nack));
        NackFuture(queued.unwrap_or_else(|error| Box::pin(ready(Err(error)))))
    }

    /// Acks a message of an inbox or a cursor and sends `results` in one atomic operation: both happen, or neither. So the
    /// results appear exactly once, even if the program dies and receives the message again.
    ///
    /// The limits are those of [`Job::ack_and_send`](crate::Job::ack_and_send). The operation is queued at once, and is
    /// resent across failovers even if the future is dropped.
    ///
    /// * In an inbox, the results come from the inbox's client. Several calls may be outstanding.
    /// * On a cursor, the results come from the anonymous sender, and the ack covers all earlier messages too. Await each
    ///   call before the next. For a higher rate, pass the results of several messages to the last of them.
    ///
    /// # Errors
    /// If a result is invalid or rejected ([`Error::Send`]), the message stays unacked: try again or nack it, before any
    /// ack that covers it. [`Error::LeaseEnded`] if the consumer was fenced, the cursor was moved or the message is gone.
    /// [`Error::Unsettled`] and [`Error::Unsupported`]. Only [`Error::Forgotten`],
    /// [`SendError::Unknown`](crate::SendError::Unknown) and a shutdown leave the outcome unknown.
    #[must_use = "if a result is rejected, the message stays unacked"]
    pub fn ack_and_send<R: IntoIterator<Item = Outgoing>>(
        &self,
        results: R,
    ) -> impl Future<Output = Result<(), Error>> + Send + use<R> {
        let queued = self.ack_target().and_then(|target| target.ack_and_send(self.offset, check_results(results)?));
        // A task of its own sees the operation through, so that the message is not held forever.
        let task = queued.map(runtime::spawn);
        async move { task?.await.unwrap_or(Err(Error::Closed)) }
    }

    fn ack_target(&self) -> Result<Arc<dyn AckTarget>, Error> {
        self.acker
            .0
            .clone()
            .ok_or(Error::Unsupported("the message was not received from an inbox's consumer or a cursor"))
    }
}

/// The result of a nack or an ack-and-send, given the session's response.
pub(super) fn outcome(response: Result<Response, Error>) -> Result<(), Error> {
    match response? {
        Response::NotAcked { error, .. } => Err(error),
        _ => Ok(()),
    }
}
