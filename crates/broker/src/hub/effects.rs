//! Routes the effects of applied entries to waiting sessions.

use super::reader::LocalConsumer;
use super::{RegistryState, Route};
use crate::outbox::OUTBOX_PAUSE_BYTES;
use restante_proto::client::Reply;
use restante_state::Effect;

impl RegistryState {
    pub(super) fn effect(&mut self, effect: &Effect<'_>) {
        match effect {
            Effect::Batch { origin, sequence: index, outcome: verdict } => {
                if *origin == self.batcher.origin {
                    self.on_batch_applied(*index, verdict);
                }
            }
            Effect::Sent { origin, producer, sequence, result, .. } => {
                let ours = *origin == self.batcher.origin;
                if ours {
                    self.on_sessionless_sent(*producer, *sequence, result);
                }
                // An outcome holds for every copy of a send, but a failure only for the copy that failed. Ignore
                // failures of copies from other servers: ours is still to come.
                if (ours || result.is_ok())
                    && let Some(Route { session: id, .. }) = self.producers.get(producer).copied()
                {
                    self.on_sent(id, *producer, *sequence, result);
                }
            }
            Effect::Responded { origin, request_id, response: answer } => {
                // Answer only this server's copy. An attach takes effect here only once the copy that names this server
                // is applied.
                if *origin == self.batcher.origin {
                    self.on_answered(*request_id, answer);
                }
            }
            Effect::Appended { registration, .. } => {
                if self.consumers.contains_key(registration) {
                    self.ready.push(*registration);
                }
                self.sessionless.wake(*registration);
            }
            Effect::Acked { registration, epoch, up_to } => {
                // A sessionless consumer may be waiting for prefetch credit.
                self.sessionless.wake(*registration);
                if let Some(consumer) = self.consumers.get(registration)
                    && consumer.epoch == *epoch
                {
                    let id = consumer.session;
                    self.ready.push(*registration);
                    let (registration, epoch, up_to) = (*registration, *epoch, *up_to);
                    self.reply(id, &Reply::Acked { registration, epoch, up_to });
                }
            }
            Effect::Fenced { registration, epoch, by } => {
                self.sessionless.wake(*registration);
                if let Some(consumer) = self.consumers.get(registration)
                    && consumer.epoch == *epoch
                {
                    let id = consumer.session;
                    self.remove_consumer(*registration);
                    self.reply(id, &Reply::Fenced { registration: *registration, epoch: *epoch, by: *by });
                }
            }
            Effect::ConsumerLost { registration, epoch, server } => {
                if *server == self.server_name {
                    self.on_consumer_left(*registration, *epoch);
                }
            }
            Effect::Withdrawn { registration, offset, .. } => {
                // Withdrawing a delivered message frees prefetch credit.
                if let Some(LocalConsumer { session: id, epoch, next, .. }) = self.consumers.get(registration) {
                    let (id, epoch, was_delivered) = (*id, *epoch, offset < next);
                    self.ready.push(*registration);
                    if was_delivered {
                        let (registration, offset) = (*registration, *offset);
                        self.reply(id, &Reply::Withdrawn { registration, epoch, offset });
                    }
                }
                self.sessionless.wake(*registration);
            }
            Effect::DeliveryReceipt { producer, receipt_index: index, sequence, outcome } => {
                // Push the receipt to the producer's session unless its outbox is backed up. The client polls again
                // while it waits, so pushing on every poll would grow the outbox without bound.
                self.sessionless.wake(*producer);
                if let Some(Route { session: id, .. }) = self.producers.get(producer).copied()
                    && self.sessions.get(&id).is_some_and(|session| session.out.len() < OUTBOX_PAUSE_BYTES)
                {
                    let (producer, index, sequence, outcome) = (*producer, *index, *sequence, *outcome);
                    self.reply(id, &Reply::DeliveryReceipt { producer, receipt_index: index, sequence, outcome });
                }
            }
            Effect::Presence(event) => self.journal.record(event),
            Effect::Skipped { origin, reason } => {
                // Commands are validated before they are forwarded, so this is a bug.
                tracing::error!(?origin, reason, "skipped a malformed command");
            }
            Effect::ProducerClosed { producer } => {
                // Keep the route until the sends in flight have been answered.
                if self.producers.contains_key(producer) {
                    self.closed.insert(*producer);
                }
                self.sessionless.producers.remove(*producer);
                // No more delivery receipts will arrive for this producer.
                self.sessionless.wake(*producer);
            }
        }
    }
}
