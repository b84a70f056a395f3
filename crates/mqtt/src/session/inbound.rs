//! The messages that a client publishes, from their PUBLISH to their PUBACK or PUBREC.
//!
//! They are the sends of the connection's producer. A send that fails without an outcome, such as on a full disk, is sent
//! again with all later ones, which the producer's sequence deduplicates.
//!
//! A publish at QoS 0 is first offered to the broker's relay, and takes a sequence only if that declines. To keep the order, a
//! connection uses one path at a time: an offer waits for the outcomes of earlier sends, and later sends wait for its result.

use std::collections::{BTreeMap, VecDeque};

use bytes::{Bytes, BytesMut};
use mqtt_proto::v5::{self, DisconnectReasonCode as Code};
use mqtt_proto::{Pid, Protocol, QosPid, TopicName};
use restante_broker::{OutgoingMessage, leading_run};
use restante_proto::client::OutcomeRun;
use restante_proto::sharing::Recipients;
use restante_proto::{ProducerId, SendOutcome, SendRejection, Sequence, frame};
use rustc_hash::FxHashMap;

use crate::codec::Encoder;
use crate::failure::{Failure, reason_string};
use crate::message::Message;

/// The highest topic alias that a client may use.
pub(crate) const TOPIC_ALIAS_MAX: u16 = 64;
/// Maximum number of sends that await their publish ack, unless the cluster's quota is lower.
const IN_FLIGHT_MAX: usize = 1024;
/// The number of messages in flight below which failures do not reduce it.
const WINDOW_MIN: usize = 16;
/// Memory that a waiting message takes besides its content, in bytes.
const MESSAGE_OVERHEAD_BYTES: usize = 256;
/// The usual size of a send command without its content, in bytes.
const COMMAND_BYTES: usize = 64;
/// A larger content is logged, because only deliveries from an inbox reserve memory for each subscriber's copy.
const RELAYED_BYTES_MAX: usize = 64 << 10;
/// Maximum memory of the messages in one offer to the relay, in bytes.
const OFFER_BYTES_MAX: usize = 4 * RELAYED_BYTES_MAX;

/// The publishes of one connection.
#[derive(Debug)]
pub(super) struct Inbound {
    producer: ProducerId,
    /// The last sequence that has an outcome.
    confirmed: u64,
    /// The messages after `confirmed`, and the packet id of each.
    messages: VecDeque<OutgoingMessage>,
    ids: VecDeque<QosPid>,
    /// How many of `messages` were submitted.
    submitted: usize,
    /// How many of the last `messages` may still be relayed.
    relayable: usize,
    /// How many of the first `messages` are offered to the relay.
    offered: usize,
    bytes: usize,
    in_flight_max: usize,
    /// A further limit, and `confirmed` when it was set. It halves with each pause, because the sends after a failed one are
    /// logged in vain, and grows by one with each outcome.
    window: (usize, u64),
    /// Whether a send has failed, so that nothing is submitted until [`Self::resume`].
    is_paused: bool,
    /// The highest sequence that has failed.
    last_failed: u64,
    /// The QoS 2 packet ids that are not released, and whether each one's message is stored.
    received: FxHashMap<u16, bool>,
    aliases: BTreeMap<u16, TopicName>,
    /// The reason for the latest denial.
    denial: Option<String>,
    /// Whether a forbidden publish leaves the connection open. MQTT 3 then acks it like any other.
    pub silences_denials: bool,
    /// The reasons for the publishes that were rejected without ending the connection.
    pub rejections: Vec<String>,
}

impl Inbound {
    /// `received` are the QoS 2 packet ids of the resumed session.
    pub fn new(producer: ProducerId, received: &[u16]) -> Self {
        Self {
            producer,
            confirmed: 0,
            messages: VecDeque::new(),
            ids: VecDeque::new(),
            submitted: 0,
            relayable: 0,
            offered: 0,
            bytes: 0,
            in_flight_max: IN_FLIGHT_MAX,
            window: (usize::MAX, 0),
            is_paused: false,
            last_failed: 0,
            received: received.iter().map(|id| (*id, true)).collect(),
            aliases: BTreeMap::new(),
            denial: None,
            silences_denials: false,
            rejections: Vec::new(),
        }
    }

    /// Memory that the messages without an outcome take, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether a send that has failed still has no outcome.
    pub fn is_deferred(&self) -> bool {
        self.last_failed > self.confirmed
    }

