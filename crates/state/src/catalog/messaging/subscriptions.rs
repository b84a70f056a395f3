//! Creates topics, and changes subscriptions, cursors and inbox settings.
//!
//! The log orders these changes with the messages: a publish reaches exactly those that are subscribed when it
//! is applied.

use std::collections::BTreeSet;
use std::sync::Arc;

use restante_proto::limits::usage::Resource;
use restante_proto::limits::{FANOUT_MAX, FANOUT_PER_USER_MAX, OBJECT_COST_BYTES, SUBSCRIPTIONS_MAX, TOPICS_MAX};
use restante_proto::messaging::retention::OpenCursor;
use restante_proto::messaging::session::Source;
use restante_proto::messaging::sharing::{Address, WhenFull, is_topic};
use restante_proto::request::operation::Outcome;
use restante_proto::{BadName, ErrorCode, Name, NameKind, NamespaceId, Offset, RegistrationId};

use super::topics::{ClientConfig, EndedFilters, Feed, Filter, Subscribed, Topic, TopicId};
use crate::catalog::changes::{Charged, DirtyKey};
use crate::catalog::destination::Destination;
use crate::catalog::mqtt::sessions::StoredSession;
use crate::catalog::objects::Catalog;
use crate::entry::actor::{Acting, Principal};
use crate::entry::context::{CommandContext, EffectSink, RequestError};
use crate::entry::effect::Effect;
use crate::index::Index;
use crate::index::reason::ReleaseReason;

/// What a request to subscribe says about a full subscriber.
#[derive(Clone, Copy)]
pub(crate) enum PolicyRequest {
    Stated(WhenFull),
    Unstated,
    /// It has the form of 0.4, which does not tell a choice from the default.
    Previous(WhenFull),
}

impl Catalog {
    pub(crate) fn create_topic(&mut self, context: CommandContext<'_>, name: &str) -> Result<Outcome, ErrorCode> {
        if self.topics.id_of(context.namespace(), name).is_some() {
            return Err(ErrorCode::TopicExists);
        }
        NameKind::Topic.check(name).map_err(malformed)?;
        self.ensure_topic(context, name).map(|_| Outcome::Done)
    }

    /// The id of a topic or a family, which is created if it is missing.
    pub(crate) fn ensure_topic(&mut self, context: CommandContext<'_>, name: &str) -> Result<TopicId, ErrorCode> {
        let id = context.id;
        let namespace = context.namespace();
        if let Some(existing) = self.topics.id_of(namespace, name) {
            return Ok(existing);
        }
        let name = Name::filter(name).map_err(malformed)?;
        if self.topics.len() >= TOPICS_MAX {
            return Err(ErrorCode::TooManyTopics { limit: TOPICS_MAX });
        }
        self.check_new(context.acting, Resource::Topics, OBJECT_COST_BYTES)?;
        self.topics.insert(id, Topic::new(context.account(), name));
        self.changes.touch(DirtyKey::Topic(id));
        Ok(id)
    }

    pub(crate) fn config_mut(&mut self, key: u32) -> &mut ClientConfig {
        self.destination_mut(key).config.get_or_insert_default()
    }

    fn subscriber_key(&self, namespace: NamespaceId, subscriber: &Address) -> Result<u32, ErrorCode> {
        match subscriber {
            Address::Inbox(client) => {
                self.destinations.client_key_of(namespace, client).ok_or(ErrorCode::NotRegistered)
            }
            Address::Queue(queue) => self.queue_key(namespace, queue),
            Address::Topic(_) | Address::Broadcast => {
                Err(ErrorCode::InvalidSetting("only an inbox or a queue can subscribe".into()))
            }
        }
    }

    /// Checks that the client or queue at `key` can have one more subscription.
    fn check_subscription_limit(&self, key: u32) -> Result<(), ErrorCode> {
        match self.destinations.get(key).config.as_ref().map_or(0, |config| config.len()) {
            0..SUBSCRIPTIONS_MAX => Ok(()),
            _ => Err(ErrorCode::TooManySubscriptions { limit: SUBSCRIPTIONS_MAX as u64 }),
        }
    }

