//! The state of one producer: queued, in-flight and answered sends.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::{Bytes, BytesMut};

use super::Token;
use super::receipt_tracker::ReceiptTracker;
use crate::error::Error;
use restante_proto::command::Command;
use restante_proto::{ErrorCode, Name, ProducerId, RegistrationId, Sequence};

/// A producer's lifecycle.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum State {
    /// An `OpenProducer` is outstanding.
    Opening,
    /// The producer has an id and accepts sends.
    Open,
    /// The cluster closed the producer while no outcome was unknown. The next send reopens it.
    Expired,
    /// A `CloseProducer` is outstanding.
    Closing,
    /// The producer has failed permanently.
    Lost(Error),
}

/// A send with an assigned sequence number.
#[derive(Debug)]
pub(super) struct Slot {
    /// The encoded frame. Its `confirmed` field may be stale when resent, which is harmless because confirmations are
    /// monotonic.
    pub(super) frame: Bytes,
    /// The future waiting for the publish ack, unless it has timed out.
    pub(super) token: Option<Token>,
    pub(super) enqueued_at: Duration,
    pub(super) answered: bool,
}

/// One producer. Invariant: `base <= cursor <= high <= base + slots.len()`. `cursor` is rewound to resend.
#[derive(Debug)]
pub(super) struct ProducerState {
    pub(super) name: Name,
    pub(super) registration: Option<RegistrationId>,
    pub(super) id: Option<ProducerId>,
    pub(super) state: State,
    /// The lowest unanswered sequence number. The next command confirms everything below it.
    pub(super) base: u64,
    /// Sends, starting at `base`.
    pub(super) slots: VecDeque<Slot>,
    /// The next sequence number to transmit on this connection.
    pub(super) cursor: u64,
    /// Sequence numbers below this were transmitted at least once.
    pub(super) high: u64,
    /// Sequence numbers below this may have been transmitted more than once, so one copy's failure says nothing about
    /// the others.
    pub(super) resent_below: u64,
    /// Maximum number of unanswered sends.
    pub(super) max_in_flight: u32,
    /// Sequence numbers below this were queued before `max_in_flight` was lowered, so their frames may confirm too
    /// little.
    pub(super) oversized_below: u64,
    /// The highest `Confirm` inserted before such a frame on this connection.
    pub(super) confirmed: u64,
    /// The highest confirmation sent to the cluster by any command.
    pub(super) confirm_sent: u64,
    /// When the last send was queued.
    pub(super) last_send: Duration,
    /// The highest sequence number rewound to after a gap error on this connection.
    pub(super) gap_filled: u64,
    /// When to resend all unanswered sends.
    pub(super) retry: Option<Duration>,
    /// Transmission is paused until `retry` because the server was temporarily unavailable.
    pub(super) held: bool,
    /// The delay before the next retry.
    pub(super) backoff: Duration,
    /// The server's most recent error. Cleared by the next publish ack.
    pub(super) last_error: Option<ErrorCode>,
    /// Sends below this sequence number have been answered or have timed out.
    pub(super) timed_out_below: u64,
    /// The producer is in the transmit queue.
    pub(super) ready: bool,
    /// A send is blocked on this producer's capacity.
    pub(super) has_waiters: bool,
    /// `Some` once the application has asked to close, with the token of the waiting future if there is one.
    pub(super) closing: Option<Option<Token>>,
    pub(super) tracking: ReceiptTracker,
}

/// The initial retry delay for sends. It doubles up to [`BACKOFF_MAX`].
pub(super) const BACKOFF_MIN: Duration = Duration::from_millis(50);
pub(super) const BACKOFF_MAX: Duration = Duration::from_secs(1);

impl ProducerState {
    pub(super) fn new(name: Name, max_in_flight: u32) -> Self {
        Self {
            name,
            registration: None,
            id: None,
            state: State::Opening,
            base: 1,
            slots: VecDeque::new(),
            cursor: 1,
            high: 1,
            resent_below: 1,
            max_in_flight: max_in_flight.max(1),
            oversized_below: 1,
            confirmed: 0,
            confirm_sent: 0,
            last_send: Duration::ZERO,
            gap_filled: 0,
            retry: None,
            held: false,
            backoff: BACKOFF_MIN,
            last_error: None,
            timed_out_below: 1,
            ready: false,
            has_waiters: false,
            closing: None,
            tracking: ReceiptTracker::default(),
        }
    }

