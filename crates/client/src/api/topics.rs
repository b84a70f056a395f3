//! Topics and subscriptions.

use super::client::{Client, unexpected};
use crate::error::Error;
use crate::session::{ClientChange, Response, TopicRequest};
use restante_proto::Name;
use restante_proto::client::{Subscriber, TopicInfo};
use restante_proto::sharing::{WhenFull, is_filter};

/// Number of topics or subscribers fetched per request.
const PAGE_SIZE: u32 = 1000;

impl Client {
    /// Creates a topic. Its name may have levels separated by dots, such as `orders.new.eu`.
    ///
    /// # Errors
    /// [`Error::Rejected`], for example if the topic exists, or a timeout.
    pub async fn create_topic(&self, topic: &str) -> Result<(), Error> {
        let topic = Name::topic(topic)?;
        self.topic_request(TopicRequest::Create(topic)).await
    }

    /// Deletes a topic. Messages already published to it stay in the subscribers' inboxes.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the topic does not exist, or a timeout. [`Error::Unknown`] if the connection was lost:
    /// the request is not retried, because a retry could delete a newer topic with the same name.
    pub async fn delete_topic(&self, topic: &str) -> Result<(), Error> {
        let topic = Name::topic(topic)?;
        self.topic_request(TopicRequest::Delete(topic)).await
    }

    /// Subscribes client `name` to a topic. Later messages go to its inbox even while it is offline. Idempotent.
    ///
    /// # Errors
    /// [`Error::Rejected`], for example if the topic does not exist, or a timeout.
    pub async fn subscribe(&self, name: &str, topic: &str) -> Result<(), Error> {
        let name = Name::new(name)?;
        let topic = Name::topic(topic)?;
        self.update_client(name, ClientChange::Subscribe(topic, WhenFull::default())).await
    }

    /// Unsubscribes client `name` from a topic. Idempotent.
    ///
    /// # Errors
    /// [`Error::Rejected`], for example if the topic does not exist, or a timeout.
    pub async fn unsubscribe(&self, name: &str, topic: &str) -> Result<(), Error> {
        let name = Name::new(name)?;
        let topic = Name::topic(topic)?;
        self.update_client(name, ClientChange::Unsubscribe(topic)).await
    }

    /// Subscribes client `name` to all current and future topics that match `filter`.
    ///
    /// `*` matches one level and a trailing `>` matches one or more. A message that matches several subscriptions is
    /// delivered once.
    ///
    /// # Errors
    /// [`Error::InvalidFilter`], [`Error::Rejected`], or a timeout.
    pub async fn subscribe_filter(&self, name: &str, filter: &str) -> Result<(), Error> {
        let name = Name::new(name)?;
        self.update_client(name, ClientChange::SubscribeFilter(validate_filter(filter)?, WhenFull::default())).await
    }

    /// Removes a subscription made with [`Client::subscribe_filter`]. Idempotent.
    ///
    /// # Errors
    /// [`Error::InvalidFilter`], [`Error::Rejected`], or a timeout.
    pub async fn unsubscribe_filter(&self, name: &str, filter: &str) -> Result<(), Error> {
        let name = Name::new(name)?;
        self.update_client(name, ClientChange::UnsubscribeFilter(validate_filter(filter)?)).await
    }

    /// Lists all topics, sorted by name.
    ///
    /// # Errors
    /// A timeout.
    pub async fn topics(&self) -> Result<Vec<TopicInfo>, Error> {
        let mut all: Vec<TopicInfo> = Vec::new();
        loop {
            let after = all.last().map(|row| row.name.clone());
            match self.request(|session, now, token| session.topics(now, after, PAGE_SIZE, token)).await? {
                Response::Topics { topics, more } => {
                    // Stop at an empty page, or a faulty server could keep this loop running forever.
                    let more = more && !topics.is_empty();
                    all.extend(topics);
                    if !more {
                        return Ok(all);
                    }
                }
                other => return unexpected(&other),
            }
        }
    }

    /// Lists the direct subscribers of a topic in registration order. Filter subscriptions are not included.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the topic does not exist, or a timeout.
    pub async fn subscribers(&self, topic: &str) -> Result<Vec<Subscriber>, Error> {
        let topic = Name::topic(topic)?;
        let mut all: Vec<Subscriber> = Vec::new();
        loop {
            let (topic, after) = (topic.clone(), all.last().map(|row| row.registration));
            match self.request(|session, now, token| session.subscribers(now, topic, after, PAGE_SIZE, token)).await? {
                Response::Subscribers { subscribers, more } => {
                    let more = more && !subscribers.is_empty();
                    all.extend(subscribers);
                    if !more {
                        return Ok(all);
                    }
                }
                other => return unexpected(&other),
            }
        }
    }

    pub(super) async fn update_client(&self, name: Name, change: ClientChange) -> Result<(), Error> {
        self.topic_request(TopicRequest::UpdateClient { name, change, expected: 0 }).await
    }

    async fn topic_request(&self, request: TopicRequest) -> Result<(), Error> {
        self.request(|session, now, token| session.topic_request(now, request, token)).await.map(drop)
    }
}

fn validate_filter(filter: &str) -> Result<String, Error> {
    if is_filter(filter) {
        Ok(filter.to_owned())
    } else {
        Err(Error::InvalidFilter { filter: filter.chars().take(80).collect() })
    }
}
