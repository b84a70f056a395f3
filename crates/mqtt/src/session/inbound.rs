//! The messages that a client publishes, from their PUBLISH to their PUBACK or PUBREC.
//!
//! A publish at QoS 0 is first offered to the broker's relay, and takes a sequence only if that declines. To keep the order, a
//! connection uses one path at a time: an offer waits for the outcomes of earlier sends, and later sends wait for its result.

use std::collections::BTreeMap;

use bytes::Bytes;
use mqtt_proto::v5::{self, DisconnectReasonCode as Code};
use mqtt_proto::{Pid, Protocol, QosPid, TopicName};
use restante_broker::{OutgoingMessage, Published, Publisher};
use restante_proto::messaging::sharing::Recipients;
use restante_proto::{ProducerId, SendOutcome, SendRejection};
use rustc_hash::FxHashMap;

use crate::codec::Encoder;
use crate::failure::{Failure, reason_string};
use crate::message::{Message, SKIPPED, count_property};

/// The highest topic alias that a client may use.
pub(crate) const TOPIC_ALIAS_MAX: u16 = 64;
/// Maximum number of sends that await their publish ack, unless the cluster's quota is lower.
const IN_FLIGHT_MAX: usize = 1024;
/// A larger content is logged, because only deliveries from an inbox reserve memory for each subscriber's copy.
const RELAYED_BYTES_MAX: usize = 64 << 10;
/// Maximum memory of the messages in one offer to the relay, in bytes.
const OFFER_BYTES_MAX: usize = 4 * RELAYED_BYTES_MAX;

/// The publishes of one connection.
#[derive(Debug)]
pub(super) struct Inbound {
    /// The messages without an outcome, each with its packet id.
    pub publisher: Publisher<QosPid>,
    /// How many of the last messages may still be relayed.
    relayable: usize,
    /// How many of the first messages are offered to the relay.
    offered: usize,
    /// The QoS 2 packet ids that are not released, and whether each one's message is stored.
    received: FxHashMap<u16, bool>,
    aliases: BTreeMap<u16, TopicName>,
    /// Whether a forbidden publish leaves the connection open. MQTT 3 then acks it like any other.
    pub silences_denials: bool,
    /// The reasons for the publishes that were rejected without ending the connection.
    pub rejections: Vec<String>,
}

impl Inbound {
    /// `received` are the QoS 2 packet ids of the resumed session.
    pub fn new(producer: ProducerId, received: &[u16]) -> Self {
        Self {
            publisher: Publisher::new(producer, IN_FLIGHT_MAX),
            relayable: 0,
            offered: 0,
            received: received.iter().map(|id| (*id, true)).collect(),
            aliases: BTreeMap::new(),
            silences_denials: false,
            rejections: Vec::new(),
        }
    }

    pub fn on_publish(&mut self, publish: v5::Publish, output: &mut Encoder) -> Result<(), Failure> {
        let v5::Publish { dup, retain, qos_pid, topic_name, payload, properties } = publish;
        if dup && qos_pid == QosPid::Level0 {
            return Err(Failure::new(Code::MalformedPacket, "malformed packet: a PUBLISH at QoS 0 has the DUP flag"));
        }
        if properties.subscription_id.is_some() {
            return Err(Failure::violation("only a server may put a subscription identifier in a PUBLISH"));
        }
        let topic = self.resolve_alias(topic_name, properties.topic_alias)?;
        let mut message = Message { qos: qos_pid.qos(), retain, properties, payload }.into_outgoing(&topic)?;
        // Duplicates are told by their packet id alone, because some clients resend without the DUP flag.
        if let QosPid::Level2(id) = qos_pid {
            match self.received.get(&id.value()) {
                Some(true) => _ = output.put(v5::Pubrec::new_success(id)),
                Some(false) => {}
                None => message.options.packet_id = Some(id.value()),
            }
            if message.options.packet_id.is_none() {
                return Ok(());
            }
            self.received.insert(id.value(), false);
        }
        let is_relayable = qos_pid == QosPid::Level0
            && !retain
            && matches!(message.to, Recipients::Topic(_))
            && message.content.len() <= RELAYED_BYTES_MAX;
        // The messages that wait before a stored one share its log entry, so that they do not delay it.
        self.relayable = if is_relayable { self.relayable + 1 } else { 0 };
        self.publisher.push(message, qos_pid);
        Ok(())
    }

    fn resolve_alias(&mut self, topic: TopicName, alias: Option<u16>) -> Result<TopicName, Failure> {
        match alias {
            None => Ok(topic),
            Some(alias) if !(1..=TOPIC_ALIAS_MAX).contains(&alias) => {
                Err(Failure::new(Code::TopicAliasInvalid, format_args!("a topic alias must be 1 to {TOPIC_ALIAS_MAX}")))
            }
            Some(alias) if topic.is_empty() => self.aliases.get(&alias).cloned().ok_or_else(|| {
                Failure::violation(format_args!("the topic alias {alias} was not set on this connection"))
            }),
            Some(alias) => {
                self.aliases.insert(alias, topic.clone());
                Ok(topic)
            }
        }
    }

    /// Handles a PUBREL. The caller must record it before it sends the PUBCOMP.
    pub fn on_release(&mut self, id: Pid) -> Result<(), Failure> {
        match self.received.remove(&id.value()) {
            Some(false) => Err(Failure::violation("a PUBREL must wait for the PUBREC")),
            _ => Ok(()),
        }
    }

