//! Commands that create and delete topics and change subscriptions or inbox settings.
//!
//! The log orders these commands with the messages: a publish reaches exactly those that are subscribed when it
//! is applied.

use std::io;

use super::StateMachine;
use super::apply::{CommandContext, EffectSink, RequestError};
use super::checkpoint::DirtyKey;
use super::delayed::topic_schedule;
use super::effect::Response;
use super::revisions::Revisions;
use super::topics::{ClientConfig, Filter, Subscribed, Topic, TopicId};
use restante_proto::limits::{FANOUT_MAX, RETAINED_MESSAGES_MAX, SUBSCRIPTIONS_MAX, TOPICS_MAX};
use restante_proto::sharing::{ClientUpdate, InboxSettings};
use restante_proto::{BadName, ErrorCode, Name, NameKind, RequestId};

impl StateMachine {
    pub(super) fn create_topic(
        &mut self,
        context: CommandContext<'_>,
        request_id: RequestId,
        name: &str,
    ) -> Result<Response, ErrorCode> {
        let name = Name::topic(name).map_err(malformed)?;
        if let Some(existing) = self.topics.id_of(context.namespace(), &name).and_then(|id| self.topics.get(id)) {
            return if existing.request_id == request_id { Ok(Response::Done) } else { Err(ErrorCode::TopicExists) };
        }
        self.add_topic(context, name, request_id).map(|_| Response::Done)
    }

    /// The id of a topic, which is created if it is missing.
    pub(super) fn ensure_topic(&mut self, context: CommandContext<'_>, name: &str) -> Result<TopicId, ErrorCode> {
        match self.topics.id_of(context.namespace(), name) {
            Some(id) => Ok(id),
            None => self.add_topic(context, Name::topic(name).map_err(malformed)?, 0),
        }
    }

    fn add_topic(
        &mut self,
        context: CommandContext<'_>,
        name: Name,
        request_id: RequestId,
    ) -> Result<TopicId, ErrorCode> {
        let (id, namespace) = (context.id, context.namespace());
        if self.topics.len() >= TOPICS_MAX {
            return Err(ErrorCode::TooManyTopics { limit: TOPICS_MAX });
        }
        self.topics.insert(id, Topic::new(namespace, name, request_id));
        self.changes.touch(DirtyKey::Topic(id));
        Ok(id)
    }

    /// Deletes a topic with its direct subscriptions, its retained messages and its delayed ones.
    pub(super) fn delete_topic(
        &mut self,
        context: CommandContext<'_>,
        name: &str,
        emit: EffectSink<'_>,
    ) -> Result<Response, RequestError> {
        let had_delayed = self.drop_scheduled(topic_schedule(context.namespace(), Some(name)), context.id, emit)?;
        let Some((id, topic)) =
            self.topics.id_of(context.namespace(), name).and_then(|id| Some((id, self.topics.remove(id)?)))
        else {
            return if had_delayed { Ok(Response::Done) } else { Err(ErrorCode::NoSuchTopic.into()) };
        };
        self.remove_topic_log(context.namespace(), name, emit)?;
        self.changes.touch(DirtyKey::Topic(id));
        for (&subscriber, &(key, _)) in topic.subscribers() {
            if let Some(config) = &mut self.registry.get_mut(key).config {
                config.topics.remove(&id);
            }
            self.changes.touch(DirtyKey::Subscriber(id, subscriber));
        }
        Ok(Response::Done)
    }

    /// Applies a client update unless it conflicts with one after the revision `expected`.
    pub(super) fn update_client(
        &mut self,
        context: CommandContext<'_>,
        name: &str,
        expected: u64,
        writer: u64,
        change: ClientUpdate<'_>,
    ) -> Result<Response, RequestError> {
        let key = self.registry.client_key_of(context.namespace(), name).ok_or(ErrorCode::NotRegistered)?;
        // Advance the revision even if the update is rejected, so that a delayed copy cannot succeed later.
        self.config_mut(key).revisions.advance(expected, writer, change)?;
        self.update_config(context, key, change)?;
        if let ClientUpdate::SetInbox(_) = change {
            self.trim_retained(key)?;
        }
        Ok(Response::Done)
    }

    fn config_mut(&mut self, key: u32) -> &mut ClientConfig {
        let destination = self.destination_mut(key);
        let revisions = Revisions::new(destination.id);
        destination.config.get_or_insert_with(|| Box::new(ClientConfig { revisions, ..ClientConfig::default() }))
    }

    /// Changes the subscriptions of a client or a queue, or a client's inbox settings.
    pub(super) fn update_config(
        &mut self,
        context: CommandContext<'_>,
        key: u32,
        change: ClientUpdate<'_>,
    ) -> Result<(), ErrorCode> {
        let subscriber = self.registry.get(key).id;
        let subscribed = |when_full| Subscribed { when_full, by: context.acting.actor.subject.clone() };
        let too_many = ErrorCode::TooManySubscriptions { limit: SUBSCRIPTIONS_MAX as u64 };
        let is_at_limit = self.config_mut(key).len() >= SUBSCRIPTIONS_MAX;
        match change {
            ClientUpdate::Subscribe(name, when_full) => {
                let existing = self.topics.id_of(context.namespace(), name).and_then(|id| self.topics.get(id));
                if !existing.is_some_and(|topic| topic.subscribers().contains_key(&subscriber)) {
                    if is_at_limit {
                        return Err(too_many);
                    }
                    if existing.is_some_and(|topic| topic.subscribers().len() >= FANOUT_MAX) {
                        return Err(ErrorCode::TopicFull { limit: FANOUT_MAX as u64 });
                    }
                }
                let id = self.ensure_topic(context, name)?;
                let subscribers = self.topics.subscribers_mut(id).ok_or(ErrorCode::NoSuchTopic)?;
                subscribers.insert(subscriber, (key, subscribed(when_full)));
                self.config_mut(key).topics.insert(id, subscribed(when_full));
                self.changes.touch(DirtyKey::Subscriber(id, subscriber));
            }
            ClientUpdate::Unsubscribe(name) => {
                let id = self.topics.id_of(context.namespace(), name).ok_or(ErrorCode::NoSuchTopic)?;
                if self.topics.subscribers_mut(id).ok_or(ErrorCode::NoSuchTopic)?.remove(&subscriber).is_some() {
                    self.config_mut(key).topics.remove(&id);
                    self.changes.touch(DirtyKey::Subscriber(id, subscriber));
                }
            }
            ClientUpdate::SubscribeFilter(filter, when_full) => {
                NameKind::Filter.check(filter).map_err(malformed)?;
                if is_at_limit && !self.config_mut(key).filters.contains_key(filter) {
                    return Err(too_many);
                }
                let filter: Filter = filter.into();
                self.config_mut(key).filters.insert(filter.clone(), subscribed(when_full));
                self.topics.subscribe(context.namespace(), filter.clone(), subscriber, key, subscribed(when_full));
                self.changes.touch(DirtyKey::Subscription(subscriber, filter));
            }
            ClientUpdate::UnsubscribeFilter(filter) => self.remove_filter(key, filter),
            ClientUpdate::SetInbox(settings) => {
                let limit = RETAINED_MESSAGES_MAX;
                if settings.retain_messages > limit {
                    let retained = settings.retain_messages;
                    return Err(ErrorCode::Malformed(format!(
                        "an inbox can retain at most {limit} acked messages, not {retained}"
                    )));
                }
                self.config_mut(key).settings = settings;
                self.changes.touch(DirtyKey::Settings(subscriber));
            }
        }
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