    /// The sequence number of the next send.
    pub(super) fn next(&self) -> u64 {
        self.base + self.slots.len() as u64
    }

    pub(super) fn has_capacity(&self) -> bool {
        self.slots.len() < self.max_in_flight as usize
    }

    pub(super) fn has_more(&self) -> bool {
        self.state == State::Open
            && !self.held
            && self.cursor < self.next().min(self.base + u64::from(self.max_in_flight))
    }

    /// Lowers the in-flight limit, also for sends that are already queued.
    pub(super) fn lower_max_in_flight(&mut self, max_in_flight: u32) {
        self.max_in_flight = self.max_in_flight.min(max_in_flight).max(1);
        self.oversized_below = self.next();
    }

    /// Whether some received publish acks have not been confirmed to the cluster.
    pub(super) fn is_unconfirmed(&self) -> bool {
        self.state == State::Open && self.confirm_sent + 1 < self.base
    }

    pub(super) fn slot(&mut self, sequence: u64) -> Option<&mut Slot> {
        self.slots.get_mut(usize::try_from(sequence.checked_sub(self.base)?).ok()?)
    }

    /// Marks a send as answered, and returns its token and the bytes freed. Returns `None` for a duplicate answer.
    pub(super) fn settle(&mut self, sequence: u64) -> Option<(Option<Token>, usize)> {
        let slot = self.slot(sequence).filter(|slot| !slot.answered)?;
        slot.answered = true;
        let bytes = std::mem::take(&mut slot.frame).len();
        let token = slot.token.take();
        if self.slots.front().is_some_and(|slot| slot.answered) {
            while self.slots.front().is_some_and(|slot| slot.answered) {
                self.slots.pop_front();
                self.base += 1;
            }
            self.cursor = self.cursor.max(self.base);
            self.resent_below = self.resent_below.max(self.base);
            self.timed_out_below = self.timed_out_below.max(self.base);
            // The producer is making progress, so cancel a retry that was scheduled for a gap.
            if !self.held {
                self.retry = None;
            }
            self.backoff = BACKOFF_MIN;
            self.last_error = None;
        }
        Some((token, bytes))
    }

    /// Resends from `sequence` onwards. The cursor never moves forward past an untransmitted send.
    pub(super) fn rewind(&mut self, sequence: u64) {
        self.cursor = self.cursor.min(sequence).max(self.base);
        self.resent_below = self.high;
    }

    /// Prepares to resend everything unanswered on the next connection.
    pub(super) fn on_disconnect(&mut self) {
        self.rewind(self.base);
        self.gap_filled = 0;
        self.retry = None;
        self.held = false;
        // The last confirmation may have been lost, so it must be sent again.
        self.confirm_sent = 0;
        self.confirmed = 0;
        self.tracking.on_disconnect();
    }

    /// Schedules a resend of all unanswered sends and returns its time. With `hold`, nothing is transmitted until then.
    pub(super) fn retry_later(&mut self, now: Duration, hold: bool) -> Duration {
        self.held |= hold;
        let at = *self.retry.get_or_insert(now + self.backoff);
        self.backoff = (self.backoff * 2).min(BACKOFF_MAX);
        at
    }

    /// Appends frames until `out` holds at least `limit` bytes.
    pub(super) fn transmit(&mut self, out: &mut BytesMut, limit: usize) {
        self.cursor = self.cursor.max(self.base);
        while self.has_more() && out.len() < limit {
            let at = (self.cursor - self.base) as usize;
            if !self.slots[at].answered {
                self.confirm_for(self.cursor, out);
                out.extend_from_slice(&self.slots[at].frame);
            }
            self.cursor += 1;
        }
        self.high = self.high.max(self.cursor);
    }

    /// Inserts a `Confirm` before a frame whose own confirmation is too old. Otherwise the cluster would count acked
    /// sends as in flight and reject the frame.
    fn confirm_for(&mut self, sequence: u64, out: &mut BytesMut) {
        let confirmed = self.base - 1;
        if sequence < self.oversized_below
            && sequence > self.confirmed + u64::from(self.max_in_flight)
            && confirmed > self.confirmed
            && let Some(producer) = self.id
        {
            Command::Confirm { producer, confirmed: Sequence(confirmed) }.put(out, &[]);
            self.confirmed = confirmed;
            self.confirm_sent = self.confirm_sent.max(confirmed);
        }
    }
}
