//! The index of last values by topic.

use std::collections::BTreeMap;
use std::ops::Bound;

use restante_proto::limits::LAST_VALUES_MAX;
use restante_proto::{MessageId, Name, NamespaceId};
use serde::{Deserialize, Serialize};

use crate::entry::actor::Principal;

/// The last value of one topic.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct StoredValue {
    pub message: MessageId,
    /// The size of its content.
    pub bytes: u32,
    /// The account of its publisher.
    pub owner: Principal,
}

/// The last value of each topic.
#[derive(Debug, Default)]
pub(crate) struct LastValues {
    pub by_namespace: BTreeMap<NamespaceId, BTreeMap<Name, StoredValue>>,
    count: u64,
}

impl LastValues {
    pub fn get(&self, namespace: NamespaceId, topic: &str) -> Option<StoredValue> {
        self.by_namespace.get(&namespace)?.get(topic).copied()
    }

    /// The values of a topic, or of a filter whose only wildcard is a final `>`, in name order and starting at `from`.
    pub fn within<'a>(
        &'a self,
        namespace: NamespaceId,
        filter: &'a str,
        from: Bound<&str>,
    ) -> impl Iterator<Item = (&'a Name, &'a StoredValue)> + use<'a> {
        let prefix = filter.strip_suffix('>');
        let first = prefix.unwrap_or(filter);
        let from = if matches!(from, Bound::Included(it) | Bound::Excluded(it) if it >= first) {
            from
        } else {
            Bound::Included(first)
        };
        let values = self.by_namespace.get(&namespace).map(|topics| topics.range::<str, _>((from, Bound::Unbounded)));
        let is_within = move |topic: &str| prefix.map_or(topic == filter, |prefix| topic.starts_with(prefix));
        values.into_iter().flatten().take_while(move |(topic, _)| is_within(topic))
    }

    /// Whether `topic` may get a last value without exceeding the limit.
    pub fn has_capacity_for(&self, namespace: NamespaceId, topic: &str) -> bool {
        self.count < LAST_VALUES_MAX || self.get(namespace, topic).is_some()
    }

    /// Adds the value of a topic that has none.
    pub fn insert(&mut self, namespace: NamespaceId, topic: Name, value: StoredValue) {
        self.by_namespace.entry(namespace).or_default().insert(topic, value);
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
