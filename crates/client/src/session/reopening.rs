//! Reopening producers that the cluster has closed.

use std::time::Duration;

use super::producer::{AckWaiter, ProducerState, State};
use super::requests::RequestKind;
use super::{AbortReason, ClientSession, Error, Output, Response, SendError, Token};
use crate::error::ReceiptError;
use restante_proto::messaging::internal::ANONYMOUS;
use restante_proto::request::operation::Operation;
use restante_proto::wire::client::SendFailure;
use restante_proto::{ErrorCode, ProducerId, RegistrationId, RequestId, Sequence};

impl ClientSession {
    /// Handles the cluster closing a producer.
    ///
    /// Producer ids are never reused. If the unanswered sends were transmitted only once and the first was rejected,
    /// none of them was stored, so they move to a new producer. If any was retransmitted, their outcomes are unknown.
    /// Ack-and-sends move even then, because a second copy finds its delivery acked.
    pub(super) fn on_producer_closed(&mut self, now: Duration, key: usize, sequence: Sequence) {
        let producer = &mut self.producers.all[key];
        // Sequence 0 is the reply to `CollectReceipts`. Wait for the reply to the sends in flight.
        if producer.state != State::Open || (sequence.0 == 0 && !producer.slots.is_empty()) {
            return;
        }
        if let Some(id) = producer.id.take() {
            self.producers.by_id.remove(&id);
        }
        producer.state = State::Expired;
        if producer.slots.is_empty() {
            self.stop_tracking(key, None);
            return self.close_producer_if_done(now, key);
        }
        let sent_once = producer.resent_below <= producer.base && producer.slots.iter().all(|slot| !slot.answered);
        if sent_once && sequence.0 == producer.base {
            self.reopen(key);
        } else if producer.is_repeatable {
            producer.slots.retain(|slot| !slot.answered);
            for slot in &producer.slots {
                if let Some(AckWaiter::AckAndSend(pending)) = slot.waiter {
                    self.producers.ack_and_sends[pending].is_repeated = true;
                }
            }
            self.reopen(key);
        } else {
            let error = Error::ProducerLost { name: producer.name.clone() };
            self.lose_producer(now, key, error, &SendError::Unknown(AbortReason::ProducerClosed));
        }
    }

    /// Handles the move to a restored cluster, where no producer id is valid. A send with an old id would have an unknown
    /// outcome as soon as it was retransmitted, which is likely while that cluster starts.
    pub(super) fn on_restore(&mut self, now: Duration) {
        let producers: Vec<_> = self.producers.all.iter().map(|(key, producer)| (key, producer.base)).collect();
        for (key, base) in producers {
            self.on_producer_closed(now, key, Sequence(base));
        }
    }

    pub(super) fn reopen(&mut self, key: usize) {
        let producer = &mut self.producers.all[key];
        producer.state = State::Opening;
        producer.reopen_error = None;
        self.request_with(RequestKind::OpenProducer { producer: key }, None, None);
    }

    /// Whether the producer was closed while some sends had unknown outcomes.
    pub fn is_lost(&self, key: usize) -> bool {
        self.producers
            .all
            .get(key)
            .is_some_and(|producer| matches!(producer.state, State::Lost(Error::ProducerLost { .. })))
    }

    /// Marks a producer as unusable and fails its outstanding sends with `result`.
    fn lose_producer(&mut self, now: Duration, key: usize, error: Error, result: &SendError) {
        self.producers.all[key].state = State::Lost(error);
        self.fail_sends(now, key, result);
    }

    /// Fails the outstanding sends of a producer that is not open, and wakes those that are blocked.
    fn fail_sends(&mut self, now: Duration, key: usize, result: &SendError) {
        let producer = &mut self.producers.all[key];
        producer.has_waiters = false;
        for sequence in producer.base..producer.next() {
            self.settle(key, sequence, Err(result.clone()));
        }
        // The remaining receipt futures belong to stored messages, whose receipts go to the sender's inbox.
        self.stop_tracking(key, None);
        self.outputs.push_back(Output::Capacity(Some(key)));
        self.settled(now, key);
    }

