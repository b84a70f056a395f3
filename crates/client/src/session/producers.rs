//! Producers: sequence numbers, flow control, publish acks and retries.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use rustc_hash::FxHashMap;
use slab::Slab;

use super::producer::{ProducerState, Slot, State};
use super::requests::RequestKind;
use super::{AbortReason, Error, Output, PublishAck, Response, SendError, Session, TRANSMIT_BYTES, Token};
use crate::message::Message;
use restante_proto::client::{OutcomeRun, SendFailure};
use restante_proto::command::Command;
use restante_proto::sharing::Recipients;
use restante_proto::sharing::SendOptions;
use restante_proto::{ErrorCode, Name, Offset, ProducerId, RequestId, SendOutcome, Sequence, frame};

/// All producers, indexed by the key that their handles hold.
#[derive(Debug, Default)]
pub(super) struct Producers {
    pub(super) all: Slab<ProducerState>,
    pub(super) by_id: FxHashMap<ProducerId, usize>,
    /// Round-robin queue of producers with frames to transmit.
    ready: VecDeque<usize>,
    /// Bytes of unanswered sends across all producers.
    pub(super) pending: usize,
    /// A send is blocked until `pending` decreases.
    has_waiters: bool,
    /// Frames are encoded here and split off, so that many share one allocation.
    arena: BytesMut,
}

/// The result of trying to queue a send.
#[derive(Debug)]
pub enum SendAttempt {
    /// Queued with this sequence number.
    Sent(Sequence),
    /// The producer is at `max_in_flight` or is reopening. Retry after the next [`Output::Capacity`].
    InFlightLimit,
    /// The client is at `max_pending_bytes`. Retry after the next [`Output::Capacity`].
    BufferFull,
    /// The producer is unusable.
    Failed(Error),
}

/// Bytes that one producer may transmit per round-robin turn.
const TURN_BYTES: usize = 64 << 10;
/// Size of an arena allocation. Large frames are allocated separately.
const CHUNK_BYTES: usize = 64 << 10;

impl Producers {
    pub(super) fn name(&self, key: usize) -> Option<&Name> {
        self.all.get(key).map(|producer| &producer.name)
    }

    /// Removes a producer that has no outstanding sends.
    pub(super) fn remove(&mut self, key: usize) {
        if let Some(producer) = self.all.try_remove(key) {
            debug_assert!(producer.slots.is_empty(), "a removed producer has no sends in flight");
            if let Some(id) = producer.id {
                self.by_id.remove(&id);
            }
        }
    }

    /// Whether no producer has outstanding sends.
    pub(super) fn is_idle(&self) -> bool {
        self.all.iter().all(|(_, producer)| producer.slots.is_empty())
    }

    pub(super) fn make_ready(&mut self, key: usize) {
        let producer = &mut self.all[key];
        if !producer.ready && producer.has_more() {
            producer.ready = true;
            self.ready.push_back(key);
        }
    }

    pub(super) fn encode(&mut self, command: &Command<'_>, content: &dyn Fn(&mut BytesMut), size: usize) -> Bytes {
        if self.arena.capacity() - self.arena.len() < size {
            self.arena = BytesMut::with_capacity(if size > CHUNK_BYTES / 4 { size } else { CHUNK_BYTES });
        }
        debug_assert!(self.arena.is_empty(), "earlier frames were split off");
        command.put(&mut self.arena, &[]);
        content(&mut self.arena);
        let length = (self.arena.len() - 4) as u32;
        self.arena[..4].copy_from_slice(&length.to_le_bytes());
        self.arena.split().freeze()
    }
}

impl Session {
    /// Opens a producer. Completes with [`Response::ProducerOpened`].
    pub fn open_producer(&mut self, now: Duration, name: &Name, token: Token) {
        if let Some(error) = self.unusable() {
            return self.respond(Some(token), Err(error));
        }
        let producer = self.producers.all.insert(ProducerState::new(name.clone(), self.settings.max_in_flight));
        self.request(now, RequestKind::OpenProducer { producer }, token);
    }

