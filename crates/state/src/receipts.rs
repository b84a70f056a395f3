//! Delivery receipts, which tell a sender durably and exactly once what happened to a message.
//!
//! A message that requested a receipt is **tracked** while any copy is pending. After the last copy is released, its
//! [`DeliveryOutcome`] is stored on the producer until the client collects it. If the producer closes first, the
//! receipt becomes a message in the sender's inbox, so it survives the sender's process.
//!
//! A slot in the sender's inbox is reserved when the send is accepted. An ack therefore never blocks, and a receipt is
//! never lost to a full inbox.

use std::sync::Arc;

use bytes::Bytes;
use restante_proto::client::SendFailure;
use restante_proto::limits::RECEIPTS_RESENT_MAX;
use restante_proto::query::Counters;
use restante_proto::sharing::{DeliveryOutcome, DeliveryReceipt};
use restante_proto::{Id, MessageId, ProducerId, Sequence};

use super::StateMachine;
use super::apply::{CommandContext, EffectSink};
use super::effect::Effect;
use super::log::Span;
use super::producers::PendingReceipt;
use super::registry::Role;
use super::runs::{Extra, Run, Sizes, Tracked};

/// Maximum number of receipts that one entry resends in total, since a tiny request can trigger thousands. A client
/// that gets none asks again.
const RESENT_PER_ENTRY_MAX: usize = 16 * RECEIPTS_RESENT_MAX;

/// The receipt for a message that is no longer pending anywhere.
#[derive(Debug, Clone, Copy)]
pub(super) struct DueReceipt {
    pub message: MessageId,
    /// The id that the producer had when it sent the message.
    pub sent_by: ProducerId,
    pub sequence: Sequence,
    pub tracked: Tracked,
}

/// How a copy of a message ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReleaseReason {
    Acked,
    /// Its inbox, queue or topic was deleted.
    Deregistered,
    Expired,
    Dropped,
    DeadLettered,
    Redriven,
    Purged,
    Skipped,
    Cancelled,
    Replaced,
}

impl ReleaseReason {
    /// Adds one copy to the matching count of `outcome`.
    pub fn count_in(self, outcome: &mut DeliveryOutcome) {
        let count = match self {
            Self::Acked => &mut outcome.acked,
            Self::Deregistered => &mut outcome.ended,
            Self::Expired => &mut outcome.expired,
            Self::DeadLettered => &mut outcome.dead_lettered,
            Self::Dropped | Self::Redriven | Self::Purged | Self::Skipped | Self::Cancelled | Self::Replaced => {
                &mut outcome.dropped
            }
        };
        *count = count.saturating_add(1);
    }

    /// Adds `messages` to the matching counter.
    pub fn add_to(self, counters: &mut Counters, messages: u64) {
        let count = match self {
            Self::Acked => &mut counters.acked,
            Self::Deregistered | Self::Purged => &mut counters.purged,
            Self::Expired => &mut counters.expired,
            Self::Dropped => &mut counters.dropped,
            Self::DeadLettered => &mut counters.dead_lettered,
            Self::Redriven => &mut counters.redriven,
            Self::Skipped => &mut counters.skipped,
            Self::Cancelled => &mut counters.cancelled,
            Self::Replaced => &mut counters.replaced,
        };
        *count = count.wrapping_add(messages);
    }
}

/// The message id of the receipt for `message`. Command ordinals stay below 2^15, so setting that bit gives an unused
/// id.
pub(super) fn receipt_message_id(message: MessageId) -> MessageId {
    Id(message.0 | 1 << 15)
}

impl StateMachine {
    /// Issues the receipts of the messages whose last copy was released since the previous call.
    pub(super) fn issue_due_receipts(&mut self, emit: EffectSink<'_>) {
        for receipt in std::mem::take(&mut self.due_receipts) {
            self.issue_receipt(receipt, emit);
        }
    }

    pub(super) fn issue_receipt(&mut self, receipt: DueReceipt, emit: EffectSink<'_>) {
        let DueReceipt { message, sent_by, sequence, tracked: Tracked { sender, producer, outcome, .. } } = receipt;
        // Drop the receipt if the sender has deregistered.
        let Some(owner) = self.owner_of(sender) else { return };
        let producer = self.id_base.apply(producer);
        match self.producers.key(producer) {
            Some(key) => {
                let open = self.producers.get_mut(key);
                open.receipts.push_back(PendingReceipt { message, sequence, outcome });
                let receipt_index = open.collected + open.receipts.len() as u64;
                super::checkpoint::touch_producer(&mut self.changes, key, open);
                emit(Effect::DeliveryReceipt { principal: open.principal, producer, receipt_index, sequence, outcome });
            }
            None => {
                self.enqueue_receipt(owner, message, DeliveryReceipt { producer: sent_by, sequence, outcome }, emit)
            }
        }
    }

    /// Discards a producer's receipts up to index `up_to` and resends the next ones. A closed producer is reported as a
    /// failed send, so that the client stops waiting.
    pub(super) fn collect_receipts(
        &mut self,
        context: CommandContext<'_>,
        producer: ProducerId,
        up_to: u64,
        emit: EffectSink<'_>,
    ) {
        let principal = context.principal();
        let Some(key) = self.producers.own_key(producer, principal) else {
            let result = Err(SendFailure::ProducerClosed);
            return emit(Effect::Sent {
                origin: context.origin,
                principal,
                producer,
                sequence: Sequence(0),
                count: 1,
                result,
                duplicate: false,
            });
        };
        self.touch_producer(key);
        let open = self.producers.get_mut(key);
        let newly_collected = up_to.saturating_sub(open.collected).min(open.receipts.len() as u64);
        open.receipts.drain(..newly_collected as usize);
        open.collected += newly_collected;
        let client = self.registry.get_mut(open.owner);
        client.inbox.unreserve(newly_collected, 0);
        super::checkpoint::touch_destination(&mut self.changes, open.owner, client);
        // Resend one page only: repeating the whole backlog on every collection would overwhelm the client.
        let next =
            open.receipts.iter().take(RECEIPTS_RESENT_MAX.min(RESENT_PER_ENTRY_MAX - self.entry.receipts_resent));
        self.entry.receipts_resent += next.len();
        for (receipt_index, PendingReceipt { sequence, outcome, .. }) in (open.collected + 1..).zip(next) {
            emit(Effect::DeliveryReceipt {
                principal,
                producer,
                receipt_index,
                sequence: *sequence,
                outcome: *outcome,
            });
        }
    }

    /// Appends a receipt to the sender's inbox, using its reserved slot.
    pub(super) fn enqueue_receipt(
        &mut self,
        owner: u32,
        message: MessageId,
        receipt: DeliveryReceipt,
        emit: EffectSink<'_>,
    ) {
        let id = receipt_message_id(message);
        let client = self.destination_mut(owner);
        client.inbox.unreserve(1, 0);
        if client.role == Role::Anonymous {
            // Its inbox has no consumer.
            return;
        }
        let from = client.name.clone();
        let run = Run {
            producer: receipt.producer,
            sequence: receipt.sequence,
            timestamp: self.utc,
            visible_at: self.time,
            from,
            digest: 0,
            sizes: Sizes::new(&[0]),
            pending: 1,
            retained: 0,
            extra: Some(Arc::new(Extra { receipt: Some(receipt), ..Extra::default() })),
        };
        self.messages.insert(id, run, &Bytes::new(), &[]);
        self.count_received(owner, 1);
        self.append_to_log(owner, Span::single(id), 0, emit);
    }
}
