//! Producers that the session opens on demand, for single sends and for ack-and-sends.

use std::sync::Arc;

use super::leases::LeaseId;
use super::producer::{AckWaiter, Destination, ProducerState, State};
use super::{AbortReason, ClientSession, Error, PublishAck, Response, SendError, Token};
use crate::message::Message;
use restante_proto::messaging::sharing::{AckAndSend, Address, Delivered, Recipients, ResultHeader, SendOptions};
use restante_proto::queue::LeaseStatus;
use restante_proto::wire::client::SendFailure;
use restante_proto::{Name, SendRejection};

/// An ack-and-send without an outcome.
#[derive(Debug)]
pub(super) struct PendingAckAndSend {
    token: Token,
    producer: usize,
    /// The lease that it acks, which is extended until the outcome is known.
    lease: Option<LeaseId>,
    /// Ack the lease alone if the recipient does not exist.
    is_reply: bool,
    /// The application had not settled the lease before, so that nothing else can have acked it.
    was_held: bool,
    /// It moved to a new producer, and the copy on the old one may have been applied.
    pub(super) is_repeated: bool,
}

impl ClientSession {
    /// The key of the shared producer of `sender`. It opens with its first send, and closes with the session.
    pub fn implicit_producer(&mut self, sender: &Name) -> Result<usize, Error> {
        self.shared_producer(sender, false)
    }

    fn shared_producer(&mut self, sender: &Name, is_repeatable: bool) -> Result<usize, Error> {
        if let Some(error) = self.unusable() {
            return Err(error);
        }
        let key = *self.producers.implicit.entry((sender.clone(), is_repeatable)).or_insert_with(|| {
            let new = ProducerState::new(sender.clone(), self.settings.max_in_flight);
            self.producers.all.insert(ProducerState { state: State::Expired, is_repeatable, ..new })
        });
        let producer = &mut self.producers.all[key];
        // Its callers share no order, so a failure concerns only the sends that it hit.
        if matches!(producer.state, State::Lost(_)) {
            producer.state = State::Expired;
        }
        Ok(key)
    }

    /// Queues an ack-and-send whose `results` have been checked. With `is_reply`, a lease is acked even if the recipient
    /// does not exist.
    ///
    /// It needs no backpressure, because the consumer's prefetch bounds the unacked deliveries. Completes with
    /// [`Response::Done`], with [`Response::NotAcked`], or with an error if the delivery has or may have ended.
    pub fn ack_and_send(
        &mut self,
        sender: &Name,
        ack: Delivered,
        results: &[(Address, Message)],
        is_reply: bool,
        token: Token,
    ) {
        let lease = if let Delivered::Lease { consumer, tag } = ack { Some(LeaseId { consumer, tag }) } else { None };
        if let Some(error) = lease.and_then(|lease| self.interrupted(lease)) {
            return self.respond(Some(token), Err(error));
        }
        let key = match self.shared_producer(sender, true) {
            Ok(key) => key,
            Err(error) => return self.respond(Some(token), Ok(Response::NotAcked { lease, error })),
        };
        let was_held = lease.is_some_and(|lease| {
            self.change_leases(lease.consumer, |leases| {
                leases.sending += 1;
                leases.set_finishing(lease.tag.0, true);
                leases.holds(lease.tag.0)
            })
        });
        let header = |(to, message): &(Address, Message)| ResultHeader {
            to: to.clone(),
            options: message.options(),
            content_bytes: message.content_bytes() as u32,
        };
        let to = Recipients::AckAndSend(Arc::new(AckAndSend { ack, results: results.iter().map(header).collect() }));
        let to = Destination::WithOptions(Box::new((to, SendOptions::default())));
        let pending = PendingAckAndSend { token, producer: key, lease, is_reply, was_held, is_repeated: false };
        let waiter = AckWaiter::AckAndSend(self.producers.ack_and_sends.insert(pending));
        let messages = results.iter().map(|(_, message)| message);
        self.producers.pending += self.producers.all[key].push(to, messages, waiter, None);
        if self.producers.all[key].state == State::Expired {
            self.reopen(key);
        }
        self.producers.make_ready(key);
    }

    /// Reports the outcome of an ack-and-send.
    pub(super) fn finish_ack_and_send(&mut self, key: usize, result: Result<PublishAck, SendError>) {
        let PendingAckAndSend { token, producer, lease, is_reply, was_held, is_repeated } =
            self.producers.ack_and_sends.remove(key);
        let not_acked = |error| Some(Ok(Response::NotAcked { lease, error }));
        let response = match result {
            Ok(_) => Some(Ok(Response::Done)),
            Err(SendError::Rejected(SendRejection::DeliveryEnded(status))) => Some(match status {
                LeaseStatus::Acked if is_repeated && was_held => Ok(Response::Done),
                // Only a held lease tells an ack by the first copy from an expiry, or from an ack by another consumer.
                _ if is_repeated
                    && (matches!(status, LeaseStatus::Acked | LeaseStatus::Forgotten) || lease.is_none()) =>
                {
                    Err(Error::Forgotten)
                }
                _ => Err(Error::LeaseEnded(status)),
            }),
            Err(SendError::Rejected(SendRejection::NoSuchClient)) if is_reply && lease.is_some() => None,
            Err(error @ SendError::Unknown(_)) => Some(Err(error.into())),
            Err(error @ SendError::PermissionDenied { .. }) if is_repeated => {
                Some(Err(Error::from(error).for_attempt("acking and sending", true)))
            }
            Err(SendError::Failed(_) | SendError::NotSent(_)) if is_repeated => {
                Some(Err(SendError::Unknown(AbortReason::ProducerClosed).into()))
            }
            Err(SendError::NotSent(AbortReason::NotReopened(error_code))) => not_acked(error_code.into()),
            Err(error) => match (&error, &self.producers.all[producer].state) {
                // Report why the producer could not be opened.
                (SendError::Failed(SendFailure::ProducerClosed), State::Lost(reason)) => not_acked(reason.clone()),
                _ => not_acked(error.into()),
            },
        };
        let has_ended = !matches!(response, Some(Ok(Response::NotAcked { .. })));
        let waits_for_space = matches!(&response, Some(Ok(Response::NotAcked { error, .. })) if error.is_full());
        match (response, lease) {
            (Some(response), _) => self.respond(Some(token), response),
            (None, Some(lease)) => self.settle_lease(lease, None, Some(token)),
            (None, None) => unreachable!("only a lease falls back to a plain ack"),
        }
        if let Some(lease) = lease.filter(|_| self.ended.is_none()) {
            self.change_leases(lease.consumer, |leases| {
                leases.sending -= 1;
                leases.set_finishing(lease.tag.0, waits_for_space);
                if has_ended {
                    leases.on_handled(lease.tag.0);
                }
            });
        }
    }
}
