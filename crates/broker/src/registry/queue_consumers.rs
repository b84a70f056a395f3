//! Attaches queue consumers to sessions, and tells them what happens to their leases.
//!
//! The state machine grants leases by itself and keeps them in tag order, so a server needs to know only which session
//! holds a consumer and which tag is next.

use restante_proto::client::Reply;
use restante_proto::queue::{LeaseStatus, Tags};
use restante_proto::{ConsumerId, ErrorCode, RequestId, limits};
use restante_state::StateMachine;

use crate::registry::consumers::Attachment;
use crate::registry::outbox::OUTBOX_PAUSE_BYTES;
use crate::registry::{RegistryState, SessionId};

impl RegistryState {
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
