//! Request/reply on top of ordinary messages.
//!
//! A [`Requester`] registers a private inbox for replies, so it does not interfere with the sender's own consumer. Each
//! request carries the [`REPLY_TO`], [`CORRELATION_ID`] and [`DEADLINE_MS`] headers, and expires at its deadline.

use std::time::Duration;

use rand::Rng;

use super::client::Client;
use super::cluster_clock::ClusterClock;
use super::consumer::Consumer;
use super::producer::Producer;
use crate::error::{AbortReason, Error, SendError};
use crate::message::{Delivery, Message, Registration};
use restante_proto::messaging::internal::{ANONYMOUS, reply_name};
use restante_proto::messaging::sharing::Recipients;
pub use restante_proto::request::command::{CORRELATION_ID, DEADLINE_MS, REPLY_TO};
use restante_proto::{Name, Time};
use restante_runtime as runtime;
use restante_runtime::Probe;

/// Prefetch of the reply inbox.
const REPLY_PREFETCH: u32 = 64;

/// Why a request got no reply.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RequestError {
    /// The request got no publish ack, for example because the recipient does not exist or its inbox is full. With
    /// [`SendError::Unknown`], the request may still be delivered and answered.
    #[error(transparent)]
    Send(#[from] SendError),
    /// The request was stored, but no reply arrived before the deadline.
    #[error("no reply within {timeout:?}; the request was stored, and a responder may have received it")]
    NoReply {
        /// The time allowed for the reply.
        timeout: Duration,
    },
    /// The client failed.
    #[error(transparent)]
    Client(#[from] Error),
}

/// Sends requests on behalf of a client, one at a time.
///
/// Opening a requester takes several replicated writes, so reuse it, and open one per concurrent request. If it is
/// dropped without [`Requester::close`], its reply inbox stays registered for an hour.
///
/// ```no_run
/// # use std::time::Duration;
/// # use restante_client::{Client, RequestError, Requester};
/// # async fn example(client: Client) -> Result<(), RequestError> {
/// let mut requester = Requester::open(&client, "alice").await?;
/// let reply = requester.request("bob", "what is the time?", Duration::from_secs(5)).await?;
/// println!("{:?}", reply.payload);
/// requester.close().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Requester {
    client: Client,
    producer: Producer,
    replies: Registration,
    consumer: Consumer,
    clock: ClusterClock,
    requests_sent: u64,
}

impl Requester {
    /// Opens a producer for `from` and registers a reply inbox whose name starts with `from`.
    ///
    /// [`Requester::close`] deregisters the reply inbox. Otherwise the cluster does so after an hour without a consumer.
    ///
    /// # Errors
    /// [`Error::Rejected`] if `from` is not registered, or a timeout.
    pub async fn open(client: &Client, from: &str) -> Result<Self, Error> {
        let (producer, clock) = futures::join!(client.open_producer(from), ClusterClock::read(client));
        let producer = producer?;
        let clock = clock?;
        let replies = client.register_any(&reply_name(producer.name(), runtime::rng().next_u64())?).await?;
        let consumer = client.consume_any(replies.name.clone(), REPLY_PREFETCH).await?;
        Ok(Self { client: client.clone(), producer, replies, consumer, clock, requests_sent: 0 })
    }

    /// Opens a requester that needs no registered name. Its requests are from `anonymous`.
    ///
    /// # Errors
    /// The same as [`Requester::open`].
    pub async fn open_anonymous(client: &Client) -> Result<Self, Error> {
        Self::open(client, ANONYMOUS).await
    }

    /// Sends a request to the client `to` and waits up to `deadline` for its reply. Late replies to earlier requests are discarded.
    ///
    /// The request expires when the wait ends, however late it is stored, and no responder receives it after that.
    ///
    /// # Errors
    /// [`RequestError::Send`] if the request is rejected or has no publish ack by the deadline,
    /// [`RequestError::NoReply`], or [`RequestError::Client`].
    pub async fn request(
        &mut self,
        to: &str,
        message: impl Into<Message>,
        deadline: Duration,
    ) -> Result<Delivery, RequestError> {
        self.request_to(Name::new(to).map_err(Error::from)?, message, deadline).await
    }

    /// Sends a request to a queue of responders, of which one answers with [`Job::reply`](crate::Job::reply). Otherwise
    /// like [`Requester::request`].
    ///
    /// # Errors
    /// The same as [`Requester::request`].
    pub async fn request_queue(
        &mut self,
        queue: &str,
        message: impl Into<Message>,
        deadline: Duration,
    ) -> Result<Delivery, RequestError> {
        self.request_to(Recipients::Queue(Name::new(queue).map_err(Error::from)?), message, deadline).await
    }

