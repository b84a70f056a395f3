//! The session of an outbound bridge. It starts clean on each connection, because the bridge's source keeps what is unconfirmed. Pure.

use std::collections::VecDeque;

use bytes::Bytes;
use mqtt_proto::v5::{self, Packet};
use mqtt_proto::{Pid, Protocol, QoS, QosPid, TopicName};
use restante_mqtt::client::{self, Incoming, Reason};
use restante_proto::bridge::{BridgeWait, BridgeWaitReason};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::reasons::{Loss, blames_message, rejection};
use super::wire::Wire;
use crate::side::{Outgoing, Rejection};

/// The number of unconfirmed messages on MQTT 3.1.1, whose brokers announce no limit. It is the default of Mosquitto.
const WINDOW_V3: usize = 20;
const WINDOW_MAX: usize = 4096;

/// What a broker accepts, according to its CONNACK.
#[derive(Debug, Clone, Copy)]
pub(super) struct Limits {
    pub window: usize,
    packet_bytes: usize,
    pub has_acks: bool,
    pub has_retain: bool,
}

impl Limits {
    pub fn new(protocol: Protocol, connack: &v5::ConnackProperties) -> Self {
        let default = if protocol == Protocol::V500 { WINDOW_MAX } else { WINDOW_V3 };
        Self {
            window: connack.receive_max.map_or(default, usize::from).clamp(1, WINDOW_MAX),
            packet_bytes: connack.max_packet_size.map_or(usize::MAX, |bytes| bytes as usize),
            has_acks: connack.max_qos != Some(QoS::Level0),
            has_retain: connack.retain_available != Some(false),
        }
    }

    /// Converts a message, apart from its packet id.
    ///
    /// # Errors
    /// Why the broker at `place` can never get it.
    pub fn publish_of(&self, message: Outgoing, place: &str) -> Result<v5::Publish, String> {
        let mut publish = client::publish_of(&message.to, &message.headers, message.payload)
            .ok_or("MQTT cannot spell its topic, which has a Unicode noncharacter")?;
        publish.qos_pid = if self.has_acks { QosPid::Level1(Pid::default()) } else { QosPid::Level0 };
        publish.retain = message.last_value.is_some() && self.has_retain;
        publish.properties.message_expiry_interval =
            message.ttl.map(|ttl| u32::try_from(ttl.as_millis().div_ceil(1000).max(1)).unwrap_or(u32::MAX));
        let limit = self.packet_bytes;
        match Packet::Publish(publish.clone()).encode_len().unwrap_or(usize::MAX) {
            bytes if bytes > limit => Err(format!("its packet has {bytes} bytes, but {place} accepts at most {limit}")),
            _ => Ok(publish),
        }
    }
}

/// A message that was the only unconfirmed one when its connection ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Suspect {
    fingerprint: u64,
    /// The reason to dead-letter it, if the broker has blamed it.
    verdict: Option<String>,
}

impl Suspect {
    /// The reason to dead-letter `publish`, if it is this message and the broker has blamed it.
    pub fn verdict_on(&self, publish: &v5::Publish) -> Option<String> {
        self.verdict.clone().filter(|_| self.fingerprint == fingerprint(&publish.topic_name, &publish.payload))
    }
}

fn fingerprint(topic: &str, payload: &[u8]) -> u64 {
    xxh3_64_with_seed(payload, xxh3_64(topic.as_bytes()))
}

/// Whether the broker has accepted a message.
pub(super) type Answer = Result<(), Rejection>;

/// What the broker sends once it has a message.
#[derive(PartialEq, Eq)]
enum Awaited {
    Puback(Pid),
    /// A broker without QoS 1 confirms a message by answering the ping that follows it.
    Ping(u64),
}

struct Unconfirmed<T> {
    awaited: Awaited,
    topic: TopicName,
    payload: Bytes,
    token: T,
}

/// Matches a broker's answers to messages, each of which has a token of the type `T`.
pub(super) struct Publisher<T> {
    place: String,
    next_id: Pid,
    unconfirmed: VecDeque<Unconfirmed<T>>,
    /// That of the previous connection, until the broker confirms a message.
    pub suspect: Option<Suspect>,
}