    /// Closes a producer after its queued sends complete. `token` is `None` if the handle was dropped.
    pub fn close_producer(&mut self, now: Duration, key: usize, token: Option<Token>) {
        match self.producers.all.get_mut(key) {
            // `Session::close` is already closing this producer.
            Some(producer) if producer.state == State::Closing => self.respond(token, Ok(Response::Done)),
            Some(producer) if self.ended.is_none() => {
                if token.is_some() || producer.closing.is_none() {
                    producer.closing = Some(token);
                }
                self.close_producer_if_done(now, key);
            }
            _ => {
                self.producers.remove(key);
                self.respond(token, Ok(Response::Done));
            }
        }
    }

    pub(super) fn close_producers(&mut self, now: Duration) {
        let keys: Vec<usize> = self.producers.all.iter().map(|(key, _)| key).collect();
        for key in keys {
            self.close_producer(now, key, None);
        }
        self.outputs.push_back(Output::Capacity(None));
    }

    pub(super) fn close_producer_if_done(&mut self, now: Duration, key: usize) {
        let Some(producer) = self.producers.all.get_mut(key) else { return };
        let Some(token) = producer.closing.filter(|_| producer.slots.is_empty()) else { return };
        match (&producer.state, producer.id) {
            (State::Open, Some(id)) => {
                producer.state = State::Closing;
                producer.closing = Some(None);
                self.stop_tracking(key, None);
                let deadline = now + self.settings.timeout;
                self.arm(deadline);
                self.request_with(
                    RequestKind::CloseProducer { producer: key, id },
                    token,
                    token.is_some().then_some(deadline),
                );
            }
            (State::Opening | State::Open | State::Closing, _) => {}
            (State::Expired | State::Lost(_), _) => {
                self.producers.remove(key);
                self.respond(token, Ok(Response::Done));
            }
        }
    }

    /// Queues a message for one client. Its result is an [`Output::PublishAck`] with `token`.
    pub fn send(&mut self, now: Duration, key: usize, to: &str, message: &Message, token: Token) -> SendAttempt {
        self.enqueue(now, key, to.len(), message, token, |producer, sequence, confirmed| Command::Send {
            producer,
            sequence,
            confirmed,
            to,
        })
    }

    /// Queues a message with arbitrary recipients and options. If `delivered` is set, an [`Output::DeliveryReceipt`]
    /// follows with that token.
    pub fn send_with_options(
        &mut self,
        now: Duration,
        key: usize,
        to: &Recipients,
        message: &Message,
        token: Token,
        delivered: Option<Token>,
    ) -> SendAttempt {
        let options = SendOptions { receipt: delivered.is_some(), ..message.options() };
        let sent = self.enqueue(now, key, to.bytes(), message, token, |producer, sequence, confirmed| {
            Command::SendWithOptions { producer, sequence, confirmed, to: to.target(), options }
        });
        if let (SendAttempt::Sent(sequence), Some(token)) = (&sent, delivered) {
            self.track(now, key, sequence.0, token);
        }
        sent
    }