    /// Subscribes a client or a queue to a topic, which is created if it is missing, or to a filter with wildcards.
    pub(crate) fn add_subscription(
        &mut self,
        context: CommandContext<'_>,
        subscriber: &Address,
        filter: &str,
        request: PolicyRequest,
    ) -> Result<Outcome, ErrorCode> {
        let key = self.subscriber_key(context.namespace(), subscriber)?;
        NameKind::Filter.check(filter).map_err(malformed)?;
        let existing = self.shared_subscription(key, filter).filter(|_| self.rules().adds_owners());
        let (when_full, is_stated) = match (request, existing) {
            (PolicyRequest::Stated(when_full), _) => (when_full, true),
            (PolicyRequest::Unstated, Some(it)) => (it.when_full, it.is_stated),
            (PolicyRequest::Unstated, None) if matches!(subscriber, Address::Queue(_)) => (WhenFull::Reject, false),
            (PolicyRequest::Unstated, None) => (WhenFull::Skip, false),
            (PolicyRequest::Previous(when_full), _) => {
                (when_full, existing.is_some_and(|it| it.is_stated && it.when_full == when_full))
            }
        };
        let mut subscribed = Subscribed { is_stated, ..Subscribed::new(when_full, context.principal(), Feed::Always) };
        if let Some(first) = existing {
            let others =
                self.co_owners_with(first.by, &first.co_owners.as_deref().cloned().unwrap_or_default(), context.acting);
            subscribed = Subscribed {
                when_full,
                is_stated,
                co_owners: others.map(Arc::new).or(first.co_owners.clone()),
                ..*first
            };
        }
        if !is_topic(filter) {
            if !self.config_mut(key).filters.contains_key(filter) {
                self.check_subscription_limit(key)?;
                self.check_storage(context.acting, OBJECT_COST_BYTES)?;
            }
            self.add_filter(key, filter, subscribed);
            return Ok(Outcome::Done);
        }
        let subscriber = self.destinations.get(key).id;
        let existing = self.topics.id_of(context.namespace(), filter).and_then(|id| self.topics.get(id));
        if !existing.is_some_and(|topic| topic.subscribers().contains_key(&subscriber)) {
            let count = existing.map_or(0, |it| it.subscribers().len());
            let limit = self.subscriber_limit(subscribed.by);
            self.check_subscription_limit(key)?;
            if count >= limit {
                return Err(ErrorCode::TopicFull { limit: limit as u64 });
            }
            self.check_storage(context.acting, OBJECT_COST_BYTES)?;
        }
        self.ensure_topic(context, filter)?;
        self.put_subscription(key, filter, subscribed);
        Ok(Outcome::Done)
    }

    /// The subscription of the destination at `key` to a topic or a filter, unless a session has made it.
    pub(crate) fn shared_subscription(&self, key: u32, filter: &str) -> Option<&Subscribed> {
        let Destination { namespace, config, .. } = self.destinations.get(key);
        let found = match is_topic(filter) {
            true => config.as_ref()?.topics.get(&self.topics.id_of(*namespace, filter)?),
            false => config.as_ref()?.filters.get(filter),
        };
        found.filter(|it| it.feed == Feed::Always)
    }

    /// Adds or replaces the subscription of the destination at `key` to a topic that exists, or to a filter with wildcards.
    pub(crate) fn put_subscription(&mut self, key: u32, filter: &str, subscribed: Subscribed) {
        let Destination { id: subscriber, namespace, .. } = *self.destinations.get(key);
        if !is_topic(filter) {
            self.add_filter(key, filter, subscribed);
        } else if let Some(id) = self.topics.id_of(namespace, filter)
            && let Some(subscribers) = self.topics.subscribers_mut(id)
        {
            subscribers.insert(subscriber, (key, subscribed.clone()));
            self.config_mut(key).topics.insert(id, subscribed);
            self.changes.touch(DirtyKey::Subscriber(id, subscriber));
            self.wake_subscriber(key);
        }
    }

