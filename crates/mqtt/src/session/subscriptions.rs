//! A session's subscriptions, and how they decide the delivery of a message.

use std::collections::VecDeque;
use std::ops::Bound;

use litemap::LiteMap;
use mqtt_proto::QoS;
use restante_proto::messaging::session::{SessionSubscription, Source, Superseded, is_hidden, matches_subscription};
use restante_proto::messaging::topic::visit_filters;
use restante_proto::small_map::SmallMap;
use restante_proto::{Name, Offset};

/// Up to this many filters are compared with a topic one by one, which is faster than a search.
const SCANNED_MAX: usize = 8;

/// The options of a subscription. Their encoding in [`SessionSubscription::options`] is stored, so it must not change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Options {
    pub qos: QoS,
    pub no_local: bool,
    pub retain_as_published: bool,
    /// The subscription identifier, or 0.
    pub id: u32,
}

impl Options {
    /// The options for a message that no subscription has asked for.
    pub fn plain(qos: QoS) -> Self {
        Self { qos, no_local: false, retain_as_published: false, id: 0 }
    }

    pub fn encode(self) -> u64 {
        self.qos as u64
            | u64::from(self.no_local) << 2
            | u64::from(self.retain_as_published) << 3
            | u64::from(self.id) << 8
    }

    /// Combines the options of overlapping subscriptions with the same identifier.
    fn merge(&mut self, other: Self) {
        self.qos = self.qos.max(other.qos);
        self.retain_as_published |= other.retain_as_published;
    }

    fn decode(bits: u64) -> Self {
        let qos = QoS::from_u8(bits as u8 & 3).unwrap_or(QoS::Level2);
        Self { qos, no_local: bits & 4 > 0, retain_as_published: bits & 8 > 0, id: (bits >> 8) as u32 }
    }
}

/// What the subscriptions say about one message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Match {
    /// It is delivered with these options.
    Wanted(Options),
    /// It is delivered once with each of these options, whose identifiers differ.
    Several(Vec<Options>),
    /// Every subscription that has put it into the inbox excludes it by a rule that only MQTT has.
    Excluded,
    /// An operator has subscribed the client, or the client has left the group since.
    Unknown,
}

/// The options of a subscription, and whether it includes its parent.
type Settings = (Options, bool);

/// A value for each of some sources.
#[derive(Debug)]
struct BySource<V> {
    topics: SmallMap<Name, V>,
    shared: LiteMap<Source, V>,
}

impl<V> Default for BySource<V> {
    fn default() -> Self {
        Self { topics: SmallMap::new(), shared: LiteMap::new() }
    }
}

impl<V> BySource<V> {
    fn get(&self, source: &Source) -> Option<&V> {
        if let Source::Topics(filter) = source { self.topics.get(filter) } else { self.shared.get(source) }
    }

    fn insert(&mut self, source: Source, value: V) -> Option<V> {
        if let Source::Topics(filter) = source {
            self.topics.insert(filter, value)
        } else {
            self.shared.insert(source, value)
        }
    }

    fn remove(&mut self, source: &Source) -> Option<V> {
        if let Source::Topics(filter) = source { self.topics.remove(filter) } else { self.shared.remove(source) }
    }

    /// Calls `visit` for the filters that may match `topic`.
    fn visit(&self, topic: &str, visit: &mut dyn FnMut(&str, &V)) {
        match self.topics.as_tree().filter(|tree| tree.len() > SCANNED_MAX) {
            Some(tree) => _ = visit_filters(tree, topic, true, visit),
            None => self.topics.iter().for_each(|(filter, value)| visit(filter, value)),
        }
    }
}

/// The subscriptions that the cluster has confirmed.
///
/// A message from the inbox is matched against the subscriptions as they were when it arrived. So it is resent as it was
/// first sent, from any server and whatever the client has changed since.
#[derive(Debug, Default)]
pub(super) struct Subscriptions {
    current: BySource<Settings>,
    /// The earlier settings of those that have changed, oldest first. The first apply to the next message from the inbox.
    earlier: BySource<VecDeque<Option<Settings>>>,
    /// The last offset to which each of those settings applies, in order.
    changes: VecDeque<(Offset, Source)>,
    /// An MQTT 3 client has no identifiers, even if one of MQTT 5 has set them.
    has_identifiers: bool,
}

impl Subscriptions {
    /// The subscriptions of a resumed session.
    pub fn new(stored: &[(Source, SessionSubscription)], has_identifiers: bool) -> Self {
        let mut all = Self { has_identifiers, ..Self::default() };
        stored.iter().for_each(|(source, subscription)| _ = all.insert(source.clone(), *subscription));
        all
    }

    fn settings(&self, subscription: SessionSubscription) -> Settings {
        let options = Options::decode(subscription.options);
        (Options { id: if self.has_identifiers { options.id } else { 0 }, ..options }, subscription.includes_parent)
    }

    /// Adds or replaces a subscription, and returns whether it is new.
    pub fn insert(&mut self, source: Source, subscription: SessionSubscription) -> bool {
        self.current.insert(source, self.settings(subscription)).is_none()
    }

    /// Removes a subscription, and returns whether it existed.
    pub fn remove(&mut self, source: &Source) -> bool {
        self.current.remove(source).is_some()
    }

    pub fn get(&self, source: &Source) -> Option<Options> {
        self.current.get(source).map(|(options, _)| *options)
    }

