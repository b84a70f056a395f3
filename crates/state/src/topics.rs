//! Topics, their subscribers, and filter subscriptions.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use super::revisions::Revisions;
use restante_proto::limits::FANOUT_MAX;
use restante_proto::sharing::InboxSettings;
use restante_proto::{Id, Name, RegistrationId, RequestId};

/// The [`Id`] of a topic.
pub(super) type TopicId = Id;
/// A topic filter, possibly with wildcards.
pub(super) type Filter = Arc<str>;
/// Maps registrations to client keys.
pub(super) type Clients = BTreeMap<RegistrationId, u32>;

/// Recipient searches stop one past the fan-out limit, which is enough to detect that it is exceeded.
const RECIPIENT_SEARCH_LIMIT: usize = FANOUT_MAX + 1;

#[derive(Debug)]
pub(super) struct Topic {
    pub name: Name,
    /// The request that created the topic.
    pub request_id: RequestId,
    pub subscribers: Clients,
}

/// All topics and filter subscriptions.
#[derive(Debug, Default)]
pub(super) struct Topics {
    by_id: BTreeMap<TopicId, Topic>,
    by_name: BTreeMap<Name, TopicId>,
    filters: BTreeMap<Filter, Clients>,
}

/// A client's subscriptions, inbox settings and retained messages.
#[derive(Debug, Default)]
pub(super) struct ClientConfig {
    pub revisions: Revisions,
    pub topics: BTreeSet<TopicId>,
    pub filters: BTreeSet<Filter>,
    pub settings: InboxSettings,
}

impl ClientConfig {
    /// Number of subscriptions, topics and filters combined.
    pub fn len(&self) -> usize {
        self.topics.len() + self.filters.len()
    }
}

impl Topics {
    pub fn len(&self) -> u64 {
        self.by_id.len() as u64
    }

    pub fn id_of(&self, name: &str) -> Option<TopicId> {
        self.by_name.get(name).copied()
    }

    pub fn get(&self, id: TopicId) -> Option<&Topic> {
        self.by_id.get(&id)
    }

    pub fn get_mut(&mut self, id: TopicId) -> Option<&mut Topic> {
        self.by_id.get_mut(&id)
    }

    /// The first topic whose id is at least `id`.
    pub fn at_or_after(&self, id: TopicId) -> Option<(TopicId, &Topic)> {
        self.by_id.range(id..).next().map(|(id, topic)| (*id, topic))
    }

    /// The topics after `name`, in name order.
    pub fn after(&self, name: Option<&Name>) -> impl Iterator<Item = &Topic> {
        let after = name.map_or(Bound::Unbounded, Bound::Excluded);
        self.by_name.range::<Name, _>((after, Bound::Unbounded)).filter_map(|(_, id)| self.by_id.get(id))
    }

    /// Adds a topic. Its name must be unused.
    pub fn insert(&mut self, id: TopicId, topic: Topic) {
        self.by_name.insert(topic.name.clone(), id);
        self.by_id.insert(id, topic);
    }

    pub fn remove(&mut self, id: TopicId) -> Option<Topic> {
        let topic = self.by_id.remove(&id)?;
        self.by_name.remove(&topic.name);
        Some(topic)
    }

    pub fn subscribe(&mut self, filter: Filter, registration: RegistrationId, key: u32) {
        self.filters.entry(filter).or_default().insert(registration, key);
    }

    pub fn unsubscribe(&mut self, filter: &str, registration: RegistrationId) {
        if let Some(clients) = self.filters.get_mut(filter) {
            clients.remove(&registration);
            if clients.is_empty() {
                self.filters.remove(filter);
            }
        }
    }

    /// Adds a topic's direct and filter subscribers to `found`, deduplicated and in registration order, up to
    /// [`RECIPIENT_SEARCH_LIMIT`]. Returns the number of lookups, which counts against the entry's work budget even if
    /// nothing matched.
    pub fn recipients(&self, topic: &Topic, found: &mut Vec<(RegistrationId, u32)>) -> usize {
        found.extend(topic.subscribers.iter().map(|(registration, key)| (*registration, *key)));
        if self.filters.is_empty() {
            return found.len();
        }
        let subscribers = found.len();
        let prefixes_visited = self.walk(&mut String::with_capacity(topic.name.len()), &topic.name, found);
        let lookups = prefixes_visited + found.len();
        if found.len() > subscribers {
            found.sort_unstable();
            found.dedup();
        }
        found.truncate(RECIPIENT_SEARCH_LIMIT);
        lookups
    }

