//! Request/reply for sessionless clients: sends a message that names a temporary reply inbox, then waits on that inbox.
//! The client library implements the same pattern for native clients.
//!
//! A process that dies while waiting leaks its reply inbox. The leader removes those in [`reap_reply_inboxes`].

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::clients::OutgoingMessage;
use super::desk::{RequestError, Session, new_request_id};
use super::node::Node;
use super::peek::{PeekOptions, Permit};
use restante_proto::client::{ClientInfo, Delivery};
use restante_proto::command::{CORRELATION_ID, Command, DEADLINE_MS, Headers, REPLY_TO, decode_content, is_reply_name};
use restante_proto::{Name, Offset, Time};
use restante_runtime as runtime;
use restante_runtime::{Instant, Probe};

/// A reply inbox that has been idle for this long is assumed to belong to a dead process.
const REPLY_INBOX_TTL: Duration = Duration::from_secs(24 * 60 * 60);
/// How often the leader scans one page of clients.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
const SWEEP_PAGE_SIZE: usize = 1000;

/// Deregisters abandoned reply inboxes. Runs until the task is aborted.
pub(super) async fn reap_reply_inboxes(node: Arc<Node>) {
    let mut after: Option<Name> = None;
    let mut last_batch = 0;
    loop {
        runtime::sleep(SWEEP_INTERVAL).await;
        if !node.raft.is_leader() {
            after = None;
            continue;
        }
        // An isolated leader cannot commit. Wait for the previous commands, or duplicates would pile up.
        if !node.registry.lock().batcher.is_applied(last_batch) {
            continue;
        }
        let (clients, more) = node.store.state_machine.lock().list_clients(after.as_ref(), SWEEP_PAGE_SIZE);
        let now = node.clock.now();
        for client in clients.iter().filter(|client| is_abandoned(client, now)) {
            runtime::probe(Probe::AbandonedReplyInboxRemoved);
            let (request_id, registration) = (new_request_id(), Some(client.registration));
            last_batch = node.registry.lock().batcher.push(&Command::Deregister {
                request_id,
                name: &client.name,
                registration,
            });
            node.registry.forward.notify_one();
        }
        after = clients.last().filter(|_| more).map(|client| client.name.clone());
    }
}

fn is_abandoned(client: &ClientInfo, now: Time) -> bool {
    is_reply_name(&client.name)
        && !client.online
        && now.0.saturating_sub(client.last_seen.0) > REPLY_INBOX_TTL.as_millis() as u64
}

/// The correlation id of every request. Each request has its own reply inbox, so a constant is enough.
const REQUEST_CORRELATION_ID: &str = "1";

/// The temporary inbox for one reply. Dropping it deregisters the inbox, even if the registration's outcome is unknown.
pub struct ReplyInbox<'a> {
    session: &'a Session,
    name: &'a Name,
}

impl Drop for ReplyInbox<'_> {
    fn drop(&mut self) {
        // The name is unique, so deregistering by name alone cannot affect another client.
        self.session.node.registry.propose_and_forget(&Command::Deregister {
            request_id: new_request_id(),
            name: self.name,
            registration: None,
        });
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

impl Session {
    /// Registers the reply inbox and sends `message`, which must carry [`request_headers`].
    ///
    /// # Errors
    /// The request was not sent, or its outcome is unknown ([`RequestError::Unknown`]).
    pub async fn request<'a>(
        &'a self,
        from: &Name,
        reply_to: &'a Name,
        message: &OutgoingMessage,
    ) -> Result<ReplyInbox<'a>, RequestError> {
        let inbox = ReplyInbox { session: self, name: reply_to };
        self.ensure_registered(reply_to, None).await?;
        self.send_pooled(from, message).await?;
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
            let page = match session.peek(self.name, PeekOptions { after, wait, ..PeekOptions::default() }).await {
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

#[cfg(test)]
mod tests {
    use super::*;
    use restante_proto::Id;
    use restante_proto::command::reply_name;

    #[test]
    fn only_idle_reply_inboxes_are_abandoned() {
        let bob = Name::new("bob").expect("a name");
        let client = |name: &Name, online| ClientInfo {
            name: name.clone(),
            registration: Id(1),
            server: bob.clone(),
            online,
            last_seen: Time(1000),
            backlog: 0,
            backlog_bytes: 0,
            producers: 0,
        };
        let reply_to = reply_name(&bob, 7).expect("a name");
        let [soon, late] = [1000, 1001].map(|more| Time(REPLY_INBOX_TTL.as_millis() as u64 + more));
        assert!(is_abandoned(&client(&reply_to, false), late));
        assert!(!is_abandoned(&client(&reply_to, false), soon));
        assert!(!is_abandoned(&client(&reply_to, true), late));
        assert!(!is_abandoned(&client(&bob, false), late));
    }
}