    /// Whether the subscription to a `filter` such as `a.>` also matches `a`.
    pub fn includes_parent(&self, filter: &Name) -> bool {
        self.current.topics.get(filter).is_some_and(|(_, includes_parent)| *includes_parent)
    }

    /// Keeps the earlier settings of a subscription for the messages that arrived under them.
    pub fn on_superseded(&mut self, Superseded { last, source, subscription }: Superseded) {
        let mut settings = self.earlier.remove(&source).unwrap_or_default();
        settings.push_back(subscription.map(|it| self.settings(it)));
        self.earlier.insert(source.clone(), settings);
        self.changes.push_back((last, source));
    }

    /// Forgets the settings that apply only to the messages before `offset`.
    pub fn advance_to(&mut self, offset: Offset) {
        while let Some((_, source)) = self.changes.pop_front_if(|(last, _)| *last < offset) {
            if let Some(mut settings) = self.earlier.remove(&source).filter(|settings| settings.len() > 1) {
                settings.pop_front();
                self.earlier.insert(source, settings);
            }
        }
    }

    /// Whether a filter that feeds the inbox starts with `prefix`.
    pub fn has_prefix(&self, prefix: &str) -> bool {
        let next = self.current.topics.range::<str, _>((Bound::Included(prefix), Bound::Unbounded)).next();
        next.is_some_and(|(filter, _)| filter.starts_with(prefix))
    }

    /// Matches a publish, which is the next message from the inbox if it `is_stored`. It is delivered once for each
    /// identifier, at the highest QoS among the subscriptions that have it. Those without one count as one group.
    ///
    /// Home Assistant and Node-RED dispatch by identifier, and Node-RED and libmosquitto do not accept two in a PUBLISH.
    pub fn match_published(&self, topic: &str, is_own: bool, is_stored: bool) -> Match {
        let mut first = None::<Options>;
        let mut others = Vec::<Options>::new();
        let mut is_excluded = false;
        let mut visit = |filter: &str, &(options, includes_parent): &Settings| {
            if !matches_subscription(topic, filter, includes_parent) {
                return;
            }
            if is_hidden(topic, filter) || (is_own && options.no_local) {
                is_excluded = true;
            } else if let Some(same) = first.as_mut().filter(|it| it.id == options.id) {
                same.merge(options);
            } else {
                others.extend(first.replace(options));
            }
        };
        let has_changed = |filter: &str| is_stored && self.earlier.topics.contains_key(filter);
        self.current.visit(topic, &mut |filter, settings| {
            if !has_changed(filter) {
                visit(filter, settings);
            }
        });
        if is_stored {
            self.earlier.visit(topic, &mut |filter, all| all.iter().take(1).flatten().for_each(|it| visit(filter, it)));
        }
        match first {
            Some(only) if others.is_empty() => Match::Wanted(only),
            Some(last) => {
                others.push(last);
                others.sort_by_key(|options| options.id);
                others.dedup_by(|next, kept| (next.id == kept.id).then(|| kept.merge(*next)).is_some());
                Match::Several(others)
            }
            None if is_excluded => Match::Excluded,
            None => Match::Unknown,
        }
    }

    /// Matches a message that is for the subscription to `source` alone. It is the next one from the inbox if it
    /// `is_stored`.
    pub fn match_source(&self, source: &Source, topic: Option<&str>, is_stored: bool) -> Match {
        if topic.zip(source.filter()).is_some_and(|(topic, filter)| is_hidden(topic, filter)) {
            return Match::Excluded;
        }
        let earlier = self.earlier.get(source).and_then(VecDeque::front).filter(|_| is_stored);
        let settings = earlier.map_or(self.current.get(source), Option::as_ref);
        settings.map_or(Match::Unknown, |(options, _)| Match::Wanted(*options))
    }
}

#[cfg(test)]
mod tests {
    use restante_proto::messaging::sharing::WhenFull;

    use super::*;

    #[test]
    fn search_finds_the_filters_that_a_scan_finds() {
        let filters = [">", "*", "*.>", "a", "a.>", "a.*", "a.b", "a.b.>", "*.b", "*.*.>", "b.>", ".>", "a.", "a..>"];
        let stored = Vec::from_iter((1..).zip(filters).map(|(id, filter)| {
            let options = Options { id, ..Options::plain(QoS::Level1) }.encode();
            let subscription = SessionSubscription {
                includes_parent: id != 11,
                when_full: WhenFull::Skip,
                is_at_most_once: false,
                options,
            };
            (Source::Topics(Name::new(filter).unwrap()), subscription)
        }));
        for topic in ["a", "b", "a.b", "a.b.c", "c.b", "a.", ".a"] {
            let Match::Several(found) = Subscriptions::new(&stored, true).match_published(topic, false, true) else {
                panic!("{topic} matches several filters")
            };
            let mut found = Vec::from_iter(found.iter().map(|options| options.id));
            found.sort_unstable();
            let expected = (1..).zip(filters).filter(|(id, filter)| matches_subscription(topic, filter, *id != 11));
            assert_eq!(found, Vec::from_iter(expected.map(|(id, _)| id)), "{topic}");
            let without_identifiers = Subscriptions::new(&stored, false).match_published(topic, false, true);
            assert_eq!(without_identifiers, Match::Wanted(Options::plain(QoS::Level1)));
        }
    }
}
