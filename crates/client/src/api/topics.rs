//! The [`Topic`] handle, and the subscriptions of inboxes.

use std::time::Duration;

use super::client::Client;
use super::manage::{PAGE_SIZE, mismatch, parse_filter};
use crate::error::Error;
use crate::message::Delivery;
use restante_proto::messaging::retention::{Bookmark, Retention, Start};
use restante_proto::messaging::sharing::{Address, WhenFull};
use restante_proto::request::operation::{Operation, Outcome};
use restante_proto::request::query::{Answer, CursorInfo, Query, Subscription, TopicDetails};
use restante_proto::wire::client::TopicInfo;
use restante_proto::{BadName, ErrorCode, Name};

/// A topic, by name. It need not exist: publishing needs no topic, and subscribing or retaining creates it.
///
/// Every method can fail with a timeout or [`Error::InvalidName`]. Those that concern retained messages or cursors are
/// rejected with [`ErrorCode::NotRetained`] unless [`Topic::retain`] was called.
#[derive(Debug, Clone)]
pub struct Topic {
    pub(super) client: Client,
    name: Result<Name, BadName>,
}

impl Client {
    /// Returns a handle for a topic, without contacting the cluster. The name may have levels separated by dots, such as
    /// `orders.new.eu`.
    ///
    /// A filter such as `orders.>` names a **family**. [Retaining](Topic::retain) it keeps the messages of all matching
    /// topics as one history, which is read like that of a topic. [`Delivery::topic`] tells where each was published.
    pub fn topic(&self, name: &str) -> Topic {
        let parse = if name.contains(['*', '>']) { Name::filter } else { Name::topic };
        Topic { client: self.clone(), name: parse(name) }
    }

    /// Lists all topics, sorted by name.
    ///
    /// # Errors
    /// A timeout.
    pub async fn topics(&self) -> Result<Vec<TopicInfo>, Error> {
        let query =
            |last: Option<&TopicInfo>| Query::Topics { after: last.map(|last| last.name.clone()), limit: PAGE_SIZE };
        self.list(query, |answer| match answer {
            Answer::Topics(page) => Ok(page),
            other => Err(mismatch(&other)),
        })
        .await
    }

    /// Subscribes the inbox of client `name` to a topic or a filter. Later messages go there even while the client is
    /// offline, and are skipped if the inbox is full, which [`Delivery::missed`] reports. A subscription that exists keeps its policy.
    ///
    /// A topic is created if it is missing. A filter matches current and future topics: `*` stands for one level, and a
    /// trailing `>` for one or more. A message that matches several subscriptions is delivered once.
    ///
    /// # Errors
    /// [`Error::InvalidFilter`], [`Error::Rejected`] if the name is not registered or a limit is reached, or a timeout.
    pub async fn subscribe(&self, name: &str, filter: &str) -> Result<(), Error> {
        self.subscribe_with(name, filter, None).await
    }

    /// Like [`Client::subscribe`], and chooses what a publish does if the subscriber is full. Subscribing again with
    /// a policy changes that choice, and `None` leaves it.
    ///
    /// # Errors
    /// The same as [`Client::subscribe`].
    pub async fn subscribe_with(
        &self,
        name: &str,
        filter: &str,
        when_full: impl Into<Option<WhenFull>>,
    ) -> Result<(), Error> {
        let subscriber = Address::Inbox(Name::new(name)?);
        let filter = parse_filter(filter)?;
        self.operate(Operation::SetSubscription { subscriber, filter, when_full: when_full.into() }).await.map(drop)
    }

    /// Removes the subscription of client `name` to a topic or a filter, if there is one.
    ///
    /// # Errors
    /// [`Error::InvalidFilter`], [`Error::Rejected`] if the name is not registered, or a timeout.
    pub async fn unsubscribe(&self, name: &str, filter: &str) -> Result<(), Error> {
        let subscriber = Address::Inbox(Name::new(name)?);
        let filter = parse_filter(filter)?;
        self.operate(Operation::Unsubscribe { subscriber, filter }).await.map(drop)
    }

    /// Lists the subscriptions of client `name`.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the name is not registered, or a timeout.
    pub async fn subscriptions(&self, name: &str) -> Result<Vec<Subscription>, Error> {
        self.subscriptions_of(Address::Inbox(Name::new(name)?)).await
    }
}

impl Topic {
    /// The topic's name.
    pub fn name(&self) -> Result<Name, Error> {
        Ok(self.name.clone()?)
    }

    /// Creates the topic, so that it is listed before it has a subscriber.
    ///
    /// # Errors
    /// [`Error::Rejected`] with `TopicExists`, or [`Error::InvalidName`] for a family.
    pub async fn create(&self) -> Result<(), Error> {
        self.client.operate(Operation::CreateTopic { topic: Name::topic(&self.name()?)? }).await.map(drop)
    }