    /// Handles the reply to `OpenProducer`, whether initial or reopening.
    pub(super) fn on_producer_opened(
        &mut self,
        now: Duration,
        request_id: RequestId,
        id: ProducerId,
        registration: RegistrationId,
    ) -> Result<(), &'static str> {
        if self.producers.by_id.contains_key(&id) {
            // Either a duplicate reply, or a protocol violation: producer ids are unique.
            return if self.requests.contains(request_id) { Err("duplicate producer id") } else { Ok(()) };
        }
        let request = self.requests.take_as(request_id, |kind| matches!(kind, RequestKind::OpenProducer { .. }))?;
        let Some(request) = request else {
            // The request has timed out, so no handle will ever close this producer. Close it here.
            self.put_cleanup(|request_id| Operation::CloseProducer { producer: id }.command(request_id));
            return Ok(());
        };
        let RequestKind::OpenProducer { producer: key } = request.kind else {
            unreachable!("the request kind was checked")
        };
        let Some(producer) = self.producers.all.get_mut(key) else { return Ok(()) };
        // Only a `Producer` handle is tied to one registration. An implicit producer uses the current one of its client.
        let has_handle = self.producers.implicit.get(&(producer.name.clone(), producer.is_repeatable)) != Some(&key);
        // The anonymous sender gets a new registration whenever its user has held nothing.
        let is_tied = has_handle && producer.name.as_str() != ANONYMOUS;
        if is_tied && *producer.registration.get_or_insert(registration) != registration {
            // The name was registered again. Queued messages must not be sent as the new registration.
            let error = Error::RegistrationEnded { name: producer.name.clone() };
            self.lose_producer(now, key, error, &SendError::Failed(SendFailure::ProducerClosed));
            self.put_cleanup(|request_id| Operation::CloseProducer { producer: id }.command(request_id));
            return Ok(());
        }
        self.producers.by_id.insert(id, key);
        self.resequence(key, id);
        if self.producers.all[key].tracking.is_due(now) {
            self.arm(now);
        }
        self.producers.make_ready(key);
        if std::mem::take(&mut self.producers.all[key].has_waiters) {
            self.outputs.push_back(Output::Capacity(Some(key)));
        }
        self.respond(request.token, Ok(Response::ProducerOpened(key)));
        self.close_producer_if_done(now, key);
        Ok(())
    }

    /// Moves the queued sends to a new producer id, with sequence numbers from 1. None of them was stored.
    fn resequence(&mut self, key: usize, id: ProducerId) {
        let producer = &mut self.producers.all[key];
        let (tracking, orphaned) = producer.tracking.resequence(producer.base);
        for (_, token) in orphaned {
            self.outputs.push_back(Output::DeliveryReceipt { token, result: Err(ReceiptError::ProducerClosed) });
        }
        let producer = &mut self.producers.all[key];
        *producer = ProducerState {
            tracking,
            registration: producer.registration,
            id: Some(id),
            state: State::Open,
            is_repeatable: producer.is_repeatable,
            slots: std::mem::take(&mut producer.slots),
            bytes: std::mem::take(&mut producer.bytes),
            last_send: producer.last_send,
            ready: producer.ready,
            has_waiters: producer.has_waiters,
            closing: producer.closing,
            ..ProducerState::new(producer.name.clone(), producer.max_in_flight)
        };
    }

    pub(super) fn on_open_rejected(&mut self, now: Duration, token: Option<Token>, key: usize, error_code: ErrorCode) {
        if token.is_some() {
            self.producers.remove(key);
            return self.respond(token, Err(Error::Rejected(error_code)));
        }
        if matches!(error_code, ErrorCode::NotRegistered | ErrorCode::RegistrationEnded) {
            return self.lose_producer(now, key, error_code.into(), &SendError::Failed(SendFailure::ProducerClosed));
        }
        // A quota or a permission can change, so a later send tries again.
        let producer = &mut self.producers.all[key];
        producer.state = State::Expired;
        producer.reopen_error = producer.has_waiters.then(|| error_code.clone());
        self.fail_sends(now, key, &SendError::NotSent(AbortReason::NotReopened(error_code)));
    }
}
