//! Topics, their subscribers, and filter subscriptions.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use restante_proto::messaging::session::{SessionSubscription, is_hidden};
use restante_proto::messaging::sharing::{InboxSettings, WhenFull};
use restante_proto::messaging::topic::visit_filters;
use restante_proto::security::auth::Actor;
use restante_proto::small_map::SmallMap;
use restante_proto::{Id, Name, NamespaceId, RegistrationId};
use rustc_hash::FxHashMap;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::catalog::accounting::meter::Observed;
use crate::catalog::security::co_owners::CoOwners;
use crate::entry::actor::Principal;

/// The units that a search takes for each prefix that it visits.
const PREFIX_UNITS: u64 = 4;

/// The [`Id`] of a topic.
pub(crate) type TopicId = Id;

/// A topic filter, possibly with wildcards.
pub(crate) type Filter = Arc<str>;

/// Maps the ids of inboxes and queues to their keys and their subscriptions.
pub(crate) type Subscribers = SmallMap<Id, (u32, Subscribed)>;

/// One subscription, without its subscriber and its filter.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Subscribed {
    pub when_full: WhenFull,
    /// The account of its creator, or that of the namespace for a shared group.
    pub by: Principal,
    pub feed: Feed,
    /// The users who have repeated it. A session's subscription has none.
    #[serde(default, with = "restante_proto::release::v0_4")]
    pub co_owners: Option<Arc<CoOwners>>,
    /// Whether a request has stated `when_full`.
    #[serde(default, with = "restante_proto::release::v0_5")]
    pub is_stated: bool,
}

impl Subscribed {
    pub const fn new(when_full: WhenFull, by: Principal, feed: Feed) -> Self {
        Self { when_full, by, feed, co_owners: None, is_stated: false }
    }

    pub fn co_owners(&self) -> &[Actor] {
        self.co_owners.as_ref().map_or(&[], |others| &others.0)
    }
}

/// What a subscription stores while its subscriber is an offline session, from the most to the least.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Feed {
    /// Everything, because no session has made the subscription.
    Always,
    /// What the quotas of offline sessions allow.
    Session,
    /// The same, but every message counts as one at QoS 0.
    AtMostOnce,
}

impl Feed {
    pub fn of(subscription: &SessionSubscription) -> Self {
        if subscription.is_at_most_once { Self::AtMostOnce } else { Self::Session }
    }
}

/// The cache of matching subscriptions is cleared when it holds this many topics.
const CACHED_TOPICS_MAX: usize = 1024;

/// Of the topics with more matching subscriptions than this, only the last is cached, because a run is routed twice.
const CACHED_SUBSCRIPTIONS_MAX: usize = 16;

#[derive(Debug)]
pub(crate) struct Topic {
    pub account: Principal,
    pub namespace: NamespaceId,
    pub name: Name,
    /// Private, so that every change goes through [`Topics::subscribers_mut`], which clears the cache.
    subscribers: Subscribers,
    pub observed: Observed,
}

impl Topic {
    pub fn new((namespace, account): (NamespaceId, Principal), name: Name) -> Self {
        Self { account, namespace, name, subscribers: Subscribers::new(), observed: Observed::default() }
    }

    pub fn subscribers(&self) -> &Subscribers {
        &self.subscribers
    }
}

/// The filters of a client's ended sessions. They match nothing and are charged to no account, but are still in the index and may
/// still have records, until a sweep removes them.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct EndedFilters {
    pub namespace: NamespaceId,
    /// Only the keys matter and are stored. The map is that of the client, which is too large to copy.
    #[serde(serialize_with = "serialize_filters", deserialize_with = "deserialize_filters")]
    pub filters: SmallMap<Filter, Subscribed>,
}

fn serialize_filters<S: Serializer>(filters: &SmallMap<Filter, Subscribed>, to: S) -> Result<S::Ok, S::Error> {
    to.collect_seq(filters.keys())
}

fn deserialize_filters<'de, D: Deserializer<'de>>(from: D) -> Result<SmallMap<Filter, Subscribed>, D::Error> {
    let ended = Subscribed::new(WhenFull::Skip, Principal::default(), Feed::Session);
    Ok(Vec::<Filter>::deserialize(from)?.into_iter().map(|filter| (filter, ended.clone())).collect())
}

