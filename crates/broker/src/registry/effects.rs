//! Routes the effects of applied entries to waiting sessions.

use restante_proto::ErrorCode;
use restante_proto::request::operation::Outcome;
use restante_proto::routing::RoutingOutcome;
use restante_proto::wire::client::{OutcomeRun, PresenceChange, Reply};
use restante_state::{Effect, Response, StateMachine, Sweep};

use crate::registry::author::RequestKey;
use crate::registry::consumers::LocalConsumer;
use crate::registry::outbox::OUTBOX_PAUSE_BYTES;
use crate::registry::routes::Route;
use crate::registry::{RegistryState, SessionId, SessionRegistry};

impl SessionRegistry {
    /// Routes the effects of an applied entry.
    pub fn effects(&self, effects: &[Effect]) {
        let mut registry = self.lock();
        effects.iter().for_each(|effect| registry.effect(effect));
    }
}

impl RegistryState {
    pub fn effect(&mut self, effect: &Effect) {
        match effect {
            Effect::Batch { origin, sequence: index, outcome } => {
                if *origin == self.batcher.origin {
                    self.forget_applied_routes();
                    self.batcher.on_outcome(*index, outcome);
                }
            }
            Effect::Sent { origin, principal, producer, sequence, count, result, duplicate } => {
                if *origin == self.batcher.origin {
                    let key = (*principal, *producer);
                    match result {
                        Ok(first) => self.route_outcomes(
                            key,
                            *sequence,
                            &[OutcomeRun { first: *first, count: *count }],
                            *duplicate,
                        ),
                        Err(failure) => self.route_failure(key, *sequence, failure),
                    }
                }
            }
            Effect::Accepted { origin, principal, producer, sequence, outcomes } => {
                if *origin == self.batcher.origin {
                    self.route_outcomes((*principal, *producer), *sequence, outcomes, false);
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
                if let Some(id) = self.session_of(*registration, *epoch) {
                    self.mark_ready(*registration);
                    let registration = *registration;
                    let epoch = *epoch;
                    let up_to = *up_to;
                    self.reply(id, Reply::Acked { registration, epoch, up_to });
                }
            }
            Effect::Fenced { registration, epoch, by } => {
                self.watchers.wake(*registration);
                if let Some(id) = self.session_of(*registration, *epoch) {
                    self.remove_consumer(*registration);
                    self.reply(id, Reply::Fenced { registration: *registration, epoch: *epoch, by: *by });
                }
            }
            Effect::Withdrawn { registration, offset, .. } => {
                // Withdrawing a delivered message frees prefetch credit.
                if let Some(LocalConsumer { session: id, link, next, .. }) = self.consumers.get(registration) {
                    let id = *id;
                    let epoch = link.epoch;
                    let was_delivered = offset.0 < *next;
                    self.mark_ready(*registration);
                    if was_delivered {
                        let registration = *registration;
                        let offset = *offset;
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
                    let producer = *producer;
                    let index = *index;
                    let sequence = *sequence;
                    let outcome = *outcome;
                    self.reply(id, Reply::DeliveryReceipt { producer, receipt_index: index, sequence, outcome });
                }
            }
            Effect::Leased { consumer, .. } => self.mark_ready(*consumer),
            Effect::LeasesExpired { consumer, tags, cancelled } => self.on_leases_expired(*consumer, *tags, *cancelled),
            Effect::JobsEnded(ranges) => ranges.iter().for_each(|ids| self.watchers.wake_jobs(ids)),
            Effect::ConsumerDetached { link, server } => {
                if *server == self.server_name {
                    self.on_consumer_detached(*link);
                }
            }
            Effect::ConnectionEnded { connection } => self.on_connection_ended(*connection),
            Effect::Changed { id } => self.watchers.wake(*id),
            // Callers learn of it through the access revision, once the whole entry is applied.
            Effect::AccessChanged => {}
            Effect::TargetSkipped { .. } | Effect::Stopped(_) | Effect::Resumed(_) => {}
            Effect::Presence(namespace, event) => {
                self.journal.record(*namespace, event);
                if event.change == PresenceChange::Offline {
                    self.resume_streams(Some(event.client.registration));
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

    /// Answers a request of the session `id`.
    pub(super) fn on_answered(
        &mut self,
        id: SessionId,
        route: &Route,
        (principal, request_id): RequestKey,
        answer: &Response,
    ) {
        if let (Response::Attached(attached), true) = (answer, route.is_pushed) {
            self.on_attached(id, principal, attached, route.closed_by_client);
        }
        let reply = match answer {
            Response::Attached(attached) => Reply::Attached { request_id, attached: attached.clone() },
            Response::SessionUpdated(copied) => Reply::SessionUpdated { request_id, copied: copied.clone() },
            Response::Detached => Reply::Detached { request_id },
            Response::Acked { .. } => Reply::Done { request_id },
            Response::Operated(outcome) => {
                match *outcome {
                    Outcome::ProducerOpened { producer, .. } => self.route_producer((principal, producer), id),
                    Outcome::Routing(RoutingOutcome::Opened(connection)) => self.on_connection_opened(id, connection),
                    _ => {}
                }
                Reply::Operated { request_id, outcome: *outcome }
            }
            Response::Settled { lease_ms, statuses } => return self.on_settled(id, request_id, *lease_ms, statuses),
            // Only servers propose a join.
            Response::Joined { .. } => return,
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
        self.report_lost(state.consumers_at(&self.server_name, &mut Sweep::default(), usize::MAX), false);
        // The snapshot may hide that their clients went offline.
        self.resume_streams(None);

        self.may_be_paused = state.paused_at().is_some();
        self.redirect_sessions(&ErrorCode::NoLeader);
        self.wake();
    }

    /// Wakes all consumers and long polls if the cluster's pause has just ended.
    pub fn follow_pause(&mut self, state: &StateMachine) {
        let is_paused = state.paused_at().is_some();
        if std::mem::replace(&mut self.may_be_paused, is_paused) && !is_paused {
            self.watchers.wake_all();
            let mut consumers = Vec::from_iter(self.consumers.keys().copied());
            consumers.sort_unstable();
            consumers.into_iter().for_each(|key| self.mark_ready(key));
        }
    }
}
