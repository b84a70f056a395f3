//! The parts of an atomic ack-and-send that are the same for every kind of delivery.

use std::future::{Ready, ready};
use std::pin::Pin;
use std::task::{Context, Poll};

use futures::future::Either;

use super::client::Client;
use crate::connection::shared::ResponseFuture;
use crate::error::Error;
use crate::message::Message;
use crate::session::Response;
use restante_proto::messaging::internal::ANONYMOUS;
use restante_proto::messaging::sharing::{Address, Delivered};
use restante_proto::{BadName, Name, NameKind, limits};

/// A message with its destination: one result of an ack-and-send. An invalid name is reported when it is sent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outgoing {
    to: Result<Address, BadName>,
    message: Message,
}

impl Outgoing {
    /// A message for any destination.
    pub fn new(to: Address, message: impl Into<Message>) -> Self {
        Self { to: Ok(to), message: message.into() }
    }

    /// A message for a queue.
    pub fn to_queue(queue: &str, message: impl Into<Message>) -> Self {
        Self { to: Name::new(queue).map(Address::Queue), message: message.into() }
    }

    /// A message to publish to a topic.
    pub fn to_topic(topic: &str, message: impl Into<Message>) -> Self {
        Self { to: Name::topic(topic).map(Address::Topic), message: message.into() }
    }

    /// A message for a client's inbox.
    pub fn to_client(client: &str, message: impl Into<Message>) -> Self {
        Self { to: Name::new(client).map(Address::Inbox), message: message.into() }
    }
}

/// Checks everything for which a server would consider the command malformed.
pub(super) fn check_results(results: impl IntoIterator<Item = Outgoing>) -> Result<Vec<(Address, Message)>, Error> {
    let check = |Outgoing { to, message }| {
        let to = to?;
        if let Address::Topic(topic) = &to {
            NameKind::Topic.check(topic)?;
        }
        message.check()?;
        if message.options().idempotency_key.is_some() {
            return Err(Error::InvalidOptions("a result of an ack-and-send cannot have an idempotency key"));
        }
        if message.options().last_value.is_some() {
            return Err(Error::InvalidOptions("a result of an ack-and-send cannot change a last value"));
        }
        if message.relations.is_some() {
            return Err(Error::InvalidOptions("a result of an ack-and-send cannot be unique, wait or be awaited"));
        }
        Ok((to, message))
    };
    let results: Vec<(Address, Message)> = results.into_iter().map(check).collect::<Result<_, _>>()?;
    if results.len() > limits::RESULTS_MAX {
        return Err(Error::TooManyResults { count: results.len() });
    }
    match results.iter().map(|(_, message)| message.content_bytes()).sum() {
        bytes if bytes > limits::CONTENT_BYTES_MAX => {
            Err(Error::TooLarge { part: "results", bytes, max: limits::CONTENT_BYTES_MAX })
        }
        _ => Ok(results),
    }
}

/// The given sender, or else the anonymous one.
pub(super) fn sender_name(sender: Option<&str>) -> Result<Name, Error> {
    Ok(Name::new(sender.unwrap_or(ANONYMOUS))?)
}

impl Client {
    /// The low-level form of [`Job::ack_and_send`](crate::Job::ack_and_send), for any kind of delivery. The results come
    /// from the registered client `sender`, or from the anonymous sender.
    ///
    /// The operation is queued at once, without backpressure, and those of one sender are applied in order. Besides the
    /// errors of any [`AckFuture`], it fails with [`Error::Send`] if a result is rejected, or because one is invalid.
    pub fn ack_and_send(
        &self,
        sender: Option<&str>,
        ack: Delivered,
        results: impl IntoIterator<Item = Outgoing>,
    ) -> AckFuture {
        AckFuture::new(sender_name(sender).and_then(|sender| {
            let results = check_results(results)?;
            Ok(self.request(|session, _, token| session.ack_and_send(&sender, ack, &results, false, token)))
        }))
    }
}

/// Resolves once an ack, nack or extension is durable. Dropping it does not cancel the operation.
///
/// Awaiting it makes the server commit the ack at once. Otherwise an ack that holds nothing up waits for up to 5 ms, so that it
/// shares the disk write of the next message.
///
/// It has no timeout. It fails with [`Error::LeaseEnded`] if the delivery had already ended, with [`Error::Forgotten`] if
/// the cluster no longer knows the outcome, or with the error that shut the client down.
#[derive(Debug)]
pub struct AckFuture(Either<ResponseFuture, Ready<Result<Response, Error>>>);

impl AckFuture {
    /// Wraps the response to an operation, or the error for which it was not queued.
    pub(super) fn new(queued: Result<ResponseFuture, Error>) -> Self {
        Self(queued.map_or_else(|error| Either::Right(ready(Err(error))), Either::Left))
    }

    /// Lets the server hold the ack for the next log entry, even while the future is polled.
    pub(super) fn without_flush(mut self) -> Self {
        if let Either::Left(response) = &mut self.0 {
            response.requests_flush = false;
        }
        self
    }

    pub(super) fn poll_response(&mut self, context: &mut Context<'_>) -> Poll<Result<Response, Error>> {
        Pin::new(&mut self.0).poll(context)
    }
}

impl Future for AckFuture {
    type Output = Result<(), Error>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.poll_response(context).map(|response| match response? {
            Response::NotAcked { error, .. } => Err(error),
            _ => Ok(()),
        })
    }
}
