//! Publishes that bypass the log: each is relayed by a current state, and reaches its audience at most once and in order.
//!
//! A gate reports what it relays, and [`gate`](crate::checkers::security::gate) checks that the model would have stored none of it. A
//! PUBLISH without such a report must be in the log.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use mqtt_proto::QosPid;
use mqtt_proto::v5::{Packet, Publish, PublishProperties};
use restante_broker::Ruling;
use restante_model::needs;
use restante_proto::ProducerId;
use restante_proto::messaging::sharing::Address;
use restante_proto::request::command::{decode_content, encode_content};
use restante_proto::wire::peer::RelayRun;

use super::copies::{Held, Key, feeds, is_hidden};
use super::deliveries::{Arrival, identifier};
use super::mapping::{address_of, headers_of, options_of, publish_of, topic_of};
use super::stay::Stay;
use super::subscriptions::{Options, Version};
use super::{Checked, Pair};
use crate::checkers::audit::{Audit, ensure};
use crate::guarantee::Guarantee::{self, Authorized, Deduplicated, Honest, OnTime, Ordered};
use crate::history::Wire;

/// One relayed message.
pub(super) struct Relay<'a> {
    pub run: &'a RelayRun,
    pub at: Duration,
    /// How many publishes of its connection precede it.
    pub number: usize,
    ttl_ms: u64,
    content: &'a Bytes,
    /// Its packet, without an expiry and a subscription identifier.
    publish: Publish,
    /// The number of log entries in the state that chose its audience.
    applied: usize,
    /// The producers of the connections that it is for.
    audience: BTreeSet<ProducerId>,
    /// Whether its publisher's connection ended while it may have been in flight. It is dropped rather than follow the will.
    may_be_late: bool,
}

impl<'a> Relay<'a> {
    /// The relayed messages of a run, oldest first.
    pub fn all(audit: &Audit<'a>, stays: &[Stay<'_>]) -> Vec<Self> {
        let mut relays = Vec::new();
        let mut counts = BTreeMap::<ProducerId, usize>::new();
        for decided in &audit.history.decisions {
            let Ruling::Relayed(run) = &decided.decision.ruling else { continue };
            let at = decided.at;
            let applied = audit.position_of(decided.decision.index);
            let state = audit.state(applied);
            let sessions = state.relay_audience(decided.decision.namespace, &run.topic).unwrap_or_default();
            let end = stays.iter().find(|stay| stay.session.producer == run.producer).and_then(|stay| stay.end);
            let topic = topic_of(&Address::Topic(run.topic.clone())).expect("an MQTT client has named the topic");
            let earlier = counts.entry(run.producer).or_default();
            for (ttl_ms, content) in &run.messages {
                let (headers, payload) = decode_content(content).unwrap_or_default();
                relays.push(Self {
                    run,
                    at,
                    number: run.after.0 as usize + *earlier,
                    ttl_ms: *ttl_ms,
                    content,
                    publish: publish_of(topic.clone(), &headers, payload),
                    applied,
                    audience: sessions.iter().map(|id| state.sessions[id].producer).collect(),
                    may_be_late: end.is_some_and(|end| end.at <= at + audit.round_trip),
                });
                *earlier += 1;
            }
        }
        relays
    }

    /// The versions of a recipient's subscriptions from the one that made it a recipient.
    fn versions<'b>(&self, all: &'b [Version]) -> &'b [Version] {
        &all[all.iter().rposition(|version| version.position < self.applied).unwrap_or(0)..]
    }
}