    /// Removes a subscription to a topic or a filter. A session can have a filter without wildcards, so both are tried.
    pub(crate) fn remove_subscription(
        &mut self,
        namespace: NamespaceId,
        subscriber: &Address,
        filter: &str,
    ) -> Result<Outcome, ErrorCode> {
        let key = self.subscriber_key(namespace, subscriber)?;
        self.remove_subscriber(key, filter);
        self.remove_filter(key, filter);
        Ok(Outcome::Done)
    }

    /// Removes the subscription of a client or a queue to a topic, if it exists.
    pub(crate) fn remove_subscriber(&mut self, key: u32, topic: &str) {
        let Destination { id: subscriber, namespace, .. } = *self.destinations.get(key);
        if let Some(id) = self.topics.id_of(namespace, topic)
            && self.topics.subscribers_mut(id).is_some_and(|all| all.remove(&subscriber).is_some())
        {
            self.config_mut(key).topics.remove(&id);
            self.changes.touch(DirtyKey::Subscriber(id, subscriber));
            self.wake_subscriber(key);
        }
    }

    /// Has the copies that are held for the destination at `key` examined, because its subscriptions have changed.
    pub(crate) fn wake_subscriber(&mut self, key: u32) {
        self.holders.wake(self.destinations.get(key).log_id());
    }

    /// Adds a filter subscription of a client or a queue, or replaces it. The filter must be valid.
    pub(crate) fn add_filter(&mut self, key: u32, filter: &str, subscribed: Subscribed) {
        let &Destination { id: subscriber, namespace, .. } = self.destinations.get(key);
        let filter = Filter::from(filter);
        self.remove_ended_filter(subscriber, filter.clone());
        // Ended filters cost no quota, so new ones must not outpace their removal.
        if let Some((client, ended)) =
            self.topics.ended.iter().find_map(|(id, it)| Some((*id, it.filters.keys().next()?.clone())))
        {
            self.remove_ended_filter(client, ended);
        }
        self.config_mut(key).filters.insert(filter.clone(), subscribed.clone());
        self.topics.subscribe(namespace, filter.clone(), subscriber, key, subscribed);
        self.changes.touch(DirtyKey::Subscription(subscriber, filter));
        self.wake_subscriber(key);
    }

    /// Removes a filter subscription of a client or a queue, if it exists.
    pub(crate) fn remove_filter(&mut self, key: u32, filter: &str) {
        let subscriber = self.destinations.get_mut(key);
        if subscriber.config.as_mut().is_some_and(|config| config.filters.remove(filter).is_some()) {
            let filter = Filter::from(filter);
            self.topics.unsubscribe(subscriber.namespace, &filter, subscriber.id);
            self.changes.touch(DirtyKey::Subscription(subscriber.id, filter));
            self.wake_subscriber(key);
        }
    }

    /// Ends the subscriptions to topics of a `session` of the client at `key`. Most become [`EndedFilters`], which takes a
    /// fraction of the time that their removal does. Returns the number of filters examined.
    pub(crate) fn end_session_filters(&mut self, key: u32, session: &mut StoredSession) -> u64 {
        let Destination { id, namespace, config, .. } = self.destinations.get(key);
        let id = *id;
        let namespace = *namespace;
        let Some(config) = config else { return 0 };
        let examined = config.filters.len() as u64;
        let mut owners = BTreeSet::new();
        let mut others = Vec::new();
        for (filter, subscribed) in &config.filters {
            owners.insert(subscribed.by);
            others.extend((subscribed.feed == Feed::Always).then(|| filter.clone()));
        }
        // A subscription that was made without the session can have replaced one of its own.
        for filter in &others {
            if session.settings_of(filter).is_some() {
                self.remove_filter(key, filter);
            }
        }
        if examined == others.len() as u64 {
            return examined;
        }
        // The session will not return to its table, so it may be measured as missing.
        self.measure();
        let config = self.config_mut(key);
        let mut filters = std::mem::take(&mut config.filters);
        config.filters.extend(others.iter().filter_map(|filter| filters.remove_entry(filter)));
        self.topics.end_filters(id, EndedFilters { namespace, filters });
        self.changes.dirty_keys.insert(DirtyKey::EndedFilters(id));
        self.remeasure_filters(key, owners);
        self.wake_subscriber(key);
        for (source, subscription) in std::mem::take(&mut session.subscriptions) {
            match source {
                Source::Topics(name) => self.ended_names.push(name),
                shared => _ = session.subscriptions.insert(shared, subscription),
            }
        }
        examined
    }

