//! The sends of one producer, from their acceptance by an adapter to their outcomes.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use restante_proto::wire::client::{OutcomeRun, Reply, SendFailure};
use restante_proto::wire::frame;
use restante_proto::{ErrorCode, ProducerId, SendOutcome, Sequence};
use restante_runtime::Instant;

use crate::message::{OutgoingMessage, leading_run};

/// Delay before sends that have failed without an outcome are submitted again.
const RESEND_DELAY: Duration = Duration::from_millis(100);
/// The delay grows to this multiple if a quota blocks the same send again, although the local state had room for it.
const BLOCKED_DELAY_FACTOR_MAX: u32 = 10;
/// A blocked message waits one more [`RESEND_DELAY`] for each this many bytes.
const BLOCKED_BYTES_PER_DELAY: usize = 128 << 10;
/// The first delay after a send for which its log entry had no budget left. It doubles up to [`RESEND_DELAY`] while none succeeds.
const BUSY_DELAY_MIN: Duration = Duration::from_millis(3);
/// The number of messages in flight below which only a quota or the budget of entries reduces it.
const WINDOW_MIN: usize = 16;
/// After a send has exceeded the budget of its entry, the window keeps its size for this many round trips. Each attempt with a
/// larger window that fails logs a whole window of messages in vain.
const BUSY_HOLD_ROUNDS: usize = 16;
/// The usual size of a send command without its content, in bytes.
const COMMAND_BYTES: usize = 64;

/// A message with its final outcome.
#[derive(Debug)]
pub struct Published<T> {
    /// The message.
    pub message: OutgoingMessage,
    /// What was pushed with it.
    pub token: T,
    /// Whether and where it is stored.
    pub outcome: SendOutcome,
}

/// A limit on the messages in flight. It shrinks with each pause, because the sends after a failed one are logged in vain.
#[derive(Debug, Clone, Copy)]
struct Window {
    size: usize,
    /// Number of further outcomes before it grows.
    outcomes_until_growth: usize,
    /// Whether it grows by one for each `size` outcomes, instead of for each outcome. The budget of an entry is the same for the
    /// next one, so doubling the window would exceed it again at once.
    grows_slowly: bool,
}

impl Window {
    fn new(size: usize) -> Self {
        Self { size, outcomes_until_growth: 1, grows_slowly: false }
    }

    /// The window after a send for which its entry had no budget left.
    fn after_busy(size: usize) -> Self {
        Self { size, outcomes_until_growth: size.saturating_mul(BUSY_HOLD_ROUNDS), grows_slowly: true }
    }

    fn on_outcome(&mut self) {
        self.outcomes_until_growth -= 1;
        if self.outcomes_until_growth == 0 {
            self.size = self.size.saturating_add(1);
            self.outcomes_until_growth = if self.grows_slowly { self.size } else { 1 };
        }
    }
}

/// Why nothing is submitted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Pause {
    /// A send has failed. With `is_blocked`, it waits for room after this time.
    Until { at: Instant, is_blocked: bool },
    /// A quota blocks the first message.
    ForRoom,
}

/// Numbers messages, groups them into runs, and reports each one's outcome once and in order. `T` is what the adapter needs to
/// answer a message, such as a packet id.
///
/// A send that fails without an outcome, such as on a full disk, is sent again with all later ones, which the producer's
/// sequence deduplicates.
#[derive(Debug)]
pub struct Publisher<T> {
    producer: ProducerId,
    /// The last sequence whose outcome was taken.
    confirmed: u64,
    /// The messages after `confirmed`, and the token of each.
    messages: VecDeque<OutgoingMessage>,
    tokens: VecDeque<T>,
    /// The outcomes of the last reply that are not taken yet, and the sequence at which the first run starts.
    outcomes: VecDeque<OutcomeRun>,
    first_outcome: u64,
    /// How many of `messages` were submitted.
    submitted: usize,
    bytes: usize,
    in_flight_max: usize,
    window: Window,
    pause: Option<Pause>,
    /// Number of outcomes in the last reply. It is about what one log entry has taken.
    last_outcomes: usize,
    /// The highest sequence that has failed.
    last_failed: u64,
    /// How often the first of `messages` has failed.
    failed_attempts: u32,
    /// These two are boxed, so that idle connections do not pay for their size.
    blocked: Option<Box<SendFailure>>,
    denial: Option<Box<ErrorCode>>,
}

