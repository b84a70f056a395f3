//! The delivery receipt state of one producer.

use std::collections::BTreeMap;
use std::time::Duration;

use restante_proto::ProducerId;
use restante_proto::limits::RECEIPT_POLL_INTERVAL;
use restante_proto::request::command::Command;

use super::Token;

/// The delivery receipts of one producer.
#[derive(Debug, Default)]
pub(super) struct ReceiptTracker {
    /// Waiting futures, by the send's sequence number.
    pub(super) waiting: BTreeMap<u64, Token>,
    /// All receipts up to this index have been received.
    pub(super) received: u64,
    /// The highest index reported to the cluster on this connection.
    collected: u64,
    /// When to send the next `CollectReceipts`.
    pub(super) due: Option<Duration>,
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
        self.due = (!self.waiting.is_empty()).then_some(now + RECEIPT_POLL_INTERVAL);
    }

    /// Whether some received receipts have not been reported to the cluster.
    pub(super) fn has_uncollected(&self) -> bool {
        self.received > self.collected
    }
}
