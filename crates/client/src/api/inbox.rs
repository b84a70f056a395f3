//! Inbox settings and statistics, and reading an inbox without consuming it.

use std::time::Duration;

use super::client::Client;
use super::manage::mismatch;
use super::options::RetryOptions;
use crate::error::Error;
use crate::message::Delivery;
use restante_proto::limits;
use restante_proto::messaging::sharing::{Address, InboxSettings};
use restante_proto::request::operation::Operation;
use restante_proto::request::query::{Answer, InboxInfo, Query};
use restante_proto::{ErrorCode, Name, Offset, RegistrationId};

impl Client {
    /// Sets an inbox's size limit, overflow policy and retention of acked messages. The settings last as long as the
    /// registration. Idempotent.
    ///
    /// # Errors
    /// [`Error::RetentionTooLarge`], [`Error::Rejected`] if the name is not registered, or a timeout.
    pub async fn set_inbox(&self, name: &str, settings: InboxSettings) -> Result<(), Error> {
        let name = Name::new(name)?;
        if settings.retain_messages > limits::RETAINED_MESSAGES_MAX {
            return Err(Error::RetentionTooLarge { requested: settings.retain_messages });
        }
        self.operate(Operation::SetInbox { client: name, settings }).await.map(drop)
    }

    /// Returns an inbox's settings and the number of acked messages it currently retains.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the name is not registered, or a timeout.
    pub async fn inbox_settings(&self, name: &str) -> Result<(InboxSettings, u64), Error> {
        self.inbox_info(name).await.map(|inbox| (inbox.settings, inbox.retained))
    }

    /// Changes how often and how soon an inbox's messages are [retried](Delivery::retry), and where they go afterwards.
    ///
    /// A consumer that ends without acking counts an attempt for the first message that it had received. So with
    /// [`RetryOptions::max_attempts`], a message that crashes the program is dead-lettered in the end.
    ///
    /// # Errors
    /// [`Error::Rejected`] with `NotRegistered`, `InvalidSetting` or `NoSuchDeadLetterQueue`, or a timeout.
    pub async fn set_inbox_retry(&self, name: &str, options: impl Into<RetryOptions>) -> Result<(), Error> {
        let client = Name::new(name)?;
        let settings = options.into().into_changes()?;
        self.operate(Operation::UpdateInboxRetry { client, settings }).await.map(drop)
    }

    /// Returns an inbox's settings, retry policy and statistics.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the name is not registered, or a timeout.
    pub async fn inbox_info(&self, name: &str) -> Result<InboxInfo, Error> {
        match self.query(Query::Inbox(Name::new(name)?)).await? {
            Answer::Inbox(info) => Ok(*info),
            other => Err(mismatch(&other)),
        }
    }

    /// Removes an inbox's unacked messages, except for [scheduled](Client::cancel_scheduled) ones, and returns their
    /// number.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the name is not registered, or a timeout.
    pub async fn purge_inbox(&self, name: &str) -> Result<u64, Error> {
        self.remove_all(Operation::Purge(Address::Inbox(Name::new(name)?))).await
    }

    /// Reads an inbox's unacked messages in offset order, from the cursor `after` or else from the start, without
    /// consuming them or marking them as delivered. Returns at most `limit` messages, or fewer if they are large.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the name is not registered or the cursor's registration has ended, or a timeout.
    pub async fn peek(&self, name: &str, after: Option<Cursor>, limit: u32) -> Result<InboxPage, Error> {
        let offset = after.map_or(Offset(0), |cursor| cursor.after);
        self.read_page(Query::Backlog { client: Name::new(name)?, after: offset, limit }, after).await
    }

    /// Reads an inbox's retained messages in offset order, from the cursor `after` or else from the start. Returns at
    /// most `limit` messages, or fewer if they are large. Does not affect the consumer.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the name is not registered or the cursor's registration has ended, or a timeout.
    pub async fn retained(&self, name: &str, after: Option<Cursor>, limit: u32) -> Result<InboxPage, Error> {
        let offset = after.map_or(Offset(0), |cursor| cursor.after);
        self.read_page(Query::Retained { client: Name::new(name)?, after: offset, limit }, after).await
    }

    async fn read_page(&self, query: Query, cursor: Option<Cursor>) -> Result<InboxPage, Error> {
        let (answer, messages) = self.query_messages(query, Duration::ZERO).await?;
        let (registration, more, remaining) = match answer {
            Answer::Backlog { registration, remaining } => (registration, remaining > 0, Some(remaining)),
            Answer::Retained { registration, more } => (registration, more, None),
            other => return Err(mismatch(&other)),
        };
        if cursor.is_some_and(|cursor| cursor.registration != registration) {
            return Err(Error::Rejected(ErrorCode::RegistrationEnded));
        }
        // An empty page has no successor, so callers cannot loop forever.
        let next = messages.last().filter(|_| more).map(|last| Cursor { registration, after: last.offset });
        Ok(InboxPage { registration, messages, next, remaining })
    }
}

/// A position in an inbox. It is safe to store: after a restore or a new registration, when the same offset may name a
/// different message, it is rejected with [`ErrorCode::RegistrationEnded`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Cursor {
    /// The registration that the offset belongs to.
    pub registration: RegistrationId,
    /// The last offset already read.
    pub after: Offset,
}

/// One page of [`Client::peek`] or [`Client::retained`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InboxPage {
    /// The registration that the offsets belong to.
    pub registration: RegistrationId,
    /// The messages, in offset order.
    pub messages: Vec<Delivery>,
    /// The cursor for the next page, if more messages follow.
    pub next: Option<Cursor>,
    /// Number of messages after these. Only [`Client::peek`] counts them.
    pub remaining: Option<u64>,
}
