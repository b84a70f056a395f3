//! The consumers attached through this server's sessions.
//!
//! A consumer's key is the id of its inbox, or its own id if it consumes a queue.

use restante_proto::command::Command;
use restante_proto::{Epoch, ErrorCode, Id, Offset};
use restante_state::Principal;

use crate::config::batch_limits::BatchLimits;
use crate::registry::outbox::Permit;
use crate::registry::{RegistryState, SessionId};

/// What a consumer reads, and which of the successive attachments to it this is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Attachment {
    Inbox(Epoch),
    /// Holds the `connection` of its `Consume` command.
    Queue(u32),
}

/// A consumer attached through one of this server's sessions.
#[derive(Debug)]
pub(crate) struct LocalConsumer {
    pub session: SessionId,
    pub attachment: Attachment,
    /// The next offset to deliver from an inbox, or the next tag from a queue.
    pub next: u64,
    /// Whether a fetch is in progress for it.
    pub fetching: bool,
    /// Whether a lease has expired since its last fetch began.
    pub has_lost_lease: bool,
    /// Whether its prefetch limit is reached.
    pub full: bool,
    /// Whether it is in its session's ready queue.
    pub queued: bool,
    /// Outbox memory that it waited for in order to receive an oversized message.
    pub reserved: Permit,
    /// The first and last delivered offsets whose senders requested a delivery receipt.
    pub receipt_range: Option<(Offset, Offset)>,
}

impl LocalConsumer {
    pub fn new(session: SessionId, attachment: Attachment, next: u64) -> Self {
        Self {
            session,
            attachment,
            next,
            fetching: false,
            has_lost_lease: false,
            full: false,
            queued: false,
            reserved: None,
            receipt_range: None,
        }
    }

    /// Records that the message at `offset` requests a delivery receipt. Offsets must ascend.
    pub fn note_receipt_requested(&mut self, offset: Offset) {
        let first = self.receipt_range.map_or(offset, |(first, _)| first);
        self.receipt_range = Some((first, offset));
    }

    /// Whether an ack should skip lingering, because it unblocks the consumer or triggers a delivery receipt. An ack
    /// with `ranges` is assumed to trigger one if any is outstanding.
    pub fn is_ack_urgent(&mut self, up_to: Offset, ranges: bool) -> bool {
        let Some((first, last)) = self.receipt_range else { return self.full };
        let receipt_due = first <= up_to || ranges;
        if first <= up_to {
            self.receipt_range = (up_to < last).then_some((Offset(up_to.0 + 1), last));
        }
        self.full || receipt_due
    }
}

impl RegistryState {
    /// Starts to deliver to a consumer, in place of any other with its key.
    pub fn add_consumer(&mut self, key: Id, consumer: LocalConsumer) {
        self.remove_consumer(key);
        if let Some(session) = self.sessions.get_mut(&consumer.session) {
            session.consumers.insert(key);
        }
        self.consumers.insert(key, consumer);
        self.mark_ready(key);
    }

    /// Proposes that a consumer has lost its connection to this server.
    pub fn report_lost(&mut self, key: Id, attachment: Attachment, closed_by_client: bool) -> u64 {
        self.batcher.push(&match attachment {
            Attachment::Inbox(epoch) => Command::ConsumerLost { registration: key, epoch, server: &self.server_name },
            Attachment::Queue(connection) => Command::QueueConsumerLost { consumer: key, connection, closed_by_client },
        })
    }

    /// The session of the consumer with this attachment.
    pub fn session_of(&self, key: Id, attachment: Attachment) -> Option<SessionId> {
        self.consumers.get(&key).filter(|consumer| consumer.attachment == attachment).map(|consumer| consumer.session)
    }

    /// Whether the consumer with this key is attached through a session of `principal`.
    pub fn is_consumer_of(&self, key: Id, principal: Principal) -> bool {
        let session = self.consumers.get(&key).and_then(|consumer| self.sessions.get(&consumer.session));
        session.is_some_and(|session| session.author.principal() == principal)
    }

