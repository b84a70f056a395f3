//! Requests and replies for clients that have no session: a message that names an inbox for its answer, and a wait for that.
//! The client library does the same for those that have one.
//!
//! A process that dies while it waits leaves the client that the reply was to go to. The leader looks for these ([`clear_away`]).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::clients::Outgoing;
use super::desk::{Failure, Visit, draw};
use super::node::Node;
use super::peek::{Look, Room};
use restante_proto::client::{ClientRow, Delivery};
use restante_proto::command::{CORRELATION_ID, Command, DEADLINE_MS, Headers, REPLY_TO, decode_content, is_reply_name};
use restante_proto::{Name, Position, Time};
use restante_runtime as runtime;
use restante_runtime::Instant;

/// A client for replies that nobody has read for so long is left from a process that died.
const LEFT: Duration = Duration::from_secs(24 * 60 * 60);
/// How often the leader looks at some of the clients, and at how many.
const ROUND: Duration = Duration::from_secs(1);
const ROWS: usize = 1000;

/// Ends registrations that were made for replies and forgotten, for ever.
pub(super) async fn clear_away(node: Arc<Node>) {
    let mut after: Option<Name> = None;
    // What was said last.
    let mut said = 0;
    loop {
        runtime::sleep(ROUND).await;
        if !node.raft.is_leader() {
            after = None;
            continue;
        }
        // A leader that is cut off can commit nothing: said again each time, all of it would pile up.
        if !node.hub.lock().batches.is_applied(said) {
            continue;
        }
        let (rows, more) = node.office.post_office.lock().who(after.as_ref(), ROWS);
        let now = node.clock.now();
        for row in rows.iter().filter(|row| is_left(row, now)) {
            runtime::probe("a forgotten client for replies ended");
            let (nonce, registration) = (draw(), Some(row.registration));
            said = node.hub.lock().batches.push(&Command::Deregister { nonce, name: &row.name, registration });
            node.hub.forward.notify_one();
        }
        after = rows.last().filter(|_| more).map(|row| row.name.clone());
    }
}

fn is_left(row: &ClientRow, now: Time) -> bool {
    is_reply_name(&row.name) && !row.online && now.0.saturating_sub(row.last_seen.0) > LEFT.as_millis() as u64
}

/// What a reply repeats: there is one request for each of these inboxes.
const ID: &str = "1";

/// The inbox of one reply; its registration ends with it, also if nobody waits any more or knows whether it came to be.
pub struct Replies<'a> {
    visit: &'a Visit,
    name: &'a Name,
}

impl Drop for Replies<'_> {
    fn drop(&mut self) {
        // Nobody else has that name.
        self.visit.node.hub.tell(&Command::Deregister { nonce: draw(), name: self.name, registration: None });
    }
}

/// The headers of a request whose reply is to go there in that time.
pub fn request_headers(replies: &Name, deadline: Duration) -> Headers {
    let pair = |name: &str, value: String| (name.to_owned(), value);
    vec![
        pair(REPLY_TO, replies.to_string()),
        pair(CORRELATION_ID, ID.to_owned()),
        pair(DEADLINE_MS, deadline.as_millis().to_string()),
    ]
}

/// What came of a request that was sent.
pub enum Asked {
    /// The reply, and the room that it takes.
    Replied(Delivery, Bytes, Room),
    /// None came in time.
    NoReply,
    /// This server sends its clients elsewhere, and waits no more.
    Left,
}

impl Visit {
    /// Sends a request with [`request_headers`]. Its reply comes into what this returns.
    ///
    /// # Errors
    /// It was not sent, or nobody knows ([`Failure::Unknown`]).
    pub async fn request<'a>(
        &'a self,
        from: &Name,
        replies: &'a Name,
        outgoing: &Outgoing,
    ) -> Result<Replies<'a>, Failure> {
        let inbox = Replies { visit: self, name: replies };
        self.enlist(replies, None).await?;
        self.share(from, outgoing).await?;
        Ok(inbox)
    }
}

impl Replies<'_> {
    /// Waits for the reply. There are no errors: whoever is told "not now" asks again, and would ask twice.
    pub async fn reply(self, until: Instant) -> Asked {
        let mut after = Position(0);
        loop {
            let wait = until.saturating_duration_since(runtime::now());
            // Something else may come into that inbox, and this one may have waited for longer than the cluster's answers may take.
            let Ok(visit) = self.visit.again() else { return Asked::Left };
            let seen = match visit.look(self.name, Look { after, wait, ..Look::default() }).await {
                Ok(seen) => seen,
                Err(Failure::Unavailable(_) | Failure::Busy) if !wait.is_zero() => continue,
                Err(Failure::Unavailable(_) | Failure::Busy) => return Asked::NoReply,
                Err(_) => return Asked::Left,
            };
            for (delivery, content) in seen.messages {
                after = delivery.position;
                let (headers, _) = decode_content(&content).unwrap_or_default();
                if headers.iter().any(|(name, value)| name == CORRELATION_ID && value == ID) {
                    return Asked::Replied(delivery, content, seen.room);
                }
            }
            if wait.is_zero() {
                return Asked::NoReply;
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
    fn only_a_client_for_replies_that_nobody_reads_is_left() {
        let bob = Name::new("bob").expect("a name");
        let row = |name: &Name, online| ClientRow {
            name: name.clone(),
            registration: Id(1),
            home: bob.clone(),
            online,
            last_seen: Time(1000),
            waiting: 0,
            waiting_bytes: 0,
            streams: 0,
        };
        let replies = reply_name(&bob, 7).expect("a name");
        let [soon, late] = [1000, 1001].map(|more| Time(LEFT.as_millis() as u64 + more));
        assert!(is_left(&row(&replies, false), late));
        assert!(!is_left(&row(&replies, false), soon));
        assert!(!is_left(&row(&replies, true), late));
        assert!(!is_left(&row(&bob, false), late));
    }
}