    /// Takes copies of the messages that may be relayed now, if there are any.
    pub fn take_offer(&mut self) -> Option<Vec<OutgoingMessage>> {
        if self.is_offering() || self.relayable == 0 || self.relayable < self.publisher.len() {
            return None;
        }
        let mut bytes = 0;
        let fitting = self.publisher.messages().take_while(|message| {
            bytes += message.memory_bytes();
            bytes <= OFFER_BYTES_MAX
        });
        let offer = Vec::from_iter(fitting.cloned());
        self.offered = offer.len();
        Some(offer)
    }

    /// Whether an offer awaits its result.
    pub fn is_offering(&self) -> bool {
        self.offered > 0
    }

    /// Removes the first `relayed` messages of the offer. If it had more, all waiting messages are logged.
    pub fn on_offer_ended(&mut self, relayed: usize) {
        let offered = std::mem::take(&mut self.offered);
        // The messages may have been abandoned meanwhile.
        let count = relayed.min(offered);
        self.publisher.remove_first(count);
        self.relayable = if count < offered { 0 } else { self.relayable.min(self.publisher.len()) };
    }

    /// Sends the waiting messages through the log, which orders them with the session's other commands.
    pub fn log_waiting(&mut self) {
        self.relayable = 0;
    }

    /// Appends the commands for the messages that may be submitted now.
    pub fn submit(&mut self, commands: &mut Vec<Bytes>) {
        let logged = if self.is_offering() { 0 } else { self.publisher.len() - self.relayable };
        self.publisher.submit_first(logged, commands);
    }

    /// Answers the publishes whose outcomes have arrived.
    pub fn answer_outcomes(&mut self, output: &mut Encoder) -> Result<(), Failure> {
        while let Some(Published { token, outcome, .. }) = self.publisher.next_outcome() {
            self.answer(token, outcome, output)?;
        }
        Ok(())
    }

    /// Acks a publish that `skipped` subscribers have missed.
    fn ack(&mut self, id: QosPid, skipped: u32, output: &mut Encoder) {
        let user_properties = || Vec::from_iter(count_property(SKIPPED, skipped.into()));
        // "No matching subscribers" is optional, and MQTT.js reports it as an error for QoS 2.
        match id {
            QosPid::Level0 => {}
            QosPid::Level1(id) => {
                let properties = v5::PubackProperties { user_properties: user_properties(), ..Default::default() };
                output.put(v5::Puback { properties, ..v5::Puback::new_success(id) });
            }
            QosPid::Level2(id) => {
                self.received.insert(id.value(), true);
                let properties = v5::PubrecProperties { user_properties: user_properties(), ..Default::default() };
                output.put(v5::Pubrec { properties, ..v5::Pubrec::new_success(id) });
            }
        }
    }

    fn answer(&mut self, id: QosPid, outcome: SendOutcome, output: &mut Encoder) -> Result<(), Failure> {
        use v5::{PubackReasonCode as Ack, PubrecReasonCode as Rec};
        let SendOutcome::Rejected(rejection) = outcome else {
            let skipped = match outcome {
                SendOutcome::Reached { full, .. } | SendOutcome::Retained { full, .. } => full,
                _ => 0,
            };
            self.ack(id, skipped, output);
            return Ok(());
        };
        let reason = match (rejection, self.publisher.denial()) {
            (SendRejection::PermissionDenied, Some(denial)) => reason_string(denial),
            _ => reason_string(rejection),
        };
        let (ack, rec, code) = match rejection {
            SendRejection::PermissionDenied => (Ack::NotAuthorized, Rec::NotAuthorized, Code::NotAuthorized),
            SendRejection::NoSuchClient | SendRejection::NoSuchQueue => {
                (Ack::TopicNameInvalid, Rec::TopicNameInvalid, Code::TopicNameInvalid)
            }
            // No ack has a reason code for it.
            SendRejection::PayloadTooLarge(_) => return Err(Failure::new(Code::PacketTooLarge, reason)),
            _ => (Ack::QuotaExceeded, Rec::QuotaExceeded, Code::QuotaExceeded),
        };
        let reason_string = Some(reason.as_str().into());
        let is_silent = self.silences_denials && code == Code::NotAuthorized;
        match id {
            QosPid::Level0 if is_silent || code != Code::NotAuthorized => {}
            _ if is_silent && output.protocol != Protocol::V500 => self.ack(id, 0, output),
            // Many clients take any PUBACK for a success. Closing makes them send the message again, which helps unless
            // the rejection is permanent. MQTT 3 has no other way to reject one.
            QosPid::Level0 => return Err(Failure::new(code, reason)),
            _ if code == Code::QuotaExceeded || output.protocol != Protocol::V500 => {
                return Err(Failure::new(code, reason));
            }
            QosPid::Level1(pid) => {
                let properties = v5::PubackProperties { reason_string, ..Default::default() };
                output.put(v5::Puback { pid, reason_code: ack, properties });
            }
            QosPid::Level2(pid) => {
                self.received.remove(&pid.value());
                let properties = v5::PubrecProperties { reason_string, ..Default::default() };
                output.put(v5::Pubrec { pid, reason_code: rec, properties });
            }
        }
        self.rejections.push(reason);
        Ok(())
    }

    /// Gives up the messages without an outcome. The client has no ack for them.
    pub fn abandon(&mut self) {
        self.publisher.abandon();
        self.relayable = 0;
        self.offered = 0;
    }

    /// Frees the memory of a past burst.
    pub fn shrink(&mut self) {
        self.publisher.shrink();
        self.received.shrink_to_fit();
    }
}
