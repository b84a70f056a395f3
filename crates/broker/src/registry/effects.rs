//! Routes the effects of applied entries to waiting sessions.

use restante_proto::client::{OutcomeRun, PresenceChange, Reply, SendFailure};
use restante_proto::{ErrorCode, Sequence};
use restante_state::{Effect, Response, StateMachine};

use crate::registry::author::{ProducerKey, RequestKey};
use crate::registry::consumers::{Attachment, LocalConsumer};
use crate::registry::outbox::OUTBOX_PAUSE_BYTES;
use crate::registry::routes::{Route, SendResult};
use crate::registry::{RegistryState, SessionId, SessionRegistry};

impl SessionRegistry {
    /// Routes one effect of an applied entry.
    pub fn effect(&self, effect: &Effect<'_>) {
        self.lock().effect(effect);
    }
}

impl RegistryState {
    pub fn effect(&mut self, effect: &Effect<'_>) {
        match effect {
            Effect::Batch { origin, sequence: index, outcome } => {
                if *origin == self.batcher.origin {
                    self.forget_applied_routes();
                    self.batcher.on_outcome(*index, outcome);
                }
            }
            Effect::Sent { origin, principal, producer, sequence, count, result, duplicate } => {
                if *origin == self.batcher.origin {
                    let result = result.clone().map(|outcome| (outcome, *duplicate));
                    self.route_sent((*principal, *producer), *sequence, *count, result);
                }
            }
            Effect::Responded { origin, principal, request_id, response } => {
                if *origin == self.batcher.origin {
                    self.route_response((*principal, *request_id), response);
                }
            }
            Effect::Appended { registration, .. } => {
                self.mark_ready(*registration);
                self.watchers.wake(*registration);
            }
            Effect::Acked { registration, epoch, up_to } => {
                // A sessionless consumer may be waiting for prefetch credit.
                self.watchers.wake(*registration);
                if let Some(id) = self.session_of(*registration, Attachment::Inbox(*epoch)) {
                    self.mark_ready(*registration);
                    let (registration, epoch, up_to) = (*registration, *epoch, *up_to);
                    self.reply(id, Reply::Acked { registration, epoch, up_to });
                }
            }
            Effect::Fenced { registration, epoch, by } => {
                self.watchers.wake(*registration);
                if let Some(id) = self.session_of(*registration, Attachment::Inbox(*epoch)) {
                    self.remove_consumer(*registration);
                    self.reply(id, Reply::Fenced { registration: *registration, epoch: *epoch, by: *by });
                }
            }
            Effect::ConsumerLost { registration, epoch, server } => {
                if *server == self.server_name {
                    self.on_consumer_left(*registration, *epoch);
                }
            }
            Effect::Withdrawn { registration, offset, .. } => {
                // Withdrawing a delivered message frees prefetch credit.
                if let Some(LocalConsumer { session: id, attachment: Attachment::Inbox(epoch), next, .. }) =
                    self.consumers.get(registration)
                {
                    let (id, epoch, was_delivered) = (*id, *epoch, offset.0 < *next);
                    self.mark_ready(*registration);
                    if was_delivered {
                        let (registration, offset) = (*registration, *offset);
                        self.reply(id, Reply::Withdrawn { registration, epoch, offset });
                    }
                }
                self.watchers.wake(*registration);
            }
            Effect::DeliveryReceipt { principal, producer, receipt_index: index, sequence, outcome } => {
                // Push the receipt to the producer's session unless its outbox is backed up. The client polls again
                // while it waits, so pushing on every poll would grow the outbox without bound.
                self.watchers.wake(*producer);
                if let Some(id) = self.producers.get(&(*principal, *producer)).copied()
                    && self.sessions.get(&id).is_some_and(|session| session.bytes() < OUTBOX_PAUSE_BYTES)
                {
                    let (producer, index, sequence, outcome) = (*producer, *index, *sequence, *outcome);
                    self.reply(id, Reply::DeliveryReceipt { producer, receipt_index: index, sequence, outcome });
                }
            }
            Effect::Leased { consumer, .. } => self.mark_ready(*consumer),
            Effect::LeasesExpired { consumer, tags } => self.on_leases_expired(*consumer, *tags),
            Effect::ConsumerDetached { consumer, connection, server } => {
                if *server == self.server_name {
                    self.on_consumer_detached(*consumer, *connection);
                }
            }
            Effect::Changed { id } => self.watchers.wake(*id),
            // Callers learn of it through the access revision, once the whole entry is applied.
            Effect::AccessChanged => {}
            Effect::Presence(namespace, event) => {
                self.journal.record(*namespace, event);
                if event.change == PresenceChange::Offline {
                    self.on_offline(event.client.registration);
                }
            }
            Effect::Skipped { origin, reason } => {
                // Commands are validated before they are forwarded, so this is a bug.
                tracing::error!(?origin, reason, "skipped a malformed command");
            }
            Effect::ProducerClosed { principal, producer } => {
                self.forget_producer((*principal, *producer));
                // No more delivery receipts will arrive for this producer.
                self.watchers.wake(*producer);
            }
        }
    }