/// All topics and filter subscriptions.
#[derive(Debug, Default)]
pub(crate) struct Topics {
    by_id: BTreeMap<TopicId, Topic>,
    by_name: BTreeMap<NamespaceId, BTreeMap<Name, TopicId>>,
    filters: BTreeMap<NamespaceId, Filters>,
    /// By client.
    pub ended: BTreeMap<RegistrationId, EndedFilters>,
    /// The topic of the only cached result with more than [`CACHED_SUBSCRIPTIONS_MAX`] subscriptions.
    last_large: Option<Box<str>>,
    /// The matching subscriptions of recently published topics. Any change to a subscription clears this cache.
    cache: FxHashMap<Box<str>, (NamespaceId, Arc<Matches>)>,
}

/// The subscriptions that match a topic.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Matches {
    /// The subscriber's id, its key and the subscription.
    subscriptions: Vec<(Id, u32, Subscribed)>,
    /// Number of lookups that the search took. A cache hit charges the same number to the entry's work budget, so
    /// replicas agree whatever their caches hold.
    lookups: usize,
    /// The same in units of the work budget.
    pub units: u64,
}

impl Matches {
    /// The keys of the subscribers, deduplicated and in id order. `policy` returns `None` for a subscription that does not
    /// want the message, and `Some(None)` for one that is suspended. Each subscriber has the least of its policies, if it
    /// has any. Also returns the number of lookups, which counts against the entry's work budget even if nothing matched.
    pub fn recipients<P: Ord + Copy>(
        &self,
        mut policy: impl FnMut(&Subscribed, u32) -> Option<Option<P>>,
    ) -> (Vec<(u32, Option<P>)>, usize) {
        let rank = |(id, key, subscribed): &(Id, u32, Subscribed)| {
            policy(subscribed, *key).map(|policy| (*id, policy.is_none(), policy, *key))
        };
        let mut found: Vec<_> = self.subscriptions.iter().filter_map(rank).collect();
        found.sort();
        found.dedup_by_key(|(id, ..)| *id);
        let found = found.into_iter().map(|(.., policy, key)| (key, policy));
        (found.collect(), self.lookups)
    }
}

/// The filter subscriptions of one namespace.
type Filters = BTreeMap<Filter, Subscribers>;

/// The subscriptions of a client or a queue, and a client's inbox settings.
#[derive(Debug, Default)]
pub(crate) struct ClientConfig {
    pub topics: SmallMap<TopicId, Subscribed>,
    pub filters: SmallMap<Filter, Subscribed>,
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

    pub fn count_in(&self, namespace: NamespaceId) -> u64 {
        self.by_name.get(&namespace).map_or(0, |names| names.len() as u64)
    }

    pub fn id_of(&self, namespace: NamespaceId, name: &str) -> Option<TopicId> {
        self.by_name.get(&namespace)?.get(name).copied()
    }

    pub fn get(&self, id: TopicId) -> Option<&Topic> {
        self.by_id.get(&id)
    }

    pub fn get_mut(&mut self, id: TopicId) -> Option<&mut Topic> {
        self.by_id.get_mut(&id)
    }

    pub fn subscribers_mut(&mut self, id: TopicId) -> Option<&mut Subscribers> {
        self.cache.clear();
        self.get_mut(id).map(|topic| &mut topic.subscribers)
    }

    /// The first topic whose id is at least `id`.
    pub fn at_or_after(&self, id: TopicId) -> Option<(TopicId, &Topic)> {
        self.by_id.range(id..).next().map(|(id, topic)| (*id, topic))
    }

    /// The topics after `name`, in name order.
    pub fn after(&self, namespace: NamespaceId, name: Option<&Name>) -> impl Iterator<Item = &Topic> {
        self.range(namespace, name.map_or(Bound::Unbounded, Bound::Excluded)).map(|(_, topic)| topic)
    }

    /// The topics in name order from `from`, with their ids.
    pub fn range(&self, namespace: NamespaceId, from: Bound<&Name>) -> impl Iterator<Item = (TopicId, &Topic)> {
        let names = self.by_name.get(&namespace).map(|names| names.range::<Name, _>((from, Bound::Unbounded)));
        names.into_iter().flatten().filter_map(|(_, id)| Some((*id, self.by_id.get(id)?)))
    }