    /// Removes a filter with its record, if it is one of the client's [`EndedFilters`].
    pub(crate) fn remove_ended_filter(&mut self, client: RegistrationId, filter: Filter) {
        if self.topics.remove_ended(client, &filter) {
            let record = DirtyKey::Subscription(client, filter);
            self.charges.replace(Charged::Record(record.clone()), None);
            self.changes.dirty_keys.extend([DirtyKey::EndedFilters(client), record]);
            self.ended_names.truncate(self.ended_names.len().saturating_sub(2));
            if self.topics.ended.is_empty() {
                self.ended_names = Vec::new();
            }
        }
    }

    /// Number of subscribers from which a topic rejects those of `user`. The last places are kept for users who have few
    /// subscriptions.
    fn subscriber_limit(&mut self, user: Principal) -> usize {
        self.measure();
        let held = self.accounts.get(user).map_or(0, |account| account.totals.of(Resource::Subscriptions).count);
        if held >= FANOUT_PER_USER_MAX as u64 && self.has_share(user) {
            FANOUT_MAX - FANOUT_PER_USER_MAX
        } else {
            FANOUT_MAX
        }
    }

    pub(crate) fn topic_log(&self, namespace: NamespaceId, topic: &str) -> Result<u32, ErrorCode> {
        self.destinations.topic_key(namespace, topic).ok_or(ErrorCode::NotRetained)
    }

    /// Checks that a cursor is the actor's and has not been fenced. Returns its topic's key and its position.
    pub(crate) fn check_cursor(&self, acting: &Acting, open: &OpenCursor) -> Result<(u32, u64), ErrorCode> {
        let key = self.topic_log(acting.actor.namespace, &open.topic)?;
        let cursor =
            self.cursors.get(self.destinations.get(key).log_id(), &open.name).ok_or(ErrorCode::NoSuchCursor)?;
        match cursor.epoch == self.id_base.strip(restante_proto::Id(open.epoch.0)).0 {
            _ if !acting.may_use(cursor.owner) => Err(ErrorCode::NotOwner),
            true => Ok((key, cursor.position)),
            false if cursor.consumer.is_some() => Err(ErrorCode::CursorTaken),
            false => Err(ErrorCode::CursorMoved),
        }
    }

    pub(crate) fn commit_cursor(
        &mut self,
        context: CommandContext<'_>,
        open: &OpenCursor,
        up_to: Offset,
        close: bool,
        index: &Index,
    ) -> Result<Outcome, RequestError> {
        let (key, position) = self.check_cursor(context.acting, open)?;
        let log = self.destinations.get(key).log_id();
        let end = Offset(self.destinations.get(key).inbox.end());
        if up_to > end {
            return Err(ErrorCode::OffsetOutOfRange { end }.into());
        }
        let lag_at = |offset| self.destinations.get(key).count_after(index, offset);
        let passed = lag_at(position)?.saturating_sub(lag_at(up_to.0)?);
        let cursor = self.cursors.entry(log, &open.name);
        cursor.meter.end(self.time, ReleaseReason::Acked, passed);
        cursor.position = position.max(up_to.0);
        cursor.last_seen = self.time;
        cursor.consumer.take_if(|_| close);
        self.changes.touch(DirtyKey::Cursor(log, open.name.clone()));
        Ok(Outcome::Done)
    }

    pub(crate) fn delete_cursor(
        &mut self,
        topic: u32,
        name: &Name,
        emit: EffectSink<'_>,
    ) -> Result<Outcome, ErrorCode> {
        let destination = self.destinations.get(topic);
        self.cursors.remove(destination.log_id(), name).ok_or(ErrorCode::NoSuchCursor)?;
        self.changes.touch(DirtyKey::Cursor(destination.log_id(), name.clone()));
        emit(Effect::Changed { id: destination.id });
        Ok(Outcome::Done)
    }
}

fn malformed(error: BadName) -> ErrorCode {
    ErrorCode::Malformed(error.to_string())
}
