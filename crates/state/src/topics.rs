//! Topics, their subscribers, and filter subscriptions.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use super::revisions::Revisions;
use restante_proto::limits::FANOUT_MAX;
use restante_proto::sharing::{InboxSettings, WhenFull};
use restante_proto::{Id, Name, RegistrationId, RequestId};

/// The [`Id`] of a topic.
pub(super) type TopicId = Id;
/// A topic filter, possibly with wildcards.
pub(super) type Filter = Arc<str>;
/// Maps the ids of inboxes and queues to their keys and their subscriptions' policies.
pub(super) type Subscribers = BTreeMap<Id, (u32, WhenFull)>;

/// Recipient searches stop one past the fan-out limit, which is enough to detect that it is exceeded.
const RECIPIENT_SEARCH_LIMIT: usize = FANOUT_MAX + 1;

#[derive(Debug)]
pub(super) struct Topic {
    pub name: Name,
    /// The request that created the topic.
    pub request_id: RequestId,
    pub subscribers: Subscribers,
}

/// All topics and filter subscriptions.
#[derive(Debug, Default)]
pub(super) struct Topics {
    by_id: BTreeMap<TopicId, Topic>,
    by_name: BTreeMap<Name, TopicId>,
    filters: BTreeMap<Filter, Subscribers>,
}

/// The subscriptions of a client or a queue, and a client's inbox settings.
#[derive(Debug, Default)]
pub(super) struct ClientConfig {
    pub revisions: Revisions,
    pub topics: BTreeMap<TopicId, WhenFull>,
    pub filters: BTreeMap<Filter, WhenFull>,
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

    pub fn subscribe(&mut self, filter: Filter, registration: RegistrationId, key: u32, when_full: WhenFull) {
        self.filters.entry(filter).or_default().insert(registration, (key, when_full));
    }

    pub fn unsubscribe(&mut self, filter: &str, registration: RegistrationId) {
        if let Some(clients) = self.filters.get_mut(filter) {
            clients.remove(&registration);
            if clients.is_empty() {
                self.filters.remove(filter);
            }
        }
    }

    /// The keys of a topic's direct and filter subscribers with their strictest policy, deduplicated and in id order, up
    /// to [`RECIPIENT_SEARCH_LIMIT`]. Also returns the number of lookups, which counts against the entry's work budget
    /// even if nothing matched.
    pub fn recipients(&self, topic: &str) -> (Vec<(u32, WhenFull)>, usize) {
        let mut found = Vec::new();
        let prefixes_visited = self.visit_matches(topic, &mut |_, subscribers| {
            // The oldest N subscribers overall are among the oldest N of each filter.
            let oldest = subscribers.iter().take(RECIPIENT_SEARCH_LIMIT);
            found.extend(oldest.map(|(id, (key, when_full))| (*id, *when_full, *key)));
        });
        let lookups = prefixes_visited + found.len();
        found.sort();
        found.dedup_by_key(|(id, ..)| *id);
        let found = found.into_iter().take(RECIPIENT_SEARCH_LIMIT);
        (found.map(|(_, when_full, key)| (key, when_full)).collect(), lookups)
    }

    /// The subscriptions that match a topic, as the subscriber's key, the filter and the policy: the first `limit` of
    /// each filter, from the subscriber `from` on.
    pub fn subscriptions(&self, topic: &str, from: Id, limit: usize) -> Vec<(u32, &str, WhenFull)> {
        let mut found = Vec::new();
        self.visit_matches(topic, &mut |filter, subscribers| {
            found.extend(subscribers.range(from..).take(limit).map(|(_, (key, when_full))| (*key, filter, *when_full)));
        });
        found
    }

    /// Calls `visit` for the topic, if it exists, and for each filter that matches it. Returns the number of prefixes
    /// visited.
    fn visit_matches<'a>(&'a self, topic: &str, visit: Visitor<'_, 'a>) -> usize {
        if let Some(existing) = self.id_of(topic).and_then(|id| self.get(id)) {
            visit(&existing.name, &existing.subscribers);
        }
        if self.filters.is_empty() { 0 } else { self.walk(&mut String::with_capacity(topic.len()), topic, visit) }
    }

    /// Visits the filters that start with `prefix` and match `rest`, the remaining levels of a topic name. Returns the
    /// number of prefixes visited, which can double with each level.
    fn walk<'a>(&'a self, prefix: &mut String, rest: &str, visit: Visitor<'_, 'a>) -> usize {
        let mut prefixes_visited = 1;
        let (level, more) = rest.split_once('.').map_or((rest, None), |(level, more)| (level, Some(more)));
        let length = prefix.len();
        self.visit_filter(prefix, ">", visit);
        for level in [level, "*"] {
            match more {
                None => self.visit_filter(prefix, level, visit),
                Some(more) => {
                    prefix.push_str(level);
                    prefix.push('.');
                    let next = self.filters.range::<str, _>((Bound::Included(&**prefix), Bound::Unbounded)).next();
                    if next.is_some_and(|(filter, _)| filter.starts_with(&**prefix)) {
                        prefixes_visited += self.walk(prefix, more, visit);
                    }
                    prefix.truncate(length);
                }
            }
        }
        prefixes_visited
    }

    fn visit_filter<'a>(&'a self, prefix: &mut String, level: &str, visit: Visitor<'_, 'a>) {
        let length = prefix.len();
        prefix.push_str(level);
        if let Some((filter, subscribers)) = self.filters.get_key_value(&**prefix) {
            visit(filter, subscribers);
        }
        prefix.truncate(length);
    }
}

/// Receives a topic or filter with its subscribers.
type Visitor<'v, 'a> = &'v mut dyn FnMut(&'a str, &'a Subscribers);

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
            topics.subscribe(filter.as_str().into(), Id(n as u64), n as u32, WhenFull::Skip);
        }
        for name in ["a", "b", "a.b", "b.b", "a.b.a", "b.a.b.a", "c", "c.a", "a.b.c", ".", "a.", ".a", "a..b", "a%2Eb"]
        {
            assert!(is_topic(name));
            let (found, lookups) = topics.recipients(name);
            assert!(lookups > found.len());
            let expected = (0..filters.len()).filter(|n| matches_filter(name, &filters[*n]));
            assert_eq!(found, expected.map(|n| (n as u32, WhenFull::Skip)).collect::<Vec<_>>(), "{name}");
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
            topics.subscribe(filter.into(), Id(n), n as u32, WhenFull::Skip);
        }
        assert!(topics.recipients("a").0.into_iter().map(|(key, _)| key).eq(0..RECIPIENT_SEARCH_LIMIT as u32));
    }
}
