//! The state of one consumer: delivered, taken and acked offsets.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::BytesMut;

use super::Token;
use super::ranges::Ranges;
use crate::error::Error;
use crate::message::Delivery;
use restante_proto::command::Command;
use restante_proto::limits;
use restante_proto::{Epoch, Name, Offset, RegistrationId};

/// A consumer's lifecycle.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    /// An `Attach` is outstanding, initially or after a reconnect.
    Attaching,
    /// Receiving messages.
    Attached,
    /// A `Detach` is outstanding.
    Detaching,
    /// Detached, fenced or failed.
    Ended,
}

/// A caller waiting for acks to become durable.
#[derive(Debug)]
pub(super) struct Flush {
    pub(super) token: Token,
    pub(super) up_to: u64,
    pub(super) deadline: Duration,
}

/// One consumer. Invariant: `ack_floor <= sent <= acked <= taken <= delivered`.
#[derive(Debug)]
pub(super) struct ConsumerState {
    pub(super) name: Name,
    pub(super) prefetch: u32,
    pub(super) state: State,
    /// Known after the first attach.
    pub(super) registration: Option<RegistrationId>,
    /// The consumer's epoch. Before the first attach, the epoch it expects to replace.
    pub(super) epoch: Epoch,
    /// Attach attempts rejected because the epoch had changed.
    pub(super) attempts: u32,
    /// The consumer is attached on the current connection.
    pub(super) live: bool,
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
    /// The consumer is in the transmit queue.
    pub(super) ready: bool,
    pub(super) flushes: Vec<Flush>,
    /// A `Flush` request must be sent, so that the server commits the acks without lingering.
    pub(super) request_flush: bool,
    /// Why the consumer ended, until the application has seen the error.
    pub(super) error: Option<Error>,
    /// `Some` once the application has asked to detach, with the token of the waiting future if there is one.
    pub(super) closing: Option<Option<Token>>,
}

/// Maximum time an ack is held back for coalescing.
pub(super) const ACK_LINGER: Duration = Duration::from_millis(50);
/// An ack of this many messages shows that more are likely to follow at once.
const STREAMING_MESSAGES: u64 = 16;

impl ConsumerState {
    pub(super) fn new(name: Name, prefetch: u32) -> Self {
        Self {
            name,
            prefetch,
            state: State::Attaching,
            registration: None,
            epoch: Epoch(0),
            attempts: 0,
            live: false,
            queue: VecDeque::new(),
            delivered: 0,
            taken: 0,
            acked: 0,
            ranges: Ranges::default(),
            held: BTreeMap::new(),
            sent: 0,
            unsent: Ranges::default(),
            ack_floor: 0,
            held_since: None,
            streaming_until: Duration::ZERO,
            ready: false,
            flushes: Vec::new(),
            request_flush: false,
            error: None,
            closing: None,
        }
    }

    /// Marks the consumer as attached on the current connection.
    pub(super) fn attach(&mut self, registration: RegistrationId, epoch: Epoch, acked: u64) {
        self.registration = Some(registration);
        self.epoch = epoch;
        self.state = State::Attached;
        self.live = true;
        self.attempts = 0;
        self.raise_ack_floor(acked);
        self.taken = self.taken.max(acked);
        // Discard the queue: the server redelivers all unacked messages, and queued ones may have been withdrawn while
        // disconnected.
        self.queue.clear();
        self.delivered = self.taken;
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
        self.live && (self.acked > self.sent || !self.unsent.is_empty())
    }

    /// Whether to hold back the next ack. To save writes and log space, acks are coalesced while one is in flight or
    /// messages arrive in bulk, unless a caller is waiting or the prefetch could run out.
    pub(super) fn should_linger(&self, now: Duration) -> bool {
        let urgent = !self.flushes.is_empty() || self.closing.is_some();
        let waited = self.held_since.is_some_and(|since| since + ACK_LINGER <= now);
        let in_flight = self.sent > self.ack_floor;
        let many = self.acked - self.sent >= u64::from(self.prefetch / 4).max(1);
        (in_flight || now < self.streaming_until) && !(urgent || waited || many)
    }

    /// Appends the unsent acks to `out`.
    pub(super) fn transmit(&mut self, now: Duration, out: &mut BytesMut) {
        let Some(registration) = self.registration else { return };
        loop {
            let ranges = self.unsent.take(limits::ACK_RANGES_MAX);
            Command::Ack {
                registration,
                epoch: self.epoch,
                up_to: Offset(self.acked),
                ranges: ranges.into_iter().map(|(low, high)| (Offset(low), Offset(high))).collect(),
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
    pub(super) fn on_disconnect(&mut self) {
        self.live = false;
        self.sent = self.ack_floor;
        self.streaming_until = Duration::ZERO;
        self.unsent = self.ranges.clone();
        self.request_flush = !self.flushes.is_empty();
    }

    /// Ends the consumer, with an error for the application if there is one.
    pub(super) fn end(&mut self, error: Option<Error>) {
        self.state = State::Ended;
        self.live = false;
        self.error = error;
        // Queued messages now belong to the next consumer and must not reach the application.
        self.queue.clear();
        self.held.clear();
        self.ranges.clear();
        self.unsent.clear();
    }
}