    /// Collects the subscribers of filters that start with `prefix` and match `rest`, the remaining levels of a topic
    /// name. Returns the number of prefixes visited, which can double with each level.
    fn walk(&self, prefix: &mut String, rest: &str, found: &mut Vec<(RegistrationId, u32)>) -> usize {
        let mut prefixes_visited = 1;
        let (level, more) = rest.split_once('.').map_or((rest, None), |(level, more)| (level, Some(more)));
        let length = prefix.len();
        self.collect_subscribers(prefix, ">", found);
        for level in [level, "*"] {
            match more {
                None => self.collect_subscribers(prefix, level, found),
                Some(more) => {
                    prefix.push_str(level);
                    prefix.push('.');
                    let next = self.filters.range::<str, _>((Bound::Included(&**prefix), Bound::Unbounded)).next();
                    if next.is_some_and(|(filter, _)| filter.starts_with(&**prefix)) {
                        prefixes_visited += self.walk(prefix, more, found);
                    }
                    prefix.truncate(length);
                }
            }
        }
        prefixes_visited
    }

    fn collect_subscribers(&self, prefix: &mut String, level: &str, found: &mut Vec<(RegistrationId, u32)>) {
        let length = prefix.len();
        prefix.push_str(level);
        if let Some(clients) = self.filters.get(&**prefix) {
            // The oldest N subscribers overall are among the oldest N of each filter.
            found.extend(clients.iter().take(RECIPIENT_SEARCH_LIMIT).map(|(registration, key)| (*registration, *key)));
        }
        prefix.truncate(length);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use restante_proto::sharing::{is_filter, is_topic, matches_filter};

    #[test]
    fn recipients_are_exactly_the_matching_filters() {
        let parts = ["a", "b", "", "*"];
        let mut filters: Vec<String> = vec![">".into()];
        let mut of_length: Vec<String> = parts.map(str::to_owned).to_vec();
        for _ in 0..3 {
            filters.extend(of_length.iter().flat_map(|p| [p.clone(), format!("{p}.>")]));
            of_length = of_length.iter().flat_map(|p| parts.map(|level| format!("{p}.{level}"))).collect();
        }
        filters.retain(|filter| !filter.is_empty());
        let mut topics = Topics::default();
        for (n, filter) in filters.iter().enumerate() {
            assert!(is_filter(filter), "{filter}");
            topics.subscribe(filter.as_str().into(), Id(n as u64), n as u32);
        }
        for name in ["a", "b", "a.b", "b.b", "a.b.a", "b.a.b.a", "c", "c.a", "a.b.c", ".", "a.", ".a", "a..b", "a%2Eb"]
        {
            assert!(is_topic(name));
            let name = Name::new(name).expect("a name");
            let topic = Topic { name: name.clone(), request_id: 0, subscribers: Clients::from([(Id(0), 0)]) };
            let mut found = Vec::new();
            assert!(topics.recipients(&topic, &mut found) > found.len());
            let expected = (0..filters.len()).filter(|n| *n == 0 || matches_filter(&name, &filters[*n]));
            assert_eq!(found, expected.map(|n| (Id(n as u64), n as u32)).collect::<Vec<_>>(), "{name}");
        }
        for (n, filter) in filters.iter().enumerate() {
            topics.unsubscribe(filter, Id(n as u64));
        }
        assert!(topics.filters.is_empty());
    }

    #[test]
    fn truncated_recipients_are_the_oldest_across_filters() {
        let mut topics = Topics::default();
        for n in 0..2 * RECIPIENT_SEARCH_LIMIT as u64 {
            let filter = if n % 2 == 0 { "a" } else { "*" };
            topics.subscribe(filter.into(), Id(n), n as u32);
        }
        let topic = Topic { name: Name::new("a").expect("a name"), request_id: 0, subscribers: Clients::new() };
        let mut found = Vec::new();
        topics.recipients(&topic, &mut found);
        assert!(found.into_iter().eq((0..RECIPIENT_SEARCH_LIMIT as u64).map(|n| (Id(n), n as u32))));
    }
}
