//! Consumers: attaching, deliveries, acks and fencing.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use rustc_hash::FxHashMap;
use slab::Slab;

use super::consumer::{ACK_LINGER, ConsumerState, Flush, State};
use super::requests::{PendingRequest, RequestKind};
use super::{Error, Output, Response, Session, TRANSMIT_BYTES, Token};
use crate::message::{Acker, Delivery};
use restante_proto::client::{REQUEST_KIND, Request};
use restante_proto::command::{Command, Headers};
use restante_proto::{Epoch, ErrorCode, Name, Offset, RegistrationId, RequestId, client, frame};

/// All consumers, indexed by the key that their handles hold.
#[derive(Debug, Default)]
pub(super) struct Consumers {
    pub(super) all: Slab<ConsumerState>,
    /// The id of the last [`Hold`](super::Hold).
    pub(super) last_hold: u64,
    by_epoch: FxHashMap<(RegistrationId, Epoch), usize>,
    /// Keys of consumers with frames to transmit.
    ready: VecDeque<usize>,
}

/// The result of polling a consumer.
#[derive(Debug)]
pub enum Next {
    Delivery(Delivery),
    /// No message yet. Poll again after the next [`Output::Arrived`].
    Pending,
    /// The consumer has ended. The error, if any, is returned only once.
    Ended(Option<Error>),
}

/// Maximum attach retries after `EpochMoved`. It is reached only when many consumers attach concurrently.
const ATTACH_ATTEMPTS: u32 = 16;

impl Consumers {
    pub(super) fn attach_command<'a>(
        &'a self,
        key: usize,
        request_id: RequestId,
        server: &'a str,
    ) -> Option<Command<'a>> {
        let consumer = self.all.get(key)?;
        Some(Command::Attach {
            request_id,
            name: &consumer.name,
            server,
            expected: consumer.epoch,
            resumes: consumer.registration,
            prefetch: consumer.prefetch,
        })
    }

    pub(super) fn detach_command(&self, key: usize, request_id: RequestId) -> Option<Command<'static>> {
        let consumer = self.all.get(key)?;
        let (epoch, delivered) = (consumer.epoch, Some(Offset(consumer.taken)));
        Some(Command::Detach { request_id, registration: consumer.registration?, epoch, delivered })
    }

    pub(super) fn make_ready(&mut self, key: usize) {
        if let Some(consumer) = self.all.get_mut(key).filter(|consumer| !consumer.ready) {
            consumer.ready = true;
            self.ready.push_back(key);
        }
    }

    pub(super) fn remove(&mut self, key: usize) {
        if let Some(consumer) = self.all.try_remove(key) {
            self.unindex(&consumer);
        }
    }

    fn unindex(&mut self, consumer: &ConsumerState) {
        if let Some(registration) = consumer.registration {
            self.by_epoch.remove(&(registration, consumer.epoch));
        }
    }
}

impl Session {
    /// Attaches a consumer. Completes with [`Response::ConsumerAttached`].
    pub fn attach(&mut self, now: Duration, name: &Name, prefetch: u32, token: Token) {
        if let Some(error) = self.unusable() {
            return self.respond(Some(token), Err(error));
        }
        let consumer = self.consumers.all.insert(ConsumerState::new(name.clone(), prefetch));
        self.request(now, RequestKind::Attach { consumer }, token);
    }

    /// The consumer's registration, known after its first attach.
    pub fn registration_of(&self, key: usize) -> Option<RegistrationId> {
        self.consumers.all.get(key)?.registration
    }

    pub fn has_ended(&self, key: usize) -> bool {
        self.consumers.all.get(key).is_none_or(|consumer| consumer.state == State::Ended)
    }

