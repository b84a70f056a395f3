//! Requests and replies: a message that names an inbox for its answer, and a deadline for it.
//!
//! They are ordinary messages. A [`Requester`] has an inbox of its own, so that the one of the client that asks is read by
//! whoever reads it. A request carries where its reply is to go and an id that the reply repeats; see the constants.

use std::time::Duration;

use rand::Rng;

use super::{Client, Delivery, Doubt, Error, Inbox, Message, Registration, SendError, SendStream};
use restante_proto::Name;
use restante_proto::command::reply_name;
pub use restante_proto::command::{CORRELATION_ID, DEADLINE_MS, REPLY_TO};
use restante_runtime as runtime;

/// Replies that may wait in a requester's hands.
const WINDOW: u32 = 64;

/// Why there is no reply.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// There is no receipt for the request: there is nobody of that name, or their inbox is full. Or nobody knows whether it was
    /// accepted ([`SendError::Unknown`]), since the deadline came before the receipt; then it may still be, and be answered.
    #[error(transparent)]
    NotAsked(#[from] SendError),
    /// No reply came in time. The request was accepted, and is or was before the other one.
    #[error("no reply came within {after:?}; the request was accepted, and may still be answered")]
    NoReply {
        /// The deadline.
        after: Duration,
    },
    /// The client failed.
    #[error(transparent)]
    Client(#[from] Error),
}

/// Asks others in the name of a client, one question at a time. Keep it, and have as many as there are questions at a time: to open one
/// takes several messages, and one that is dropped and not closed leaves its registration for a day.
///
/// ```no_run
/// # use std::time::Duration;
/// # use restante_client::{Client, RequestError, Requester}; use restante_proto::Name;
/// # async fn example(client: Client, alice: Name, bob: Name) -> Result<(), RequestError> {
/// let mut requester = Requester::open(&client, &alice).await?;
/// let reply = requester.request(&bob, "what is the time?", Duration::from_secs(5)).await?;
/// println!("{:?}", reply.body);
/// requester.close().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Requester {
    client: Client,
    stream: SendStream,
    replies: Registration,
    inbox: Inbox,
    asked: u64,
}

impl Requester {
    /// Gets ready to ask in the name of `from`: opens a send stream, and registers a client for the replies, whose name
    /// begins with that of `from`. [`Requester::close`] deregisters it; if the process dies before, the servers do so after a day
    /// in which nobody has read there.
    ///
    /// # Errors
    /// [`Error::Refused`] if `from` is not registered; no answer in time.
    pub async fn open(client: &Client, from: &Name) -> Result<Self, Error> {
        let stream = client.open_stream(from).await?;
        let replies = client.register(&reply_name(from, runtime::rng().next_u64())?).await?;
        let inbox = client.listen(&replies.name, WINDOW).await?;
        Ok(Self { client: client.clone(), stream, replies, inbox, asked: 0 })
    }

    /// Asks, and waits for the reply until the deadline. What comes too late for an earlier question is passed over.
    ///
    /// # Errors
    /// [`RequestError::NotAsked`] at once if there is nobody of that name, and at the deadline if there is no receipt by then;
    /// [`RequestError::NoReply`]; [`RequestError::Client`].
    pub async fn request(
        &mut self,
        to: &Name,
        message: impl Into<Message>,
        deadline: Duration,
    ) -> Result<Delivery, RequestError> {
        let after = deadline;
        let deadline = self.get_ready(after).await?;
        self.asked += 1;
        let id = self.asked.to_string();
        let message = message
            .into()
            .header(REPLY_TO, self.replies.name.to_string())
            .header(CORRELATION_ID, &id)
            .header(DEADLINE_MS, deadline.as_millis().to_string());
        let Self { stream, inbox, .. } = self;
        let mut accepted = false;
        let asking = async {
            stream.send(to, message).await?.await?;
            accepted = true;
            loop {
                let Some(next) = inbox.next().await else { return Err(Error::Closed.into()) };
                let reply = next?;
                inbox.acknowledge(reply.position);
                if reply.header(CORRELATION_ID) == Some(&id) {
                    return Ok(reply);
                }
                runtime::probe("a reply to an earlier request passed over");
            }
        };
        let asked = runtime::timeout(deadline, asking).await;
        asked.unwrap_or_else(|_| {
            // Without a receipt nobody may say that it was accepted.
            Err(match accepted {
                true => RequestError::NoReply { after },
                false => SendError::Unknown(Doubt::TimedOut { after, trouble: String::new() }).into(),
            })
        })
    }

