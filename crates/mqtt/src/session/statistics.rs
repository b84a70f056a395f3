//! Sends a server's statistics to the subscriptions under `$SYS/`.
//!
//! They describe the server that the client is connected to, so they do not pass through the log. As with Mosquitto, a new
//! subscription gets every value as a retained message, and later the values that have changed.

use std::collections::BTreeSet;
use std::time::Duration;

use mqtt_proto::v5::{self, VarByteInt};
use mqtt_proto::{QosPid, TopicName};
use restante_proto::Name;
use restante_proto::messaging::session::{Source, matches_subscription};
use restante_runtime::Instant;

use super::MqttSession;
use super::outbound::OUTPUT_BYTES_MAX;
use super::subscriptions::Match;

/// The start of the filters that can match a statistic. A leading wildcard cannot.
pub(super) const PREFIX: &str = "$SYS.";
/// How often changed values are sent.
const INTERVAL: Duration = Duration::from_secs(10);

/// The topic of a statistic in the native spelling, with its value.
pub type Statistic = (&'static str, String);

/// The state of a session that has subscribed to statistics.
#[derive(Debug)]
pub(super) struct Statistics {
    /// When to send the changed values.
    pub due: Instant,
    /// The values as of the last time.
    previous: Vec<Statistic>,
    /// The subscriptions that must get every value.
    new: BTreeSet<Name>,
}

impl Statistics {
    pub fn new(due: Instant) -> Self {
        Self { due, previous: Vec::new(), new: BTreeSet::new() }
    }

    /// Drops the values that a subscription which has ended is still to get.
    pub fn forget(&mut self, source: &Source) {
        if let Source::Topics(filter) = source {
            self.new.remove(filter);
        }
    }
}

impl MqttSession {
    /// Starts to send statistics if a new subscription is for any. With `replays`, it gets every value.
    pub(super) fn start_statistics(&mut self, source: &Source, replays: bool, now: Instant) {
        if matches!(source, Source::Topics(filter) if filter.starts_with(PREFIX)) {
            let statistics = self.statistics.get_or_insert_with(|| Box::new(Statistics::new(now + INTERVAL)));
            statistics.new.extend(source.filter().filter(|_| replays).cloned());
        }
    }

    /// Sends the statistics that are due. `read` returns those that the client may see.
    pub fn send_statistics(&mut self, now: Instant, read: impl FnOnce() -> Vec<Statistic>) {
        let Some(mut statistics) = self.statistics.take_if(|it| it.due <= now || !it.new.is_empty()) else { return };
        if self.ending.is_some() || self.output.bytes.len() >= OUTPUT_BYTES_MAX {
            // A client that does not read misses this round.
            statistics.due = now + INTERVAL;
            self.statistics = Some(statistics);
            return;
        }
        let values = read();
        for filter in std::mem::take(&mut statistics.new) {
            let found = self.subscriptions.match_source(&Source::Topics(filter.clone()), None, false);
            for value in values.iter().filter(|(topic, _)| matches_subscription(topic, &filter, true)) {
                self.put_statistic(value, &found, true);
            }
        }
        if statistics.due > now && statistics.previous.is_empty() {
            statistics.previous = values;
        } else if statistics.due <= now {
            for value in values.iter().filter(|value| !statistics.previous.contains(value)) {
                self.put_statistic(value, &self.subscriptions.match_published(value.0, false, false), false);
            }
            statistics.previous = values;
            statistics.due = now + INTERVAL;
        }
        self.statistics = self.subscriptions.has_prefix(PREFIX).then_some(statistics);
    }

    fn put_statistic(&mut self, (topic, value): &Statistic, found: &Match, is_replay: bool) {
        let Ok(topic) = TopicName::try_from(topic.replace('.', "/").as_str()) else { return };
        let all = match found {
            Match::Wanted(options) => std::slice::from_ref(options),
            Match::Several(options) => options,
            Match::Excluded | Match::Unknown => return,
        };
        for options in all {
            let mut publish = v5::Publish::new(QosPid::Level0, topic.clone(), value.clone().into());
            publish.retain = is_replay || options.retain_as_published;
            publish.properties.subscription_id = VarByteInt::try_from(options.id).ok().filter(|_| options.id > 0);
            self.output.put_publish(publish);
        }
    }
}
