//! The state of one producer: queued, in-flight and answered sends.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::BytesMut;

use super::Token;
use super::byte_queue::ByteQueue;
use super::receipt_tracker::ReceiptTracker;
use crate::error::Error;
use crate::message::Message;
use restante_proto::messaging::sharing::{Recipients, SendOptions, Target};
use restante_proto::request::command::{self, Command};
use restante_proto::request::run::RunBuilder;
use restante_proto::wire::frame;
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

/// Where a send goes.
#[derive(Debug)]
pub(super) enum Destination<'a> {
    /// One client, queue or topic, without options. Such a send is queued without an allocation.
    Plain(DestinationKind, &'a str),
    WithOptions(Box<(Recipients, SendOptions)>),
}

impl<'a> Destination<'a> {
    pub(super) fn new(to: &'a Recipients, options: SendOptions) -> Self {
        match (to, options == SendOptions::default()) {
            (Recipients::Client(name), true) => Self::Plain(DestinationKind::Client, name),
            (Recipients::Queue(name), true) => Self::Plain(DestinationKind::Queue, name),
            (Recipients::Topic(name), true) => Self::Plain(DestinationKind::Topic, name),
            _ => Self::WithOptions(Box::new((to.clone(), options))),
        }
    }
}

/// What the name in a send without options refers to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DestinationKind {
    Client,
    Queue,
    Topic,
}

impl DestinationKind {
    fn target(self, name: &str) -> Target<'_> {
        match self {
            Self::Client => Target::Client(name),
            Self::Queue => Target::Queue(name),
            Self::Topic => Target::Topic(name),
        }
    }
}

/// Who waits for the outcome of a send.
#[derive(Debug, Clone, Copy)]
pub(super) enum AckWaiter {
    /// The future of a single send.
    Single(Token),
    /// The message at `index` of the batch with this key.
    Batch { key: usize, index: u32 },
    /// The ack-and-send with this key.
    AckAndSend(usize),
}

/// A send with an assigned sequence number. Its frame is encoded when it is transmitted, so that it can share one with
/// its neighbors and carries the latest confirmation.
#[derive(Debug)]
pub(super) struct Slot {
    /// The position in the producer's `bytes` of the recipient's name, which the content follows.
    start: u64,
    /// The length of the recipient's name, or 0 if there are `options`.
    to_bytes: u32,
    kind: DestinationKind,
    content_bytes: u32,
    options: Option<Box<(Recipients, SendOptions)>>,
    /// `None` once the send has timed out.
    pub(super) waiter: Option<AckWaiter>,
    /// When the send times out, if there is a send timeout.
    pub(super) deadline: Option<Duration>,
    pub(super) answered: bool,
}

/// What a send counts toward `max_pending_bytes` in addition to its recipients and content.
pub(super) const SEND_OVERHEAD_BYTES: usize = 16;

impl Slot {
    /// What the send counts toward `max_pending_bytes`.
    fn pending_bytes(&self) -> usize {
        let to_bytes = self.options.as_ref().map_or(self.to_bytes as usize, |options| options.0.bytes());
        SEND_OVERHEAD_BYTES + to_bytes + self.content_bytes as usize
    }

    fn target<'a>(&'a self, bytes: &'a ByteQueue) -> Target<'a> {
        if let Some(options) = &self.options {
            return options.0.target();
        }
        let Ok(name) = str::from_utf8(bytes.get(self.start, self.to_bytes as usize)) else {
            unreachable!("a string was queued")
        };
        self.kind.target(name)
    }

    fn options(&self) -> Option<&SendOptions> {
        self.options.as_ref().map(|options| &options.1)
    }

    fn content<'a>(&self, bytes: &'a ByteQueue) -> &'a [u8] {
        bytes.get(self.start + u64::from(self.to_bytes), self.content_bytes as usize)
    }
}

