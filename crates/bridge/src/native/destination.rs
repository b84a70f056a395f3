//! A destination end, which stores the position together with the messages.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use async_trait::async_trait;
use restante_client::{Error, Message, Producer, PublishAckFuture, SendError};
use restante_proto::bridge::{Advance, BridgeWait, BridgeWaitReason, ORIGINAL_PREFIX};
use restante_proto::messaging::sharing::Address;
use restante_proto::request::command::RESPONSE_TOPIC;
use restante_proto::{ErrorCode, SendRejection, limits};

use super::end::{End, wait_for};
use crate::side::{Confirmation, Destination, Outgoing, Rejection};

/// A little below the producer's own limit, so that queueing a send rarely waits.
const WINDOW: usize = limits::PRODUCER_IN_FLIGHT_DEFAULT as usize * 29 / 32;

pub(crate) struct NativeDestination {
    end: End,
    producer: Producer,
    /// Set once a message with a Response Topic was denied. That header needs a permission of its own, and one sender's choice must not
    /// stop the bridge.
    renames_response_topics: Arc<AtomicBool>,
}

impl NativeDestination {
    pub async fn open(end: End) -> Result<Self, BridgeWait> {
        let producer = end.client.open_producer(&end.client_name).await.map_err(|error| end.wait(error))?;
        Ok(Self { end, producer, renames_response_topics: Arc::default() })
    }

    /// `to` is the address of a message, and `on_denial` is set if its send is denied.
    fn confirmation(
        &self,
        queued: Result<PublishAckFuture, Error>,
        to: Option<Address>,
        on_denial: Option<Arc<AtomicBool>>,
    ) -> Confirmation {
        let place = self.end.place().clone();
        Box::pin(async move {
            let Err(error) = async { Ok::<_, Error>(queued?.await?) }.await else { return Ok(()) };
            let wait = match (&error, to) {
                (Error::Send(SendError::Rejected(_)), Some(to)) => wait_for(&format!("{to} at {place}"), &error),
                _ => wait_for(&place, &error),
            };
            Err(match error {
                Error::TooLarge { .. }
                | Error::InvalidName(_)
                | Error::InvalidOptions(_)
                | Error::Send(SendError::Rejected(
                    SendRejection::PayloadTooLarge(_) | SendRejection::LargerThanQueue,
                )) => Rejection::Never(wait.text),
                Error::Send(SendError::PermissionDenied { .. }) => {
                    on_denial.into_iter().for_each(|flag| flag.store(true, Ordering::Relaxed));
                    Rejection::Later(wait)
                }
                Error::Send(SendError::Rejected(_)) if wait.reason != BridgeWaitReason::Conflict => {
                    Rejection::Later(wait)
                }
                _ => Rejection::Broken(wait),
            })
        })
    }
}

#[async_trait]
impl Destination for NativeDestination {
    fn window(&self) -> usize {
        WINDOW
    }

    async fn advance(&mut self, advance: Advance) -> Confirmation {
        self.confirmation(self.producer.advance(advance).await, None, None)
    }

    async fn send(&mut self, outgoing: Outgoing) -> Confirmation {
        let mut message = Message::new(outgoing.payload).priority(outgoing.priority);
        let mut on_denial = None;
        for (mut name, value) in outgoing.headers {
            if name.eq_ignore_ascii_case(RESPONSE_TOPIC) {
                on_denial = Some(self.renames_response_topics.clone());
                if self.renames_response_topics.load(Ordering::Relaxed) {
                    name.insert_str(0, ORIGINAL_PREFIX);
                }
            }
            message = message.header(name, value);
        }
        if let Some(ttl) = outgoing.ttl {
            message = message.ttl(ttl);
        }
        if let Some(change) = outgoing.last_value {
            message = message.last_value(change);
        }
        let queued = self.producer.send_to(outgoing.to.clone(), message).await;
        self.confirmation(queued, Some(outgoing.to), on_denial)
    }

    fn obstacle(&self) -> Option<BridgeWait> {
        self.producer.last_error().filter(|code| *code != ErrorCode::Busy).map(|code| self.end.wait(code))
    }
}