    fn enqueue<'a>(
        &mut self,
        now: Duration,
        key: usize,
        to_bytes: usize,
        message: &Message,
        token: Token,
        command: impl FnOnce(ProducerId, Sequence, Sequence) -> Command<'a>,
    ) -> SendAttempt {
        if let Some(error) = self.unusable() {
            return SendAttempt::Failed(error);
        }
        let Some(producer) = self.producers.all.get_mut(key) else { return SendAttempt::Failed(Error::Closed) };
        match &producer.state {
            State::Open => {}
            State::Opening => {
                producer.has_waiters = true;
                return SendAttempt::InFlightLimit;
            }
            State::Expired => {
                producer.has_waiters = true;
                self.reopen(key);
                return SendAttempt::InFlightLimit;
            }
            State::Closing => return SendAttempt::Failed(Error::Closed),
            State::Lost(error) => return SendAttempt::Failed(error.clone()),
        }
        if !producer.has_capacity() {
            producer.has_waiters = true;
            return SendAttempt::InFlightLimit;
        }
        let headers = message.headers();
        let size = message.payload().len()
            + to_bytes
            + headers.iter().map(|(name, value)| name.len() + value.len() + 10).sum::<usize>()
            + 64;
        if self.producers.pending > 0 && self.producers.pending + size > self.settings.max_pending_bytes {
            self.producers.has_waiters = true;
            return SendAttempt::BufferFull;
        }
        let Some(id) = producer.id else { return SendAttempt::Failed(Error::Closed) };
        let (sequence, confirmed) = (producer.next(), producer.base - 1);
        let content = |buffer: &mut BytesMut| {
            frame::put_postcard(buffer, headers);
            buffer.extend_from_slice(message.payload());
        };
        let frame = self.producers.encode(&command(id, Sequence(sequence), Sequence(confirmed)), &content, size);
        self.producers.pending += frame.len();
        let producer = &mut self.producers.all[key];
        producer.confirm_sent = producer.confirm_sent.max(confirmed);
        producer.last_send = now;
        producer.slots.push_back(Slot { frame, token: Some(token), enqueued_at: now, answered: false });
        self.producers.make_ready(key);
        if let Some(timeout) = self.settings.send_timeout {
            self.arm(now + timeout);
        }
        SendAttempt::Sent(Sequence(sequence))
    }

    /// Appends the producers' queued frames, round-robin.
    pub(super) fn transmit_sends(&mut self, out: &mut BytesMut) {
        while out.len() < TRANSMIT_BYTES {
            let Some(key) = self.producers.ready.pop_front() else { return };
            let Some(producer) = self.producers.all.get_mut(key) else { continue };
            producer.ready = false;
            producer.transmit(out, TRANSMIT_BYTES.min(out.len() + TURN_BYTES));
            self.producers.make_ready(key);
        }
    }

    /// Handles publish acks for consecutive sequence numbers starting at `first`.
    pub(super) fn on_publish_acks(
        &mut self,
        now: Duration,
        id: ProducerId,
        first: Sequence,
        outcomes: &[OutcomeRun],
    ) -> Result<(), &'static str> {
        let Some(&key) = self.producers.by_id.get(&id) else { return Ok(()) };
        let producer = &self.producers.all[key];
        let count: u64 = outcomes.iter().map(|run| u64::from(run.count)).sum();
        if first.0.checked_add(count).is_none_or(|end| end > producer.high.max(producer.base)) {
            return Err("publish ack for a sequence number that was never sent");
        }
        for (sequence, outcome) in (first.0..).zip(outcomes.iter().flat_map(|run| run.iter())) {
            let empty = PublishAck {
                sequence: Sequence(sequence),
                offset: Offset(0),
                inboxes: 0,
                skipped_full: 0,
                scheduled: None,
            };
            let result = match outcome {
                SendOutcome::Accepted(offset) => Ok(PublishAck { offset, inboxes: 1, ..empty }),
                SendOutcome::Reached { inboxes, full } => Ok(PublishAck { inboxes, skipped_full: full, ..empty }),
                SendOutcome::Scheduled(time) => Ok(PublishAck { scheduled: Some(time.into()), ..empty }),
                SendOutcome::Rejected(error_code) => Err(SendError::Rejected(error_code)),
            };
            self.settle(key, sequence, result);
        }
        self.settled(now, key);
        Ok(())
    }

    pub(super) fn settle(&mut self, key: usize, sequence: u64, result: Result<PublishAck, SendError>) {
        if let Some((token, bytes)) = self.producers.all[key].settle(sequence) {
            self.producers.pending -= bytes;
            if let Err(error) = &result {
                self.untrack(key, sequence, error);
            }
            self.outputs.push_back(Output::PublishAck { token, sequence: Sequence(sequence), result });
        }
    }

    /// Wakes blocked sends, schedules a confirmation and finishes closing after some of a producer's sends have
    /// completed.
    pub(super) fn settled(&mut self, now: Duration, key: usize) {
        let producer = &mut self.producers.all[key];
        let due = (producer.is_unconfirmed()).then_some(producer.last_send.max(now) + self.settings.confirm_after);
        if producer.has_capacity() && std::mem::take(&mut producer.has_waiters) {
            self.outputs.push_back(Output::Capacity(Some(key)));
        }
        // One send is always allowed, however small `max_pending_bytes` is.
        let has_capacity = self.producers.pending == 0 || self.producers.pending < self.settings.max_pending_bytes;
        if has_capacity && std::mem::take(&mut self.producers.has_waiters) {
            self.outputs.push_back(Output::Capacity(None));
        }
        if let Some(due) = due {
            self.arm(due);
        }
        // Sends queued before `max_in_flight` was lowered may now be within the limit.
        self.producers.make_ready(key);
        self.close_producer_if_done(now, key);
    }

    /// Handles a send that the cluster did not process.
    pub(super) fn on_send_failed(
        &mut self,
        now: Duration,
        id: ProducerId,
        sequence: Sequence,
        reason: SendFailure,
    ) -> Result<(), &'static str> {
        let Some(&key) = self.producers.by_id.get(&id) else { return Ok(()) };
        let producer = &mut self.producers.all[key];
        if reason == SendFailure::ProducerClosed {
            self.on_producer_closed(now, key, sequence);
            return Ok(());
        }
        if sequence.0 >= producer.high.max(producer.base) {
            return Err("failure for a sequence number that was never sent");
        }
        if producer.slot(sequence.0).is_none_or(|slot| slot.answered) {
            return Ok(());
        }
        match reason {
            SendFailure::ProducerClosed => {}
            SendFailure::Gap { expected } => {
                if producer.held || expected.0 < producer.base || expected.0 >= producer.high {
                    return Ok(());
                }
                // Every send after a gap gets this error, so rewind only on the first. If the same gap is reported
                // again, back off to avoid a retry storm.
                if expected.0 > producer.gap_filled {
                    producer.gap_filled = expected.0;
                    producer.rewind(expected.0);
                    self.producers.make_ready(key);
                } else {
                    let at = producer.retry_later(now, false);
                    self.arm(at);
                }
            }
            SendFailure::ContentMismatch => {
                self.settle(key, sequence.0, Err(SendError::Failed(SendFailure::ContentMismatch)));
                self.settled(now, key);
            }
            SendFailure::AlreadyConfirmed => {
                self.settle(key, sequence.0, Err(SendError::Unknown(AbortReason::Forgotten)));
                self.settled(now, key);
            }
            SendFailure::TooManyInFlight { max_in_flight } => {
                producer.lower_max_in_flight(max_in_flight.saturating_sub(max_in_flight / 8));
                let (confirm, at) = (producer.base - 1, producer.retry_later(now, true));
                producer.confirm_sent = confirm;
                Command::Confirm { producer: id, confirmed: Sequence(confirm) }.put(&mut self.control, &[]);
                self.arm(at);
            }
            SendFailure::Unavailable(error_code @ (ErrorCode::NoLeader | ErrorCode::Stopping)) => {
                self.drop_link(now, error_code.to_string());
            }
            SendFailure::Unavailable(error_code) => {
                producer.last_error = Some(error_code);
                let at = producer.retry_later(now, true);
                self.arm(at);
            }
        }
        Ok(())
    }

    pub(super) fn rewind_producers(&mut self) {
        for (_, producer) in &mut self.producers.all {
            producer.on_disconnect();
        }
    }

    pub(super) fn ready_producers(&mut self) {
        let keys: Vec<usize> = self.producers.all.iter().map(|(key, _)| key).collect();
        for key in keys {
            self.producers.make_ready(key);
        }
    }

    pub(super) fn confirm_all(&mut self) {
        for (_, producer) in &mut self.producers.all {
            if let Some(id) = producer.id.filter(|_| producer.is_unconfirmed()) {
                producer.confirm_sent = producer.base - 1;
                Command::Confirm { producer: id, confirmed: Sequence(producer.confirm_sent) }
                    .put(&mut self.control, &[]);
            }
        }
    }

    /// Runs the producers' timers: retries, idle confirmations and send timeouts.
    pub(super) fn tick_producers(&mut self, now: Duration) {
        let (confirm_after, timeout, up) = (self.settings.confirm_after, self.settings.send_timeout, self.link.is_up());
        let mut next: Option<Duration> = None;
        let mut retries: Vec<usize> = Vec::new();
        let mut expired: Vec<(Token, Sequence, AbortReason)> = Vec::new();
        for (key, producer) in &mut self.producers.all {
            if producer.retry.is_some_and(|at| at <= now) {
                producer.retry = None;
                producer.held = false;
                producer.gap_filled = 0;
                producer.rewind(producer.base);
                retries.push(key);
            }
            let mut due = producer.retry;
            if let Some(id) = producer.id.filter(|_| up && producer.is_unconfirmed()) {
                let at = producer.last_send + confirm_after;
                if at <= now {
                    producer.confirm_sent = producer.base - 1;
                    Command::Confirm { producer: id, confirmed: Sequence(producer.confirm_sent) }
                        .put(&mut self.control, &[]);
                } else {
                    due = [due, Some(at)].into_iter().flatten().min();
                }
            }
            if let Some(timeout) = timeout {
                while let Some(slot) = producer.slot(producer.timed_out_below) {
                    if slot.enqueued_at + timeout > now {
                        due = [due, Some(slot.enqueued_at + timeout)].into_iter().flatten().min();
                        break;
                    }
                    if let Some(token) = slot.token.take() {
                        let last_error =
                            producer.last_error.as_ref().map_or(String::new(), |t| format!("; last error: {t}"));
                        expired.push((
                            token,
                            Sequence(producer.timed_out_below),
                            AbortReason::TimedOut { timeout, last_error },
                        ));
                    }
                    producer.timed_out_below += 1;
                }
            }
            next = [next, due].into_iter().flatten().min();
        }
        for (token, sequence, abort_reason) in expired {
            self.outputs.push_back(Output::PublishAck {
                token: Some(token),
                sequence,
                result: Err(SendError::Unknown(abort_reason)),
            });
        }
        for key in retries {
            self.producers.make_ready(key);
        }
        if let Some(next) = next {
            self.arm(next);
        }
    }

    /// Fails all outstanding sends, as unknown if they were transmitted and as not sent otherwise.
    pub(super) fn end_producers(&mut self, error: &Error, abort_reason: &AbortReason) {
        let keys: Vec<usize> = self.producers.all.iter().map(|(key, _)| key).collect();
        for key in keys {
            let producer = &mut self.producers.all[key];
            producer.state = State::Lost(error.clone());
            let (high, sequences) = (producer.high, producer.base..producer.next());
            let token = producer.closing.take().flatten();
            for sequence in sequences {
                let error = if sequence < high { SendError::Unknown } else { SendError::NotSent };
                self.settle(key, sequence, Err(error(abort_reason.clone())));
            }
            // The remaining receipt futures belong to stored messages, whose receipts go to the sender's inbox.
            self.stop_tracking(key, Some(error));
            self.respond(token, Err(error.clone()));
        }
        self.outputs.push_back(Output::Capacity(None));
    }

    /// Sends a best-effort command that releases a producer or consumer without an owner. Skipped if the control buffer
    /// is large, to bound memory.
    pub(super) fn put_cleanup<'a>(&mut self, command: impl FnOnce(RequestId) -> Command<'a>) {
        const CLEANUP_BYTES_MAX: usize = 16 << 10;
        if self.control.len() < CLEANUP_BYTES_MAX {
            let request_id = self.next_request_id();
            command(request_id).put(&mut self.control, &[]);
        }
    }

    /// Bytes of unanswered sends.
    #[cfg(test)]
    pub(super) fn pending_bytes(&self) -> usize {
        self.producers.pending
    }
}
