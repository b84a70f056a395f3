//! The index of last values by topic.

use std::collections::BTreeMap;

use restante_proto::limits::LAST_VALUES_MAX;
use restante_proto::{MessageId, Name, NamespaceId};

/// The message that is the last value of each topic.
#[derive(Debug, Default)]
pub(crate) struct LastValues {
    pub by_namespace: BTreeMap<NamespaceId, BTreeMap<Name, MessageId>>,
    count: u64,
}

impl LastValues {
    pub fn get(&self, namespace: NamespaceId, topic: &str) -> Option<MessageId> {
        self.by_namespace.get(&namespace)?.get(topic).copied()
    }

    /// Whether `topic` may get a last value without exceeding the limit.
    pub fn has_capacity_for(&self, namespace: NamespaceId, topic: &str) -> bool {
        self.count < LAST_VALUES_MAX || self.get(namespace, topic).is_some()
    }

    /// Adds the value of a topic that has none.
    pub fn insert(&mut self, namespace: NamespaceId, topic: Name, message: MessageId) {
        self.by_namespace.entry(namespace).or_default().insert(topic, message);
        self.count += 1;
    }

    pub fn remove(&mut self, namespace: NamespaceId, topic: &str) {
        let Some(topics) = self.by_namespace.get_mut(&namespace) else { return };
        self.count -= u64::from(topics.remove(topic).is_some());
        if topics.is_empty() {
            self.by_namespace.remove(&namespace);
        }
    }
}