impl<T> Publisher<T> {
    pub fn new(place: String, suspect: Option<Suspect>) -> Self {
        Self { place, next_id: Pid::default(), unconfirmed: VecDeque::new(), suspect }
    }

    /// Sends a message. The caller keeps to the window, counted from the oldest unconfirmed message, so packet ids do not collide.
    pub fn publish(&mut self, wire: &mut Wire, mut publish: v5::Publish, token: T) {
        if let QosPid::Level1(id) = &mut publish.qos_pid {
            *id = self.next_id;
            self.next_id += 1;
        }
        let id = publish.qos_pid.pid();
        let topic = publish.topic_name.clone();
        let payload = publish.payload.clone();
        wire.put(publish);
        let awaited = id.map_or_else(|| Awaited::Ping(wire.ping()), Awaited::Puback);
        self.unconfirmed.push_back(Unconfirmed { awaited, topic, payload, token });
    }

    /// Takes the next answer from the input.
    pub fn next_answer(&mut self, wire: &mut Wire) -> Result<Option<(T, Answer)>, Loss> {
        let (index, reason) = loop {
            match wire.next_packet()? {
                Some(Incoming::Puback(id, reason)) => {
                    let index = self.unconfirmed.iter().position(|it| it.awaited == Awaited::Puback(id));
                    break (index.ok_or_else(|| Loss::Violation("it has acked an unknown packet id".into()))?, reason);
                }
                // A broker may send messages without a subscription. They are not for this bridge.
                Some(_) => {}
                None => match self.unconfirmed.front().map(|first| &first.awaited) {
                    Some(Awaited::Ping(number)) if *number <= wire.pings_answered => break (0, Reason::default()),
                    _ => return Ok(None),
                },
            }
        };
        Ok(self.unconfirmed.remove(index).map(|Unconfirmed { topic, token, .. }| {
            if reason.code >= Reason::FAILURE {
                return (token, Err(rejection(&self.place, &topic, &reason)));
            }
            self.suspect = None;
            (token, Ok(()))
        }))
    }

    pub fn is_idle(&self) -> bool {
        self.unconfirmed.is_empty()
    }