    /// Deletes the topic with its retained and delayed messages, its cursors, and the subscriptions that name it.
    /// Filters stay, and so do messages that have reached an inbox or a queue.
    ///
    /// # Errors
    /// [`Error::Rejected`] with `NoSuchTopic`, or a timeout.
    pub async fn delete(&self) -> Result<(), Error> {
        self.client.operate(Operation::DeleteTopic { topic: self.name()? }).await.map(drop)
    }

    /// Makes the topic keep the messages that are published from now on, so that they can be [read](Topic::read) later.
    /// If it is already retained, this replaces all its limits, which apply to the stored messages too.
    ///
    /// # Errors
    /// [`Error::Rejected`] with `InvalidSetting` if a limit is 0.
    pub async fn retain(&self, limits: impl Into<Retention>) -> Result<(), Error> {
        self.set_retention(Some(limits.into())).await
    }

    /// Deletes the retained messages and the cursors, and retains no more. Subscriptions stay.
    ///
    /// # Errors
    /// [`Error::Rejected`] with `NoSuchTopic`.
    pub async fn stop_retaining(&self) -> Result<(), Error> {
        self.set_retention(None).await
    }

    async fn set_retention(&self, retention: Option<Retention>) -> Result<(), Error> {
        self.client.operate(Operation::SetRetention { topic: self.name()?, retention }).await.map(drop)
    }

    /// Returns the topic's retention, offsets and statistics, if it is retained.
    ///
    /// # Errors
    /// [`Error::Rejected`] with `NoSuchTopic`.
    pub async fn info(&self) -> Result<TopicDetails, Error> {
        match self.client.query(Query::Topic(self.name()?)).await? {
            Answer::Topic(details) => Ok(*details),
            other => Err(mismatch(&other)),
        }
    }

    /// Returns the last retained message with this [key](crate::Message::key), or `None` if there is none.
    pub async fn last_with_key(&self, key: &str) -> Result<Option<Delivery>, Error> {
        let query = Query::LastWithKey { topic: self.name()?, key: key.to_owned() };
        match self.client.query_messages(query, Duration::ZERO).await {
            Ok((_, mut messages)) => Ok(messages.pop()),
            Err(Error::Rejected(ErrorCode::NoSuchKey)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Removes all retained messages, and returns their number. Readers are told of those that they missed.
    pub async fn purge(&self) -> Result<u64, Error> {
        self.client.remove_all(Operation::Purge(Address::Topic(self.name()?))).await
    }

    /// Lists the subscriptions of inboxes and queues that match the topic, including those with wildcards.
    pub async fn subscriptions(&self) -> Result<Vec<Subscription>, Error> {
        self.client.subscriptions_of(Address::Topic(self.name()?)).await
    }

    /// Lists the topic's cursors, sorted by name.
    pub async fn cursors(&self) -> Result<Vec<CursorInfo>, Error> {
        let topic = self.name()?;
        let query = |last: Option<&CursorInfo>| Query::Cursors {
            topic: topic.clone(),
            after: last.map(|last| last.name.clone()),
            limit: PAGE_SIZE,
        };
        let page = |answer| match answer {
            Answer::Cursors(page) => Ok(page),
            other => Err(mismatch(&other)),
        };
        self.client.list(query, page).await
    }

    /// Returns a cursor's position, and its lag as `stats.ready`.
    ///
    /// # Errors
    /// [`Error::Rejected`] with `NoSuchCursor`.
    pub async fn cursor_info(&self, name: &str) -> Result<CursorInfo, Error> {
        match self.client.query(Query::Cursor { topic: self.name()?, name: Name::new(name)? }).await? {
            Answer::Cursor(info) => Ok(info),
            other => Err(mismatch(&other)),
        }
    }

    /// Moves a cursor forwards or backwards, or creates it, and returns its new position. Its reader, if it has one,
    /// gets [`TopicEvent::Moved`](crate::TopicEvent::Moved) and continues from there.
    ///
    /// # Errors
    /// [`Error::Rejected`] with `OffsetOutOfRange` or `LogReplaced` if `to` is not in this topic.
    pub async fn move_cursor(&self, name: &str, to: Start) -> Result<Bookmark, Error> {
        let topic = self.name()?;
        let name = Name::new(name)?;
        match self.client.operate(Operation::MoveCursor { topic, name, to }).await? {
            Outcome::Cursor { bookmark, .. } => Ok(bookmark),
            other => Err(mismatch(&other)),
        }
    }

    /// Deletes a cursor. Its reader, if it has one, ends with the error `NoSuchCursor`.
    ///
    /// # Errors
    /// [`Error::Rejected`] with `NoSuchCursor`.
    pub async fn delete_cursor(&self, name: &str) -> Result<(), Error> {
        let topic = self.name()?;
        let name = Name::new(name)?;
        self.client.operate(Operation::DeleteCursor { topic, name }).await.map(drop)
    }
}
