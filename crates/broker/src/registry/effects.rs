//! Routes the effects of applied entries to waiting sessions.

use restante_proto::client::{OutcomeRun, PresenceChange, Reply, SendFailure};
use restante_proto::command::Command;
use restante_proto::{ErrorCode, SendOutcome, Sequence};
use restante_state::{BatchOutcome, Effect, Response, StateMachine};

use crate::registry::author::{ProducerKey, RequestKey};
use crate::registry::consumers::{Attachment, LocalConsumer};
use crate::registry::outbox::OUTBOX_PAUSE_BYTES;
use crate::registry::{RegistryState, Route, SessionId, SessionRegistry, Waiter};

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
                    self.on_batch_applied(*index, outcome);
                }
            }
            Effect::Sent { origin, principal, producer, sequence, count, result, duplicate } => {
                let (ours, producer) = (*origin == self.batcher.origin, (*principal, *producer));
                if ours {
                    let result = result.clone().map(|outcome| (outcome, *duplicate));
                    self.on_sessionless_sent(producer, *sequence, *count, &result);
                }
                // An outcome holds for every copy of a send, but a failure only for the copy that failed. Ignore
                // failures of copies from other servers: ours is still to come.
                if (ours || result.is_ok())
                    && let Some(Route { session: id, .. }) = self.producers.get(&producer).copied()
                {
                    self.on_sent(id, producer, *sequence, *count, result);
                }
            }
            Effect::Responded { origin, principal, request_id, response: answer } => {
                let request = (*principal, *request_id);
                // Answer only this server's copy. An attach takes effect here only once the copy that names this server
                // is applied.
                if *origin == self.batcher.origin && !self.on_consume_answered(request, answer) {
                    self.on_answered(request, answer);
                }
            }
            Effect::Appended { registration, .. } => {
                self.mark_ready(*registration);
                self.sessionless.wake(*registration);
            }
            Effect::Acked { registration, epoch, up_to } => {
                // A sessionless consumer may be waiting for prefetch credit.
                self.sessionless.wake(*registration);
                if let Some(id) = self.session_of(*registration, Attachment::Inbox(*epoch)) {
                    self.mark_ready(*registration);
                    let (registration, epoch, up_to) = (*registration, *epoch, *up_to);
                    self.reply(id, Reply::Acked { registration, epoch, up_to });
                }
            }
            Effect::Fenced { registration, epoch, by } => {
                self.sessionless.wake(*registration);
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
                self.sessionless.wake(*registration);
            }
            Effect::DeliveryReceipt { principal, producer, receipt_index: index, sequence, outcome } => {
                // Push the receipt to the producer's session unless its outbox is backed up. The client polls again
                // while it waits, so pushing on every poll would grow the outbox without bound.
                self.sessionless.wake(*producer);
                if let Some(Route { session: id, .. }) = self.producers.get(&(*principal, *producer)).copied()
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
            Effect::Changed { id } => self.sessionless.wake(*id),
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
                let key = (*principal, *producer);
                // Keep the route until the sends in flight have been answered.
                if self.producers.contains_key(&key) {
                    self.closed.insert(key);
                }
                self.sessionless.producers.remove(*producer);
                // No more delivery receipts will arrive for this producer.
                self.sessionless.wake(*producer);
            }
        }
    }

    fn on_batch_applied(&mut self, sequence: u64, outcome: &BatchOutcome) {
        self.batcher.on_outcome(sequence, outcome);
        if *outcome == BatchOutcome::Applied {
            self.applying = sequence;
            self.forget_closed(sequence);
            self.forget_consumes(sequence.saturating_sub(1));
        }
    }

    fn on_sent(
        &mut self,
        id: SessionId,
        key @ (_, producer): ProducerKey,
        sequence: Sequence,
        count: u32,
        result: &Result<SendOutcome, SendFailure>,
    ) {
        let Some(session) = self.sessions.get_mut(&id) else { return };
        match result {
            Ok(first) => session.publish_acks(producer, sequence, OutcomeRun { first: *first, count }),
            Err(failure) => {
                let reason = failure.clone();
                if reason == SendFailure::ProducerClosed {
                    self.closed.insert(key);
                }
                session.push(Reply::SendFailed { producer, sequence, reason }, Vec::new());
            }
        }
        self.mark_dirty(id);
    }

    fn on_answered(&mut self, request @ (principal, request_id): RequestKey, answer: &Response) {
        let id = match self.waiters.remove(&request) {
            None => return self.on_unclaimed_answer(request, answer),
            Some(Waiter::Server(waiting)) => {
                for waiter in waiting {
                    // The caller may have timed out.
                    let _ = waiter.send(answer.clone());
                }
                return;
            }
            Some(Waiter::PooledProducer(sender)) => {
                let opened = match answer {
                    Response::ProducerOpened { producer, .. } => Ok(*producer),
                    Response::Rejected(code) => Err(code.clone()),
                    other => Err(ErrorCode::Malformed(format!("unexpected answer to opening a producer: {other:?}"))),
                };
                return self.sessionless.producers.opened(&sender, request_id, opened);
            }
            Some(Waiter::Session(id)) => id,
        };
        if !self.sessions.contains_key(&id) {
            // The session closed while its attach was in flight, so report the consumer as lost. Skip that if it has
            // reattached here. If it reattached elsewhere, the state machine ignores the report.
            let attached = match answer {
                Response::Attached { registration, epoch, .. } => Some((*registration, Attachment::Inbox(*epoch))),
                Response::SessionOpened(session) => Some((session.registration, Attachment::Inbox(session.epoch))),
                _ => None,
            };
            if let Some((key, attachment)) = attached.filter(|(key, to)| self.session_of(*key, *to).is_none()) {
                self.report_lost(key, attachment, false);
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
            Response::SessionUpdated(copied) => Reply::SessionUpdated { request_id, copied: copied.clone() },
            Response::Detached => Reply::Detached { request_id },
            Response::Clock(time) => Reply::Clock { request_id, time: *time },
            Response::Done => Reply::Done { request_id },
            Response::Operated(outcome) => Reply::Operated { request_id, outcome: *outcome },
            Response::Settled { lease_ms, statuses } => return self.on_settled(id, request_id, *lease_ms, statuses),
            // Only servers propose the commands that have these answers. Those to `Consume` do not get here.
            Response::Consuming { .. }
            | Response::Joined { .. }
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
        self.waiters.clear();
        self.sessionless.on_snapshot_installed(applied, state);
        for (sender, request_id) in self.sessionless.producers.opening() {
            self.batcher.push_as(&sender.author, &Command::OpenProducer { request_id, name: &sender.name });
            self.waiters.insert((sender.author.principal(), request_id), Waiter::PooledProducer(sender));
        }
        for ((_, request_id), (sender, _)) in &self.sessionless.abandoned {
            self.batcher
                .push_as(&sender.author, &Command::OpenProducer { request_id: *request_id, name: &sender.name });
        }
        self.consumers.clear();
        self.forget_consumes(applied);
        self.report_all_queue_consumers(state);
        self.report_all_streams();

        self.redirect_sessions(&ErrorCode::NoLeader);
        self.wake();
    }
}
