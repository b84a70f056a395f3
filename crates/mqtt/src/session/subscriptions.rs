//! A session's subscriptions, and how they decide the delivery of a message.

use std::collections::BTreeMap;
use std::ops::Bound;

use litemap::LiteMap;
use mqtt_proto::QoS;
use restante_proto::Name;
use restante_proto::session::{SessionSubscription, Source, matches_subscription};
use restante_proto::topic::visit_filters;

use crate::topic::is_hidden;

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
    /// The client has unsubscribed since, or an operator has subscribed it.
    Unknown,
}

/// The subscriptions that the cluster has confirmed.
#[derive(Debug, Default)]
pub(super) struct Subscriptions {
    /// Those that feed the inbox, with whether each includes its parent.
    topics: BTreeMap<Name, (Options, bool)>,
    shared: LiteMap<Source, Options>,
}

impl Subscriptions {
    /// The subscriptions of a resumed session. An MQTT 3 client has no identifiers, even if one of MQTT 5 has set them.
    pub fn new(stored: &[(Source, SessionSubscription)], has_identifiers: bool) -> Self {
        let mut all = Self::default();
        for (source, subscription) in stored {
            let options = Options::decode(subscription.options);
            let options = Options { id: if has_identifiers { options.id } else { 0 }, ..options }.encode();
            all.insert(source.clone(), SessionSubscription { options, ..*subscription });
        }
        all
    }

    /// Adds or replaces a subscription, and returns whether it is new.
    pub fn insert(&mut self, source: Source, subscription: SessionSubscription) -> bool {
        let options = Options::decode(subscription.options);
        match source {
            Source::Topics(filter) => self.topics.insert(filter, (options, subscription.includes_parent)).is_none(),
            shared => self.shared.insert(shared, options).is_none(),
        }
    }

    /// Removes a subscription, and returns whether it existed.
    pub fn remove(&mut self, source: &Source) -> bool {
        match source {
            Source::Topics(filter) => self.topics.remove(filter).is_some(),
            shared => self.shared.remove(shared).is_some(),
        }
    }

    pub fn get(&self, source: &Source) -> Option<Options> {
        match source {
            Source::Topics(filter) => self.topics.get(filter).map(|(options, _)| *options),
            shared => self.shared.get(shared).copied(),
        }
    }

    /// Whether a filter that feeds the inbox starts with `prefix`.
    pub fn has_prefix(&self, prefix: &str) -> bool {
        let next = self.topics.range::<str, _>((Bound::Included(prefix), Bound::Unbounded)).next();
        next.is_some_and(|(filter, _)| filter.starts_with(prefix))
    }

    /// Matches a message that was published to the inbox. It is delivered once for each identifier, at the highest QoS
    /// among the subscriptions that have it. Those without one count as one group.
    ///
    /// Home Assistant and Node-RED dispatch by identifier, and Node-RED and libmosquitto do not accept two in a PUBLISH.
    pub fn match_published(&self, topic: &str, is_own: bool) -> Match {
        let (mut first, mut others, mut is_excluded) = (None::<Options>, Vec::<Options>::new(), false);
        let mut visit = |filter: &str, &(options, includes_parent): &(Options, bool)| {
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
        if self.topics.len() <= SCANNED_MAX {
            self.topics.iter().for_each(|(filter, subscription)| visit(filter, subscription));
        } else {
            visit_filters(&self.topics, topic, true, &mut visit);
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

    /// Matches a message that is for the subscription to `source` alone.
    pub fn match_source(&self, source: &Source, topic: Option<&str>) -> Match {
        if topic.zip(source.filter()).is_some_and(|(topic, filter)| is_hidden(topic, filter)) {
            return Match::Excluded;
        }
        self.get(source).map_or(Match::Unknown, Match::Wanted)
    }
}

#[cfg(test)]
mod tests {
    use restante_proto::sharing::WhenFull;

    use super::*;

    #[test]
    fn search_finds_the_filters_that_a_scan_finds() {
        let filters = [">", "*", "*.>", "a", "a.>", "a.*", "a.b", "a.b.>", "*.b", "*.*.>", "b.>", ".>", "a.", "a..>"];
        let stored = Vec::from_iter((1..).zip(filters).map(|(id, filter)| {
            let options = Options { id, ..Options::plain(QoS::Level1) }.encode();
            let subscription = SessionSubscription { includes_parent: id != 11, when_full: WhenFull::Skip, options };
            (Source::Topics(Name::new(filter).unwrap()), subscription)
        }));
        for topic in ["a", "b", "a.b", "a.b.c", "c.b", "a.", ".a"] {
            let Match::Several(found) = Subscriptions::new(&stored, true).match_published(topic, false) else {
                panic!("{topic} matches several filters")
            };
            let mut found = Vec::from_iter(found.iter().map(|options| options.id));
            found.sort_unstable();
            let expected = (1..).zip(filters).filter(|(id, filter)| matches_subscription(topic, filter, *id != 11));
            assert_eq!(found, Vec::from_iter(expected.map(|(id, _)| id)), "{topic}");
            let without_identifiers = Subscriptions::new(&stored, false).match_published(topic, false);
            assert_eq!(without_identifiers, Match::Wanted(Options::plain(QoS::Level1)));
        }
    }
}
