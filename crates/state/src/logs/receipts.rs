//! Delivery receipts, which tell a sender durably and exactly once what happened to a message.
//!
//! A message that requested a receipt is **tracked** while any copy is pending. After the last copy is released, its
//! outcome is stored on the producer until the client collects it. If the producer closes first, the
//! receipt becomes a message in the sender's inbox, so it survives the sender's process.
//!
//! A slot in the sender's inbox is reserved when the send is accepted. An ack therefore never blocks, and a receipt is
//! never lost to a full inbox.

use std::sync::Arc;

use bytes::Bytes;
use restante_proto::messaging::sharing::DeliveryReceipt;
use restante_proto::{Id, MessageId};

use super::work::Logs;
use crate::catalog::destination::Role;
use crate::catalog::messaging::producers::{PendingReceipt, Producer};
use crate::entry::context::EffectSink;
use crate::entry::effect::Effect;
use crate::index::log::Span;
use crate::index::runs::{DueReceipt, Extra, Run, Sizes, Tracked};

/// The message id of the receipt for `message`. Command ordinals stay below 2^15, so setting that bit gives an unused
/// id.
pub(crate) fn receipt_message_id(message: MessageId) -> MessageId {
    Id(message.0 | 1 << 15)
}

impl Logs<'_> {
    /// Issues the receipts of the messages whose last copy was released since the previous call.
    pub(crate) fn issue_due_receipts(&mut self, emit: EffectSink<'_>) {
        for receipt in std::mem::take(&mut self.index.due_receipts) {
            self.issue_receipt(receipt, emit);
        }
    }

    fn issue_receipt(&mut self, receipt: DueReceipt, emit: EffectSink<'_>) {
        let DueReceipt { message, sent_by, sequence, tracked: Tracked { sender, producer, outcome, .. } } = receipt;
        // Drop the receipt if the sender has deregistered.
        let Some(owner) = self.catalog.owner_of(sender) else { return };
        let producer = self.catalog.id_base.apply(producer);
        match self.catalog.producers.key(producer) {
            Some(key) => {
                let open = self.catalog.producers.get_mut(key);
                open.receipts.push_back(PendingReceipt { message, sequence, outcome });
                let receipt_index = open.collected + open.receipts.len() as u64;
                self.catalog.changes.touch_producer(key, open);
                emit(Effect::DeliveryReceipt { principal: open.principal, producer, receipt_index, sequence, outcome });
            }
            None => {
                self.work.headroom = None;
                self.enqueue_receipt(owner, message, DeliveryReceipt { producer: sent_by, sequence, outcome })
            }
        }
    }

    /// Appends a receipt to the sender's inbox, using its reserved slot.
    fn enqueue_receipt(&mut self, owner: u32, message: MessageId, receipt: DeliveryReceipt) {
        let id = receipt_message_id(message);
        let client = self.catalog.destination_mut(owner);
        client.inbox.unreserve(1, 0);
        if client.role == Role::Anonymous {
            // Its inbox has no consumer.
            return;
        }
        let from = client.name.clone();
        let run = Run {
            producer: receipt.producer,
            sequence: receipt.sequence,
            timestamp: self.catalog.utc,
            visible_at: self.catalog.time,
            from,
            digest: 0,
            sizes: Sizes::new(&[0]),
            pending: 1,
            retained: 0,
            origin: None,
            has_summaries: false,
            survivors: None,
            extra: Some(Arc::new(Extra { receipt: Some(receipt), ..Extra::default() })),
        };
        self.index.insert(id, run, &Bytes::new(), &[]);
        self.count_received(owner, 1);
        self.append_to_log(owner, Span::single(id), None, 0);
    }

    /// Closes a producer and moves its uncollected delivery receipts to the client's inbox.
    pub(crate) fn close_producer(&mut self, key: u32, emit: EffectSink<'_>) {
        let producer = self.catalog.remove_producer(key, emit);
        self.enqueue_receipts(producer);
    }

    /// Closes all producers of the sender at `key`.
    pub(crate) fn close_producers_of(&mut self, key: u32, emit: EffectSink<'_>) {
        let mut producers: Vec<u32> = self.catalog.destinations.get(key).producers.values().copied().collect();
        producers.sort_unstable_by_key(|producer| self.catalog.producers.get(*producer).id);
        producers.into_iter().for_each(|producer| self.close_producer(producer, emit));
    }

    pub(crate) fn enqueue_receipts(&mut self, producer: Producer) {
        for PendingReceipt { message, sequence, outcome } in producer.receipts {
            self.enqueue_receipt(producer.owner, message, DeliveryReceipt { producer: producer.id, sequence, outcome });
        }
    }
}
