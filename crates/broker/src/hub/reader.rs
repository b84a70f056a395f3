//! The delivery state of a consumer attached to this server.

use super::{BatchLimits, RegistryState, SessionId};
use restante_proto::{Epoch, Offset};

/// A consumer attached through one of this server's sessions.
#[derive(Debug)]
pub(in super::super) struct LocalConsumer {
    pub session: SessionId,
    pub epoch: Epoch,
    /// The next offset to deliver.
    pub next: Offset,
    /// Whether a fetch is in progress for it.
    pub fetching: bool,
    /// Whether its prefetch limit is reached.
    pub full: bool,
    /// The first and last delivered offsets whose senders requested a delivery receipt.
    pub receipt_range: Option<(Offset, Offset)>,
}

impl LocalConsumer {
    /// Records that the message at `offset` requests a delivery receipt. Offsets must ascend.
    pub fn note_receipt_requested(&mut self, offset: Offset) {
        let first = self.receipt_range.map_or(offset, |(first, _)| first);
        self.receipt_range = Some((first, offset));
    }

    /// Whether an ack should skip lingering, because it unblocks the consumer or triggers a delivery receipt. An ack
    /// with `ranges` is assumed to trigger one if any is outstanding.
    pub fn is_ack_urgent(&mut self, up_to: Offset, ranges: bool) -> bool {
        let Some((first, last)) = self.receipt_range else { return self.full };
        let receipt_due = first <= up_to || ranges;
        if first <= up_to {
            self.receipt_range = (up_to < last).then_some((Offset(up_to.0 + 1), last));
        }
        self.full || receipt_due
    }
}

impl RegistryState {
    /// The delivery limits for one session, which shrink as sessions grow in number.
    pub(in super::super) fn session_limits(&self) -> BatchLimits {
        self.batch_limits.per_session(self.sessions.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ack_is_urgent_when_prefetch_is_full_or_a_receipt_is_due() {
        let mut consumer = LocalConsumer {
            session: 1,
            epoch: Epoch(1),
            next: Offset(1),
            fetching: false,
            full: false,
            receipt_range: None,
        };
        assert!(!consumer.is_ack_urgent(Offset(9), true), "no receipt requested");
        consumer.note_receipt_requested(Offset(11));
        consumer.note_receipt_requested(Offset(14));
        assert!(!consumer.is_ack_urgent(Offset(10), false), "the receipts are for later offsets");
        assert!(consumer.is_ack_urgent(Offset(10), true), "a range may cover a receipt");
        assert!(consumer.is_ack_urgent(Offset(12), false));
        assert!(consumer.is_ack_urgent(Offset(14), false), "the last offset with a receipt");
        assert!(!consumer.is_ack_urgent(Offset(15), false), "all receipts were triggered");
        consumer.full = true;
        assert!(consumer.is_ack_urgent(Offset(16), false));
    }
}