    /// Handles the reply to an `Attach`, whether initial or after a reconnect.
    pub(super) fn on_attached(
        &mut self,
        request_id: RequestId,
        registration: RegistrationId,
        epoch: Epoch,
        acked: Offset,
    ) -> Result<(), &'static str> {
        let request = self.requests.take_as(request_id, |kind| matches!(kind, RequestKind::Attach { .. }))?;
        let Some(request) = request else {
            // The request has timed out, so no handle will ever detach this consumer. Detach it here.
            if !self.consumers.by_epoch.contains_key(&(registration, epoch)) {
                let delivered = Some(acked);
                self.put_cleanup(|request_id| Command::Detach { request_id, registration, epoch, delivered });
            }
            return Ok(());
        };
        let RequestKind::Attach { consumer: key } = request.kind else { unreachable!("the request kind was checked") };
        let Some(consumer) = self.consumers.all.get_mut(key) else { return Ok(()) };
        if let Some(before) = consumer.registration {
            self.consumers.by_epoch.remove(&(before, consumer.epoch));
            if before != registration {
                // Servers never resume under another registration. If one does, it is a different inbox, so end the
                // consumer.
                let error = Error::RegistrationEnded { name: consumer.name.clone() };
                self.end_consumer(key, Some(error));
                self.put_cleanup(|request_id| Command::Detach {
                    request_id,
                    registration,
                    epoch,
                    delivered: Some(acked),
                });
                return Ok(());
            }
        }
        let (resumes, before) = (consumer.registration.is_some(), consumer.ack_floor);
        consumer.attach(registration, epoch, acked.0);
        let raised = resumes && consumer.ack_floor > before;
        self.consumers.by_epoch.insert((registration, epoch), key);
        self.consumers.make_ready(key);
        if raised {
            // The `Acked` reply was lost with the old connection, so complete the waiting flushes here.
            self.on_ack_floor_raised(key);
        }
        self.respond(request.token, Ok(Response::ConsumerAttached(key)));
        self.detach_if_wanted(key);
        Ok(())
    }

    pub(super) fn on_attach_rejected(&mut self, request: PendingRequest, key: usize, error_code: ErrorCode) {
        let Some(consumer) = self.consumers.all.get_mut(key) else { return };
        if consumer.registration.is_some() {
            let (name, epoch) = (consumer.name.clone(), consumer.epoch);
            let error = match error_code {
                // This consumer held the previous epoch, so another consumer must have advanced it.
                ErrorCode::EpochMismatch { current } => Error::Fenced { name, epoch, by: Some(current) },
                ErrorCode::NotRegistered | ErrorCode::RegistrationEnded => Error::RegistrationEnded { name },
                error_code => Error::Rejected(error_code),
            };
            return self.end_consumer(key, Some(error));
        }
        match error_code {
            ErrorCode::EpochMismatch { current } if consumer.attempts < ATTACH_ATTEMPTS => {
                consumer.attempts += 1;
                consumer.epoch = current;
                self.retry_with_new_id(request);
            }
            error_code => {
                self.consumers.remove(key);
                self.respond(request.token, Err(request.failure(error_code.into())));
            }
        }
    }

    /// Queues delivered messages for the application, skipping duplicates.
    pub(super) fn on_deliver(
        &mut self,
        now: Duration,
        registration: RegistrationId,
        epoch: Epoch,
        deliveries: Vec<client::DeliveryRun>,
        mut contents: Bytes,
    ) -> Result<(), &'static str> {
        let Some(&key) = self.consumers.by_epoch.get(&(registration, epoch)) else { return Ok(()) };
        let consumer = &mut self.consumers.all[key];
        if !consumer.live {
            return Ok(());
        }
        let before = consumer.queue.len();
        let mut last = 0;
        for delivery in deliveries.iter().flat_map(client::DeliveryRun::iter) {
            if contents.len() < delivery.content_bytes as usize {
                return Err("truncated delivery content");
            }
            let content = contents.split_to(delivery.content_bytes as usize);
            if delivery.offset.0 <= last {
                return Err("deliveries out of order");
            }
            last = delivery.offset.0;
            if last <= consumer.delivered {
                continue;
            }
            if consumer.queue.len() >= consumer.prefetch as usize {
                return Err("more deliveries than the prefetch allows");
            }
            consumer.delivered = last;
            if consumer.state == State::Attached && consumer.closing.is_none() {
                consumer.queue.push_back((now, unpack(delivery, content)));
            }
        }
        if consumer.queue.len() > before {
            self.outputs.push_back(Output::Arrived(key));
        }
        Ok(())
    }

    /// Drops a message that expired or was evicted, unless the application has already taken it.
    pub(super) fn on_withdrawn(&mut self, registration: RegistrationId, epoch: Epoch, offset: Offset) {
        if let Some(&key) = self.consumers.by_epoch.get(&(registration, epoch)) {
            let queue = &mut self.consumers.all[key].queue;
            // The queue is sorted by offset and may hold thousands of messages.
            if let Ok(index) = queue.binary_search_by_key(&offset, |(_, delivery)| delivery.offset) {
                queue.remove(index);
                // An expired message at the front was holding back the next one.
                if index == 0 && !queue.is_empty() {
                    self.outputs.push_back(Output::Arrived(key));
                }
            }
        }
    }

    /// Takes the consumer's next message for the application.
    ///
    /// An expired message holds back the queue until the server withdraws it. Skipping it would let a cumulative ack
    /// overtake the expiry if this clock runs fast, and the sender's delivery receipt would then report an ack.
    ///
    /// `now` is converted only for a message with a TTL, so that it can be read lazily.
    pub fn next_delivery(&mut self, now: impl Into<Duration>, key: usize) -> Next {
        let Some(consumer) = self.consumers.all.get_mut(key) else { return Next::Ended(None) };
        let time_left = |(arrived, delivery): &(Duration, Delivery)| {
            delivery.ttl.map(|ttl| ttl.saturating_sub(now.into().saturating_sub(*arrived)))
        };
        let ttl = consumer.queue.front().and_then(time_left);
        if ttl == Some(Duration::ZERO) {
            return Next::Pending;
        }
        match consumer.queue.pop_front() {
            Some((_, mut delivery)) => {
                delivery.ttl = ttl;
                consumer.taken = delivery.offset.0;
                Next::Delivery(delivery)
            }
            None if consumer.state == State::Ended || consumer.closing.is_some() => Next::Ended(consumer.error.take()),
            None => Next::Pending,
        }
    }

    /// The number of messages that have arrived for the consumer and were not taken yet.
    pub fn queued_deliveries(&self, key: usize) -> usize {
        self.consumers.all.get(key).map_or(0, |consumer| consumer.queue.len())
    }

    /// Acks everything up to `offset`, clamped to what the application has taken.
    pub fn ack_up_to(&mut self, key: usize, offset: Offset) {
        self.ack_with(key, |consumer| consumer.ack_unheld(0, offset.0.min(consumer.taken)));
    }

    /// Acks one message. Ignored if the application has not taken it.
    pub fn ack_one(&mut self, key: usize, offset: Offset) {
        self.ack_range(key, offset, offset);
    }

    /// Acks the offsets `first..=last`. Ignored if the application has not taken `last`.
    pub fn ack_range(&mut self, key: usize, first: Offset, last: Offset) {
        self.ack_with(key, |consumer| {
            if first <= last && last.0 <= consumer.taken {
                consumer.ack_unheld(first.0, last.0);
            }
        });
    }

    fn ack_with(&mut self, key: usize, ack: impl FnOnce(&mut ConsumerState)) {
        let Some(consumer) = self.consumers.all.get_mut(key) else { return };
        if consumer.state == State::Ended {
            return;
        }
        ack(consumer);
        self.consumers.make_ready(key);
    }

    /// Completes when all acks so far are durable.
    pub fn flush(&mut self, now: Duration, key: usize, token: Token) {
        if let Some(error) = self.unusable() {
            return self.respond(Some(token), Err(error));
        }
        let Some(consumer) = self.consumers.all.get_mut(key).filter(|consumer| consumer.state != State::Ended) else {
            // Report why the consumer ended, if the application has not seen the error yet.
            let reason = self.consumers.all.get(key).and_then(|consumer| consumer.error.clone());
            return self.respond(Some(token), Err(reason.unwrap_or(Error::Closed)));
        };
        let (up_to, deadline) = (consumer.acked, now + self.settings.timeout);
        if !consumer.ranges.is_empty() {
            self.request(now, RequestKind::Barrier { consumer: key }, token);
        } else if up_to <= consumer.ack_floor {
            return self.respond(Some(token), Ok(Response::Done));
        } else {
            consumer.flushes.push(Flush { token, up_to, deadline });
            consumer.request_flush = true;
            self.arm(deadline);
        }
        self.consumers.make_ready(key);
    }

    /// Appends pending acks, followed by the requests that must be ordered after them.
    pub(super) fn transmit_acks(&mut self, now: Duration, out: &mut BytesMut) {
        while out.len() < TRANSMIT_BYTES {
            let Some(key) = self.consumers.ready.pop_front() else { return };
            let Some(consumer) = self.consumers.all.get_mut(key) else { continue };
            consumer.ready = false;
            let follows = self.requests.follows(key);
            if consumer.has_unsent_acks() {
                if follows || !consumer.should_linger(now) {
                    consumer.transmit(now, out);
                } else {
                    let due = *consumer.held_since.get_or_insert(now) + ACK_LINGER;
                    self.arm(due);
                }
            }
            let consumer = &mut self.consumers.all[key];
            if consumer.live && std::mem::take(&mut consumer.request_flush) {
                frame::put(out, REQUEST_KIND, &Request::Flush, &[]);
            }
            if follows && self.consumers.all[key].live {
                self.transmit_after_acks(key, out);
            }
        }
    }

    /// Handles the server's confirmation that acks are durable.
    pub(super) fn on_acked(&mut self, registration: RegistrationId, epoch: Epoch, up_to: Offset) {
        let Some(&key) = self.consumers.by_epoch.get(&(registration, epoch)) else { return };
        let consumer = &mut self.consumers.all[key];
        // Clamp to the delivered offset: a higher ack floor can only stem from an earlier consumer's acks.
        let up_to = up_to.0.min(consumer.delivered);
        if up_to <= consumer.ack_floor {
            return;
        }
        consumer.raise_ack_floor(up_to);
        if consumer.has_unsent_acks() {
            self.consumers.make_ready(key);
        }
        self.on_ack_floor_raised(key);
    }

    /// Completes the flushes covered by the new ack floor.
    fn on_ack_floor_raised(&mut self, key: usize) {
        let Some(consumer) = self.consumers.all.get_mut(key) else { return };
        let up_to = consumer.ack_floor;
        let (done, wait): (Vec<Flush>, Vec<Flush>) =
            std::mem::take(&mut consumer.flushes).into_iter().partition(|flush| flush.up_to <= up_to);
        consumer.flushes = wait;
        self.outputs.push_back(Output::Acked { consumer: key, up_to });
        for flush in done {
            self.respond(Some(flush.token), Ok(Response::Done));
        }
    }

    /// Handles the notice that a newer consumer attached (`by` is set) or the registration ended.
    pub(super) fn on_fenced(&mut self, registration: RegistrationId, epoch: Epoch, by: Option<Epoch>) {
        let Some(&key) = self.consumers.by_epoch.get(&(registration, epoch)) else { return };
        let consumer = &self.consumers.all[key];
        let name = consumer.name.clone();
        match (consumer.state, by) {
            // While reattaching, the consumer may be fenced by its own new epoch. The reply to the `Attach` decides.
            (State::Attaching, Some(_)) | (State::Detaching | State::Ended, _) => {}
            (_, None) => self.end_consumer(key, Some(Error::RegistrationEnded { name })),
            (State::Attached, by) => self.end_consumer(key, Some(Error::Fenced { name, epoch, by })),
        }
    }

    /// Ends a consumer whose acks are denied. That happens when it closes across the loss of its permission, because it
    /// then sends its last acks without attaching again.
    pub(super) fn on_ack_denied(&mut self, registration: RegistrationId, epoch: Epoch, user: String) {
        let Some(&key) = self.consumers.by_epoch.get(&(registration, epoch)) else { return };
        let consumer = &self.consumers.all[key];
        let delivered = Some(Offset(consumer.taken));
        let permission = format!("consume client:{}", consumer.name);
        let error = Error::from(ErrorCode::PermissionDenied { user, permission });
        // Earlier copies of the acks may have been applied.
        for request in self.requests.take_for_consumer(key) {
            self.respond(request.token, Err(error.clone().for_attempt("flushing acks", true)));
        }
        self.end_consumer(key, Some(error));
        self.put_cleanup(|request_id| Command::Detach { request_id, registration, epoch, delivered });
    }

    /// Ends a consumer and completes all operations that wait on it.
    fn end_consumer(&mut self, key: usize, error: Option<Error>) {
        let reason = error.clone().unwrap_or(Error::Closed);
        let Some(consumer) = self.consumers.all.get_mut(key) else { return };
        if let Some(registration) = consumer.registration {
            self.consumers.by_epoch.remove(&(registration, consumer.epoch));
        }
        consumer.end(error);
        let closing = consumer.closing;
        let flushes = std::mem::take(&mut consumer.flushes);
        for flush in flushes {
            self.respond(Some(flush.token), Err(reason.clone().for_attempt("flushing acks", true)));
        }
        for request in self.requests.take_for_consumer(key) {
            let detached = matches!(request.kind, RequestKind::Detach { .. });
            self.respond(
                request.token,
                if detached { Ok(Response::Done) } else { Err(request.failure(reason.clone())) },
            );
        }
        self.outputs.push_back(Output::Arrived(key));
        // A pending close succeeds, since the consumer is no longer attached.
        if let Some(token) = closing {
            self.respond(token, Ok(Response::Done));
            self.consumers.remove(key);
        }
    }

    /// Detaches a consumer whose handle was dropped, or closed with a `token` to complete.
    pub fn detach(&mut self, key: usize, token: Option<Token>) {
        match self.consumers.all.get_mut(key) {
            Some(consumer) if consumer.state != State::Ended => {
                if consumer.closing.is_some() {
                    // `Session::close` is already detaching this consumer.
                    return self.respond(token, Ok(Response::Done));
                }
                consumer.closing = Some(token);
                consumer.queue.clear();
                self.outputs.push_back(Output::Arrived(key));
                self.detach_if_wanted(key);
            }
            _ => {
                self.consumers.remove(key);
                self.respond(token, Ok(Response::Done));
            }
        }
    }

    pub(super) fn detach_if_wanted(&mut self, key: usize) {
        let Some(consumer) = self.consumers.all.get_mut(key) else { return };
        if consumer.state == State::Attached && consumer.closing.is_some() && consumer.held.is_empty() {
            // The `Detach` request takes over the caller's token.
            let token = consumer.closing.replace(None).flatten();
            consumer.state = State::Detaching;
            self.request_with(RequestKind::Detach { consumer: key }, token, None);
        }
    }

    /// Removes a consumer after its `Detach` has completed.
    pub(super) fn on_detached(&mut self, key: usize) {
        let Some(consumer) = self.consumers.all.get_mut(key) else { return };
        for flush in std::mem::take(&mut consumer.flushes) {
            self.respond(Some(flush.token), Err(Error::Closed));
        }
        self.consumers.remove(key);
    }

    pub(super) fn close_consumers(&mut self) {
        let keys: Vec<usize> = self.consumers.all.iter().map(|(key, _)| key).collect();
        for key in keys {
            self.detach(key, None);
        }
    }

    pub(super) fn disconnect_consumers(&mut self) {
        for (_, consumer) in &mut self.consumers.all {
            consumer.on_disconnect();
        }
    }

    /// Reattaches consumers on a new connection and resumes pending detaches.
    pub(super) fn resume_consumers(&mut self) {
        let keys: Vec<usize> = self.consumers.all.iter().map(|(key, _)| key).collect();
        for key in keys {
            let consumer = &mut self.consumers.all[key];
            match consumer.state {
                State::Attached => {
                    consumer.state = State::Attaching;
                    self.request_with(RequestKind::Attach { consumer: key }, None, None);
                }
                // Final acks and `Detach` are validated by epoch alone, so there is no need to reattach.
                State::Detaching => consumer.live = true,
                State::Attaching | State::Ended => {}
            }
        }
    }

    pub(super) fn tick_consumers(&mut self, now: Duration) {
        let mut next: Option<Duration> = None;
        let mut expired: Vec<Token> = Vec::new();
        let mut ready: Vec<usize> = Vec::new();
        for (key, consumer) in &mut self.consumers.all {
            consumer.flushes.retain(|flush| {
                let due = flush.deadline <= now;
                if due {
                    expired.push(flush.token);
                }
                !due
            });
            let held = consumer.held_since.map(|since| since + ACK_LINGER);
            if held.is_some_and(|due| due <= now) {
                ready.push(key);
            }
            let flush = consumer.flushes.first().map(|flush| flush.deadline);
            next = [next, flush, held.filter(|due| *due > now)].into_iter().flatten().min();
        }
        for key in ready {
            self.consumers.make_ready(key);
        }
        for token in expired {
            let error = self.timeout_error(&RequestKind::Barrier { consumer: 0 });
            self.respond(Some(token), Err(error));
        }
        if let Some(next) = next {
            self.arm(next);
        }
    }

    /// Ends all consumers. They report `error` unless the client was closed normally.
    pub(super) fn end_consumers(&mut self, error: &Error) {
        let keys: Vec<usize> = self.consumers.all.iter().map(|(key, _)| key).collect();
        for key in keys {
            self.end_consumer(key, (*error != Error::Closed).then(|| error.clone()));
        }
    }
}