impl<T> Publisher<T> {
    /// Starts at the first sequence of `producer`. At most `in_flight_max` sends await their outcomes, or fewer under a quota.
    pub fn new(producer: ProducerId, in_flight_max: usize) -> Self {
        Self {
            producer,
            confirmed: 0,
            messages: VecDeque::new(),
            tokens: VecDeque::new(),
            outcomes: VecDeque::new(),
            first_outcome: 0,
            submitted: 0,
            bytes: 0,
            in_flight_max,
            window: Window::new(usize::MAX),
            pause: None,
            last_outcomes: 0,
            last_failed: 0,
            failed_attempts: 0,
            blocked: None,
            denial: None,
        }
    }

    /// Queues a message. The adapter must stop reading while [`Self::bytes`] exceeds its connection's share.
    pub fn push(&mut self, message: OutgoingMessage, token: T) {
        self.bytes += message.memory_bytes();
        self.messages.push_back(message);
        self.tokens.push_back(token);
    }

    /// The messages without an outcome, in order.
    pub fn messages(&self) -> impl Iterator<Item = &OutgoingMessage> {
        self.messages.iter()
    }

    /// Number of messages without an outcome.
    pub fn len(&self) -> usize {
        self.messages.len()
    }

    /// Whether every message has its outcome.
    pub fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    /// Memory that the messages without an outcome take, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Number of outcomes so far.
    pub fn confirmed(&self) -> u64 {
        self.confirmed
    }

    /// Whether a message is in no command yet.
    pub fn has_unsubmitted(&self) -> bool {
        self.submitted < self.messages.len()
    }

    /// Whether a send that has failed still has no outcome.
    pub fn is_deferred(&self) -> bool {
        self.last_failed > self.confirmed
    }

    /// The quota or the full disk that holds messages back, until all of those have their outcomes.
    pub fn blocked(&self) -> Option<&SendFailure> {
        self.blocked.as_deref()
    }

    /// The permission that the last denied send has lacked.
    pub fn denial(&self) -> Option<&ErrorCode> {
        self.denial.as_deref()
    }

    /// The number of messages that may be in flight.
    fn window(&self) -> usize {
        self.window.size.min(self.in_flight_max)
    }

    /// Appends the commands for the messages that may be submitted now.
    pub fn submit(&mut self, commands: &mut Vec<Bytes>) {
        self.submit_first(self.len(), commands);
    }

    /// Like [`Self::submit`], for only the first `count` of [`Self::messages`].
    pub fn submit_first(&mut self, count: usize, commands: &mut Vec<Bytes>) {
        let end = count.min(self.len()).min(self.window());
        if self.pause.is_some() || self.submitted >= end {
            return;
        }
        let messages = &self.messages.make_contiguous()[..end];
        let bytes = messages[self.submitted..].iter().map(|it| it.content.len() + COMMAND_BYTES).sum();
        let mut encoded = BytesMut::with_capacity(bytes);
        loop {
            let sequence = Sequence(self.confirmed + 1 + self.submitted as u64);
            let numbers = (self.producer, sequence, Sequence(self.confirmed));
            let Some((run, command)) = leading_run(&messages[self.submitted..], numbers) else { return };
            frame::put_postcard(&mut encoded, &command);
            run.iter().for_each(|message| encoded.extend_from_slice(&message.content));
            commands.push(encoded.split().freeze());
            self.submitted += run.len();
        }
    }

    /// Removes the first `count` of [`Self::messages`], which take no sequence. They must never have been submitted.
    pub fn remove_first(&mut self, count: usize) {
        self.bytes -= self.messages.drain(..count).map(|it| it.memory_bytes()).sum::<usize>();
        self.tokens.drain(..count);
    }

    /// Handles a reply about sends. Returns any other reply, and one that says that the producer is closed.
    ///
    /// Call [`Self::next_outcome`] until it returns `None` before passing the next reply.
    pub fn on_reply(&mut self, reply: Reply, now: Instant) -> Option<Reply> {
        match reply {
            Reply::PublishAcks { first, outcomes, .. } => {
                self.first_outcome = first.0;
                self.last_outcomes = outcomes.iter().map(|run| run.count as usize).sum();
                self.outcomes = outcomes.into();
            }
            Reply::SendDenied { user, permission, .. } => {
                self.denial = Some(Box::new(ErrorCode::PermissionDenied { user, permission }));
            }
            Reply::SendFailed { sequence, reason, .. } if reason != SendFailure::ProducerClosed => {
                self.on_failed(sequence, reason, now);
            }
            other => return Some(other),
        }
        None
    }

