//! A session's subscriptions, and how they decide the delivery of a message.

use litemap::LiteMap;
use mqtt_proto::QoS;
use restante_proto::session::{SessionSubscription, Source, matches_subscription};

use crate::topic::is_hidden;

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

    fn decode(bits: u64) -> Self {
        let qos = QoS::from_u8(bits as u8 & 3).unwrap_or(QoS::Level2);
        Self { qos, no_local: bits & 4 > 0, retain_as_published: bits & 8 > 0, id: (bits >> 8) as u32 }
    }
}

/// What the subscriptions say about one message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Match {
    /// It is delivered with these options.
    Wanted(Options),
    /// Every subscription that has put it into the inbox excludes it by a rule that only MQTT has.
    Excluded,
    /// The client has unsubscribed since, or an operator has subscribed it.
    Unknown,
}

/// The subscriptions that the cluster has confirmed.
#[derive(Debug, Default)]
pub(super) struct Subscriptions(pub LiteMap<Source, SessionSubscription>);

impl Subscriptions {
    /// Matches a message that was published to the inbox. Overlapping subscriptions deliver it once, at their highest
    /// QoS and with one identifier, because libmosquitto disconnects on a second one.
    pub fn match_published(&self, topic: &str, is_own: bool) -> Match {
        let mut found = Match::Unknown;
        for (source, subscription) in self.0.iter() {
            let Source::Topics(filter) = source else { continue };
            if !matches_subscription(topic, filter, subscription.includes_parent) {
                continue;
            }
            let options = Options::decode(subscription.options);
            found = match found {
                Match::Unknown if is_hidden(topic, filter) || (is_own && options.no_local) => Match::Excluded,
                _ if is_hidden(topic, filter) || (is_own && options.no_local) => found,
                Match::Wanted(other) => Match::Wanted(Options {
                    qos: other.qos.max(options.qos),
                    retain_as_published: other.retain_as_published || options.retain_as_published,
                    id: if other.id == 0 { options.id } else { other.id },
                    no_local: false,
                }),
                _ => Match::Wanted(options),
            };
        }
        found
    }

    /// Matches a message that is for the subscription to `source` alone.
    pub fn match_source(&self, source: &Source, topic: Option<&str>) -> Match {
        if topic.zip(source.filter()).is_some_and(|(topic, filter)| is_hidden(topic, filter)) {
            return Match::Excluded;
        }
        self.0.get(source).map_or(Match::Unknown, |subscription| Match::Wanted(Options::decode(subscription.options)))
    }
}
