//! The session of an inbound bridge. The broker keeps it between connections, with the messages that are not acked. Pure.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use mqtt_proto::v5::{self, Packet, RetainHandling, SubscribeReasonCode};
use mqtt_proto::{Pid, QoS, QosPid, TopicFilter};
use restante_mqtt::client::{self, Incoming, Reason};
use restante_proto::Name;
use restante_proto::messaging::mqtt_topic::respell;
use restante_proto::messaging::topic::{Spelling, covers_filter, matches_filter};
use restante_runtime::Instant;

use super::reasons::Loss;
use super::wire::Wire;
use crate::side::Received;

/// The Receive Maximum that the bridge announces. Mosquitto drops packets once about 1,000 wait for a socket.
pub(super) const RECEIVE_MAX: u16 = 512;
/// Reading pauses while the uncommitted messages take this many bytes. That also bounds QoS 0 and MQTT 3.1.1, which have no window.
const HELD_BYTES_MAX: usize = 16 << 20;
/// What a message or a header takes in memory besides its content, in bytes.
const MESSAGE_OVERHEAD_BYTES: usize = 512;
const HEADER_OVERHEAD_BYTES: usize = 64;
/// MQTT cannot ask whether a session is empty. It counts as empty once it has sent nothing for this long, and for one more round trip.
const DRAIN_QUIET: Duration = Duration::from_secs(1);

/// A message that is not acked yet.
struct Held {
    /// Its offset, or that of the message before it if it is ignored.
    offset: u64,
    qos_pid: QosPid,
    bytes: usize,
}

/// How far a bridge that is being deleted has emptied its session.
#[derive(Clone, Copy)]
enum Drain {
    /// Subscriptions or messages remain.
    Busy,
    QuietUntil(Instant),
    Pinged(u64),
}

pub(super) struct Subscriber {
    filters: Vec<Name>,
    next_id: Pid,
    /// The requests that the broker has yet to answer, each with its filter.
    requests: Vec<(Pid, TopicFilter)>,
    held: VecDeque<Held>,
    held_bytes: usize,
    last_offset: u64,
    committed: u64,
    drain: Option<Drain>,
}

/// The MQTT filters that get everything that `filters` match. A broker may send one copy for each subscription, so a filter is left out if
/// another covers it.
///
/// # Errors
/// A filter that MQTT cannot spell.
pub(super) fn subscriptions(filters: &[Name]) -> Result<BTreeSet<TopicFilter>, &Name> {
    // In MQTT, `a/#` also matches `a`, and a wildcard at the start matches no topic that starts with `$`.
    let covers = |cover: &str, filter: &str| {
        let covers_parent = || cover.strip_suffix(".>").is_some_and(|parent| covers_filter(parent, filter));
        (cover.starts_with('$') || !filter.starts_with('$')) && (covers_filter(cover, filter) || covers_parent())
    };
    let mut needed: Vec<&Name> = Vec::new();
    for filter in filters {
        if !needed.iter().any(|cover| covers(cover, filter)) {
            needed.retain(|other| !covers(filter, other));
            needed.push(filter);
        }
    }
    needed.into_iter().map(|filter| client::filter_of(filter).ok_or(filter)).collect()
}

/// The part of a filter that topics are compared with, which for a shared subscription follows the group.
fn without_group(filter: &str) -> &str {
    filter.strip_prefix("$share.").and_then(|rest| rest.split_once('.')).map_or(filter, |(_, filter)| filter)
}

impl Subscriber {
    /// A session that takes the messages which match `filters`, and acks all others. With `drains`, it finds out when it is empty.
    pub fn new(filters: Vec<Name>, drains: bool) -> Self {
        Self {
            filters,
            next_id: Pid::default(),
            requests: Vec::new(),
            held: VecDeque::new(),
            held_bytes: 0,
            last_offset: 0,
            committed: 0,
            drain: drains.then_some(Drain::Busy),
        }
    }

    /// Some brokers limit the filters in one request, so each gets its own.
    fn start_request(&mut self, filter: &TopicFilter) -> Pid {
        self.next_id += 1;
        self.requests.push((self.next_id, filter.clone()));
        self.next_id
    }

    pub fn subscribe(&mut self, wire: &mut Wire, filter: TopicFilter) {
        let options = v5::SubscriptionOptions {
            max_qos: QoS::Level1,
            no_local: false,
            retain_as_published: true,
            retain_handling: RetainHandling::SendAtSubscribeIfNotExist,
        };
        wire.put(v5::Subscribe::new(self.start_request(&filter), vec![(filter, options)]));
    }

    pub fn unsubscribe(&mut self, wire: &mut Wire, filter: TopicFilter) {
        wire.put(v5::Unsubscribe::new(self.start_request(&filter), vec![filter]));
    }

    /// Whether the broker has answered every request.
    pub fn is_settled(&self) -> bool {
        self.requests.is_empty()
    }

