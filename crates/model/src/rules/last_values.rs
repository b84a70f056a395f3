//! The last values of topics, which MQTT calls retained messages.

use std::sync::Arc;

use restante_proto::auth::Actor;
use restante_proto::permission::{Action, Kind};
use restante_proto::sharing::LastValue;
use restante_proto::{Name, NamespaceId, RegistrationId};

use crate::rules::capacity::Load;
use crate::state::Owner;
use crate::{Arrival, Destination, Event, Kept, Message, Model, Stored, covers};

impl Model {
    pub(super) fn change_last_value(&mut self, owner: Owner, message: &Arc<Message>, change: Option<LastValue>) {
        let (namespace, Some(change), Some(topic)) = (owner.namespace, change, &message.topic) else { return };
        // The namespace's own anonymous sender stores the last values.
        let holder = self.namespace_account(namespace);
        self.ensure_anonymous(holder);
        self.namespaces[&namespace].last_value_owners.put(topic.clone(), owner);
        self.set_last_value(namespace, topic.clone(), (change == LastValue::Set).then(|| message.clone()));
    }

    pub(super) fn set_last_value(&mut self, namespace: NamespaceId, topic: Name, message: Option<Arc<Message>>) {
        let values = &mut self.namespaces[&namespace].last_values;
        match message.clone() {
            Some(message) => values.put(
                topic.clone(),
                Kept { since: self.now.elapsed, until: message.expires.map(|it| it.elapsed(self.now)), message },
            ),
            None => _ = values.take(&topic),
        }
        self.emit(Event::LastValue { namespace, topic, message });
    }

    /// Removes the last values that `filter` matches, and returns their number.
    pub(super) fn delete_last_values(&mut self, namespace: NamespaceId, filter: &str) -> u64 {
        let topics =
            Vec::from_iter(self.namespaces[&namespace].last_values.keys().filter(|it| covers(filter, it)).cloned());
        topics.iter().for_each(|topic| self.set_last_value(namespace, topic.clone(), None));
        topics.len() as u64
    }

    pub(super) fn expire_last_values(&mut self) {
        for (id, namespace) in self.namespaces.clone().iter() {
            for topic in namespace.last_values.keys_where(|kept| kept.until.is_some_and(|at| at <= self.now.elapsed)) {
                self.set_last_value(*id, topic, None);
            }
        }
    }

    /// Copies the last values that match and that `reader` may subscribe to into an inbox, in the order of their topics
    /// from `from` on. No message is dropped for them, and they may use the reserve of the inbox's owner.
    pub(super) fn replay(&mut self, id: RegistrationId, reader: &Actor, filters: &[&str], from: &str) {
        let values = self.namespaces[&self.destinations[&id].namespace].last_values.clone();
        let matches = |topic: &str| topic >= from && filters.iter().any(|filter| covers(filter, topic));
        for (topic, Kept { message, .. }) in values.iter().filter(|(topic, _)| matches(topic)) {
            if !self.permits(reader, Action::Subscribe, Kind::Topic, topic) {
                continue;
            }
            let Destination { namespace, account, .. } = &self.destinations[&id];
            let budget = self.budget(*namespace, None);
            if self.has_capacity(id, Load::of(message))
                && budget.is_none_or(|mut it| it.claim_with_reserve(self, account, message.cost()))
            {
                self.append(id, Stored::new(message.clone()), Arrival::Replayed);
            } else {
                self.skip(id, message);
            }
        }
    }
}