    /// The filters of a namespace, with their subscribers.
    pub fn filters_of(&self, namespace: NamespaceId) -> &BTreeMap<Filter, Subscribers> {
        self.filters.get(&namespace).unwrap_or(const { &Filters::new() })
    }

    /// Adds a topic. Its name must be unused in its namespace.
    pub fn insert(&mut self, id: TopicId, topic: Topic) {
        self.by_name.entry(topic.namespace).or_default().insert(topic.name.clone(), id);
        self.by_id.insert(id, topic);
    }

    pub fn remove(&mut self, id: TopicId) -> Option<Topic> {
        let topic = self.by_id.remove(&id)?;
        self.cache.clear();
        let names = self.by_name.get_mut(&topic.namespace);
        if names.is_some_and(|names| names.remove(&topic.name).is_some() && names.is_empty()) {
            self.by_name.remove(&topic.namespace);
        }
        Some(topic)
    }

    pub fn subscribe(
        &mut self,
        namespace: NamespaceId,
        filter: Filter,
        registration: RegistrationId,
        key: u32,
        subscribed: Subscribed,
    ) {
        self.cache.clear();
        self.filters.entry(namespace).or_default().entry(filter).or_default().insert(registration, (key, subscribed));
    }

    pub fn unsubscribe(&mut self, namespace: NamespaceId, filter: &Filter, registration: RegistrationId) {
        self.cache.clear();
        if let Some(filters) = self.filters.get_mut(&namespace) {
            if filters.get_mut(filter).is_some_and(|all| all.remove(&registration).is_some() && all.is_empty()) {
                filters.remove(filter);
            }
            if filters.is_empty() {
                self.filters.remove(&namespace);
            }
        }
    }

    /// Ends filters of a session at once, and leaves them in the index.
    pub fn end_filters(&mut self, client: RegistrationId, mut new: EndedFilters) {
        self.cache.clear();
        if let Some(mut earlier) = self.ended.remove(&client) {
            if earlier.filters.len() > new.filters.len() {
                std::mem::swap(&mut earlier, &mut new);
            }
            new.filters.extend(earlier.filters);
        }
        self.ended.insert(client, new);
    }

    /// Removes one of a client's [`EndedFilters`] from the index. Returns whether it was one.
    pub fn remove_ended(&mut self, client: RegistrationId, filter: &Filter) -> bool {
        let Some(ended) = self.ended.get_mut(&client) else { return false };
        let namespace = ended.namespace;
        let was_ended = ended.filters.remove(filter).is_some();
        if ended.filters.is_empty() {
            self.ended.remove(&client);
        }
        if was_ended {
            self.unsubscribe(namespace, filter, client);
        }
        was_ended
    }

    /// Whether a subscription in the index is one of the [`EndedFilters`]. Its subscriber's key is then invalid.
    pub fn has_ended(&self, subscriber: Id, filter: &str, subscribed: &Subscribed) -> bool {
        subscribed.feed != Feed::Always && self.ended.get(&subscriber).is_some_and(|it| it.filters.contains_key(filter))
    }

    /// Number of a filter's `subscribers` that have not ended.
    pub fn live_count(&self, filter: &str, subscribers: &Subscribers) -> u64 {
        let has_ended = |id: &&Id| subscribers.get(*id).is_some_and(|(_, it)| self.has_ended(**id, filter, it));
        let ended = match self.ended.len() < subscribers.len() {
            true => self.ended.keys().filter(has_ended).count(),
            false => subscribers.keys().filter(has_ended).count(),
        };
        (subscribers.len() - ended) as u64
    }

    /// The direct and filter subscriptions that match a topic.
    pub fn matches(&mut self, namespace: NamespaceId, topic: &str) -> Arc<Matches> {
        if let Some((_, cached)) = self.cache.get(topic).filter(|(owner, _)| *owner == namespace) {
            debug_assert_eq!(**cached, self.search(namespace, topic));
            return cached.clone();
        }
        let matches = Arc::new(self.search(namespace, topic));
        if matches.subscriptions.len() > CACHED_SUBSCRIPTIONS_MAX
            && let Some(previous) = self.last_large.replace(topic.into())
        {
            self.cache.remove(&previous);
        }
        if self.cache.len() == CACHED_TOPICS_MAX {
            self.cache.clear();
        }
        self.cache.insert(topic.into(), (namespace, matches.clone()));
        matches
    }

