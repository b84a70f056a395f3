//! Attaches queue consumers to sessions, and tells them what happens to their leases.
//!
//! The state machine grants leases by itself and keeps them in tag order, so a server needs to know only which session
//! holds a consumer and which tag is next.

use restante_proto::client::Reply;
use restante_proto::queue::{LeaseStatus, Tags};
use restante_proto::{ConsumerId, ErrorCode, RequestId, limits};
use restante_state::{Response, StateMachine};

use crate::registry::author::RequestKey;
use crate::registry::consumers::{Attachment, LocalConsumer};
use crate::registry::outbox::OUTBOX_PAUSE_BYTES;
use crate::registry::{RegistryState, SessionId};

/// A `Consume` command that is not yet answered. All copies of one have the same request id, and each attaches the
/// consumer to its own connection, so they cannot be routed by request id.
#[derive(Debug)]
pub(crate) struct PendingConsume {
    pub session: SessionId,
    /// Set when the session is closed.
    pub closed_by_client: bool,
    request: RequestKey,
    connection: u32,
    batch: u64,
}

impl RegistryState {
    /// Routes the answer to a `Consume` command that was just batched.
    pub(super) fn route_consume(&mut self, request: RequestKey, connection: u32, session: SessionId) {
        let batch = self.batcher.next_sequence();
        self.pending_consumes.push_back(PendingConsume {
            session,
            closed_by_client: false,
            request,
            connection,
            batch,
        });
    }

    /// Handles `answer` if it belongs to the oldest pending `Consume` command, and returns whether it does.
    pub(super) fn on_consume_answered(&mut self, request @ (_, request_id): RequestKey, answer: &Response) -> bool {
        let is_answered = |pending: &mut PendingConsume| {
            (pending.batch, pending.request) == (self.applying, request)
                && matches!(answer, Response::Consuming { .. } | Response::Rejected(_))
        };
        let Some(pending) = self.pending_consumes.pop_front_if(is_answered) else { return false };
        let (id, attachment) = (pending.session, Attachment::Queue(pending.connection));
        match *answer {
            Response::Consuming { consumer, lease_ms } if self.sessions.contains_key(&id) => {
                self.add_consumer(consumer, LocalConsumer::new(id, attachment, 1));
                self.reply(id, Reply::Consuming { request_id, consumer, lease_ms });
            }
            Response::Consuming { consumer, .. } if self.session_of(consumer, attachment).is_none() => {
                self.report_lost(consumer, attachment, pending.closed_by_client);
            }
            Response::Rejected(ref code) => {
                self.reply(id, Reply::Rejected { request_id: Some(request_id), error_code: code.clone() });
            }
            _ => {}
        }
        true
    }

    /// Forgets the `Consume` commands in this server's batches up to `applied`.
    pub(super) fn forget_consumes(&mut self, applied: u64) {
        while self.pending_consumes.pop_front_if(|pending| pending.batch <= applied).is_some() {}
    }

    /// Answers a `Settle` command.
    pub(super) fn on_settled(
        &mut self,
        id: SessionId,
        request_id: RequestId,
        lease_ms: u64,
        statuses: &[(Tags, LeaseStatus)],
    ) {
        // One range can have thousands of statuses, so the limit on unapplied commands does not bound these replies.
        if statuses.len() > limits::SETTLEMENTS_MAX
            && let Some(outbox) = self.sessions.get(&id).filter(|outbox| outbox.bytes() >= 2 * OUTBOX_PAUSE_BYTES)
        {
            if !outbox.ending {
                self.redirect_session(id, &ErrorCode::Busy);
            }
            return;
        }
        self.reply(id, Reply::Settled { request_id, lease_ms, statuses: statuses.to_vec() });
    }

    pub(super) fn on_leases_expired(&mut self, key: ConsumerId, tags: Tags) {
        // Leases that were not delivered need no notice, so the outbox of a client that does not read stays bounded.
        if let Some(consumer) = self.consumers.get_mut(&key).filter(|consumer| tags.first.0 < consumer.next) {
            consumer.has_lost_lease = true;
            let id = consumer.session;
            self.reply(id, Reply::LeasesExpired { consumer: key, tags });
        }
    }

    /// Handles a queue consumer leaving a connection to this server.
    pub(super) fn on_consumer_detached(&mut self, consumer: ConsumerId, connection: u32) {
        if let Some(id) = self.session_of(consumer, Attachment::Queue(connection)) {
            self.remove_consumer(consumer);
            self.reply(id, Reply::ConsumerDetached { consumer, connection });
        }
    }

    /// Reports every queue consumer that `state` places on this server as lost.
    pub(super) fn report_all_queue_consumers(&mut self, state: &StateMachine) {
        for (consumer, connection) in state.queue_consumers_at(&self.server_name.clone(), None) {
            self.report_lost(consumer, Attachment::Queue(connection), false);
        }
    }
}
