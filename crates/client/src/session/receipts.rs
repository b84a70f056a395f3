//! Tracking of delivery receipts.
//!
//! The cluster numbers a producer's receipts consecutively and keeps each until the client collects it. Missed receipts
//! are requested after a reconnect, and periodically while a future is waiting.

use std::time::Duration;

use super::producer::State;
use super::{ClientSession, Output, Token};
use crate::error::{Error, ReceiptError, SendError};
use restante_proto::limits::RECEIPT_POLL_INTERVAL;
use restante_proto::messaging::sharing::DeliveryOutcome;
use restante_proto::{ProducerId, Sequence};

impl ClientSession {
    /// Registers a future for the delivery receipt of a newly queued send.
    pub(super) fn track(&mut self, now: Duration, key: usize, sequence: u64, token: Token) {
        let tracking = &mut self.producers.all[key].tracking;
        tracking.waiting.insert(sequence, token);
        let due = *tracking.due.get_or_insert(now + RECEIPT_POLL_INTERVAL);
        self.arm(due);
    }

    /// Handles a delivery receipt.
    pub(super) fn on_delivery_receipt(
        &mut self,
        now: Duration,
        id: ProducerId,
        receipt_index: u64,
        sequence: Sequence,
        outcome: DeliveryOutcome,
    ) -> Result<(), &'static str> {
        let Some(&key) = self.producers.by_id.get(&id) else { return Ok(()) };
        let confirm_after = self.settings.confirm_after;
        let producer = &mut self.producers.all[key];
        if sequence.0 >= producer.high.max(producer.base) {
            return Err("delivery receipt for a sequence number that was never sent");
        }
        // The waiters were already told that their receipts go to the inbox. If this receipt were recorded, a resent
        // close would collect it first and it would be lost.
        if producer.state == State::Closing {
            return Ok(());
        }
        let tracking = &mut producer.tracking;
        if receipt_index <= tracking.received {
            return Ok(());
        }
        // An earlier receipt was missed: request everything after the last one received.
        if receipt_index > tracking.received + 1 {
            tracking.due = Some(now);
            self.arm(now);
            return Ok(());
        }
        tracking.received = receipt_index;
        let due = tracking.due.map_or(now + confirm_after, |due| due.min(now + confirm_after));
        tracking.due = Some(due);
        if let Some(token) = tracking.waiting.remove(&sequence.0) {
            self.outputs.push_back(Output::DeliveryReceipt { token, result: Ok(outcome) });
        }
        self.arm(due);
        Ok(())
    }

    /// Fails the receipt future of a send that failed.
    pub(super) fn untrack(&mut self, key: usize, sequence: u64, error: &SendError) {
        if let Some(token) = self.producers.all[key].tracking.waiting.remove(&sequence) {
            let result = Err(ReceiptError::Send(error.clone()));
            self.outputs.push_back(Output::DeliveryReceipt { token, result });
        }
    }

    /// Fails all receipt futures of a closed producer. Their receipts go to the sender's inbox.
    pub(super) fn stop_tracking(&mut self, key: usize, ended: Option<&Error>) {
        for token in std::mem::take(&mut self.producers.all[key].tracking.waiting).into_values() {
            let error = ended.map_or(ReceiptError::ProducerClosed, |error| ReceiptError::Ended(error.clone()));
            self.outputs.push_back(Output::DeliveryReceipt { token, result: Err(error) });
        }
    }

    pub(super) fn tick_tracking(&mut self, now: Duration) {
        let up = self.link.is_up();
        let mut next: Option<Duration> = None;
        for (_, producer) in &mut self.producers.all {
            if let Some(id) = producer.id.filter(|_| up && producer.tracking.is_due(now)) {
                producer.tracking.put(now, id, &mut self.control);
            }
            next = [next, producer.tracking.due.filter(|due| *due > now)].into_iter().flatten().min();
        }
        if let Some(next) = next {
            self.arm(next);
        }
    }
}