    pub(super) fn on_sent(
        &mut self,
        id: SessionId,
        key @ (_, producer): ProducerKey,
        sequence: Sequence,
        count: u32,
        result: SendResult,
    ) {
        if result == Err(SendFailure::ProducerClosed) {
            self.forget_producer(key);
        }
        let Some(session) = self.sessions.get_mut(&id) else { return };
        match result {
            Ok((first, _)) => session.publish_acks(producer, sequence, OutcomeRun { first, count }),
            Err(reason) => _ = session.push(Reply::SendFailed { producer, sequence, reason }, Vec::new()),
        }
        self.mark_dirty(id);
    }

    /// Answers a request of the session `id`.
    pub(super) fn on_answered(
        &mut self,
        id: SessionId,
        route: &Route,
        request @ (principal, request_id): RequestKey,
        answer: &Response,
    ) {
        // Leave the inbox to a newer session that has repeated the attach, or the end of this one would detach it.
        let is_repeated = |later: &Route| later.request() == Some(request) && later.pipeline() > Some(id);
        if matches!(answer, Response::Attached { .. }) && self.routes.iter().any(is_repeated) {
            return;
        }
        if !self.sessions.contains_key(&id) {
            // The session closed while its attach was in flight, so report the consumer as lost. Skip that if it has
            // reattached here. If it reattached elsewhere, the state machine ignores the report.
            let attached = match answer {
                Response::Attached { registration, epoch, .. } => Some((*registration, Attachment::Inbox(*epoch))),
                Response::SessionOpened(session) => Some((session.registration, Attachment::Inbox(session.epoch))),
                Response::Consuming { consumer, .. } => Some((*consumer, Attachment::Queue(route.connection))),
                _ => None,
            };
            if let Some((key, attachment)) = attached.filter(|(key, to)| self.session_of(*key, *to).is_none()) {
                self.report_lost(key, attachment, route.closed_by_client);
            }
            return;
        }
        let reply = match answer {
            Response::Registered { registration } => Reply::Registered { request_id, registration: *registration },
            Response::Deregistered => Reply::Deregistered { request_id },
            Response::ProducerOpened { producer, registration } => {
                self.route_producer((principal, *producer), id);
                Reply::ProducerOpened { request_id, producer: *producer, registration: *registration }
            }
            Response::ProducerClosed => Reply::ProducerClosed { request_id },
            Response::Attached { registration, epoch, acked } => {
                if self.is_held_by_newer_session(*registration, *epoch, id) {
                    return;
                }
                self.add_consumer(*registration, LocalConsumer::new(id, Attachment::Inbox(*epoch), acked.0 + 1));
                Reply::Attached { request_id, registration: *registration, epoch: *epoch, acked: *acked }
            }
            Response::SessionOpened(session) => {
                self.route_producer((principal, session.producer), id);
                let consumer = LocalConsumer::new(id, Attachment::Inbox(session.epoch), session.acked.0 + 1);
                self.add_consumer(session.registration, consumer);
                Reply::SessionOpened { request_id, session: session.clone() }
            }
            &Response::Consuming { consumer, lease_ms } => {
                self.add_consumer(consumer, LocalConsumer::new(id, Attachment::Queue(route.connection), 1));
                Reply::Consuming { request_id, consumer, lease_ms }
            }
            Response::SessionUpdated(copied) => Reply::SessionUpdated { request_id, copied: copied.clone() },
            Response::Detached => Reply::Detached { request_id },
            Response::Clock(time) => Reply::Clock { request_id, time: *time },
            Response::Done => Reply::Done { request_id },
            Response::Operated(outcome) => Reply::Operated { request_id, outcome: *outcome },
            Response::Settled { lease_ms, statuses } => return self.on_settled(id, request_id, *lease_ms, statuses),
            // Only servers propose the commands that have these answers.
            Response::Joined { .. }
            | Response::ServerAdded
            | Response::ServerRemoved
            | Response::ServerDrained
            | Response::ServerAssigned { .. }
            | Response::Acked { .. } => return,
            Response::Rejected(code) => Reply::Rejected { request_id: Some(request_id), error_code: code.clone() },
        };
        self.reply(id, reply);
    }

    /// Handles a snapshot that covers this server's batches up to `applied`. Their effects are lost, so sessions are
    /// redirected; their retries are deduplicated and return the original answers.
    pub fn on_snapshot_installed(&mut self, applied: u64, state: &StateMachine) {
        self.batcher.applied_up_to(applied);
        self.forget_applied_routes();
        self.watchers.wake_all();
        self.consumers.clear();
        self.report_all_queue_consumers(state);
        self.report_all_streams();

        self.redirect_sessions(&ErrorCode::NoLeader);
        self.wake();
    }
}
