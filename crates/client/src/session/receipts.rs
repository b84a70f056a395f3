//! Tracking of delivery receipts.
//!
//! The cluster numbers a producer's receipts consecutively and keeps each until the client collects it. Missed receipts
//! are requested after a reconnect, and periodically while a future is waiting.

use std::collections::BTreeMap;
use std::time::Duration;

use super::producer::State;
use super::{Output, Session, Token};
use crate::error::{Error, ReceiptError, SendError};
use restante_proto::command::Command;
use restante_proto::sharing::DeliveryOutcome;
use restante_proto::{ProducerId, Sequence};

/// How often to request receipts while a future is waiting for one.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// The delivery receipts of one producer.
#[derive(Debug, Default)]
pub(super) struct ReceiptTracker {
    /// Waiting futures, by the send's sequence number.
    pub(super) waiting: BTreeMap<u64, Token>,
    /// All receipts up to this index have been received.
    received: u64,
    /// The highest index reported to the cluster on this connection.
    collected: u64,
    /// When to send the next `CollectReceipts`.
    due: Option<Duration>,
}

impl ReceiptTracker {
    pub(super) fn is_due(&self, now: Duration) -> bool {
        self.due.is_some_and(|due| due <= now)
    }

    /// Schedules a `CollectReceipts`, since receipts or the last such command may have been lost with the connection.
    pub(super) fn on_disconnect(&mut self) {
        self.collected = 0;
        self.due = (self.received > 0 || !self.waiting.is_empty()).then_some(Duration::ZERO);
    }

    /// Returns the tracker for a reopened producer whose sequence `base` becomes 1, and the waiters for earlier sends,
    /// which will get no receipt here.
    pub(super) fn resequence(&mut self, base: u64) -> (Self, Vec<(u64, Token)>) {
        let mut waiting = std::mem::take(&mut self.waiting);
        let kept = waiting.split_off(&base);
        let kept: BTreeMap<u64, Token> =
            kept.into_iter().map(|(sequence, token)| (sequence - base + 1, token)).collect();
        let due = (!kept.is_empty()).then_some(Duration::ZERO);
        (Self { waiting: kept, due, ..Self::default() }, waiting.into_iter().collect())
    }

    /// Appends a `CollectReceipts`, which confirms the received receipts and requests the rest.
    pub(super) fn put(&mut self, now: Duration, producer: ProducerId, control: &mut bytes::BytesMut) {
        Command::CollectReceipts { producer, up_to: self.received }.put(control, &[]);
        self.collected = self.received;
        self.due = (!self.waiting.is_empty()).then_some(now + POLL_INTERVAL);
    }

    /// Whether some received receipts have not been reported to the cluster.
    pub(super) fn has_uncollected(&self) -> bool {
        self.received > self.collected
    }
}

impl Session {
    /// Registers a future for the delivery receipt of a newly queued send.
    pub(super) fn track(&mut self, now: Duration, key: usize, sequence: u64, token: Token) {
        let tracking = &mut self.producers.all[key].tracking;
        tracking.waiting.insert(sequence, token);
        let due = *tracking.due.get_or_insert(now + POLL_INTERVAL);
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
            let result = Err(ReceiptError::NotAccepted(error.clone()));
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