    fn on_failed(&mut self, Sequence(sequence): Sequence, reason: SendFailure, now: Instant) {
        if let SendFailure::TooManyInFlight { max_in_flight } = reason {
            self.in_flight_max = max_in_flight.max(1) as usize;
        }
        self.last_failed = self.last_failed.max(sequence);
        if sequence <= self.confirmed {
            return;
        }
        if self.pause.is_none() {
            self.start_pause(&reason, now);
        }
        if matches!(reason, SendFailure::Blocked(_) | SendFailure::Unavailable(ErrorCode::DiskFull)) {
            self.blocked = Some(Box::new(reason));
        }
    }

    fn start_pause(&mut self, reason: &SendFailure, now: Instant) {
        self.failed_attempts = self.failed_attempts.saturating_add(1);
        let (delay, window) = match reason {
            // The next log entry has a new budget, which takes about as many messages as this one did.
            SendFailure::Unavailable(ErrorCode::Busy) => {
                let delay = BUSY_DELAY_MIN.saturating_mul(2_u32.saturating_pow(self.failed_attempts - 1));
                let smaller = if self.failed_attempts == 1 { self.window() - 1 } else { self.window() / 2 };
                (delay.min(RESEND_DELAY), Window::after_busy(self.last_outcomes.min(smaller).max(1)))
            }
            SendFailure::Blocked(_) => {
                let for_size = self.messages.front().map_or(0, |it| it.content.len() / BLOCKED_BYTES_PER_DELAY);
                let factor = self.failed_attempts.min(BLOCKED_DELAY_FACTOR_MAX) + for_size as u32;
                (RESEND_DELAY * factor, Window::new(1))
            }
            _ => (RESEND_DELAY, Window::new(self.window().div_ceil(2).max(WINDOW_MIN))),
        };
        self.window = window;
        self.pause = Some(Pause::Until { at: now + delay, is_blocked: matches!(reason, SendFailure::Blocked(_)) });
    }

    /// Takes the first message, if its outcome has arrived.
    pub fn next_outcome(&mut self) -> Option<Published<T>> {
        let outcome = loop {
            let run = self.outcomes.front()?;
            let index = (self.confirmed + 1).checked_sub(self.first_outcome)?;
            if index < u64::from(run.count) {
                break run.nth(index as u32).outcome;
            }
            // This also skips the second answer to a send that was submitted twice.
            self.first_outcome += u64::from(run.count);
            self.outcomes.pop_front();
        };
        let (message, token) = self.messages.pop_front().zip(self.tokens.pop_front())?;
        self.bytes -= message.memory_bytes();
        self.confirmed += 1;
        self.submitted = self.submitted.saturating_sub(1);
        self.failed_attempts = 0;
        self.window.on_outcome();
        if !self.is_deferred() {
            self.blocked = None;
        }
        Some(Published { message, token, outcome })
    }

    /// When [`Self::advance`] must be called at the latest.
    pub fn deadline(&self) -> Option<Instant> {
        if let Some(Pause::Until { at, .. }) = self.pause { Some(at) } else { None }
    }

    /// Ends a pause whose time is over, so that the messages without an outcome are submitted again, or
    /// [wait for room](Self::awaits_room).
    pub fn advance(&mut self, now: Instant) {
        if let Some(Pause::Until { at, is_blocked }) = self.pause
            && at <= now
        {
            self.pause = (is_blocked && !self.is_empty()).then_some(Pause::ForRoom);
            self.submitted = 0;
        }
    }

    /// The message that a quota blocks. It is submitted again only after [`Self::on_room`], which the adapter must call once
    /// [`BoundConnection::wait_for_room`](crate::BoundConnection::wait_for_room) has returned.
    pub fn awaits_room(&self) -> Option<&OutgoingMessage> {
        self.messages.front().filter(|_| self.pause == Some(Pause::ForRoom))
    }

    /// Ends the wait for room.
    pub fn on_room(&mut self) {
        self.pause.take_if(|pause| *pause == Pause::ForRoom);
    }

    /// Lets a blocked message be sent again, because it may now exceed its quota. Only its first delay is cut short, so that a message
    /// which still does not fit is not logged again with every call.
    pub fn resume(&mut self) {
        if self.failed_attempts == 1 && matches!(self.pause, Some(Pause::Until { is_blocked: true, .. })) {
            self.pause = None;
            self.submitted = 0;
        }
        self.on_room();
    }

    /// Gives up the messages without an outcome. Some may still be stored, so no message may be pushed afterwards.
    pub fn abandon(&mut self) {
        self.messages = VecDeque::new();
        self.tokens = VecDeque::new();
        self.submitted = 0;
        self.bytes = 0;
    }

    /// Frees the memory of a past burst.
    pub fn shrink(&mut self) {
        self.messages.shrink_to_fit();
        self.tokens.shrink_to_fit();
        self.outcomes.shrink_to_fit();
    }
}