    pub fn wants_input(&self) -> bool {
        self.held_bytes < HELD_BYTES_MAX
    }

    /// Handles the input, and returns the messages to forward.
    pub fn receive(&mut self, wire: &mut Wire, now: Instant) -> Result<Vec<Received>, Loss> {
        if wire.output.len() > HELD_BYTES_MAX {
            return Err(Loss::Violation("it sends messages, but does not read their acks".to_owned()));
        }
        let mut messages = Vec::new();
        while let Some(packet) = wire.next_packet()? {
            match packet {
                Incoming::Other(Packet::Publish(publish)) => {
                    // An interval of 0 means that less than a second is left.
                    let seconds = publish.properties.message_expiry_interval.map(|seconds| seconds.max(1));
                    let message = Received {
                        headers: client::headers_of(&publish),
                        payload: publish.payload,
                        expires_at: seconds.and_then(|it| now.checked_add(Duration::from_secs(it.into()))),
                        ..Received::default()
                    };
                    messages.extend(self.hold(publish.qos_pid, &publish.topic_name, message));
                }
                Incoming::Unreadable { qos_pid, topic, payload, reason } => {
                    let message = Received { payload, defect: Some(reason), ..Received::default() };
                    messages.extend(self.hold(qos_pid, &topic, message));
                }
                // A session that was taken over from another client may have messages at QoS 2.
                Incoming::Other(Packet::Pubrel(release)) => wire.put(v5::Pubcomp::new_success(release.pid)),
                Incoming::Other(Packet::Suback(ack)) => self.on_suback(&ack)?,
                // If the broker keeps a subscription, its messages are ignored.
                Incoming::Other(Packet::Unsuback(ack)) => self.requests.retain(|(id, _)| *id != ack.pid),
                _ => return Err(Loss::Violation("it has sent a packet that a subscriber cannot expect".to_owned())),
            }
        }
        self.commit(wire, self.committed);
        Ok(messages)
    }

    fn on_suback(&mut self, ack: &v5::Suback) -> Result<(), Loss> {
        let (Some(index), [code]) = (self.requests.iter().position(|(id, _)| *id == ack.pid), &ack.topics[..]) else {
            return Err(Loss::Violation("it has sent a SUBACK that fits no SUBSCRIBE".to_owned()));
        };
        let (_, filter) = self.requests.remove(index);
        if *code == SubscribeReasonCode::GrantedQoS0 {
            tracing::warn!(%filter, "the broker grants only QoS 0, so it may lose messages while the bridge is disconnected");
        }
        match Reason::new(*code as u8, ack.properties.reason_string.as_deref()) {
            reason if reason.code >= Reason::FAILURE => Err(Loss::FilterRefused(filter.to_string(), reason)),
            _ => Ok(()),
        }
    }

    /// Notes that a message needs an ack. Returns it with its offset and its topic, unless it matches no filter.
    fn hold(&mut self, qos_pid: QosPid, topic: &str, mut message: Received) -> Option<Received> {
        let native = respell(topic, Spelling::Mqtt);
        let matches = |topic: &String| self.filters.iter().any(|filter| matches_filter(topic, without_group(filter)));
        let is_wanted = native.as_ref().map_or(true, matches);
        let mut bytes = MESSAGE_OVERHEAD_BYTES;
        if is_wanted {
            self.last_offset += 1;
            self.drain = self.drain.map(|_| Drain::Busy);
            message.offset = self.last_offset;
            match native.and_then(|topic| Name::topic(&topic)) {
                Ok(topic) => message.topic = Some(topic),
                Err(bad) => message.defect = Some(bad.to_string()),
            }
            let headers = message.headers.iter().map(|(name, value)| name.len() + value.len() + HEADER_OVERHEAD_BYTES);
            bytes += message.payload.len() + headers.sum::<usize>();
        }
        self.held_bytes += bytes;
        self.held.push_back(Held { offset: self.last_offset, qos_pid, bytes });
        is_wanted.then_some(message)
    }

    /// Acks the messages up to this offset and the ignored ones that follow, in the order of their arrival.
    pub fn commit(&mut self, wire: &mut Wire, up_to: u64) {
        self.committed = up_to;
        while let Some(Held { qos_pid, bytes, .. }) = self.held.pop_front_if(|held| held.offset <= up_to) {
            self.held_bytes -= bytes;
            match qos_pid {
                QosPid::Level0 => {}
                QosPid::Level1(id) => wire.put(v5::Puback::new_success(id)),
                QosPid::Level2(id) => wire.put(v5::Pubrec::new_success(id)),
            }
        }
    }

    /// Advances the drain, and returns whether the session is empty. Call it after every event, and at [`Self::deadline`].
    pub fn poll_drain(&mut self, wire: &mut Wire, now: Instant) -> bool {
        self.drain = match self.drain {
            Some(Drain::Busy) if self.is_settled() && self.held.is_empty() => {
                Some(Drain::QuietUntil(now + DRAIN_QUIET))
            }
            Some(Drain::QuietUntil(end)) if now >= end => Some(Drain::Pinged(wire.ping())),
            other => other,
        };
        matches!(self.drain, Some(Drain::Pinged(number)) if number <= wire.pings_answered)
    }

