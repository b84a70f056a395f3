//! Inbox settings, and reading an inbox without consuming it.

use super::client::{Client, unexpected};
use crate::error::Error;
use crate::message::Delivery;
use crate::session::{ClientChange, Query, Response};
use restante_proto::limits;
use restante_proto::sharing::InboxSettings;
use restante_proto::{Name, Offset, RegistrationId};

impl Client {
    /// Sets an inbox's overflow policy and its retention of acked messages. The settings last as long as the
    /// registration. Idempotent.
    ///
    /// # Errors
    /// [`Error::RetentionTooLarge`], [`Error::Rejected`] if the name is not registered, or a timeout.
    pub async fn set_inbox(&self, name: &str, settings: InboxSettings) -> Result<(), Error> {
        let name = Name::new(name)?;
        if settings.retain_messages > limits::RETAINED_MESSAGES_MAX {
            return Err(Error::RetentionTooLarge { requested: settings.retain_messages });
        }
        self.update_client(name, ClientChange::SetInbox(settings)).await
    }

    /// Returns an inbox's settings and the number of acked messages it currently retains.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the name is not registered, or a timeout.
    pub async fn inbox_settings(&self, name: &str) -> Result<(InboxSettings, u64), Error> {
        let name = Name::new(name)?;
        match self.request(|session, now, token| session.query(now, Query::Inbox(name), token)).await? {
            Response::Inbox { settings, retained, .. } => Ok((settings, retained)),
            other => unexpected(&other),
        }
    }

    /// Reads an inbox's unacked messages after the offset `after`, in offset order, without consuming them or marking
    /// them as delivered. Returns at most `limit` messages, or fewer if they are large.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the name is not registered, or a timeout.
    pub async fn peek(&self, name: &str, after: Offset, limit: u32) -> Result<PeekPage, Error> {
        let query = Query::Peek { client: Name::new(name)?, after, limit };
        match self.request(|session, now, token| session.query(now, query, token)).await? {
            Response::Peeked { registration, messages, remaining } => {
                Ok(PeekPage { registration, messages, remaining })
            }
            other => unexpected(&other),
        }
    }

    /// Reads an inbox's retained messages in offset order, starting at `from`. Returns at most `limit` messages, or
    /// fewer if they are large. Does not affect the consumer.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the name is not registered, or a timeout.
    pub async fn retained(&self, name: &str, from: Offset, limit: u32) -> Result<RetainedPage, Error> {
        let name = Name::new(name)?;
        let query = Query::Retained { client: name, from, limit };
        match self.request(|session, now, token| session.query(now, query, token)).await? {
            Response::Retained { messages, more } => {
                // An empty page has no successor, so callers cannot loop forever.
                let last = messages.last().filter(|_| more);
                let next = last.map(|message| Offset(message.offset.0 + 1));
                Ok(RetainedPage { messages, next })
            }
            other => unexpected(&other),
        }
    }
}

/// One page of [`Client::peek`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeekPage {
    /// The registration that the offsets belong to. If it differs between two pages, they are of different inboxes.
    pub registration: RegistrationId,
    /// The messages, in offset order.
    pub messages: Vec<Delivery>,
    /// Number of unacked messages after these.
    pub remaining: u64,
}

/// One page of [`Client::retained`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RetainedPage {
    /// The messages, in offset order.
    pub messages: Vec<Delivery>,
    /// The offset at which the next page starts, if there is one.
    pub next: Option<Offset>,
}