    /// Like [`Self::matches`], without the cache.
    pub fn search(&self, namespace: NamespaceId, topic: &str) -> Matches {
        let mut subscriptions = Vec::new();
        let mut examined = 0;
        let prefixes_visited = self.visit_matches(namespace, topic, &mut |filter, subscribers| {
            let wanted = subscribers.iter().filter(|(_, (_, it))| it.feed == Feed::Always || !is_hidden(topic, filter));
            let wanted = wanted.filter(|(id, (_, it))| !self.has_ended(**id, filter, it));
            examined += subscribers.len() as u64;
            subscriptions.extend(wanted.map(|(id, (key, subscribed))| (*id, *key, subscribed.clone())));
        });
        let units = PREFIX_UNITS * prefixes_visited as u64 + examined / 2;
        Matches { lookups: prefixes_visited + subscriptions.len(), units, subscriptions }
    }

    /// Calls `visit` for the topic, if it exists, and for each filter that matches it. Returns the number of prefixes visited.
    pub fn visit_matches<'a>(&'a self, namespace: NamespaceId, topic: &str, visit: Visitor<'_, 'a>) -> usize {
        if let Some(existing) = self.id_of(namespace, topic).and_then(|id| self.get(id)) {
            visit(&existing.name, &existing.subscribers);
        }
        self.filters.get(&namespace).map_or(0, |filters| visit_filters(filters, topic, false, visit))
    }
}

/// Receives a topic or filter with its subscribers.
type Visitor<'v, 'a> = &'v mut dyn FnMut(&'a str, &'a Subscribers);

#[cfg(test)]
mod tests {
    use super::*;
    use restante_proto::messaging::sharing::{is_filter, is_topic, matches_filter};

    const NAMESPACE: NamespaceId = NamespaceId::DEFAULT;
    const SKIP: Subscribed = Subscribed::new(WhenFull::Skip, Principal(0), Feed::Always);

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
            topics.subscribe(NAMESPACE, filter.as_str().into(), Id(n as u64), n as u32, SKIP);
        }
        for name in ["a", "b", "a.b", "b.b", "a.b.a", "b.a.b.a", "c", "c.a", "a.b.c", ".", "a.", ".a", "a..b", "a%2Eb"]
        {
            assert!(is_topic(name));
            let (found, lookups) = topics.matches(NAMESPACE, name).recipients(|it, _| Some(Some(it.when_full)));
            assert!(lookups > found.len());
            let expected = (0..filters.len()).filter(|n| matches_filter(name, &filters[*n]));
            assert_eq!(found, expected.map(|n| (n as u32, Some(WhenFull::Skip))).collect::<Vec<_>>(), "{name}");
        }
        for (n, filter) in filters.iter().enumerate() {
            topics.unsubscribe(NAMESPACE, &filter.as_str().into(), Id(n as u64));
        }
        assert!(topics.filters.is_empty());
    }

    #[test]
    fn recipients_follow_every_change_to_a_subscription() {
        let mut topics = Topics::default();
        let count = |topics: &mut Topics, namespace| {
            topics.matches(namespace, "a").recipients(|it, _| Some(Some(it.when_full))).0.len()
        };
        topics.insert(Id(9), Topic::new((NAMESPACE, Principal(0)), Name::new("a").unwrap()));
        assert_eq!(count(&mut topics, NAMESPACE), 0);
        topics.subscribe(NAMESPACE, "*".into(), Id(1), 1, SKIP);
        assert_eq!(count(&mut topics, NAMESPACE), 1);
        assert_eq!(count(&mut topics, NamespaceId(7)), 0);
        assert_eq!(count(&mut topics, NAMESPACE), 1);
        topics.subscribers_mut(Id(9)).unwrap().insert(Id(2), (2, SKIP));
        assert_eq!(count(&mut topics, NAMESPACE), 2);
        topics.unsubscribe(NAMESPACE, &"*".into(), Id(1));
        assert_eq!(count(&mut topics, NAMESPACE), 1);
        topics.remove(Id(9));
        assert_eq!(count(&mut topics, NAMESPACE), 0);
    }
}