    /// Tells the consumer's session that there may be messages to pull for it.
    pub fn mark_ready(&mut self, key: Id) {
        if let Some(id) = self.requeue(key) {
            self.mark_dirty(id);
        }
    }

    /// Appends a consumer to its session's ready queue without waking the session. Returns the session, unless the
    /// consumer is unknown or already queued.
    pub fn requeue(&mut self, key: Id) -> Option<SessionId> {
        let consumer = self.consumers.get_mut(&key).filter(|consumer| !consumer.queued)?;
        consumer.queued = true;
        self.sessions.get_mut(&consumer.session)?.ready.push_back(key);
        Some(consumer.session)
    }

    /// Takes the next consumer from a session's ready queue, skipping those that have left the session since.
    pub fn next_ready(&mut self, id: SessionId) -> Option<Id> {
        loop {
            let key = self.sessions.get_mut(&id)?.ready.pop_front()?;
            if let Some(consumer) = self.consumers.get_mut(&key).filter(|consumer| consumer.session == id) {
                consumer.queued = false;
                return Some(key);
            }
        }
    }

    /// The delivery limits for one session, which shrink as sessions grow in number.
    pub fn session_limits(&self) -> BatchLimits {
        self.batch_limits.per_session(self.sessions.len())
    }

    /// Stops delivering to the consumer with this epoch.
    pub fn forget_consumer(&mut self, key: Id, epoch: Epoch) {
        if self.session_of(key, Attachment::Inbox(epoch)).is_some() {
            self.remove_consumer(key);
        }
    }

    /// Also removes the key from its session, since a long-lived connection may consume many inboxes in turn.
    pub fn remove_consumer(&mut self, key: Id) {
        let removed = self.consumers.remove(&key);
        if let Some(session) = removed.and_then(|consumer| self.sessions.get_mut(&consumer.session)) {
            session.consumers.remove(&key);
        }
    }

    /// Returns the consumer only if it is still attached through `session`. A client that reconnects before its attach
    /// is answered keeps its epoch but restarts from its ack floor, so payloads fetched for the old session would
    /// arrive out of order.
    pub fn consumer_on(&mut self, key: Id, session: SessionId, attachment: Attachment) -> Option<&mut LocalConsumer> {
        self.consumers.get_mut(&key).filter(|consumer| consumer.session == session && consumer.attachment == attachment)
    }

    /// Whether a newer session holds the inbox at the same epoch. A client repeats its attach on each connection, and
    /// the copy from an old connection can arrive late. Honouring it would bind the inbox to a dead connection.
    pub fn is_held_by_newer_session(&self, key: Id, epoch: Epoch, id: SessionId) -> bool {
        self.session_of(key, Attachment::Inbox(epoch)).is_some_and(|session| session > id)
    }

    /// Handles the state machine recording that a consumer left this server. A session that still has it must
    /// reconnect, because further deliveries would not be marked as redelivered for the next consumer.
    pub fn on_consumer_left(&mut self, key: Id, epoch: Epoch) {
        if let Some(id) = self.session_of(key, Attachment::Inbox(epoch)) {
            self.remove_consumer(key);
            self.redirect_session(id, &ErrorCode::AttachedElsewhere);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ack_is_urgent_when_prefetch_is_full_or_a_receipt_is_due() {
        let mut consumer = LocalConsumer::new(1, Attachment::Inbox(Epoch(1)), 1);
        assert!(!consumer.is_ack_urgent(Offset(9), true), "no receipt requested");
        consumer.note_receipt_requested(Offset(11));
        consumer.note_receipt_requested(Offset(14));
        assert!(!consumer.is_ack_urgent(Offset(10), false), "the receipts are for later offsets");
        assert!(consumer.is_ack_urgent(Offset(10), true), "a range may cover a receipt");
        assert!(consumer.is_ack_urgent(Offset(12), false));
        assert!(consumer.is_ack_urgent(Offset(14), false), "the last offset with a receipt");
        assert!(!consumer.is_ack_urgent(Offset(15), false), "all receipts were triggered");
        consumer.full = true;
        assert!(consumer.is_ack_urgent(Offset(16), false));
    }
}
