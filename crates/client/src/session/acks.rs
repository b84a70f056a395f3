//! The progress of an inbox's consumer: delivered, taken and acked offsets.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::BytesMut;

use super::Token;
use super::ranges::Ranges;
use crate::message::Delivery;
use restante_proto::limits;
use restante_proto::request::command::Command;
use restante_proto::{Epoch, Offset, RegistrationId};

/// A caller waiting for acks to become durable.
#[derive(Debug)]
pub(super) struct Flush {
    pub(super) token: Token,
    pub(super) up_to: u64,
    pub(super) deadline: Duration,
}

/// Invariant: `ack_floor <= sent <= acked <= taken <= delivered`.
#[derive(Debug, Default)]
pub(super) struct InboxProgress {
    /// Messages the application has not taken yet. Bounded by the prefetch. Each has the session time at which it
    /// arrived, from which its `ttl` counts.
    pub(super) queue: VecDeque<(Duration, Delivery)>,
    /// The highest offset received. Deliveries at or below it are duplicates.
    pub(super) delivered: u64,
    /// The highest offset the application has taken.
    pub(super) taken: u64,
    /// The application has acked everything up to this offset, plus `ranges` above it.
    pub(super) acked: u64,
    pub(super) ranges: Ranges,
    /// The offsets that acks must leave out, each with the id of its [`Hold`](super::Hold).
    pub(super) held: BTreeMap<u64, u64>,
    /// Acks sent on this connection: everything up to this offset, plus `ranges` minus `unsent`.
    pub(super) sent: u64,
    pub(super) unsent: Ranges,
    /// Acks are durable up to this offset.
    pub(super) ack_floor: u64,
    /// When the pending ack started lingering.
    pub(super) held_since: Option<Duration>,
    /// Acks linger until this time even if none is in flight, because the last one covered many messages.
    pub(super) streaming_until: Duration,
    pub(super) flushes: Vec<Flush>,
    /// A `Flush` request must be sent, so that the server commits the acks without lingering.
    pub(super) request_flush: bool,
}

/// Maximum time an ack is held back for coalescing.
pub(super) const ACK_LINGER: Duration = Duration::from_millis(50);
/// An ack of this many messages shows that more are likely to follow at once.
const STREAMING_MESSAGES: u64 = 16;

impl InboxProgress {
    /// Continues from the ack floor that an attach has returned, and returns whether that has risen.
    pub(super) fn attach(&mut self, acked: u64) -> bool {
        let has_risen = acked > self.ack_floor;
        self.raise_ack_floor(acked);
        self.taken = self.taken.max(acked);
        // Discard the queue: the server redelivers all unacked messages, and queued ones may have been withdrawn while
        // disconnected.
        self.queue.clear();
        self.delivered = self.taken;
        has_risen
    }

    /// Records that acks are durable up to `ack_floor`.
    pub(super) fn raise_ack_floor(&mut self, ack_floor: u64) {
        self.ack_floor = self.ack_floor.max(ack_floor);
        self.ack_up_to(self.ack_floor);
        self.sent = self.sent.max(self.ack_floor);
    }

    /// Records a cumulative ack.
    pub(super) fn ack_up_to(&mut self, offset: u64) {
        self.acked = self.acked.max(offset);
        self.ranges.remove_up_to(self.acked);
        self.merge_ranges();
    }

    /// Records an ack of the offsets `first..=last` that are not held.
    pub(super) fn ack_unheld(&mut self, mut first: u64, last: u64) {
        while first <= last {
            let Some((&held, _)) = self.held.range(first..=last).next() else { return self.ack_range(first, last) };
            if held > first {
                self.ack_range(first, held - 1);
            }
            let Some(next) = held.checked_add(1) else { return };
            first = next;
        }
    }

    /// Records an ack of the offsets `first..=last`.
    fn ack_range(&mut self, first: u64, last: u64) {
        if first.saturating_sub(1) <= self.acked {
            self.ack_up_to(last);
        } else {
            self.ranges.insert(first, last);
            self.unsent.insert(first, last);
        }
    }

    /// Merges ranges adjacent to the cumulative ack into it.
    fn merge_ranges(&mut self) {
        while let Some(end) = self.ranges.take_at(self.acked.saturating_add(1)) {
            self.acked = end;
        }
        self.unsent.remove_up_to(self.acked);
    }

    /// Whether there are acks not yet sent on this connection.
    pub(super) fn has_unsent_acks(&self) -> bool {
        self.acked > self.sent || !self.unsent.is_empty()
    }

    /// Whether to hold back the next ack. To save writes and log space, acks are coalesced while one is in flight or
    /// messages arrive in bulk, unless a caller is waiting or the prefetch could run out.
    pub(super) fn should_linger(&self, now: Duration, prefetch: u32) -> bool {
        let urgent = !self.flushes.is_empty();
        let waited = self.held_since.is_some_and(|since| since + ACK_LINGER <= now);
        let in_flight = self.sent > self.ack_floor;
        let many = self.acked - self.sent >= u64::from(prefetch / 4).max(1);
        (in_flight || now < self.streaming_until) && !(urgent || waited || many)
    }

    /// Appends the unsent acks to `out`.
    pub(super) fn transmit(&mut self, now: Duration, registration: RegistrationId, epoch: Epoch, out: &mut BytesMut) {
        loop {
            let ranges = self.unsent.take(limits::ACK_RANGES_MAX);
            Command::Ack {
                registration,
                epoch,
                up_to: Offset(self.acked),
                ranges: ranges.into_iter().map(|(low, high)| (Offset(low), Offset(high))).collect(),
                request_id: None,
                name: None,
            }
            .put(out, &[]);
            if self.unsent.is_empty() {
                break;
            }
        }
        if self.acked - self.sent >= STREAMING_MESSAGES {
            self.streaming_until = now + ACK_LINGER;
        }
        self.sent = self.acked;
        self.held_since = None;
    }

    /// Marks all non-durable acks as unsent, since they may have been lost with the connection.
    pub(super) fn rewind(&mut self) {
        self.sent = self.ack_floor;
        self.streaming_until = Duration::ZERO;
        self.unsent = self.ranges.clone();
        self.request_flush = !self.flushes.is_empty();
    }
}