/// Pairs message headers with their contents, which are concatenated in `contents`.
pub(super) fn unpack_all(
    messages: impl IntoIterator<Item = client::Delivery>,
    mut contents: Bytes,
) -> Result<Vec<Delivery>, &'static str> {
    let messages = messages.into_iter();
    let mut all = Vec::with_capacity(messages.size_hint().0);
    for message in messages {
        if contents.len() < message.content_bytes as usize {
            return Err("truncated message content");
        }
        let content = contents.split_to(message.content_bytes as usize);
        all.push(unpack(message, content));
    }
    Ok(all)
}

pub(super) fn unpack(delivery: client::Delivery, mut payload: Bytes) -> Delivery {
    let decoded = frame::take::<Headers>(&payload).map(|(headers, rest)| (headers, payload.len() - rest.len()));
    // Delivery receipts have no content, which does not make them malformed.
    let malformed = decoded.is_err() && delivery.receipt.is_none();
    let (headers, headers_bytes) = decoded.unwrap_or_default();
    payload.advance(headers_bytes);
    Delivery {
        offset: delivery.offset,
        message_id: delivery.message,
        from: delivery.from,
        producer: delivery.producer,
        sequence: delivery.sequence,
        timestamp: delivery.timestamp.into(),
        redelivered: delivery.redelivered,
        ttl: delivery.ttl_ms.map(Duration::from_millis),
        topic: delivery.topic,
        receipt: delivery.receipt,
        priority: delivery.priority,
        history: delivery.history,
        headers,
        payload,
        malformed,
        acker: Acker::default(),
    }
}
