//! Request/reply for sessionless clients: sends a message that names a temporary reply inbox, then waits on that inbox.
//! The client library implements the same pattern for native clients.
//!
//! A process that dies while waiting leaks its reply inbox. The leader removes those in the background.

use std::time::Duration;

use bytes::Bytes;
use restante_proto::request::command::{CORRELATION_ID, DEADLINE_MS, Headers, REPLY_TO, decode_content};
use restante_proto::request::operation::Operation;
use restante_proto::wire::client::Delivery;
use restante_proto::{Name, Offset, Time};
use restante_runtime as runtime;
use restante_runtime::Instant;

use crate::api::receiving::inbox::PeekOptions;
use crate::api::security::access::Request;
use crate::api::session::RequestSession;
use crate::message::OutgoingMessage;
use crate::random::new_request_id;
use crate::registry::outbox::Permit;
use crate::request_error::RequestError;

/// The correlation id of every request. Each request has its own reply inbox, so a constant is enough.
const REQUEST_CORRELATION_ID: &str = "1";

/// The temporary inbox for one reply. Dropping it deregisters the inbox, even if the registration's outcome is unknown.
pub struct ReplyInbox<'a> {
    session: &'a RequestSession,
    name: &'a Name,
}

impl Drop for ReplyInbox<'_> {
    fn drop(&mut self) {
        // The name is unique, so deregistering by name alone cannot affect another client.
        let deregister = Operation::Deregister { name: self.name.clone(), registration: None };
        self.session.propose_and_forget(&deregister.command(new_request_id()));
    }
}

/// Builds the headers of a request that expects its reply in the inbox `reply_to` within `deadline`.
pub fn request_headers(reply_to: &Name, deadline: Duration) -> Headers {
    let pair = |name: &str, value: String| (name.to_owned(), value);
    vec![
        pair(REPLY_TO, reply_to.to_string()),
        pair(CORRELATION_ID, REQUEST_CORRELATION_ID.to_owned()),
        pair(DEADLINE_MS, deadline.as_millis().to_string()),
    ]
}

/// The outcome of a request that was sent successfully.
pub enum RequestOutcome {
    /// The reply, its content, and the memory permit to hold while the content is in use.
    Replied(Delivery, Bytes, Permit),
    /// No reply arrived before the deadline.
    NoReply,
    /// The server stopped serving clients while waiting for the reply.
    Interrupted,
}

impl RequestSession {
    /// Registers the reply inbox and sends `message`, which must carry [`request_headers`]. The message expires at
    /// `deadline`.
    ///
    /// # Errors
    /// The request was not sent, or its outcome is unknown ([`RequestError::Unknown`]).
    pub async fn request<'a>(
        &'a self,
        from: &Name,
        reply_to: &'a Name,
        message: &OutgoingMessage,
        deadline: Instant,
    ) -> Result<ReplyInbox<'a>, RequestError> {
        let messages = std::slice::from_ref(message);
        self.check_sends(Request::SendAs(from, messages), messages).await?;
        let inbox = ReplyInbox { session: self, name: reply_to };
        let server = self.node.replica.me.name.clone();
        let registered = self.operate(Operation::Register { name: reply_to.clone(), server }).await;
        // Whatever became of the reply inbox, the request has not been sent.
        registered.map_err(|error| if error == RequestError::Unknown { RequestError::Busy } else { error })?;
        // The registration was just applied, so the state's time is current.
        let left_ms = deadline.saturating_duration_since(runtime::now()).as_millis() as u64;
        let mut message = message.clone();
        message.options.deadline = Some(Time(self.state().time().0.saturating_add(left_ms)));
        self.send_pooled(from, &message).await?;
        Ok(inbox)
    }
}

impl ReplyInbox<'_> {
    /// Waits for the reply until `deadline`. It never returns a retryable error, because a retry would send the request
    /// twice.
    pub async fn reply(self, deadline: Instant) -> RequestOutcome {
        let mut after = Offset(0);
        loop {
            let wait = deadline.saturating_duration_since(runtime::now());
            // Renew the session on each pass: unrelated messages can wake this loop after the request timeout has
            // expired.
            let Ok(session) = self.session.renew() else { return RequestOutcome::Interrupted };
            let page = match session.peek_any(self.name, PeekOptions { after, wait, ..PeekOptions::default() }).await {
                Ok(page) => page,
                Err(RequestError::Unavailable(_) | RequestError::Busy) if !wait.is_zero() => continue,
                Err(RequestError::Unavailable(_) | RequestError::Busy) => return RequestOutcome::NoReply,
                Err(_) => return RequestOutcome::Interrupted,
            };
            for (delivery, content) in page.messages {
                after = delivery.offset;
                let (headers, _) = decode_content(&content).unwrap_or_default();
                if headers.iter().any(|(name, value)| name == CORRELATION_ID && value == REQUEST_CORRELATION_ID) {
                    return RequestOutcome::Replied(delivery, content, page.permit);
                }
            }
            if wait.is_zero() {
                return RequestOutcome::NoReply;
            }
        }
    }
}
