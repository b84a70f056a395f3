//! Topics, their retention, and subscriptions.

use restante_proto::messaging::retention::{Retention, TieredObject};
use restante_proto::messaging::sharing::{Address, WhenFull};
use restante_proto::messaging::topic::is_topic;
use restante_proto::{ErrorCode, Id, Name, NameKind, NamespaceId, Offset, limits};

use crate::rules::destinations::capacity::positive;
use crate::state::{Cancellation, ensure, invalid, malformed};
use crate::{Applied, Binding, Destination, Model, Role, Subscribed};

impl Destination {
    /// Checks that it can have `count` more subscriptions.
    pub(in crate::rules) fn check_subscriptions(&self, count: u64) -> Result<(), ErrorCode> {
        let limit = limits::SUBSCRIPTIONS_MAX as u64;
        ensure(self.subscriptions.count() + count <= limit, ErrorCode::TooManySubscriptions { limit })
    }
}

impl Model {
    pub(in crate::rules) fn ensure_topic(&mut self, call: &Applied, name: &Name) -> Result<(), ErrorCode> {
        if self.topic_id(call.namespace(), name).is_err() {
            let name = Name::filter(name).map_err(malformed)?;
            let id = self.new_id(call);
            self.check_storage(call, limits::OBJECT_COST_BYTES)?;
            self.namespaces[&call.namespace()].topics.put(name.clone(), id);
            self.namespaces[&call.namespace()].topic_owners.put(name, call.owner());
        }
        Ok(())
    }

    /// Also cancels the delayed publishes, which a topic can have without existing. Filter subscriptions stay.
    pub(in crate::rules) fn delete_topic(&mut self, namespace: NamespaceId, name: &Name) -> Result<(), ErrorCode> {
        let last = if self.namespaces.contains_key(&namespace) { self.entry.work.command } else { Id(u64::MAX) };
        let to = Address::Topic(name.clone());
        let ids = Id(0)..=last;
        let cancelled = self.drop_scheduled(Cancellation { namespace, to, log: None, exchange: None, ids });
        self.stop_retaining(namespace, name).or_else(|missing| ensure(cancelled > 0, missing))?;
        self.contents_mut(namespace).topics.take(name);
        let key = (name.clone(), Binding::Topic);
        for id in self.destinations.keys_where(|it| it.namespace == namespace && it.subscriptions.contains_key(&key)) {
            self.destinations[&id].subscriptions.take(&key);
        }
        Ok(())
    }

    /// The log of a filter is a family, which retains the publishes to all matching topics.
    pub(in crate::rules) fn retain_topic(
        &mut self,
        call: &Applied,
        name: &Name,
        retention: Retention,
    ) -> Result<(), ErrorCode> {
        for limit in [retention.max_age_ms, retention.max_messages, retention.max_bytes] {
            positive(limit)?;
        }
        if self.topic_log(call.namespace(), name).is_err() {
            let families = self.all(call.namespace(), Role::Topic).filter(|log| !is_topic(&log.name)).count();
            ensure(is_topic(name) || families < limits::FAMILIES_MAX, invalid("too many retained filters"))?;
            self.check_storage(call, limits::DESTINATION_COST_BYTES)?;
            self.ensure_topic(call, name)?;
            self.create(self.new_id(call), call.owner(), Role::Topic, name.clone());
        }
        let id = self.topic_log(call.namespace(), name)?.id;
        ensure(!retention.last_per_key || self.destinations[&id].tiered().next().is_none(), ErrorCode::Tiered)?;
        let of = &mut self.destinations[&id];
        // A compaction that starts reads the oldest message, whether or not it removes that.
        self.entry.work.has_progressed |=
            retention.last_per_key && !of.topic.retention.last_per_key && !of.messages.is_empty();
        of.topic.retention = retention;
        self.entry.to_review.insert(id);
        Ok(())
    }

    /// Marks the oldest messages on disk as tiered. They keep their offsets, and count against the topic's limits.
    pub(in crate::rules) fn tier_messages(&mut self, id: Id, object: TieredObject) {
        let Some(log) = self.destinations.get(&id).filter(|it| it.role == Role::Topic) else { return };
        let oldest = log.messages.iter().find(|(_, stored)| !stored.is_tiered).map(|(offset, _)| *offset);
        let is_recorded = !log.topic.retention.last_per_key
            && object.first > log.topic.objects.last().map_or(Offset(0), |(last, _)| *last)
            && oldest.is_some_and(|oldest| object.first <= oldest && oldest <= object.last)
            && object.last <= log.end;
        if is_recorded {
            let log = &mut self.destinations[&id];
            log.messages.rewrite(|offset, stored| stored.is_tiered |= *offset <= object.last);
            log.topic.objects.put(object.last, object);
        }
    }

    /// Deletes the retained messages and the cursors.
    pub(in crate::rules) fn stop_retaining(&mut self, namespace: NamespaceId, name: &Name) -> Result<(), ErrorCode> {
        self.topic_id(namespace, name)?;
        if let Ok(log) = self.topic_log(namespace, name) {
            self.delete(log.id);
        }
        Ok(())
    }

    fn subscriber(&self, namespace: NamespaceId, address: &Address) -> Result<Id, ErrorCode> {
        ensure(matches!(address, Address::Inbox(_) | Address::Queue(_)), invalid("only inboxes and queues subscribe"))?;
        Ok(self.resolve(namespace, address)?.id)
    }

    /// Subscribing to a topic by name creates it. A user who repeats a subscription becomes one more of its owners. A request in the
    /// form of 0.4 is `is_previous`: its policy applies, but may be only the default.
    pub(in crate::rules) fn subscribe(
        &mut self,
        call: &Applied,
        subscriber: &Address,
        filter: Name,
        (when_full, is_previous): (Option<WhenFull>, bool),
    ) -> Result<(), ErrorCode> {
        let id = self.subscriber(call.namespace(), subscriber)?;
        NameKind::Filter.check(&filter).map_err(malformed)?;
        let key = (filter.clone(), if is_topic(&filter) { Binding::Topic } else { Binding::Filter });
        if !self.destinations[&id].subscriptions.contains_key(&key) {
            self.destinations[&id].check_subscriptions(1)?;
            self.check_storage(call, limits::OBJECT_COST_BYTES)?;
        }
        if is_topic(&filter) {
            self.ensure_topic(call, &filter)?;
        }
        let first = self.destinations[&id].subscriptions.get(&key).filter(|it| !it.is_of_session);
        let (by, co_owners) = first.map_or((call.owner(), Vec::new()), |it| {
            (it.by.clone(), self.add_co_owner(&it.by, &it.co_owners, &call.actor))
        });
        let default = if matches!(subscriber, Address::Queue(_)) { WhenFull::Reject } else { WhenFull::Skip };
        let is_stated = when_full.is_some() && !is_previous;
        let when_full = when_full.or(first.map(|it| it.when_full)).unwrap_or(default);
        let is_stated = is_stated || first.is_some_and(|it| it.is_stated && it.when_full == when_full);
        let subscribed =
            Subscribed { when_full, by, co_owners, is_of_session: false, is_at_most_once: false, is_stated };
        self.destinations[&id].subscriptions.put(key, subscribed);
        Ok(())
    }

    pub(in crate::rules) fn unsubscribe(
        &mut self,
        namespace: NamespaceId,
        subscriber: &Address,
        filter: Name,
    ) -> Result<(), ErrorCode> {
        let id = self.subscriber(namespace, subscriber)?;
        for binding in [Binding::Topic, Binding::Filter] {
            self.destinations[&id].subscriptions.take(&(filter.clone(), binding));
        }
        Ok(())
    }
}
