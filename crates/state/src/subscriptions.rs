//! Commands that create and delete topics and change subscriptions or inbox settings.
//!
//! The log orders these commands with the messages: a publish reaches exactly those that are subscribed when it
//! is applied.

use std::io;

use super::StateMachine;
use super::apply::{CommandContext, EffectSink, RequestError};
use super::checkpoint::DirtyKey;
use super::delayed::topic_schedule;
use super::topics::{ClientConfig, Filter, Subscribed, Topic, TopicId};
use restante_proto::limits::{FANOUT_MAX, RETAINED_MESSAGES_MAX, SUBSCRIPTIONS_MAX, TOPICS_MAX};
use restante_proto::operation::Outcome;
use restante_proto::sharing::{Address, InboxSettings, WhenFull, is_topic};
use restante_proto::{BadName, ErrorCode, Name, NameKind, NamespaceId};

impl StateMachine {
    pub(super) fn create_topic(&mut self, context: CommandContext<'_>, name: &str) -> Result<Outcome, ErrorCode> {
        if self.topics.id_of(context.namespace(), name).is_some() {
            return Err(ErrorCode::TopicExists);
        }
        self.ensure_topic(context, name).map(|_| Outcome::Done)
    }

    /// The id of a topic, which is created if it is missing.
    pub(super) fn ensure_topic(&mut self, context: CommandContext<'_>, name: &str) -> Result<TopicId, ErrorCode> {
        let (id, namespace) = (context.id, context.namespace());
        if let Some(existing) = self.topics.id_of(namespace, name) {
            return Ok(existing);
        }
        let name = Name::topic(name).map_err(malformed)?;
        if self.topics.len() >= TOPICS_MAX {
            return Err(ErrorCode::TooManyTopics { limit: TOPICS_MAX });
        }
        self.topics.insert(id, Topic::new(namespace, name));
        self.changes.touch(DirtyKey::Topic(id));
        Ok(id)
    }

    /// Deletes a topic with its direct subscriptions, its retained messages and its delayed ones.
    pub(super) fn delete_topic(
        &mut self,
        context: CommandContext<'_>,
        name: &str,
        emit: EffectSink<'_>,
    ) -> Result<Outcome, RequestError> {
        let had_delayed = self.drop_scheduled(topic_schedule(context.namespace(), Some(name)), context.id, emit)?;
        let Some((id, topic)) =
            self.topics.id_of(context.namespace(), name).and_then(|id| Some((id, self.topics.remove(id)?)))
        else {
            return if had_delayed { Ok(Outcome::Done) } else { Err(ErrorCode::NoSuchTopic.into()) };
        };
        self.remove_topic_log(context.namespace(), name, emit)?;
        self.changes.touch(DirtyKey::Topic(id));
        for (&subscriber, &(key, _)) in topic.subscribers() {
            if let Some(config) = &mut self.registry.get_mut(key).config {
                config.topics.remove(&id);
            }
            self.changes.touch(DirtyKey::Subscriber(id, subscriber));
        }
        Ok(Outcome::Done)
    }

    fn config_mut(&mut self, key: u32) -> &mut ClientConfig {
        self.destination_mut(key).config.get_or_insert_default()
    }

    pub(super) fn set_inbox(
        &mut self,
        namespace: NamespaceId,
        client: &str,
        settings: InboxSettings,
    ) -> Result<Outcome, RequestError> {
        let key = self.registry.client_key_of(namespace, client).ok_or(ErrorCode::NotRegistered)?;
        let (limit, retained) = (RETAINED_MESSAGES_MAX, settings.retain_messages);
        if retained > limit {
            let reason = format!("an inbox can retain at most {limit} acked messages, not {retained}");
            return Err(ErrorCode::Malformed(reason).into());
        }
        self.config_mut(key).settings = settings;
        self.changes.touch(DirtyKey::Settings(self.registry.get(key).id));
        self.trim_retained(key)?;
        Ok(Outcome::Done)
    }

    fn subscriber_key(&self, namespace: NamespaceId, subscriber: &Address) -> Result<u32, ErrorCode> {
        match subscriber {
            Address::Inbox(client) => self.registry.client_key_of(namespace, client).ok_or(ErrorCode::NotRegistered),
            Address::Queue(queue) => self.queue_key(namespace, queue),
            Address::Topic(_) | Address::Broadcast => {
                Err(ErrorCode::InvalidSetting("only an inbox or a queue can subscribe".into()))
            }
        }
    }

    /// Checks that the client or queue at `key` can have one more subscription.
    fn check_subscription_limit(&self, key: u32) -> Result<(), ErrorCode> {
        match self.registry.get(key).config.as_ref().map_or(0, |config| config.len()) {
            0..SUBSCRIPTIONS_MAX => Ok(()),
            _ => Err(ErrorCode::TooManySubscriptions { limit: SUBSCRIPTIONS_MAX as u64 }),
        }
    }