    pub fn deadline(&self) -> Option<Instant> {
        if let Some(Drain::QuietUntil(end)) = self.drain { Some(end) } else { None }
    }
}

#[cfg(test)]
mod tests {
    use mqtt_proto::Protocol;
    use restante_runtime::now;

    use super::*;

    fn names(filters: &[&str]) -> Vec<Name> {
        filters.iter().map(|filter| Name::filter(filter).unwrap()).collect()
    }

    fn session(filter: &str, drains: bool) -> (Subscriber, Wire) {
        (Subscriber::new(names(&[filter]), drains), Wire::new(Protocol::V500, now()))
    }

    /// Adds a PUBLISH to the input. The packet id 0 stands for QoS 0.
    fn arrive(wire: &mut Wire, id: u16, topic: &str, bytes: usize) {
        let qos_pid = Pid::try_from(id).map_or(QosPid::Level0, QosPid::Level1);
        let publish = v5::Publish::new(qos_pid, topic.try_into().unwrap(), vec![0; bytes].into());
        client::encode(Protocol::V500, publish.into(), &mut wire.input);
    }

    /// Takes the output, which consists of PUBACKs, and returns their packet ids.
    fn acked(wire: &mut Wire) -> Vec<u8> {
        wire.output.split().chunks(4).map(|ack| ack[3]).collect()
    }

    #[test]
    fn covered_filters_are_not_subscribed() {
        let filters = names(&["a", "a.>", "a.b.*", "*.x", "$app.x", "v1%2E2", "v1%2E2"]);
        let subscribed = subscriptions(&filters).unwrap();
        assert_eq!(Vec::from_iter(subscribed.iter().map(|it| &**it)), ["$app/x", "+/x", "a/#", "v1.2"]);
        assert_eq!(subscriptions(&names(&["*.>", ">"])).unwrap().len(), 1);
    }

    #[test]
    fn acks_follow_the_commit_in_order_and_include_ignored_messages() {
        let (mut subscriber, mut wire) = session("a.>", false);
        for (id, topic) in [(1, "old"), (2, "a/b"), (3, "a"), (4, &format!("a/{}", "x".repeat(60_000))), (5, "a/c")] {
            arrive(&mut wire, id, topic, 1);
        }
        let messages = subscriber.receive(&mut wire, now()).unwrap();
        let summary = messages.iter().map(|it| (it.offset, it.topic.as_deref(), it.defect.is_some()));
        assert_eq!(Vec::from_iter(summary), [(1, Some("a.b"), false), (2, None, true), (3, Some("a.c"), false)]);
        assert_eq!(acked(&mut wire), [1]);
        subscriber.commit(&mut wire, 2);
        assert_eq!(acked(&mut wire), [2, 3, 4]);
    }

    #[test]
    fn uncommitted_messages_at_qos_0_pause_reading() {
        let (mut subscriber, mut wire) = session("$share.group.a", false);
        (0..16).for_each(|_| arrive(&mut wire, 0, "a", 1 << 20));
        assert_eq!(subscriber.receive(&mut wire, now()).unwrap().len(), 16);
        assert!(!subscriber.wants_input());
        subscriber.commit(&mut wire, 1);
        assert!(subscriber.wants_input() && wire.output.is_empty());
    }

    #[test]
    fn refused_filter_ends_the_connection() {
        let (mut subscriber, mut wire) = session("a", false);
        subscriber.subscribe(&mut wire, "a".try_into().unwrap());
        wire.input.extend_from_slice(b"\x90\x04\0\x02\0\x87");
        let loss = subscriber.receive(&mut wire, now()).unwrap_err();
        assert_eq!(loss.wait("hub").text, "hub has refused the filter a: not authorized (0x87)");
    }

    #[test]
    fn late_message_restarts_the_drain() {
        let (mut subscriber, mut wire) = session("a", true);
        let answer_ping = |subscriber: &mut Subscriber, wire: &mut Wire| {
            assert!(!subscriber.poll_drain(wire, now()));
            assert!(!subscriber.poll_drain(wire, subscriber.deadline().unwrap()));
            wire.input.extend_from_slice(b"\xd0\0");
        };
        answer_ping(&mut subscriber, &mut wire);
        arrive(&mut wire, 1, "a", 1);
        subscriber.receive(&mut wire, now()).unwrap();
        assert!(!subscriber.poll_drain(&mut wire, now()) && subscriber.deadline().is_none());
        subscriber.commit(&mut wire, 1);
        answer_ping(&mut subscriber, &mut wire);
        subscriber.receive(&mut wire, now()).unwrap();
        assert!(subscriber.poll_drain(&mut wire, now()));
    }
}
