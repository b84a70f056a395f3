//! Nacks of inbox messages, and the holds that protect them and ack-and-sends.
//!
//! An ack must not overtake either of these, or the message or its results would be lost. So the message is *held* until
//! the outcome is known: the consumer's acks leave its offset out, and the consumer does not detach.

use super::consumers::{ConsumerState, Consumers};
use super::requests::{PendingRequest, RequestKind};
use super::{ClientSession, Error, Response, Token};
use restante_proto::messaging::sharing::Delivered;
use restante_proto::queue::Nack;
use restante_proto::request::operation::{Operation, Outcome};
use restante_proto::{ErrorCode, Offset, limits};

/// One hold of a message.
#[derive(Debug, Clone, Copy)]
pub struct Hold {
    pub(super) consumer: usize,
    offset: Offset,
    /// Unique in the session, whereas the consumer's key is reused once it has ended.
    id: u64,
}

impl Consumers {
    /// The consumer of a hold, unless either has ended.
    fn holder(&self, hold: Hold) -> Option<&ConsumerState> {
        self.all.get(hold.consumer).filter(|consumer| consumer.inbox.held.get(&hold.offset.0) == Some(&hold.id))
    }

    /// The operation for a nack, unless the consumer has ended.
    pub(super) fn nack_operation(&self, hold: Hold, nack: &Nack) -> Option<Operation> {
        let consumer = self.holder(hold)?;
        let client = consumer.name.clone();
        let registration = consumer.id?;
        let epoch = consumer.epoch;
        Some(Operation::NackInbox { client, registration, epoch, offset: hold.offset, nack: nack.clone() })
    }
}

impl ClientSession {
    /// Holds a message that the application has taken and not acked.
    ///
    /// # Errors
    /// `NoSuchMessage` for any other offset, [`Error::Unsettled`], or the reason why the consumer has ended.
    pub fn hold(&mut self, key: usize, offset: Offset) -> Result<Hold, Error> {
        if let Some(error) = self.unusable() {
            return Err(error);
        }
        let consumer = self.consumers.all.get_mut(key).ok_or(Error::Closed)?;
        if !consumer.is_open() {
            return Err(consumer.error.clone().unwrap_or(Error::Closed));
        }
        if consumer.inbox.held.contains_key(&offset.0) {
            return Err(Error::Unsettled { offset });
        }
        if offset.0 > consumer.inbox.taken
            || offset.0 <= consumer.inbox.acked
            || consumer.inbox.ranges.contains(offset.0)
        {
            return Err(ErrorCode::NoSuchMessage.into());
        }
        self.consumers.last_hold += 1;
        consumer.inbox.held.insert(offset.0, self.consumers.last_hold);
        Ok(Hold { consumer: key, offset, id: self.consumers.last_hold })
    }

    /// The held message, unless its consumer has ended.
    pub fn held_delivery(&self, hold: Hold) -> Option<Delivered> {
        let consumer = self.consumers.holder(hold)?;
        let client = consumer.name.clone();
        let registration = consumer.id?;
        let epoch = consumer.epoch;
        Some(Delivered::Inbox { client, registration, epoch, offset: hold.offset })
    }

    /// Ends a hold. A message that has left the inbox counts as acked, so that later acks are cumulative again.
    pub fn end_hold(&mut self, hold: Hold, has_left: bool) {
        if self.consumers.holder(hold).is_none() {
            return;
        }
        self.consumers.all[hold.consumer].inbox.held.remove(&hold.offset.0);
        if has_left {
            self.ack_one(hold.consumer, hold.offset);
        }
        self.detach_if_settled(hold.consumer);
    }

    /// Nacks a held message and ends the hold. Completes with [`Response::Operated`], and has no timeout.
    pub fn nack(&mut self, hold: Hold, mut nack: Nack, token: Token) {
        nack.truncate_error(limits::SHORT_ERROR_BYTES);
        self.request_with(RequestKind::Nack { hold, nack }, Some(token), None);
    }

    /// Handles the answer to a nack.
    pub(super) fn on_nacked(&mut self, request: PendingRequest, hold: Hold, result: Result<Outcome, ErrorCode>) {
        let Some(consumer) = self.consumers.holder(hold) else {
            return self.respond(request.token, Err(Error::Closed));
        };
        let result = result.map(Response::Operated).map_err(|code| request.failure(consumer.error_for(code)));
        self.end_hold(hold, matches!(result, Ok(_) | Err(Error::Rejected(ErrorCode::NoSuchMessage))));
        self.respond(request.token, result);
    }
}