    /// Subscribes a client or a queue to a topic, which is created if it is missing, or to a filter with wildcards.
    pub(super) fn add_subscription(
        &mut self,
        context: CommandContext<'_>,
        subscriber: &Address,
        filter: &str,
        when_full: WhenFull,
    ) -> Result<Outcome, ErrorCode> {
        let key = self.subscriber_key(context.namespace(), subscriber)?;
        if !is_topic(filter) {
            return self.add_filter(context, key, filter, when_full).map(|()| Outcome::Done);
        }
        let subscriber = self.registry.get(key).id;
        let existing = self.topics.id_of(context.namespace(), filter).and_then(|id| self.topics.get(id));
        if !existing.is_some_and(|topic| topic.subscribers().contains_key(&subscriber)) {
            self.check_subscription_limit(key)?;
            if existing.is_some_and(|topic| topic.subscribers().len() >= FANOUT_MAX) {
                return Err(ErrorCode::TopicFull { limit: FANOUT_MAX as u64 });
            }
        }
        let id = self.ensure_topic(context, filter)?;
        let subscribed = Subscribed { when_full, by: context.acting.actor.subject.clone() };
        self.topics.subscribers_mut(id).ok_or(ErrorCode::NoSuchTopic)?.insert(subscriber, (key, subscribed.clone()));
        self.config_mut(key).topics.insert(id, subscribed);
        self.changes.touch(DirtyKey::Subscriber(id, subscriber));
        Ok(Outcome::Done)
    }

    /// Removes a subscription to a topic or a filter. A session can have a filter without wildcards, so both are tried.
    pub(super) fn remove_subscription(
        &mut self,
        namespace: NamespaceId,
        subscriber: &Address,
        filter: &str,
    ) -> Result<Outcome, ErrorCode> {
        let key = self.subscriber_key(namespace, subscriber)?;
        let subscriber = self.registry.get(key).id;
        if let Some(id) = self.topics.id_of(namespace, filter)
            && self.topics.subscribers_mut(id).is_some_and(|all| all.remove(&subscriber).is_some())
        {
            self.config_mut(key).topics.remove(&id);
            self.changes.touch(DirtyKey::Subscriber(id, subscriber));
        }
        self.remove_filter(key, filter);
        Ok(Outcome::Done)
    }

    /// Adds a filter subscription of a client or a queue, or changes its policy.
    pub(super) fn add_filter(
        &mut self,
        context: CommandContext<'_>,
        key: u32,
        filter: &str,
        when_full: WhenFull,
    ) -> Result<(), ErrorCode> {
        NameKind::Filter.check(filter).map_err(malformed)?;
        if !self.config_mut(key).filters.contains_key(filter) {
            self.check_subscription_limit(key)?;
        }
        let (subscriber, filter) = (self.registry.get(key).id, Filter::from(filter));
        let subscribed = Subscribed { when_full, by: context.acting.actor.subject.clone() };
        self.config_mut(key).filters.insert(filter.clone(), subscribed.clone());
        self.topics.subscribe(context.namespace(), filter.clone(), subscriber, key, subscribed);
        self.changes.touch(DirtyKey::Subscription(subscriber, filter));
        Ok(())
    }

    /// Removes a filter subscription of a client or a queue, if it exists.
    pub(super) fn remove_filter(&mut self, key: u32, filter: &str) {
        let subscriber = self.registry.get_mut(key);
        if subscriber.config.as_mut().is_some_and(|config| config.filters.remove(filter).is_some()) {
            let filter = Filter::from(filter);
            self.topics.unsubscribe(subscriber.namespace, &filter, subscriber.id);
            self.changes.touch(DirtyKey::Subscription(subscriber.id, filter));
        }
    }

    /// Removes the subscriptions, inbox settings and retained acked messages of a destination that is being deleted.
    pub(super) fn clear_config(&mut self, key: u32) -> io::Result<()> {
        let client = self.registry.get_mut(key);
        let (registration, namespace) = (client.id, client.namespace);
        let Some(config) = client.config.take() else { return Ok(()) };
        if config.settings != InboxSettings::default() {
            self.changes.touch(DirtyKey::Settings(registration));
        }
        for id in config.topics.into_keys() {
            if let Some(subscribers) = self.topics.subscribers_mut(id) {
                subscribers.remove(&registration);
            }
            self.changes.touch(DirtyKey::Subscriber(id, registration));
        }
        for (filter, _) in config.filters {
            self.topics.unsubscribe(namespace, &filter, registration);
            self.changes.touch(DirtyKey::Subscription(registration, filter));
        }
        // The default settings retain nothing.
        self.trim_retained(key)
    }
}

fn malformed(error: BadName) -> ErrorCode {
    ErrorCode::Malformed(error.to_string())
}