/// One producer. Invariant: `base <= cursor <= high <= base + slots.len()`. `cursor` is rewound to resend.
#[derive(Debug)]
pub(super) struct ProducerState {
    pub(super) name: Name,
    pub(super) registration: Option<RegistrationId>,
    pub(super) id: Option<ProducerId>,
    pub(super) state: State,
    /// All its sends are ack-and-sends, which take effect at most once even if they move to a new producer.
    pub(super) is_repeatable: bool,
    /// The lowest unanswered sequence number. The next command confirms everything below it.
    pub(super) base: u64,
    /// Sends, starting at `base`.
    pub(super) slots: VecDeque<Slot>,
    /// The recipients and contents of `slots`.
    pub(super) bytes: ByteQueue,
    /// The next sequence number to transmit on this connection.
    pub(super) cursor: u64,
    /// Sequence numbers below this were transmitted at least once.
    pub(super) high: u64,
    /// Sequence numbers below this may have been transmitted more than once, so one copy's failure says nothing about
    /// the others.
    pub(super) resent_below: u64,
    /// Maximum number of unanswered sends.
    pub(super) max_in_flight: u32,
    /// The highest confirmation sent to the cluster by any command.
    pub(super) confirm_sent: u64,
    /// When the last send was transmitted.
    pub(super) last_send: Duration,
    /// The highest sequence number rewound to after a gap error on this connection.
    pub(super) gap_filled: u64,
    /// Two sequence numbers: of the send that exceeded the in-flight quota, and of the latest gap error that followed.
    pub(super) over_quota: Option<(u64, u64)>,
    /// A further limit on the sends in flight, because all that follow one beyond the budget of a log entry are logged in vain.
    /// It halves when that happens, and grows by one with each answer.
    pub(super) window: u64,
    /// When to resend all unanswered sends.
    pub(super) retry: Option<Duration>,
    /// Transmission is paused until `retry` because the server was temporarily unavailable.
    pub(super) held: bool,
    /// The delay before the next retry.
    pub(super) backoff: Duration,
    /// The server's most recent error. Cleared by the next publish ack.
    pub(super) last_error: Option<ErrorCode>,
    /// Why the producer could not be reopened, until a blocked send has reported it.
    pub(super) reopen_error: Option<ErrorCode>,
    /// The permissions that unanswered sends lack: the end of each range of sequence numbers, by its start.
    pub(super) denials: BTreeMap<u64, (u64, String)>,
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

/// The encoding of an empty list of headers.
const NO_HEADERS: &[u8] = &[0];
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
            is_repeatable: false,
            base: 1,
            slots: VecDeque::new(),
            bytes: ByteQueue::default(),
            cursor: 1,
            high: 1,
            resent_below: 1,
            max_in_flight: max_in_flight.max(1),
            confirm_sent: 0,
            last_send: Duration::ZERO,
            gap_filled: 0,
            over_quota: None,
            window: u64::MAX,
            retry: None,
            held: false,
            backoff: BACKOFF_MIN,
            last_error: None,
            reopen_error: None,
            denials: BTreeMap::new(),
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

    /// Whether its next send uses something that the server's version or the cluster's feature level lacks.
    pub(super) fn awaits_upgrade(&self) -> bool {
        self.last_error.as_ref().is_some_and(crate::error::needs_upgrade)
    }

    pub(super) fn has_capacity(&self) -> bool {
        self.slots.len() < self.max_in_flight as usize
    }

    /// The end of the sequence numbers that are queued and within the in-flight limit.
    fn window_end(&self) -> u64 {
        self.next().min(self.base + self.window.min(self.max_in_flight.into()))
    }

    pub(super) fn has_more(&self) -> bool {
        self.state == State::Open && !self.held && self.cursor < self.window_end()
    }