impl<'a> Pair<'a> {
    /// The relayed messages that this connection has published.
    pub(super) fn own_relays(&self) -> impl Iterator<Item = &'a Relay<'a>> + use<'a> {
        let producer = self.stay.session.producer;
        self.relays.iter().filter(move |relay| relay.run.producer == producer)
    }

    /// The relayed message for this connection that a packet carries. The label in a payload identifies it.
    pub(super) fn relay_of(&self, publish: &Publish) -> Option<&'a Relay<'a>> {
        self.relays
            .iter()
            .find(|it| it.audience.contains(&self.stay.session.producer) && it.publish.payload == publish.payload)
    }

    fn require(&self, holds: bool, guarantee: Guarantee, rule: &str, (moment, publish): Arrival<'_>) -> Checked {
        ensure(holds, || self.violation(guarantee, moment.at, rule, Wire::describe(&publish.clone().into())))
    }

    /// Checks the publisher's side. `logged_at` returns when a sequence got its outcome.
    pub(super) fn check_own_relays(&mut self, logged_at: impl Fn(u64) -> Option<Duration>) -> Checked {
        let publishes = self.distinct_publishes();
        let mut previous = Duration::ZERO;
        for relay in self.own_relays() {
            let Some(&(moment, publish)) = publishes.get(relay.number).filter(|it| it.0.at <= relay.at) else {
                return Err(self.violation(Deduplicated, relay.at, "a message was relayed without a new PUBLISH", ""));
            };
            let to = Address::Topic(relay.run.topic.clone());
            let sent = (moment, publish);
            let is_same = address_of(&publish.topic_name).as_ref() == Some(&to)
                && encode_content(&headers_of(publish), &publish.payload) == *relay.content
                && options_of(publish).ttl_ms == relay.ttl_ms;
            self.require(is_same, Ordered, "a relayed message is not the next PUBLISH", sent)?;
            let is_transient = publish.qos_pid == QosPid::Level0 && !publish.retain;
            self.require(is_transient, Guarantee::Durable, "a PUBLISH that must be stored was relayed", sent)?;
            self.require(relay.applied >= moment.applied, Honest, "a PUBLISH was relayed by a stale state", sent)?;
            let is_admitted = self.is_admitted(&needs::message(&to.target(), relay.content), moment, relay.at);
            self.require(is_admitted, Authorized, "a forbidden PUBLISH was relayed", sent)?;
            let since = moment.at.max(previous).max(logged_at(relay.run.after.0).unwrap_or_default());
            self.owe("the relay of a PUBLISH", since, Some(relay.at))?;
            previous = relay.at;
        }
        Ok(())
    }

    /// The subscription identifiers of the copies that `version` asks for.
    fn identifiers(&self, relay: &Relay<'_>, version: &Version) -> BTreeSet<u32> {
        let topic = &relay.run.topic;
        let is_own = relay.run.producer == self.stay.session.producer;
        let matching = version
            .subscriptions
            .iter()
            .filter(|(source, it)| feeds(topic, source, it) && !is_hidden(Some(topic), source));
        let wanted = matching.map(|(_, it)| Options::of(it)).filter(|it| !(is_own && it.no_local));
        wanted.map(|it| if self.socket.is_v5() { it.id } else { 0 }).collect()
    }

    /// The packet of one copy, with the whole TTL.
    fn relayed_packet(&self, relay: &Relay<'_>, id: u32) -> Publish {
        let mut publish = relay.publish.clone();
        publish.properties.subscription_id = id.try_into().ok().filter(|_| id > 0);
        publish.properties.message_expiry_interval = (relay.ttl_ms > 0).then_some((relay.ttl_ms / 1000) as u32);
        if !self.socket.is_v5() {
            publish.properties = PublishProperties::default();
        }
        publish
    }

    fn check_relayed_packet(&self, relay: &Relay<'_>, versions: &[Version], arrival: Arrival<'_>) -> Checked {
        let (moment, publish) = arrival;
        let id = identifier(arrival.1);
        let mut expected = self.relayed_packet(relay, id);
        let left = publish.properties.message_expiry_interval;
        let whole = std::mem::replace(&mut expected.properties.message_expiry_interval, left);
        let is_wanted = relay
            .versions(versions)
            .iter()
            .any(|it| it.position < moment.applied && self.identifiers(relay, it).contains(&id));
        self.require(
            is_wanted && expected == *publish,
            Honest,
            "a PUBLISH does not follow from the subscriptions",
            arrival,
        )?;
        self.require(
            left <= whole && left.is_some() == whole.is_some(),
            OnTime,
            "a PUBLISH has the wrong Message Expiry Interval",
            arrival,
        )?;
        let is_revoked = self.socket.states(relay.applied..=moment.applied).all(|state| self.is_revoked(state));
        self.require(!is_revoked, Authorized, "a message was sent after a revocation", arrival)
    }

    /// Checks the subscriber's side. In the periods `full`, the client had no room for a stored message.
    pub(super) fn check_relayed(
        &mut self,
        held: &BTreeMap<Key, Held<'_>>,
        versions: &[Version],
        full: &[Range<Duration>],
    ) -> Checked {
        let socket = self.socket;
        let own = self.stay.session.producer;
        let relays = Vec::from_iter(self.relays.iter().filter(|relay| relay.audience.contains(&own)));
        if relays.is_empty() {
            return Ok(());
        }
        // For each publisher, the last relayed message and the highest stored sequence that have arrived.
        let mut relayed = BTreeMap::<ProducerId, &Relay<'_>>::new();
        let mut stored = BTreeMap::new();
        let mut arrived = BTreeMap::new();
        let mut times = Vec::new();
        for &(moment, packet) in &socket.received {
            let Packet::Publish(publish) = packet else { continue };
            times.push(moment.at);
            let is_ordered = if let Some(relay) = self.relay_of(publish) {
                let producer = relay.run.producer;
                self.check_relayed_packet(relay, versions, (moment, publish))?;
                let is_new = arrived.insert((producer, relay.number, identifier(publish)), moment.at).is_none();
                self.require(is_new, Deduplicated, "a relayed message arrived twice", (moment, publish))?;
                relayed.insert(producer, relay).is_none_or(|last| last.number <= relay.number)
                    && stored.get(&producer) <= Some(&relay.run.after.0)
            } else if let Some((producer, sequence)) = stored_send(held, publish) {
                stored.insert(producer, sequence);
                relayed.get(&producer).is_none_or(|last| last.run.after.0 < sequence)
            } else {
                true
            };
            self.require(is_ordered, Ordered, "the publishes of a connection arrived out of order", (moment, publish))?;
        }
        for relay in relays {
            // A link between servers that fails or times out loses what is in flight.
            let in_flight = relay.at..relay.at + socket.round_trip;
            if relay.may_be_late || socket.is_disturbed(in_flight) || !socket.audit.plan.has_fast_links() {
                continue;
            }
            let wanted = relay.versions(versions).iter().map(|version| self.identifiers(relay, version));
            let wanted = wanted.reduce(|all, next| &all & &next).unwrap_or_default();
            for id in wanted {
                let bytes = Packet::Publish(self.relayed_packet(relay, id)).encode_len().unwrap_or(usize::MAX);
                if socket.options.max_packet_bytes.is_some_and(|limit| bytes > limit as usize) {
                    continue;
                }
                let expiry = (relay.ttl_ms > 0).then(|| relay.at + Duration::from_millis(relay.ttl_ms));
                let arrival = arrived.get(&(relay.run.producer, relay.number, id)).copied();
                let done = arrival.into_iter().chain(expiry).fold(socket.closed.at, Ord::min);
                let room = full.iter().rfind(|period| period.start < done).map(|period| period.end);
                let previous = times.iter().copied().rfind(|at| *at < done);
                self.owe(
                    "the delivery of a relayed message",
                    room.max(previous).unwrap_or_default().max(relay.at),
                    Some(done),
                )?;
            }
        }
        Ok(())
    }
}

/// The producer and the sequence of a packet, if it can only be a publish that went straight into the inbox. Wills, last values
/// and the messages of queues have no place in their publisher's order.
fn stored_send(held: &BTreeMap<Key, Held<'_>>, publish: &Publish) -> Option<(ProducerId, u64)> {
    let mut candidates = held.values().filter(|it| it.stored.message.content.ends_with(&publish.payload));
    let (only, None) = (candidates.next()?, candidates.next()) else { return None };
    let message = &only.stored.message;
    let is_direct = !only.is_leased && only.source.is_none() && !only.stored.is_moved && message.sequence.0 > 0;
    is_direct.then_some((message.producer, message.sequence.0))
}
