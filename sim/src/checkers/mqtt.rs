//! Checks the MQTT workload: nothing is lost at QoS 1 and 2, nothing is doubled at QoS 0 and 2, and order is kept.
//!
//! A session receives in the order of its inbox. So when it receives a message, it must already have every message that
//! was stored before that one.

use std::collections::{BTreeMap, BTreeSet};

use crate::guarantee::Guarantee;
use crate::history::{Entry, History, MqttEvent, MqttRoute, Observation, Process};

/// A message, with positions in the history.
struct Message<'a> {
    publisher: &'a Process,
    route: MqttRoute,
    qos: u8,
    started: usize,
    published: Option<usize>,
    receivers: BTreeSet<&'a Process>,
}

impl Message<'_> {
    /// Whether this message is certain to be stored before `later`.
    fn precedes(&self, later: &Self) -> bool {
        let is_same_stream = self.publisher == later.publisher
            && (self.route, later.route) == (MqttRoute::Everyone, MqttRoute::Everyone)
            && later.qos > 0;
        self.published.is_some_and(|at| at < later.started) || (is_same_stream && self.started < later.started)
    }
}

#[derive(Default)]
struct Checker<'a> {
    messages: BTreeMap<u64, Message<'a>>,
    subscribed: BTreeMap<&'a Process, usize>,
    has_deaths: bool,
}

impl<'a> Checker<'a> {
    fn read(&mut self, at: usize, entry: &'a Entry) -> Result<(), (Guarantee, String)> {
        let process = &entry.process;
        match entry.observation {
            Observation::Died => self.has_deaths = true,
            Observation::Mqtt(MqttEvent::Subscribed) => _ = self.subscribed.entry(process).or_insert(at),
            Observation::Mqtt(MqttEvent::Publishing { message, route, qos }) => {
                let receivers = BTreeSet::new();
                self.messages.insert(
                    message,
                    Message { publisher: process, route, qos, started: at, published: None, receivers },
                );
            }
            Observation::Mqtt(MqttEvent::Published(number)) => {
                self.messages.entry(number).and_modify(|message| _ = message.published.get_or_insert(at));
            }
            Observation::Mqtt(MqttEvent::Received(number)) => return self.receive(process, number),
            Observation::Mqtt(MqttEvent::GroupDrained(until)) => {
                if let Some(number) = self.owed_to_group(until) {
                    return Err((Guarantee::Durable, format!("no member of the group received MQTT message {number}")));
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn receive(&mut self, process: &'a Process, number: u64) -> Result<(), (Guarantee, String)> {
        let Some(message) = self.messages.get(&number) else {
            return Err((Guarantee::Honest, format!("{process} received MQTT message {number}, which was never sent")));
        };
        let is_shared = message.route == MqttRoute::Group;
        let is_repeat = if is_shared { !message.receivers.is_empty() } else { message.receivers.contains(process) };
        if is_repeat && message.qos != 1 {
            let text = format!("{process} received MQTT message {number} again, at QoS {}", message.qos);
            return Err((Guarantee::Deduplicated, text));
        }
        let since = self.subscribed.get(process).filter(|_| !is_shared);
        let missed = self.messages.iter().find(|(_, earlier)| {
            since.is_some_and(|since| *since < earlier.started)
                && earlier.route != MqttRoute::Group
                && earlier.qos > 0
                && earlier.precedes(message)
                && !earlier.receivers.contains(process)
        });
        if let Some((missed, _)) = missed {
            let text = format!("{process} received MQTT message {number}, but not the earlier message {missed}");
            return Err((Guarantee::Durable, text));
        }
        self.messages.entry(number).and_modify(|message| _ = message.receivers.insert(process));
        Ok(())
    }

    fn owed_to_group(&self, until: u64) -> Option<u64> {
        // A delivery at QoS 2 stays with its member, even if that never returns.
        let is_owed = |message: &Message<'_>| message.qos == 1 || !self.has_deaths;
        let mut stored = self.messages.range(..until).filter(|(_, message)| message.published.is_some());
        stored
            .find(|(_, message)| message.route == MqttRoute::Group && message.receivers.is_empty() && is_owed(message))
            .map(|(number, _)| *number)
    }
}

/// Returns the first violation.
pub(crate) fn check(history: &History) -> Option<(Guarantee, String)> {
    let mut checker = Checker::default();
    history.entries.iter().enumerate().find_map(|(at, entry)| checker.read(at, entry).err())
}

/// Whether the group has received all that it must of the messages before number `until`.
pub(crate) fn is_group_drained(entries: &[Entry], until: u64) -> bool {
    let mut checker = Checker::default();
    // `check` reports the violations.
    entries.iter().enumerate().for_each(|(at, entry)| _ = checker.read(at, entry));
    checker.owed_to_group(until).is_none()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::history::MqttEvent::{GroupDrained, Published, Publishing, Received, Subscribed};
    use crate::history::MqttRoute::{Everyone, Group, Will};

    /// The guarantee that these events of the clients with these names violate.
    fn violated(events: &[(&str, MqttEvent)]) -> Option<Guarantee> {
        let entries = events.iter().map(|(client, event)| Entry {
            at: Duration::ZERO,
            process: Process { client: (*client).to_owned(), generation: 1 },
            observation: Observation::Mqtt(*event),
        });
        check(&History { entries: entries.collect(), ..History::default() }).map(|(guarantee, _)| guarantee)
    }

    #[test]
    fn only_qos_1_may_be_received_twice() {
        for (route, second) in [(Everyone, "b"), (Will, "b"), (Group, "c")] {
            let twice = |qos| {
                violated(&[("a", Publishing { message: 1, route, qos }), ("b", Received(1)), (second, Received(1))])
            };
            assert_eq!([0, 1, 2].map(twice), [Some(Guarantee::Deduplicated), None, Some(Guarantee::Deduplicated)]);
        }
        assert_eq!(violated(&[("b", Received(1))]), Some(Guarantee::Honest));
    }

    #[test]
    fn subscriber_must_not_skip_an_earlier_message() {
        let publish = |message| Publishing { message, route: Everyone, qos: 1 };
        let [subscribe, first, acked] = [("b", Subscribed), ("a", publish(1)), ("a", Published(1))];
        let skip =
            |before: &[_], publisher| violated(&[before, &[(publisher, publish(2)), ("b", Received(2))]].concat());
        assert_eq!(skip(&[subscribe, first, acked], "c"), Some(Guarantee::Durable));
        assert_eq!(skip(&[subscribe, first], "a"), Some(Guarantee::Durable), "one publisher's order is kept");
        assert_eq!(skip(&[subscribe, first], "c"), None, "the two are concurrent");
        assert_eq!(skip(&[first, subscribe, acked], "c"), None, "it may have subscribed too late");
        assert_eq!(skip(&[subscribe, first, acked, ("b", Received(1))], "c"), None);
    }

    #[test]
    fn group_must_receive_what_was_acked() {
        let [sent, acked] = [("a", Publishing { message: 1, route: Group, qos: 2 }), ("a", Published(1))];
        let drained = ("a", GroupDrained(2));
        assert_eq!(violated(&[sent, acked, drained]), Some(Guarantee::Durable));
        assert_eq!(violated(&[sent, drained]), None);
        assert_eq!(violated(&[sent, acked, ("b", Received(1)), drained]), None);
    }
}