    /// Queues a send under the next sequence number, and returns what it counts toward `max_pending_bytes`. Only an
    /// ack-and-send has other than one message.
    pub(super) fn push<'a>(
        &mut self,
        to: Destination<'_>,
        messages: impl IntoIterator<Item = &'a Message>,
        waiter: AckWaiter,
        deadline: Option<Duration>,
    ) -> usize {
        let (kind, to, options) = match to {
            Destination::Plain(kind, to) => (kind, to, None),
            Destination::WithOptions(options) => (DestinationKind::Client, "", Some(options)),
        };
        let start = self.bytes.end();
        self.bytes.push(to.as_bytes());
        for message in messages {
            if message.headers().is_empty() {
                self.bytes.push(NO_HEADERS);
            } else {
                self.bytes.push(&frame::encode(message.headers()));
            }
            self.bytes.push(message.payload());
        }
        let to_bytes = to.len() as u32;
        let content_bytes = (self.bytes.end() - start) as u32 - to_bytes;
        let slot =
            Slot { start, to_bytes, kind, content_bytes, options, waiter: Some(waiter), deadline, answered: false };
        let bytes = slot.pending_bytes();
        self.slots.push_back(slot);
        bytes
    }

    /// Releases the recipients and contents of the sends before `base`.
    pub(super) fn release_bytes(&mut self) {
        self.bytes.release(self.slots.front().map_or(self.bytes.end(), |slot| slot.start));
    }

    /// The permission for which a server has denied this send.
    pub(super) fn missing_permission(&self, sequence: u64) -> Option<String> {
        let mut ranges = self.denials.range(..=sequence).rev().map(|(_, range)| range);
        ranges.find(|(end, _)| sequence < *end).map(|(_, permission)| permission.clone())
    }

    /// Forgets the denials of answered sends.
    pub(super) fn release_denials(&mut self) {
        while let Some(first) = self.denials.first_entry().filter(|first| first.get().0 <= self.base) {
            first.remove();
        }
    }

    /// Whether some received publish acks have not been confirmed to the cluster.
    pub(super) fn is_unconfirmed(&self) -> bool {
        self.state == State::Open && self.confirm_sent + 1 < self.base
    }

    pub(super) fn slot(&mut self, sequence: u64) -> Option<&mut Slot> {
        self.slots.get_mut(usize::try_from(sequence.checked_sub(self.base)?).ok()?)
    }

    /// Marks a send as answered, and returns its waiter and the bytes freed. Returns `None` for a duplicate answer.
    pub(super) fn settle(&mut self, sequence: u64) -> Option<(Option<AckWaiter>, usize)> {
        let slot = self.slot(sequence).filter(|slot| !slot.answered)?;
        slot.answered = true;
        let waiter = slot.waiter.take();
        let bytes = slot.pending_bytes();
        if self.slots.front().is_some_and(|slot| slot.answered) {
            while self.slots.front().is_some_and(|slot| slot.answered) {
                self.slots.pop_front();
                self.base += 1;
                self.window = self.window.saturating_add(1);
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
        Some((waiter, bytes))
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
        self.over_quota = None;
        self.retry = None;
        self.held = false;
        // The last confirmation may have been lost, so it must be sent again.
        self.confirm_sent = 0;
        self.tracking.on_disconnect();
    }

    /// Records a gap error, and returns whether it only follows from an earlier send that exceeded the in-flight quota
    /// or the budget of its log entry.
    /// On a slow link such errors arrive for a long time, and a resend for each would multiply the traffic.
    pub(super) fn follows_quota_error(&mut self, sequence: u64) -> bool {
        let failed = self.over_quota.filter(|(first, last)| *first >= self.base && *last < sequence);
        self.over_quota = failed.map(|(first, _)| (first, sequence));
        failed.is_some()
    }

    /// Schedules a resend of all unanswered sends and returns its time. With `hold`, nothing is transmitted until then.
    pub(super) fn retry_later(&mut self, now: Duration, hold: bool) -> Duration {
        self.held |= hold;
        let at = *self.retry.get_or_insert(now + self.backoff);
        self.backoff = (self.backoff * 2).min(BACKOFF_MAX);
        at
    }

    /// Like [`Self::retry_later`], for a send that only has to wait for the next log entry.
    pub(super) fn retry_soon(&mut self, now: Duration) -> Duration {
        self.window = self.window.min(self.max_in_flight.into()).div_ceil(2);
        self.retry = Some(self.retry.filter(|_| self.held).unwrap_or(now + self.backoff / 32));
        self.retry_later(now, true)
    }

    /// Appends frames until `out` holds at least `limit` bytes. A run has at most about `run_bytes` bytes.
    pub(super) fn transmit(&mut self, now: Duration, out: &mut BytesMut, limit: usize, run_bytes: usize) {
        let Some(id) = self.id else { return };
        self.cursor = self.cursor.max(self.base);
        while self.has_more() && out.len() < limit {
            let at = (self.cursor - self.base) as usize;
            if self.slots[at].answered {
                self.cursor += 1;
                continue;
            }
            self.cursor += self.put_run(id, at, run_bytes, out) as u64;
            self.confirm_sent = self.base - 1;
            self.last_send = now;
        }
        self.high = self.high.max(self.cursor);
    }

    /// Appends one frame with as many sends from the slot `at` on as a run and the in-flight limit allow, and returns their
    /// number.
    fn put_run(&self, producer: ProducerId, at: usize, run_bytes: usize, out: &mut BytesMut) -> usize {
        let sequence = Sequence(self.base + at as u64);
        let confirmed = Sequence(self.base - 1);
        let waiting = self.slots.range(at..(self.window_end() - self.base) as usize);
        let mut run = RunBuilder::new(run_bytes);
        let is_alone = waiting.len() == 1;
        let added = waiting.take_while(|slot| {
            !is_alone
                && !slot.answered
                && run.try_push(slot.target(&self.bytes), slot.options(), slot.content_bytes as usize)
        });
        let count = added.count().max(1);
        let first = &self.slots[at];
        let command = match (first.target(&self.bytes), first.options()) {
            _ if count > 1 => run.finish(producer, sequence, confirmed),
            (Target::Client(to), None) => Command::Send { producer, sequence, confirmed, to },
            (to, options) => Command::SendWithOptions {
                producer,
                sequence,
                confirmed,
                to,
                options: options.copied().unwrap_or_default(),
            },
        };
        let slots = self.slots.range(at..at + count);
        let bytes = slots.clone().map(|slot| slot.content_bytes as usize).sum();
        frame::put_head(out, command::KIND, &command, bytes);
        out.reserve(bytes);
        slots.for_each(|slot| out.extend_from_slice(slot.content(&self.bytes)));
        count
    }
}
