//! Producers: sequence numbers, flow control, publish acks and retries.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::BytesMut;
use rustc_hash::FxHashMap;
use slab::Slab;

use super::implicit::PendingAckAndSend;
use super::producer::{AckWaiter, Destination, DestinationKind, ProducerState, SEND_OVERHEAD_BYTES, State};
use super::requests::RequestKind;
use super::{
    AbortReason, ClientSession, Error, Output, PublishAck, Response, SendError, TRANSMIT_BYTES, Token, ends_login,
};
use crate::message::Message;
use restante_proto::messaging::sharing::Recipients;
use restante_proto::messaging::sharing::SendOptions;
use restante_proto::request::command::Command;
use restante_proto::wire::client::{OutcomeRun, SendFailure};
use restante_proto::{
    ErrorCode, Name, Offset, ProducerId, RequestId, SendAck, SendOutcome, SendRejection, Sequence, limits,
};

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
    /// The batches with sends that have no outcome yet.
    batches: Slab<Batch>,
    /// The keys of the producers that have no handle, by sender and by whether they are for ack-and-sends.
    pub(super) implicit: FxHashMap<(Name, bool), usize>,
    pub(super) ack_and_sends: Slab<PendingAckAndSend>,
}

/// Collects the outcomes of sends that were queued together.
#[derive(Debug)]
struct Batch {
    token: Token,
    outcomes: Vec<Result<PublishAck, SendError>>,
    /// How many of `outcomes` are still placeholders.
    missing: usize,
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
/// Maximum size of a run on a slow link, where a larger frame would delay replies until the client fails over.
const SLOW_RUN_BYTES: usize = 16 << 10;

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
}

impl ClientSession {
    /// Opens a producer. Completes with [`Response::ProducerOpened`].
    pub fn open_producer(&mut self, now: Duration, name: &Name, token: Token) {
        if let Some(error) = self.unusable() {
            return self.respond(Some(token), Err(error));
        }
        let producer = self.producers.all.insert(ProducerState::new(name.clone(), self.settings.max_in_flight));
        self.request(now, RequestKind::OpenProducer { producer }, token);
    }

    /// The server's most recent error for a producer, unless a publish ack has followed.
    pub fn producer_error(&self, key: usize) -> Option<ErrorCode> {
        self.producers.all.get(key)?.last_error.clone()
    }