    pub fn has_unsubmitted(&self) -> bool {
        self.submitted < self.messages.len()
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
        self.bytes += message.content.len() + MESSAGE_OVERHEAD_BYTES;
        self.messages.push_back(message);
        self.ids.push_back(qos_pid);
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

    /// The number of messages that may be in flight.
    fn window(&self) -> usize {
        let (size, since) = self.window;
        size.saturating_add(self.confirmed.saturating_sub(since) as usize).min(self.in_flight_max)
    }

    /// Takes copies of the messages that may be relayed now, if there are any.
    pub fn take_offer(&mut self) -> Option<Vec<OutgoingMessage>> {
        if self.is_offering() || self.relayable == 0 || self.relayable < self.messages.len() {
            return None;
        }
        let mut bytes = 0;
        let fitting = self.messages.iter().take_while(|message| {
            bytes += message.content.len() + MESSAGE_OVERHEAD_BYTES;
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
        self.bytes -= self.messages.drain(..count).map(|it| it.content.len() + MESSAGE_OVERHEAD_BYTES).sum::<usize>();
        self.ids.drain(..count);
        self.relayable = if count < offered { 0 } else { self.relayable.min(self.messages.len()) };
    }

    /// Sends the waiting messages through the log, which orders them with the session's other commands.
    pub fn log_waiting(&mut self) {
        self.relayable = 0;
    }

    /// Appends the commands for the messages that may be submitted now.
    pub fn submit(&mut self, commands: &mut Vec<Bytes>) {
        let logged = if self.is_offering() { 0 } else { self.messages.len() - self.relayable };
        let (end, mut encoded) = (logged.min(self.window()), BytesMut::new());
        if !self.is_paused && self.submitted < end {
            encoded.reserve(self.messages.range(self.submitted..end).map(|it| it.content.len() + COMMAND_BYTES).sum());
        }
        while !self.is_paused && self.submitted < end {
            let numbers =
                (self.producer, Sequence(self.confirmed + 1 + self.submitted as u64), Sequence(self.confirmed));
            let Some((run, command)) = leading_run(&self.messages.make_contiguous()[self.submitted..end], numbers)
            else {
                return;
            };
            frame::put_postcard(&mut encoded, &command);
            run.iter().for_each(|message| encoded.extend_from_slice(&message.content));
            commands.push(encoded.split().freeze());
            self.submitted += run.len();
        }
    }

    /// Handles the outcomes of the sends from `first` on.
    pub fn on_outcomes(
        &mut self,
        first: Sequence,
        outcomes: &[OutcomeRun],
        output: &mut Encoder,
    ) -> Result<(), Failure> {
        for (sequence, ack) in (first.0..).zip(outcomes.iter().flat_map(|run| run.iter())) {
            // A send that was submitted twice is answered twice.
            if sequence == self.confirmed + 1
                && let Some((message, id)) = self.messages.pop_front().zip(self.ids.pop_front())
            {
                self.bytes -= message.content.len() + MESSAGE_OVERHEAD_BYTES;
                (self.confirmed, self.submitted) = (sequence, self.submitted.saturating_sub(1));
                self.answer(id, ack.outcome, output)?;
            }
        }
        Ok(())
    }

    fn ack(&mut self, id: QosPid, output: &mut Encoder) {
        // "No matching subscribers" is optional, and MQTT.js reports it as an error for QoS 2.
        match id {
            QosPid::Level0 => {}
            QosPid::Level1(id) => _ = output.put(v5::Puback::new_success(id)),
            QosPid::Level2(id) => {
                self.received.insert(id.value(), true);
                output.put(v5::Pubrec::new_success(id));
            }
        }
    }

    fn answer(&mut self, id: QosPid, outcome: SendOutcome, output: &mut Encoder) -> Result<(), Failure> {
        use v5::{PubackReasonCode as Ack, PubrecReasonCode as Rec};
        let SendOutcome::Rejected(rejection) = outcome else {
            self.ack(id, output);
            return Ok(());
        };
        let reason = match (rejection, &self.denial) {
            (SendRejection::PermissionDenied, Some(denial)) => denial.clone(),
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
            _ if is_silent && output.protocol != Protocol::V500 => self.ack(id, output),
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

    /// Records why the next sends are denied.
    pub fn on_denied(&mut self, reason: impl std::fmt::Display) {
        self.denial = Some(reason_string(reason));
    }

    /// Handles a send that has failed without an outcome. Returns whether that starts a pause.
    pub fn on_failed(&mut self, sequence: Sequence, in_flight_max: Option<u32>) -> bool {
        self.in_flight_max = in_flight_max.map_or(self.in_flight_max, |limit| limit.max(1) as usize);
        self.last_failed = self.last_failed.max(sequence.0);
        sequence.0 > self.confirmed && !std::mem::replace(&mut self.is_paused, true)
    }

    /// Ends a pause, so that every message without an outcome is submitted again.
    pub fn resume(&mut self) {
        self.window = (self.window().div_ceil(2).max(WINDOW_MIN), self.confirmed);
        (self.is_paused, self.submitted) = (false, 0);
    }

    /// Gives up the messages without an outcome. The client has no ack for them.
    pub fn abandon(&mut self) {
        (self.messages, self.ids, self.submitted, self.bytes) = (VecDeque::new(), VecDeque::new(), 0, 0);
        (self.relayable, self.offered) = (0, 0);
    }

    /// Frees the memory of a past burst.
    pub fn shrink(&mut self) {
        self.messages.shrink_to_fit();
        self.ids.shrink_to_fit();
        self.received.shrink_to_fit();
    }
}