    /// Explains the end of the connection, and updates the suspect. A broker may close the connection because of one message, but so may
    /// the network at any time. Only a reason code can therefore condemn a message.
    pub fn on_loss(&mut self, loss: &Loss) -> BridgeWait {
        let place = &self.place;
        let wait = loss.wait(place);
        let (1, Some(Unconfirmed { topic, payload, .. })) = (self.unconfirmed.len(), self.unconfirmed.front()) else {
            return wait;
        };
        let fingerprint = fingerprint(topic, payload);
        let verdict = match loss {
            Loss::Disconnected(reason) if blames_message(reason) => Some(wait.text.clone()),
            _ => None,
        };
        let previous = self.suspect.replace(Suspect { fingerprint, verdict });
        let message = format!("a message of {} bytes for the topic {topic}", payload.len());
        match loss {
            Loss::Closed if previous.is_some_and(|it| it.fingerprint == fingerprint) => BridgeWait::new(
                BridgeWaitReason::Configuration,
                format_args!(
                    "{place} keeps closing the connection at {message}, without a reason; check its log, its size limit and the \
                     permissions of the login"
                ),
            ),
            Loss::Disconnected(_) => BridgeWait::new(wait.reason, format_args!("after {message}, {}", wait.text)),
            _ => wait,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use restante_client::LastValue;
    use restante_proto::Name;
    use restante_proto::messaging::sharing::Address;

    use super::*;

    fn outgoing(topic: &str, payload: &'static str) -> Outgoing {
        Outgoing {
            to: Address::Topic(Name::topic(topic).unwrap()),
            headers: Vec::new(),
            payload: payload.into(),
            priority: 0,
            ttl: Some(Duration::from_millis(1001)),
            last_value: Some(LastValue::Set),
        }
    }

    /// A publisher that has sent a message for each topic, which is also its token.
    fn sent(connack: &v5::ConnackProperties, topics: &[&'static str]) -> (Publisher<&'static str>, Wire) {
        let mut publisher = Publisher::new("hub".to_owned(), None);
        let mut wire = Wire::new(Protocol::V500, restante_runtime::now());
        for topic in topics {
            let publish = Limits::new(Protocol::V500, connack).publish_of(outgoing(topic, "x"), "hub").unwrap();
            publisher.publish(&mut wire, publish, *topic);
        }
        (publisher, wire)
    }

    #[test]
    fn limits_of_the_broker_are_honoured() {
        let connack = v5::ConnackProperties {
            receive_max: Some(100),
            max_packet_size: Some(16),
            retain_available: Some(false),
            ..Default::default()
        };
        let limits = Limits::new(Protocol::V500, &connack);
        assert_eq!([limits.window, Limits::new(Protocol::V311, &Default::default()).window], [100, 20]);
        let publish = limits.publish_of(outgoing("a.b", "x"), "hub").unwrap();
        assert_eq!((&*publish.topic_name, publish.retain), ("a/b", false));
        assert_eq!(publish.properties.message_expiry_interval, Some(2));
        let too_large = limits.publish_of(outgoing("a.b", "xx"), "hub");
        assert_eq!(too_large.unwrap_err(), "its packet has 17 bytes, but hub accepts at most 16");
        assert!(limits.publish_of(outgoing("\u{ffff}", ""), "hub").is_err());
    }

    #[test]
    fn acks_in_any_order_confirm_delay_or_condemn_their_messages() {
        let (mut publisher, mut wire) = sent(&Default::default(), &["a", "b", "c", "d"]);
        wire.input.extend_from_slice(b"\x40\x03\0\x02\x87\x40\x03\0\x01\x10\x40\x03\0\x03\x90\x40\x03\0\x04\x97");
        let answers = std::iter::from_fn(|| publisher.next_answer(&mut wire).unwrap()).map(|answer| match answer {
            (topic, Ok(())) => format!("{topic} stored"),
            (topic, Err(Rejection::Never(_))) => format!("{topic} never"),
            (topic, Err(Rejection::Later(wait) | Rejection::Broken(wait))) => format!("{topic} {}", wait.reason.name()),
        });
        assert_eq!(Vec::from_iter(answers), ["b permission", "a stored", "c never", "d quota"]);
    }

    #[test]
    fn broker_without_qos_1_confirms_by_answering_a_ping() {
        let connack = v5::ConnackProperties { max_qos: Some(QoS::Level0), ..Default::default() };
        let (mut publisher, mut wire) = sent(&connack, &["a", "b"]);
        wire.input.extend_from_slice(b"\xd0\0");
        assert_eq!(publisher.next_answer(&mut wire), Ok(Some(("a", Ok(())))));
        assert_eq!(publisher.next_answer(&mut wire), Ok(None));
    }

    #[test]
    fn only_a_reason_code_for_a_single_message_condemns_it() {
        let publish = Limits::new(Protocol::V500, &Default::default()).publish_of(outgoing("a", "x"), "hub").unwrap();
        let too_large = Loss::Disconnected(Reason::new(0x95, None));
        let (mut publisher, _) = sent(&Default::default(), &["a", "b"]);
        publisher.on_loss(&too_large);
        assert_eq!(publisher.suspect, None);

        let (mut publisher, _) = sent(&Default::default(), &["a"]);
        assert_eq!(publisher.on_loss(&Loss::Closed).reason, BridgeWaitReason::Unreachable);
        assert!(publisher.on_loss(&Loss::Closed).text.contains("at a message of 1 bytes for the topic a,"));
        assert_eq!(publisher.suspect.as_ref().unwrap().verdict_on(&publish), None);
        publisher.on_loss(&too_large);
        let suspect = publisher.suspect.unwrap();
        assert!(suspect.verdict_on(&publish).is_some());
        assert_eq!(suspect.verdict_on(&v5::Publish { payload: "y".into(), ..publish }), None);
    }
}