    /// Closes a producer after its queued sends complete. `token` is `None` if the handle was dropped.
    pub fn close_producer(&mut self, now: Duration, key: usize, token: Option<Token>) {
        match self.producers.all.get_mut(key) {
            // `ClientSession::close` is already closing this producer.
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
    ///
    /// The methods that queue sends convert `now` only if they need the time, so that it can be read lazily.
    pub fn send(
        &mut self,
        now: impl Into<Duration>,
        key: usize,
        to: &str,
        message: &Message,
        token: Token,
    ) -> SendAttempt {
        self.send_plain(now, key, DestinationKind::Client, to, message, token)
    }

    /// Like [`ClientSession::send`], for a client, queue or topic. The message must have no options.
    pub fn send_plain(
        &mut self,
        now: impl Into<Duration>,
        key: usize,
        kind: DestinationKind,
        to: &str,
        message: &Message,
        token: Token,
    ) -> SendAttempt {
        match self.admit(now, key, 1, SEND_OVERHEAD_BYTES + to.len() + message.content_bytes_max()) {
            Ok(deadline) => {
                SendAttempt::Sent(self.enqueue(key, Destination::Plain(kind, to), message, token, deadline))
            }
            Err(attempt) => attempt,
        }
    }

    /// Queues a message with arbitrary recipients and options. If `delivered` is set, an [`Output::DeliveryReceipt`]
    /// follows with that token.
    pub fn send_with_options(
        &mut self,
        now: impl Into<Duration> + Copy,
        key: usize,
        to: &Recipients,
        message: &Message,
        token: Token,
        delivered: Option<Token>,
    ) -> SendAttempt {
        let deadline = match self.admit(now, key, 1, SEND_OVERHEAD_BYTES + to.bytes() + message.content_bytes_max()) {
            Ok(deadline) => deadline,
            Err(attempt) => return attempt,
        };
        let options = SendOptions { receipt: delivered.is_some(), ..message.options() };
        let sequence = self.enqueue(key, Destination::new(to, options), message, token, deadline);
        if let Some(token) = delivered {
            self.track(now.into(), key, sequence.0, token);
        }
        SendAttempt::Sent(sequence)
    }

    /// Queues as many of `messages` as fit one run and the in-flight limit, or none, so that backpressure does not
    /// break runs into small ones. Returns the first sequence number and the count. Completes with [`Response::Batch`].
    ///
    /// `messages` must not be empty.
    pub fn send_batch(
        &mut self,
        now: impl Into<Duration>,
        key: usize,
        to: impl Into<Recipients>,
        messages: &[Message],
        token: Token,
    ) -> Result<(Sequence, usize), SendAttempt> {
        let to = to.into();
        let max_in_flight = self.producers.all.get(key).map_or(1, |producer| producer.max_in_flight as usize);
        let mut count = 0;
        let mut bytes = 0;
        for size in messages.iter().take(max_in_flight.min(limits::RUN_MESSAGES_MAX)).map(Message::content_bytes_max) {
            if count > 0 && bytes + size > limits::RUN_BYTES_MAX.min(self.settings.max_pending_bytes) {
                break;
            }
            count += 1;
            bytes += size;
        }
        let deadline = self.admit(now, key, count, bytes + count * (SEND_OVERHEAD_BYTES + to.bytes()))?;
        let outcomes = vec![Err(SendError::NotSent(AbortReason::Closed)); count];
        let batch = self.producers.batches.insert(Batch { token, outcomes, missing: count });
        let producer = &mut self.producers.all[key];
        let first = Sequence(producer.next());
        for (index, message) in (0..).zip(&messages[..count]) {
            let to = Destination::new(&to, message.options());
            self.producers.pending += producer.push(to, [message], AckWaiter::Batch { key: batch, index }, deadline);
        }
        self.producers.make_ready(key);
        Ok((first, count))
    }

    /// Checks that the producer can take `count` sends of `bytes` bytes in total. Returns their deadline, if there is a
    /// send timeout.
    fn admit(
        &mut self,
        now: impl Into<Duration>,
        key: usize,
        count: usize,
        bytes: usize,
    ) -> Result<Option<Duration>, SendAttempt> {
        if let Some(error) = self.unusable() {
            return Err(SendAttempt::Failed(error));
        }
        let Some(producer) = self.producers.all.get_mut(key) else { return Err(SendAttempt::Failed(Error::Closed)) };
        match &producer.state {
            State::Open if producer.slots.len() + count <= producer.max_in_flight as usize => {}
            State::Open | State::Opening => {
                producer.has_waiters = true;
                return Err(SendAttempt::InFlightLimit);
            }
            State::Expired => {
                if let Some(error_code) = producer.reopen_error.take() {
                    return Err(SendAttempt::Failed(error_code.into()));
                }
                producer.has_waiters = true;
                self.reopen(key);
                return Err(SendAttempt::InFlightLimit);
            }
            State::Closing => return Err(SendAttempt::Failed(Error::Closed)),
            State::Lost(error) => return Err(SendAttempt::Failed(error.clone())),
        }
        if self.producers.pending > 0 && self.producers.pending + bytes > self.settings.max_pending_bytes {
            self.producers.has_waiters = true;
            return Err(SendAttempt::BufferFull);
        }
        let deadline = self.settings.send_timeout.map(|timeout| now.into() + timeout);
        if let Some(deadline) = deadline {
            self.arm(deadline);
        }
        Ok(deadline)
    }

    /// Queues a single send that was admitted.
    fn enqueue(
        &mut self,
        key: usize,
        to: Destination<'_>,
        message: &Message,
        token: Token,
        deadline: Option<Duration>,
    ) -> Sequence {
        let producer = &mut self.producers.all[key];
        let sequence = Sequence(producer.next());
        self.producers.pending += producer.push(to, [message], AckWaiter::Single(token), deadline);
        self.producers.make_ready(key);
        sequence
    }

    /// Appends the producers' queued sends, round-robin.
    pub(super) fn transmit_sends(&mut self, now: Duration, out: &mut BytesMut) {
        let run_bytes = if self.link.is_slow() { SLOW_RUN_BYTES } else { limits::RUN_BYTES_MAX };
        while out.len() < TRANSMIT_BYTES {
            let Some(key) = self.producers.ready.pop_front() else { return };
            let Some(producer) = self.producers.all.get_mut(key) else { continue };
            producer.ready = false;
            producer.transmit(now, out, TRANSMIT_BYTES.min(out.len() + TURN_BYTES), run_bytes);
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
        let base = producer.base;
        let mut start = first.0;
        for run in outcomes {
            let end = start + u64::from(run.count);
            // Starting at `base` bounds the work by the sends in flight, whatever count the server claims.
            for sequence in start.max(base)..end {
                let result = match run.nth((sequence - start) as u32) {
                    SendAck { outcome: SendOutcome::Rejected(SendRejection::PermissionDenied), .. } => {
                        let permission = self.producers.all[key].missing_permission(sequence);
                        Err(SendError::PermissionDenied { permission })
                    }
                    ack => result_of(Sequence(sequence), ack),
                };
                self.settle(key, sequence, result);
            }
            start = end;
        }
        self.settled(now, key);
        Ok(())
    }

    /// Records the permission that some sends lack. Their publish acks decide, since an earlier copy may have been stored.
    pub(super) fn on_send_denied(&mut self, id: ProducerId, first: Sequence, count: u32, permission: String) {
        let Some(&key) = self.producers.by_id.get(&id) else { return };
        let producer = &mut self.producers.all[key];
        let start = first.0.max(producer.base);
        let end = first.0.saturating_add(count.into()).min(producer.high);
        if start < end {
            producer.denials.insert(start, (end, permission));
        }
    }

    pub(super) fn settle(&mut self, key: usize, sequence: u64, result: Result<PublishAck, SendError>) {
        if let Some((waiter, bytes)) = self.producers.all[key].settle(sequence) {
            self.producers.pending -= bytes;
            if let Err(error) = &result {
                self.untrack(key, sequence, error);
            }
            self.report(waiter, Sequence(sequence), result);
        }
    }

    /// Reports the outcome of a send to its waiter.
    fn report(&mut self, waiter: Option<AckWaiter>, sequence: Sequence, result: Result<PublishAck, SendError>) {
        match waiter {
            None => self.outputs.push_back(Output::PublishAck { token: None, sequence, result }),
            Some(AckWaiter::Single(token)) => {
                self.outputs.push_back(Output::PublishAck { token: Some(token), sequence, result });
            }
            Some(AckWaiter::AckAndSend(key)) => self.finish_ack_and_send(key, result),
            Some(AckWaiter::Batch { key, index }) => {
                let batch = &mut self.producers.batches[key];
                batch.outcomes[index as usize] = result;
                batch.missing -= 1;
                if batch.missing == 0 {
                    let Batch { token, outcomes, .. } = self.producers.batches.remove(key);
                    self.respond(Some(token), Ok(Response::Batch(outcomes)));
                }
            }
        }
    }

    /// Wakes blocked sends, schedules a confirmation and finishes closing after some of a producer's sends have
    /// completed.
    pub(super) fn settled(&mut self, now: Duration, key: usize) {
        let producer = &mut self.producers.all[key];
        producer.release_bytes();
        producer.release_denials();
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
        // A server that turns a run away may report only its first sequence, which another copy may have answered.
        let concerns_run = matches!(reason, SendFailure::Unavailable(_)) && producer.high > producer.base;
        if !concerns_run && producer.slot(sequence.0).is_none_or(|slot| slot.answered) {
            return Ok(());
        }
        match reason {
            SendFailure::ProducerClosed => {}
            SendFailure::Blocked(_) => return Err("a failure that only the producer of an AMQP connection can have"),
            SendFailure::Gap { expected } => {
                if producer.follows_quota_error(sequence.0)
                    || producer.held
                    || expected.0 < producer.base
                    || expected.0 >= producer.high
                {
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
                producer.max_in_flight = producer.max_in_flight.min(max_in_flight - max_in_flight / 8).max(1);
                producer.over_quota = Some((sequence.0, sequence.0));
                let at = producer.retry_later(now, true);
                self.arm(at);
            }
            SendFailure::Unavailable(error_code)
                if matches!(error_code, ErrorCode::NoLeader | ErrorCode::Stopping) || ends_login(&error_code) =>
            {
                self.reconnect(now, &error_code);
            }
            SendFailure::Unavailable(ErrorCode::Busy) => {
                producer.last_error = Some(ErrorCode::Busy);
                producer.over_quota = Some((sequence.0, sequence.0));
                let at = producer.retry_soon(now);
                self.arm(at);
            }
            SendFailure::Unavailable(error_code) => {
                if crate::error::needs_upgrade(&error_code) {
                    if !producer.awaits_upgrade() {
                        tracing::warn!(error = %error_code, "a producer's sends wait until the cluster is upgraded");
                    }
                    // An upgrade may be days away, so these sends time out even without a send timeout.
                    for slot in &mut producer.slots {
                        slot.deadline.get_or_insert(now + self.settings.timeout);
                    }
                }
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
        let confirm_after = self.settings.confirm_after;
        let timeout = self.settings.send_timeout;
        let up = self.link.is_up();
        let mut next: Option<Duration> = None;
        let extend = self.extender(now, timeout.unwrap_or_default());
        let mut retries: Vec<usize> = Vec::new();
        let mut expired: Vec<(AckWaiter, Sequence, AbortReason)> = Vec::new();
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
                    producer.bytes.free_if_empty();
                } else {
                    due = [due, Some(at)].into_iter().flatten().min();
                }
            }
            if let Some(timeout) = timeout.or(producer.awaits_upgrade().then_some(self.settings.timeout)) {
                let is_rejected = producer.last_error.is_some();
                while let Some(slot) = producer.slot(producer.timed_out_below) {
                    let deadline = if is_rejected { slot.deadline } else { slot.deadline.map(extend) };
                    if deadline.is_none_or(|deadline| deadline > now) {
                        due = [due, deadline].into_iter().flatten().min();
                        break;
                    }
                    if let Some(waiter) = slot.waiter.take() {
                        let last_error =
                            producer.last_error.as_ref().map_or(String::new(), |t| format!("; last error: {t}"));
                        expired.push((
                            waiter,
                            Sequence(producer.timed_out_below),
                            AbortReason::TimedOut { timeout, last_error },
                        ));
                    }
                    producer.timed_out_below += 1;
                }
            }
            next = [next, due].into_iter().flatten().min();
        }
        for (waiter, sequence, abort_reason) in expired {
            self.report(Some(waiter), sequence, Err(SendError::Unknown(abort_reason)));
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
            let high = producer.high;
            let sequences = producer.base..producer.next();
            let token = producer.closing.take().flatten();
            for sequence in sequences {
                let error = if sequence < high { SendError::Unknown } else { SendError::NotSent };
                self.settle(key, sequence, Err(error(abort_reason.clone())));
            }
            self.producers.all[key].release_bytes();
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

fn result_of(sequence: Sequence, ack: SendAck) -> Result<PublishAck, SendError> {
    let empty = PublishAck {
        sequence,
        id: ack.message,
        duplicate: ack.duplicate,
        offset: Offset(0),
        retained: false,
        inboxes: 0,
        skipped_full: 0,
        scheduled: None,
        merged: false,
        replaced: None,
        waiting: false,
    };
    match ack.outcome {
        SendOutcome::Accepted(offset) => Ok(PublishAck { offset, inboxes: 1, ..empty }),
        SendOutcome::Reached { inboxes, full } => Ok(PublishAck { inboxes, skipped_full: full, ..empty }),
        SendOutcome::Retained { offset, inboxes, full } => {
            Ok(PublishAck { offset, retained: true, inboxes, skipped_full: full, ..empty })
        }
        SendOutcome::Scheduled(time) => Ok(PublishAck { scheduled: Some(time.into()), ..empty }),
        SendOutcome::Merged(_) => Ok(PublishAck { merged: true, ..empty }),
        SendOutcome::Replaced(job) => Ok(PublishAck { replaced: Some(job), ..empty }),
        SendOutcome::Waiting => Ok(PublishAck { waiting: true, ..empty }),
        SendOutcome::Rejected(rejection) => Err(SendError::Rejected(rejection)),
    }
}
