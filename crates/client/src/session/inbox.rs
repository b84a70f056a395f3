//! The messages of an inbox's consumer: deliveries, acks and flushes.

use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};

use super::acks::{ACK_LINGER, Flush, InboxProgress};
use super::consumers::Phase;
use super::requests::RequestKind;
use super::{ClientSession, Error, Output, Response, TRANSMIT_BYTES, Token};
use crate::message::{Acker, Delivery};
use restante_proto::request::command::Headers;
use restante_proto::wire::client::{REQUEST_KIND, Request};
use restante_proto::wire::{client, frame};
use restante_proto::{Epoch, ErrorCode, Offset, RegistrationId};

/// The result of polling a consumer.
#[derive(Debug)]
pub enum Next {
    Delivery(Delivery),
    /// No message yet. Poll again after the next [`Output::Arrived`].
    Pending,
    /// The consumer has ended. The error, if any, is returned only once.
    Ended(Option<Error>),
}

impl ClientSession {
    /// Queues delivered messages for the application, skipping duplicates.
    pub(super) fn on_deliver(
        &mut self,
        now: Duration,
        registration: RegistrationId,
        epoch: Epoch,
        deliveries: Vec<client::DeliveryRun>,
        mut contents: Bytes,
    ) -> Result<(), &'static str> {
        let Some(&key) = self.consumers.by_id.get(&(registration, epoch)) else { return Ok(()) };
        let consumer = &mut self.consumers.all[key];
        if consumer.phase != Phase::Attached {
            return Ok(());
        }
        let before = consumer.inbox.queue.len();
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
            if last <= consumer.inbox.delivered {
                continue;
            }
            if consumer.inbox.queue.len() >= consumer.prefetch as usize {
                return Err("more deliveries than the prefetch allows");
            }
            consumer.inbox.delivered = last;
            consumer.inbox.queue.push_back((now, unpack(delivery, content)));
        }
        if consumer.inbox.queue.len() > before {
            self.outputs.push_back(Output::Arrived(key));
        }
        Ok(())
    }

    /// Drops a message that expired or was evicted, unless the application has already taken it.
    pub(super) fn on_withdrawn(&mut self, registration: RegistrationId, epoch: Epoch, offset: Offset) {
        if let Some(&key) = self.consumers.by_id.get(&(registration, epoch)) {
            let queue = &mut self.consumers.all[key].inbox.queue;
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
        let ttl = consumer.inbox.queue.front().and_then(time_left);
        if ttl == Some(Duration::ZERO) {
            return Next::Pending;
        }
        match consumer.inbox.queue.pop_front() {
            Some((_, mut delivery)) => {
                delivery.ttl = ttl;
                consumer.inbox.taken = delivery.offset.0;
                Next::Delivery(delivery)
            }
            None if !consumer.is_open() => Next::Ended(consumer.error.take()),
            None => Next::Pending,
        }
    }

    /// The number of messages that have arrived for the consumer and were not taken yet.
    pub fn queued_deliveries(&self, key: usize) -> usize {
        self.consumers.all.get(key).map_or(0, |consumer| consumer.inbox.queue.len())
    }

    /// Acks everything up to `offset`, clamped to what the application has taken.
    pub fn ack_up_to(&mut self, key: usize, offset: Offset) {
        self.ack_with(key, |inbox| inbox.ack_unheld(0, offset.0.min(inbox.taken)));
    }

    /// Acks one message. Ignored if the application has not taken it.
    pub fn ack_one(&mut self, key: usize, offset: Offset) {
        self.ack_range(key, offset, offset);
    }

    /// Acks the offsets `first..=last`. Ignored if the application has not taken `last`.
    pub fn ack_range(&mut self, key: usize, first: Offset, last: Offset) {
        self.ack_with(key, |inbox| {
            if first <= last && last.0 <= inbox.taken {
                inbox.ack_unheld(first.0, last.0);
            }
        });
    }

    fn ack_with(&mut self, key: usize, ack: impl FnOnce(&mut InboxProgress)) {
        let Some(consumer) = self.consumers.all.get_mut(key) else { return };
        if consumer.phase == Phase::Ended {
            return;
        }
        ack(&mut consumer.inbox);
        self.consumers.make_ready(key);
    }

    /// Completes when all acks so far are durable.
    pub fn flush(&mut self, now: Duration, key: usize, token: Token) {
        if let Some(error) = self.unusable() {
            return self.respond(Some(token), Err(error));
        }
        let Some(consumer) = self.consumers.all.get_mut(key).filter(|consumer| consumer.phase != Phase::Ended) else {
            // Report why the consumer ended, if the application has not seen the error yet.
            let reason = self.consumers.all.get(key).and_then(|consumer| consumer.error.clone());
            return self.respond(Some(token), Err(reason.unwrap_or(Error::Closed)));
        };
        let up_to = consumer.inbox.acked;
        let deadline = now + self.settings.timeout;
        if !consumer.inbox.ranges.is_empty() {
            self.request(now, RequestKind::Barrier { consumer: key }, token);
        } else if up_to <= consumer.inbox.ack_floor {
            return self.respond(Some(token), Ok(Response::Done));
        } else {
            consumer.inbox.flushes.push(Flush { token, up_to, deadline });
            consumer.inbox.request_flush = true;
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
            let can_ack = !matches!(consumer.phase, Phase::Attaching | Phase::Ended);
            let Some(id) = consumer.id.filter(|_| can_ack) else { continue };
            let follows = self.requests.follows(key);
            if consumer.inbox.has_unsent_acks() {
                if follows || !consumer.inbox.should_linger(now, consumer.prefetch) {
                    consumer.inbox.transmit(now, id, consumer.epoch, out);
                } else {
                    let due = *consumer.inbox.held_since.get_or_insert(now) + ACK_LINGER;
                    self.arm(due);
                }
            }
            if std::mem::take(&mut self.consumers.all[key].inbox.request_flush) {
                frame::put(out, REQUEST_KIND, &Request::Flush, &[]);
            }
            if follows {
                self.transmit_after_acks(key, id, out);
            }
        }
    }

    /// Handles the server's confirmation that acks are durable.
    pub(super) fn on_acked(&mut self, registration: RegistrationId, epoch: Epoch, up_to: Offset) {
        let Some(&key) = self.consumers.by_id.get(&(registration, epoch)) else { return };
        let consumer = &mut self.consumers.all[key];
        // Clamp to the delivered offset: a higher ack floor can only stem from an earlier consumer's acks.
        let up_to = up_to.0.min(consumer.inbox.delivered);
        if up_to <= consumer.inbox.ack_floor {
            return;
        }
        consumer.inbox.raise_ack_floor(up_to);
        if consumer.inbox.has_unsent_acks() {
            self.consumers.make_ready(key);
        }
        self.on_ack_floor_raised(key);
    }

    /// Completes the flushes covered by the new ack floor.
    pub(super) fn on_ack_floor_raised(&mut self, key: usize) {
        let Some(consumer) = self.consumers.all.get_mut(key) else { return };
        let up_to = consumer.inbox.ack_floor;
        let (done, wait): (Vec<Flush>, Vec<Flush>) =
            std::mem::take(&mut consumer.inbox.flushes).into_iter().partition(|flush| flush.up_to <= up_to);
        consumer.inbox.flushes = wait;
        self.outputs.push_back(Output::Acked { consumer: key, up_to });
        for flush in done {
            self.respond(Some(flush.token), Ok(Response::Done));
        }
    }

    /// Handles the notice that a newer consumer attached (`by` is set) or the registration ended.
    pub(super) fn on_fenced(&mut self, registration: RegistrationId, epoch: Epoch, by: Option<Epoch>) {
        let Some(&key) = self.consumers.by_id.get(&(registration, epoch)) else { return };
        self.fail_consumer(
            key,
            by.map_or(ErrorCode::RegistrationEnded, |current| ErrorCode::EpochMismatch { current }),
        );
    }

    /// Ends a consumer whose acks are denied. That happens when it closes across the loss of its permission, because it
    /// then sends its last acks without attaching again.
    pub(super) fn on_ack_denied(&mut self, registration: RegistrationId, epoch: Epoch, user: String) {
        let Some(&key) = self.consumers.by_id.get(&(registration, epoch)) else { return };
        let permission = format!("consume client:{}", self.consumers.all[key].name);
        self.fail_consumer(key, ErrorCode::PermissionDenied { user, permission });
    }

    pub(super) fn tick_consumers(&mut self, now: Duration) {
        let extend = self.extender(now, self.settings.timeout);
        let mut next: Option<Duration> = None;
        let mut expired: Vec<Token> = Vec::new();
        let mut ready: Vec<usize> = Vec::new();
        for (key, consumer) in &mut self.consumers.all {
            consumer.inbox.flushes.retain(|flush| {
                let due = extend(flush.deadline) <= now;
                if due {
                    expired.push(flush.token);
                }
                !due
            });
            let held = consumer.inbox.held_since.map(|since| since + ACK_LINGER);
            if held.is_some_and(|due| due <= now) {
                ready.push(key);
            }
            let flush = consumer.inbox.flushes.first().map(|flush| extend(flush.deadline));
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
        starts_once: false,
        acker: Acker::default(),
    }
}
