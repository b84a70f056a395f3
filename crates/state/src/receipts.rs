//! Delivery receipts, which tell a sender durably and exactly once what happened to a message.
//!
//! A message that requested a receipt is **tracked** while any copy is pending. After the last copy is released, its
//! [`DeliveryOutcome`] is stored on the producer until the client collects it. If the producer closes first, the
//! receipt becomes a message in the sender's inbox, so it survives the sender's process.
//!
//! A slot in the sender's inbox is reserved when the send is accepted. An ack therefore never blocks, and a receipt is
//! never lost to a full inbox.

use super::StateMachine;
use super::apply::{CommandContext, EffectSink};
use super::checkpoint::DirtyKey;
use super::effect::Effect;
use super::messages::{Extra, Message, NOT_HELD, Released};
use super::producers::PendingReceipt;
use restante_proto::client::SendFailure;
use restante_proto::limits::RECEIPTS_RESENT_MAX;
use restante_proto::sharing::{DeliveryOutcome, DeliveryReceipt};
use restante_proto::{Id, MessageId, ProducerId, RegistrationId, Sequence};

/// Maximum number of receipts that one entry resends in total, since a tiny request can trigger thousands. A client
/// that gets none asks again.
const RESENT_PER_ENTRY_MAX: usize = 16 * RECEIPTS_RESENT_MAX;

/// A pending message whose sender requested a delivery receipt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Tracked {
    pub sender: RegistrationId,
    pub producer: ProducerId,
    pub sequence: Sequence,
    /// The outcomes of the copies released so far.
    pub outcome: DeliveryOutcome,
}

/// Why a copy of a message left its inbox.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReleaseReason {
    Acked,
    Deregistered,
    Expired,
    Dropped,
}

/// The message id of the receipt for `message`. Command ordinals stay below 2^15, so setting that bit gives an unused
/// id.
pub(super) fn receipt_message_id(message: MessageId) -> MessageId {
    Id(message.0 | 1 << 15)
}

impl StateMachine {
    /// Queues a released copy for [`Self::settle_receipts`] if it has a receipt or a TTL.
    pub(super) fn record_release(released_copies: &mut Vec<Released>, released: Released) {
        if released.wants_receipt || released.expires_at.is_some() {
            released_copies.push(released);
        }
    }

    /// Counts the queued copies under `reason`, updates the expiry index, and issues receipts for messages that are no
    /// longer pending anywhere.
    pub(super) fn settle_receipts(&mut self, reason: ReleaseReason, emit: EffectSink<'_>) {
        if self.released.is_empty() {
            return;
        }
        let mut released_copies = std::mem::take(&mut self.released);
        for Released { id, remaining: left, drained: gone, expires_at, .. } in released_copies.drain(..) {
            if let Some(expires_at) = expires_at.filter(|_| gone) {
                self.expiring.remove(&(expires_at, id));
            }
            // Prune each time the number of pending copies halves, which amortizes the cost.
            if let Some(expires_at) = expires_at.filter(|_| left.is_power_of_two()) {
                self.prune_expiry_slots(expires_at, id);
            }
            let Some(tracked) = self.tracked.get_mut(&id) else { continue };
            match reason {
                ReleaseReason::Acked => tracked.outcome.acked = tracked.outcome.acked.saturating_add(1),
                ReleaseReason::Expired => tracked.outcome.expired = tracked.outcome.expired.saturating_add(1),
                ReleaseReason::Dropped => tracked.outcome.dropped = tracked.outcome.dropped.saturating_add(1),
                ReleaseReason::Deregistered => tracked.outcome.ended = tracked.outcome.ended.saturating_add(1),
            }
            let tracked = *tracked;
            self.changes.touch(DirtyKey::Tracked(id));
            if gone {
                self.tracked.remove(&id);
                self.issue_receipt(id, tracked, emit);
            }
        }
        self.released = released_copies;
    }

    /// Issues the receipt for a message that is no longer pending anywhere.
    pub(super) fn issue_receipt(&mut self, message: MessageId, tracked: Tracked, emit: EffectSink<'_>) {
        let Tracked { sender, producer, sequence, outcome } = tracked;
        // Drop the receipt if the sender has deregistered.
        let Some(owner) = self.registry.key(sender) else { return };
        match self.producers.key(producer) {
            Some(key) => {
                let open = self.producers.get_mut(key);
                open.receipts.push_back(PendingReceipt { message, sequence, outcome });
                let receipt_index = open.collected + open.receipts.len() as u64;
                super::checkpoint::touch_producer(&mut self.changes, key, open);
                emit(Effect::DeliveryReceipt { producer, receipt_index, sequence, outcome });
            }
            None => self.enqueue_receipt(owner, message, DeliveryReceipt { producer, sequence, outcome }, emit),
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
        let Some(key) = self.producers.key(producer) else {
            let result = Err(SendFailure::ProducerClosed);
            return emit(Effect::Sent {
                origin: context.origin,
                producer,
                sequence: Sequence(0),
                result,
                duplicate: false,
            });
        };
        self.touch_producer(key);
        let open = self.producers.get_mut(key);
        let newly_collected = up_to.saturating_sub(open.collected).min(open.receipts.len() as u64);
        open.receipts.drain(..newly_collected as usize);
        open.collected += newly_collected;
        self.registry.get_mut(open.owner).inbox.reserved -= newly_collected;
        // Resend one page only: repeating the whole backlog on every collection would overwhelm the client.
        let next =
            open.receipts.iter().take(RECEIPTS_RESENT_MAX.min(RESENT_PER_ENTRY_MAX - self.entry_receipts_resent));
        self.entry_receipts_resent += next.len();
        for (receipt_index, PendingReceipt { sequence, outcome, .. }) in (open.collected + 1..).zip(next) {
            emit(Effect::DeliveryReceipt { producer, receipt_index, sequence: *sequence, outcome: *outcome });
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
        let client = self.registry.get_mut(owner);
        let message = self.messages.add(Message {
            id: receipt_message_id(message),
            producer: receipt.producer,
            sequence: receipt.sequence,
            timestamp: self.utc,
            from: client.name.clone(),
            digest: 0,
            content_bytes: 0,
            content_start: 0,
            entry: NOT_HELD,
            inboxes: 1,
            extra: Some(Box::new(Extra { receipt: Some(receipt), ..Extra::default() })),
        });
        client.inbox.reserved -= 1;
        let offset = client.inbox.push(message, 0);
        let registration = client.id;
        self.backlog += 1;
        self.touch_client(owner);
        emit(Effect::Appended { registration, offset });
    }
}
