//! Delivery receipts: exactly one per message that asked for it, once none of its copies is pending.

use std::sync::Arc;

use restante_proto::messaging::sharing::{DeliveryOutcome, DeliveryReceipt};
use restante_proto::{Id, MessageId, ProducerId, RegistrationId, Sequence};

use crate::{Applied, Arrival, Event, Message, Model, Removal, Role, Stored, Tracked};

impl Model {
    /// Reserves capacity in the sender's inbox, so that the receipt cannot be lost.
    pub(super) fn track(&mut self, sender: RegistrationId, message: &Arc<Message>) {
        self.destinations[&sender].inbox.receipt_slots += 1;
        let producer = message.producer;
        let outcome = DeliveryOutcome::default();
        self.tracked.put(message.id, Tracked { message: message.clone(), sender, producer, outcome });
    }

    /// Counts a copy that has left an inbox, a queue or the schedule.
    pub(in crate::rules) fn record_outcome(&mut self, stored: &Stored, cause: Removal) {
        let Some(Tracked { outcome, .. }) = self.tracked.get_mut(&stored.message.id) else { return };
        match cause {
            _ if stored.is_moved || stored.is_claimed => return,
            Removal::Nacked => return,
            Removal::Acked => outcome.acked += 1,
            Removal::Deleted => outcome.ended += 1,
            Removal::Expired => outcome.expired += 1,
            Removal::DeadLettered => outcome.dead_lettered += 1,
            Removal::Dropped
            | Removal::Redriven
            | Removal::Purged
            | Removal::Cancelled
            | Removal::Replaced
            | Removal::Forwarded => outcome.dropped += 1,
        }
        self.complete_receipt(stored.message.id);
    }

    /// Makes the receipt for a message due, unless a copy is pending. Moved copies and that of a topic do not count.
    pub(super) fn complete_receipt(&mut self, id: MessageId) {
        let is_copy = |stored: &Stored| stored.message.id == id && !stored.is_moved && !stored.is_claimed;
        if self.tracked.contains_key(&id)
            && !self.scheduled.values().any(|delayed| is_copy(&delayed.stored))
            && !self.remains.values().any(is_copy)
            && !self.held_copies.values().any(|held| is_copy(&held.stored))
            && !self.pending().any(|(destination, _, stored)| destination.role != Role::Topic && is_copy(stored))
        {
            self.entry.due_receipts.extend(self.tracked.take(&id));
        }
    }

    /// Gives each due receipt to its producer, or to the sender's inbox if that is closed.
    pub(in crate::rules) fn issue_receipts(&mut self) {
        for tracked in std::mem::take(&mut self.entry.due_receipts) {
            if let Some(producer) = self.producers.get_mut(&tracked.producer) {
                producer.last_receipt += 1;
                let owner = producer.owner.clone();
                let index = producer.last_receipt;
                producer.receipts.put(index, tracked.clone());
                self.emit(Event::Receipt { owner, index, tracked });
            } else if self.destinations.contains_key(&tracked.sender) {
                self.store_receipt(&tracked, tracked.message.producer);
            }
        }
    }

    pub(super) fn store_receipt(&mut self, tracked: &Tracked, producer: ProducerId) {
        let sender = &mut self.destinations[&tracked.sender];
        sender.inbox.receipt_slots -= 1;
        if sender.role != Role::Anonymous {
            // No command's ordinal has this bit set, so the id is unused.
            let id = Id(tracked.message.id.0 | 1 << 15);
            let sequence = tracked.message.sequence;
            let receipt = Some(DeliveryReceipt { producer, sequence, outcome: tracked.outcome });
            let message = Message { sequence, receipt, ..self.new_message(id, tracked.sender, producer) };
            self.append(tracked.sender, Stored::new(message), Arrival::Receipt);
        }
    }

    /// Discards the receipts that the client has, and resends the others.
    pub(in crate::rules) fn collect_receipts(&mut self, call: &Applied, producer: ProducerId, up_to: u64) {
        let receipts = match self.use_producer(call, producer) {
            Ok(open) => open.receipts.clone(),
            Err(failure) => return self.emit(Event::sent(producer, Sequence(0), Err(failure), false)),
        };
        for (&index, tracked) in receipts.iter() {
            if index <= up_to {
                self.producers[&producer].receipts.take(&index);
                self.destinations[&tracked.sender].inbox.receipt_slots -= 1;
            } else {
                self.emit(Event::Receipt { owner: call.owner(), index, tracked: tracked.clone() });
            }
        }
    }
}