    /// Sends a request to any [`Recipients`], and returns the first reply. Otherwise like [`Requester::request`].
    ///
    /// # Errors
    /// The same as [`Requester::request`].
    pub async fn request_to(
        &mut self,
        to: impl Into<Recipients>,
        message: impl Into<Message>,
        deadline: Duration,
    ) -> Result<Delivery, RequestError> {
        let timeout = deadline;
        let deadline = self.prepare(timeout).await?;
        // `Instant` cannot hold every `Duration`, so the wait is added in the cluster's time.
        let wait_ms = u64::try_from(deadline.as_millis()).unwrap_or(u64::MAX);
        let expires_at = Time(self.clock.time_at(runtime::now()).0.saturating_add(wait_ms));
        self.requests_sent += 1;
        let id = self.requests_sent.to_string();
        let message = message
            .into()
            .deadline(expires_at)
            .replace_header(REPLY_TO, self.replies.name.to_string())
            .replace_header(CORRELATION_ID, &id)
            .replace_header(DEADLINE_MS, deadline.as_millis().to_string());
        let Self { producer, consumer, .. } = self;
        let mut accepted = false;
        let exchange = async {
            producer.send_to(to, message).await?.await?;
            accepted = true;
            loop {
                let Some(next) = consumer.next().await else { return Err(Error::Closed.into()) };
                let next = next.inspect_err(|_| runtime::probe(Probe::ReplyWaitFailed));
                // The request is stored, so the error must not say that it had no effect.
                let reply = next.map_err(|error| error.for_step("waiting for the reply", true))?;
                consumer.ack_up_to(reply.offset);
                if reply.header(CORRELATION_ID) == Some(&id) {
                    return Ok(reply);
                }
                runtime::probe(Probe::StaleReplySkipped);
            }
        };
        let result = runtime::timeout(deadline, exchange).await;
        result.unwrap_or_else(|_| {
            // `NoReply` implies that the request was stored, so it requires a publish ack.
            Err(match accepted {
                true => RequestError::NoReply { timeout },
                false => {
                    runtime::probe(Probe::RequestTimedOutWithoutAck);
                    SendError::Unknown(AbortReason::TimedOut { timeout, last_error: String::new() }).into()
                }
            })
        })
    }

    /// Renews the producer, reply inbox or clock reading if necessary, and returns the remaining time.
    async fn prepare(&mut self, deadline: Duration) -> Result<Duration, RequestError> {
        if !self.producer.is_lost() && !self.consumer.has_ended() && !self.clock.is_stale() {
            return Ok(deadline);
        }
        let started = runtime::now();
        match runtime::timeout(deadline, self.renew()).await {
            Ok(renewed) => renewed?,
            Err(_) => {
                let reason = AbortReason::TimedOut { timeout: deadline, last_error: String::new() };
                return Err(SendError::NotSent(reason).into());
            }
        }
        Ok(deadline.saturating_sub(runtime::now().saturating_duration_since(started)))
    }

    /// Replaces a producer that was closed with an unknown send outcome, or a reply inbox that expired after an hour
    /// offline. Without a reply inbox, requests would be processed but their replies rejected.
    async fn renew(&mut self) -> Result<(), Error> {
        if self.consumer.has_ended() {
            *self = retry_on_timeout(|| Self::open(&self.client, self.producer.name())).await?;
        } else if self.producer.is_lost() {
            self.producer = retry_on_timeout(|| self.client.open_producer(self.producer.name())).await?;
        }
        if self.clock.is_stale() {
            self.clock.update(retry_on_timeout(|| ClusterClock::read(&self.client)).await?);
        }
        Ok(())
    }

    /// Closes the producer and deregisters the reply inbox, discarding unread replies. Every step is attempted even if
    /// an earlier one fails.
    ///
    /// # Errors
    /// A timeout.
    pub async fn close(self) -> Result<(), Error> {
        let Self { client, producer, replies, consumer, .. } = self;
        let detached = consumer.close().await;
        // `Producer::close` waits indefinitely for an unacked request, so it needs its own timeout.
        let closing = async {
            let closed = runtime::timeout(client.timeout(), producer.close()).await;
            let timed_out =
                |_| Err(client.handle.0.with(|state, _| state.session.timeout_error_for("closing a producer")));
            closed.unwrap_or_else(timed_out)
        };
        let (deregistered, closed) = futures::join!(client.deregister_exactly(&replies), closing);
        detached.and(deregistered).and(closed)
    }
}

/// Retries after client timeouts. The caller bounds the total time with the request's deadline, which may be longer.
async fn retry_on_timeout<T, F: Future<Output = Result<T, Error>>>(attempt: impl Fn() -> F) -> Result<T, Error> {
    loop {
        match attempt().await {
            Err(Error::TimedOut { .. } | Error::Unreachable { .. }) => {}
            answered => return answered,
        }
    }
}

impl Delivery {
    /// Returns the value of the first header called `name`.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(known, _)| known == name).map(|(_, value)| value.as_str())
    }

    /// The client to send a reply to, or `None` if this message is not a request.
    pub fn reply_to(&self) -> Option<Name> {
        self.header(REPLY_TO).and_then(|name| Name::new(name).ok())
    }

    /// Turns `message` into a reply to this request by copying the correlation id.
    ///
    /// ```no_run
    /// # use restante_client::{Consumer, Producer, SendError, SendRejection};
    /// # async fn example(mut consumer: Consumer, producer: Producer) -> Result<(), Box<dyn std::error::Error>> {
    /// while let Some(request) = consumer.next().await {
    ///     let request = request?;
    ///     if let Some(to) = request.reply_to() {
    ///         match producer.send(&to, request.reply("noon")).await?.await {
    ///             // The requester may have timed out and deregistered its inbox.
    ///             Ok(_) | Err(SendError::Rejected(SendRejection::NoSuchClient)) => {}
    ///             Err(error) => return Err(error.into()),
    ///         }
    ///     }
    ///     request.ack(); // only once the reply is durable
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn reply(&self, message: impl Into<Message>) -> Message {
        match self.header(CORRELATION_ID) {
            Some(id) => message.into().replace_header(CORRELATION_ID, id),
            None => message.into(),
        }
    }
}