    /// Sees to it that there is a stream to ask on and an inbox for the reply. Says how much of the deadline is left.
    async fn get_ready(&mut self, deadline: Duration) -> Result<Duration, RequestError> {
        if !self.stream.is_lost() && !self.inbox.has_ended() {
            return Ok(deadline);
        }
        let begun = runtime::now();
        match runtime::timeout(deadline, self.renew()).await {
            Ok(renewed) => renewed?,
            Err(_) => {
                let doubt = Doubt::TimedOut { after: deadline, trouble: String::new() };
                return Err(SendError::NotSent(doubt).into());
            }
        }
        Ok(deadline.saturating_sub(runtime::now().saturating_duration_since(begun)))
    }

    /// The stream is lost if it was closed while an earlier request was in doubt, and nobody else could open another one. The inbox
    /// ends with its registration if nobody was there for a day: a request would be carried out, and its reply find nobody.
    async fn renew(&mut self) -> Result<(), Error> {
        if self.inbox.has_ended() {
            *self = until_answered(|| Self::open(&self.client, self.stream.name())).await?;
        } else {
            self.stream = until_answered(|| self.client.open_stream(self.stream.name())).await?;
        }
        Ok(())
    }

    /// Ends it: what waits for it is dropped with its registration. Each part of it is ended, also if another one could not be.
    ///
    /// # Errors
    /// No answer in time.
    pub async fn close(self) -> Result<(), Error> {
        let Self { client, stream, replies, inbox, .. } = self;
        let detached = inbox.close().await;
        // A request that has no receipt keeps its stream open for as long as nobody answers.
        let closing = async {
            let closed = runtime::timeout(client.timeout(), stream.close()).await;
            let late = |_| Err(client.handle.0.with(|state, _| state.session.impatience_with("closing a send stream")));
            closed.unwrap_or_else(late)
        };
        let (deregistered, closed) = futures::join!(client.deregister_exactly(&replies), closing);
        detached.and(deregistered).and(closed)
    }
}

/// Asks again as long as there is no answer: a request's deadline may be further off than the client's patience, and ends it.
async fn until_answered<T, F: Future<Output = Result<T, Error>>>(ask: impl Fn() -> F) -> Result<T, Error> {
    loop {
        match ask().await {
            Err(Error::TimedOut { .. } | Error::Unreachable { .. }) => {}
            answered => return answered,
        }
    }
}

impl Delivery {
    /// The value of the first header of that name.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(known, _)| known == name).map(|(_, value)| value.as_str())
    }

    /// Where a reply to this message is to go; `None` if it asks for none.
    pub fn reply_to(&self) -> Option<Name> {
        self.header(REPLY_TO).and_then(|name| Name::new(name).ok())
    }

    /// `message` as the reply to this one.
    ///
    /// ```no_run
    /// # use restante_client::{Inbox, SendError, SendStream}; use restante_proto::SendRefusal;
    /// # async fn example(mut inbox: Inbox, stream: SendStream) -> Result<(), Box<dyn std::error::Error>> {
    /// while let Some(request) = inbox.next().await {
    ///     let request = request?;
    ///     if let Some(to) = request.reply_to() {
    ///         match stream.send(&to, request.reply("noon")).await?.await {
    ///             // Whoever asked may have given up, and its inbox with it.
    ///             Ok(_) | Err(SendError::Refused(SendRefusal::NoSuchClient)) => {}
    ///             Err(error) => return Err(error.into()),
    ///         }
    ///     }
    ///     inbox.acknowledge(request.position); // not before the reply is safe
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn reply(&self, message: impl Into<Message>) -> Message {
        match self.header(CORRELATION_ID) {
            Some(id) => message.into().header(CORRELATION_ID, id),
            None => message.into(),
        }
    }
}
