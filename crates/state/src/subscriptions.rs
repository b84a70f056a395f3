//! Commands that create and delete topics and change a client's subscriptions or inbox settings.
//!
//! The log orders these commands with the messages: a publish reaches exactly the clients that are subscribed when it
//! is applied.

use std::io;

use super::StateMachine;
use super::apply::{CommandContext, RequestError};
use super::checkpoint::DirtyKey;
use super::effect::Response;
use super::revisions::Revisions;
use super::topics::{ClientConfig, Clients, Topic};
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
        if let Some(existing) = self.topics.id_of(&name).and_then(|id| self.topics.get(id)) {
            return if existing.request_id == request_id { Ok(Response::Done) } else { Err(ErrorCode::TopicExists) };
        }
        if self.topics.len() >= TOPICS_MAX {
            return Err(ErrorCode::TooManyTopics { limit: TOPICS_MAX });
        }
        self.topics.insert(context.id, Topic { name, request_id, subscribers: Clients::new() });
        self.changes.touch(DirtyKey::Topic(context.id));
        Ok(Response::Done)
    }

    pub(super) fn delete_topic(&mut self, name: &str) -> Result<Response, ErrorCode> {
        let id = self.topics.id_of(name).ok_or(ErrorCode::NoSuchTopic)?;
        let topic = self.topics.remove(id).ok_or(ErrorCode::NoSuchTopic)?;
        self.changes.touch(DirtyKey::Topic(id));
        for (registration, key) in topic.subscribers {
            if let Some(config) = &mut self.registry.get_mut(key).config {
                config.topics.remove(&id);
            }
            self.changes.touch(DirtyKey::Subscriber(id, registration));
        }
        Ok(Response::Done)
    }

    /// Applies a client update unless it conflicts with one after the revision `expected`.
    pub(super) fn update_client(
        &mut self,
        name: &str,
        expected: u64,
        writer: u64,
        change: ClientUpdate<'_>,
    ) -> Result<Response, RequestError> {
        let key = self.registry.client_key_of(name).ok_or(ErrorCode::NotRegistered)?;
        self.touch_client(key);
        let client = self.registry.get_mut(key);
        let revisions = Revisions::new(client.id);
        let config =
            client.config.get_or_insert_with(|| Box::new(ClientConfig { revisions, ..ClientConfig::default() }));
        // Advance the revision even if the update is rejected, so that a delayed copy cannot succeed later.
        config.revisions.advance(expected, writer, change)?;
        self.apply_client_update(key, change)?;
        if let ClientUpdate::SetInbox(_) = change {
            self.trim_retained(key)?;
        }
        Ok(Response::Done)
    }

    fn apply_client_update(&mut self, key: u32, change: ClientUpdate<'_>) -> Result<(), ErrorCode> {
        let client = self.registry.get_mut(key);
        let registration = client.id;
        let Some(config) = &mut client.config else { return Ok(()) };
        let limit = SUBSCRIPTIONS_MAX as u64;
        match change {
            ClientUpdate::Subscribe(name) => {
                let id = self.topics.id_of(name).ok_or(ErrorCode::NoSuchTopic)?;
                let topic = self.topics.get_mut(id).ok_or(ErrorCode::NoSuchTopic)?;
                if topic.subscribers.contains_key(&registration) {
                    return Ok(());
                }
                if config.len() >= SUBSCRIPTIONS_MAX {
                    return Err(ErrorCode::TooManySubscriptions { limit });
                }
                if topic.subscribers.len() >= FANOUT_MAX {
                    return Err(ErrorCode::TopicFull { limit: FANOUT_MAX as u64 });
                }
                topic.subscribers.insert(registration, key);
                config.topics.insert(id);
                self.changes.touch(DirtyKey::Subscriber(id, registration));
            }
            ClientUpdate::Unsubscribe(name) => {
                let id = self.topics.id_of(name).ok_or(ErrorCode::NoSuchTopic)?;
                let topic = self.topics.get_mut(id).ok_or(ErrorCode::NoSuchTopic)?;
                if topic.subscribers.remove(&registration).is_some() {
                    config.topics.remove(&id);
                    self.changes.touch(DirtyKey::Subscriber(id, registration));
                }
            }
            ClientUpdate::SubscribeFilter(filter) => {
                NameKind::Filter.check(filter).map_err(malformed)?;
                if config.filters.contains(filter) {
                    return Ok(());
                }
                if config.len() >= SUBSCRIPTIONS_MAX {
                    return Err(ErrorCode::TooManySubscriptions { limit });
                }
                let filter: super::topics::Filter = filter.into();
                config.filters.insert(filter.clone());
                self.topics.subscribe(filter.clone(), registration, key);
                self.changes.touch(DirtyKey::Subscription(registration, filter));
            }
            ClientUpdate::SetInbox(settings) => {
                let limit = RETAINED_MESSAGES_MAX;
                if settings.retain_messages > limit {
                    let retained = settings.retain_messages;
                    return Err(ErrorCode::Malformed(format!(
                        "an inbox can retain at most {limit} acked messages, not {retained}"
                    )));
                }
                config.settings = settings;
                self.changes.touch(DirtyKey::Settings(registration));
            }
            ClientUpdate::UnsubscribeFilter(filter) => {
                if let Some(filter) = config.filters.take(filter) {
                    self.topics.unsubscribe(&filter, registration);
                    self.changes.touch(DirtyKey::Subscription(registration, filter));
                }
            }
        }
        Ok(())
    }

    /// Removes a deregistering client's subscriptions, settings and retained messages.
    pub(super) fn clear_client_config(&mut self, key: u32) -> io::Result<()> {
        let client = self.registry.get_mut(key);
        let registration = client.id;
        let Some(config) = client.config.take() else { return Ok(()) };
        if config.settings != InboxSettings::default() {
            self.changes.touch(DirtyKey::Settings(registration));
        }
        for id in config.topics {
            if let Some(topic) = self.topics.get_mut(id) {
                topic.subscribers.remove(&registration);
            }
            self.changes.touch(DirtyKey::Subscriber(id, registration));
        }
        for filter in config.filters {
            self.topics.unsubscribe(&filter, registration);
            self.changes.touch(DirtyKey::Subscription(registration, filter));
        }
        // The default settings retain nothing.
        self.trim_retained(key)
    }
}

fn malformed(error: BadName) -> ErrorCode {
    ErrorCode::Malformed(error.to_string())
}
