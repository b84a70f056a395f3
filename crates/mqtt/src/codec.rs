//! Splits the input into packets, and translates MQTT 3 to and from MQTT 5.
//!
//! The rest of the crate knows only the packets of MQTT 5, of which those of MQTT 3 are a subset.

use std::collections::BTreeMap;

use bytes::{Buf as _, BytesMut};
use mqtt_proto::v5::{self, DisconnectReasonCode as Code, Packet};
use mqtt_proto::{Protocol, TopicName, VarBytes, v3};
use restante_broker::metrics::mqtt::Counts;
use restante_proto::limits;

use crate::failure::Failure;

/// The Maximum Packet Size that a server announces if its payload limit is `max_payload` bytes. No packet of this size has a
/// larger payload, because the rest of a PUBLISH takes at least 6 bytes.
pub(crate) fn announced_packet_bytes(max_payload: usize) -> u32 {
    (max_payload + 6) as u32
}

/// The size of the largest packet that such a server reads. It fits the largest payload with its topic and properties, since
/// most clients check only their payloads against a limit, and MQTT 3 announces none.
pub fn accepted_packet_bytes(max_payload: usize) -> usize {
    max_payload.max(limits::HTTP_INBOX_BYTES_MAX) + limits::HEADERS_BYTES_MAX + limits::TOPIC_BYTES_MAX + 16
}

/// The sizes of the fixed header and of the whole packet at the start of `input`, once that header is complete.
pub(crate) fn sizes(input: &[u8]) -> Result<Option<(usize, usize)>, Failure> {
    let mut remaining = 0;
    for (index, byte) in input.iter().skip(1).enumerate() {
        remaining |= usize::from(byte & 0x7f) << (7 * index);
        match (byte & 0x80, index) {
            (0, _) => return Ok(Some((index + 2, index + 2 + remaining))),
            (_, 3) => return Err(malformed("the remaining length has more than four bytes")),
            _ => {}
        }
    }
    Ok(None)
}

/// The size of the packet at the start of `input`, in bytes, once its fixed header is complete.
///
/// # Errors
/// The header is malformed, or the packet is larger than `limit` bytes.
pub fn packet_bytes(input: &[u8], limit: usize) -> Result<Option<usize>, Failure> {
    match sizes(input)? {
        Some((_, bytes)) if bytes > limit => Err(Failure::new(
            Code::PacketTooLarge,
            format_args!(
                "the packet has {bytes} bytes, but the limit is {limit}, which is the setting max-payload and room for headers"
            ),
        )),
        sizes => Ok(sizes.map(|(_, bytes)| bytes)),
    }
}

/// The protocol of the complete CONNECT at the start of `input`, or `None` if it is none that this server speaks.
pub fn protocol_of(input: &[u8]) -> Option<Protocol> {
    let (mut offset, _) = sizes(input).ok()??;
    Protocol::decode(input, &mut offset).ok()
}

/// The position of the protocol level in the CONNECT at the start of `input`. The connect flags follow it.
pub(crate) fn level_position(input: &[u8]) -> Option<usize> {
    let (header, _) = sizes(input).ok()??;
    Some(header + 2 + usize::from(u16::from_be_bytes(*input.get(header..)?.first_chunk()?)))
}

/// Clears the bit with which Mosquitto marks a bridge in the protocol level of an MQTT 3 CONNECT, which is complete and at
/// the start of `input`. Returns whether it was set.
pub fn take_bridge_flag(input: &mut [u8]) -> bool {
    let level = level_position(input).and_then(|position| input.get_mut(position));
    level.filter(|level| matches!(**level, 0x83 | 0x84)).map(|level| *level &= 0x7f).is_some()
}

/// Whether `packet` is a CONNECT that sets Will Retain without a will, which mqtt-proto 0.4.0 accepts.
fn retains_missing_will(packet: &[u8]) -> bool {
    const WILL: u8 = 0x04;
    const WILL_RETAIN: u8 = 0x20;
    let flags = || packet.get(level_position(packet)? + 1);
    packet.first().copied().is_some_and(crate::is_first_byte)
        && flags().is_some_and(|flags| flags & (WILL | WILL_RETAIN) == WILL_RETAIN)
}

pub(crate) fn malformed(reason: impl std::fmt::Display) -> Failure {
    Failure::new(Code::MalformedPacket, format_args!("malformed packet: {reason}"))
}

/// Removes the next packet from `input`, if it is complete.
///
/// # Errors
/// The packet is malformed or larger than `limit` bytes, or only servers may send it.
pub fn decode(protocol: Protocol, input: &mut BytesMut, limit: usize) -> Result<Option<Packet>, Failure> {
    let Some(bytes) = packet_bytes(input, limit)?.filter(|bytes| *bytes <= input.len()) else { return Ok(None) };
    if retains_missing_will(&input[..bytes]) {
        return Err(malformed("a CONNECT without a will has the Will Retain flag"));
    }
    let packet = match protocol {
        Protocol::V500 => Packet::decode(&input[..bytes]).map_err(from_error)?,
        _ => v3::Packet::decode(&input[..bytes]).map_err(malformed)?.map(upgrade).transpose()?,
    };
    input.advance(bytes);
    packet.map(Some).ok_or_else(|| malformed("its fields are longer than its remaining length"))
}

fn from_error(error: v5::ErrorV5) -> Failure {
    match error {
        v5::ErrorV5::Common(error) => match error {
            mqtt_proto::Error::InvalidTopicName(_) => Failure::new(Code::TopicNameInvalid, error),
            mqtt_proto::Error::InvalidTopicFilter(_) => Failure::new(Code::TopicFilterInvalid, error),
            _ => malformed(error),
        },
        v5::ErrorV5::InvalidPayloadFormat => Failure::new(Code::PayloadFormatInvalid, error),
        _ => malformed(error),
    }
}

/// Translates a packet from an MQTT 3 client.
pub(crate) fn upgrade(packet: v3::Packet) -> Result<Packet, Failure> {
    Ok(match packet {
        v3::Packet::Connect(connect) => Packet::Connect(v5::Connect {
            protocol: connect.protocol,
            clean_start: connect.clean_session,
            keep_alive: connect.keep_alive,
            properties: v5::ConnectProperties::default(),
            client_id: connect.client_id,
            last_will: connect.last_will.map(|will| v5::LastWill {
                retain: will.retain,
                ..v5::LastWill::new(will.qos, will.topic_name, will.message)
            }),
            username: connect.username,
            password: connect.password,
        }),
        v3::Packet::Publish(v3::Publish { dup, retain, qos_pid, topic_name, payload }) => {
            Packet::Publish(v5::Publish { dup, retain, ..v5::Publish::new(qos_pid, topic_name, payload) })
        }
        v3::Packet::Puback(id) => v5::Puback::new_success(id).into(),
        v3::Packet::Pubrec(id) => v5::Pubrec::new_success(id).into(),
        v3::Packet::Pubrel(id) => v5::Pubrel::new_success(id).into(),
        v3::Packet::Pubcomp(id) => v5::Pubcomp::new_success(id).into(),
        v3::Packet::Subscribe(v3::Subscribe { pid, topics }) => {
            let topics = topics.into_iter().map(|(filter, max_qos)| {
                let retain_handling = v5::RetainHandling::SendAtSubscribe;
                (
                    filter,
                    v5::SubscriptionOptions { max_qos, no_local: false, retain_as_published: false, retain_handling },
                )
            });
            v5::Subscribe::new(pid, topics.collect()).into()
        }
        v3::Packet::Unsubscribe(v3::Unsubscribe { pid, topics }) => v5::Unsubscribe::new(pid, topics).into(),
        v3::Packet::Pingreq => Packet::Pingreq,
        v3::Packet::Disconnect => v5::Disconnect::new_normal().into(),
        v3::Packet::Connack(_) | v3::Packet::Suback(_) | v3::Packet::Unsuback(_) | v3::Packet::Pingresp => {
            return Err(Failure::violation("only a server may send this packet"));
        }
    })
}

/// Translates a packet for an MQTT 3 client. Returns `None` if that version says it by closing the connection.
fn downgrade(packet: Packet, protocol: Protocol) -> Option<v3::Packet> {
    use v3::{ConnectReturnCode as Return, SubscribeReturnCode as Granted};
    use v5::{ConnectReasonCode as Reason, SubscribeReasonCode as Subscribed};
    Some(match packet {
        Packet::Connack(connack) => {
            let code = match connack.reason_code {
                Reason::Success => Return::Accepted,
                Reason::UnsupportedProtocolVersion => Return::UnacceptableProtocolVersion,
                Reason::ClientIdentifierNotValid => Return::IdentifierRejected,
                Reason::BadUserNameOrPassword => Return::BadUserNameOrPassword,
                Reason::NotAuthorized => Return::NotAuthorized,
                // Not "server unavailable": MQTT.js never reconnects after it.
                _ => return None,
            };
            // MQTT 3.1 has no such flag.
            v3::Connack::new(connack.session_present && protocol == Protocol::V311, code).into()
        }
        Packet::Publish(v5::Publish { dup, retain, qos_pid, topic_name, payload, .. }) => {
            v3::Publish { dup, retain, qos_pid, topic_name, payload }.into()
        }
        Packet::Puback(ack) => v3::Packet::Puback(ack.pid),
        Packet::Pubrec(ack) => v3::Packet::Pubrec(ack.pid),
        Packet::Pubrel(ack) => v3::Packet::Pubrel(ack.pid),
        Packet::Pubcomp(ack) => v3::Packet::Pubcomp(ack.pid),
        Packet::Suback(ack) => {
            let codes = ack.topics.into_iter().map(|code| match code {
                Subscribed::GrantedQoS0 => Granted::MaxLevel0,
                Subscribed::GrantedQoS1 => Granted::MaxLevel1,
                Subscribed::GrantedQoS2 => Granted::MaxLevel2,
                _ => Granted::Failure,
            });
            v3::Suback::new(ack.pid, codes.collect()).into()
        }
        Packet::Unsuback(ack) => v3::Packet::Unsuback(ack.pid),
        Packet::Pingresp => v3::Packet::Pingresp,
        _ => return None,
    })
}

fn encode_v3(packet: &v3::Packet) -> Option<VarBytes> {
    let encoded = packet.encode().ok()?;
    let v3::Packet::Suback(suback) = packet else { return Some(encoded) };
    // mqtt-proto 0.4.0 writes 3 for a failure, where the specification has 0x80.
    let mut bytes = encoded.as_ref().to_vec();
    bytes.iter_mut().rev().take(suback.topics.len()).filter(|code| **code > 2).for_each(|code| *code = 0x80);
    Some(VarBytes::Dynamic(bytes))
}

/// Whether MQTT allows `text` as a string. Clients may disconnect on a control character or a noncharacter.
pub(crate) fn is_allowed(text: &str) -> bool {
    let is_noncharacter = |it: u32| it & 0xfffe == 0xfffe || (0xfdd0..=0xfdef).contains(&it);
    !text.chars().any(|it| it.is_control() || is_noncharacter(it.into()))
}

/// Removes the reason string of a packet, and the user properties of a publish ack. Returns whether it had any.
fn remove_problem_information(packet: &mut Packet) -> bool {
    let (reason, user_properties) = match packet {
        Packet::Connack(packet) => (&mut packet.properties.reason_string, None),
        Packet::Puback(packet) => (&mut packet.properties.reason_string, Some(&mut packet.properties.user_properties)),
        Packet::Pubrec(packet) => (&mut packet.properties.reason_string, Some(&mut packet.properties.user_properties)),
        Packet::Suback(packet) => (&mut packet.properties.reason_string, None),
        Packet::Disconnect(packet) => (&mut packet.properties.reason_string, None),
        _ => return false,
    };
    let had_user_properties = user_properties.is_some_and(|all| !std::mem::take(all).is_empty());
    reason.take().is_some() || had_user_properties
}

/// Encodes the packets for one client, within the limits that its CONNECT has set.
#[derive(Debug)]
pub struct Encoder {
    /// The client's version.
    pub protocol: Protocol,
    /// The bytes to send.
    pub bytes: BytesMut,
    /// What was encoded since the counts were last taken.
    pub(crate) sent: Counts,
    packet_bytes_max: usize,
    wants_problems: bool,
    /// The topic aliases that the client knows, and how many it may get. The first topics keep theirs.
    aliases: BTreeMap<Box<str>, u16>,
    aliases_max: u16,
}

impl Encoder {
    /// An encoder for a client whose CONNECT has these properties.
    pub fn new(protocol: Protocol, properties: &v5::ConnectProperties) -> Self {
        Self {
            protocol,
            bytes: BytesMut::new(),
            sent: Counts::default(),
            packet_bytes_max: properties.max_packet_size.map_or(usize::MAX, |bytes| bytes as usize),
            wants_problems: properties.request_problem_info.unwrap_or(true),
            aliases: BTreeMap::new(),
            aliases_max: 0,
        }
    }

    /// Lets the encoder use up to `count` topic aliases. That must not exceed the client's Topic Alias Maximum.
    #[must_use]
    pub fn with_aliases(self, count: u16) -> Self {
        Self { aliases_max: count, ..self }
    }

    /// Whether the encoding of a PUBLISH depends on the earlier ones.
    pub(crate) fn uses_aliases(&self) -> bool {
        self.aliases_max > 0
    }

    /// Appends a PUBLISH that is encoded for the client's version, unless it is too large for the client.
    pub(crate) fn put_encoded_publish(&mut self, packet: &[u8]) {
        if packet.len() <= self.packet_bytes_max {
            self.bytes.extend_from_slice(packet);
            self.sent.add(true, packet.len());
        }
    }

    /// Like [`Self::put`], but uses a topic alias if one is known or free.
    pub fn put_publish(&mut self, publish: v5::Publish) -> bool {
        let known = self.aliases.get(&*publish.topic_name).copied();
        let free = u16::try_from(self.aliases.len() + 1).ok().filter(|alias| *alias <= self.aliases_max);
        let Some(alias) = known.or(free) else { return self.put(publish) };
        let mut aliased = publish.clone();
        aliased.properties.topic_alias = Some(alias);
        if let (Some(_), Ok(empty)) = (known, TopicName::try_from("")) {
            aliased.topic_name = empty;
        }
        if !self.put(aliased) {
            // The alias may be what exceeds the client's Maximum Packet Size.
            return self.put(publish);
        }
        if known.is_none() {
            self.aliases.insert((*publish.topic_name).into(), alias);
        }
        true
    }

    /// Like [`Self::put_publish`], with `extra` as the last user property. That is left out if the message only fits without it.
    pub(crate) fn put_publish_with(&mut self, publish: v5::Publish, extra: Option<v5::UserProperty>) -> bool {
        let is_sent = extra.is_some_and(|extra| {
            let mut extended = publish.clone();
            extended.properties.user_properties.push(extra);
            self.put_publish(extended)
        });
        is_sent || self.put_publish(publish)
    }

    /// Appends a packet. Returns `false` if it is too large for the client, or its version has no such packet.
    pub fn put(&mut self, packet: impl Into<Packet>) -> bool {
        let mut packet = packet.into();
        if !self.wants_problems && !matches!(packet, Packet::Connack(_) | Packet::Disconnect(_)) {
            remove_problem_information(&mut packet);
        }
        let is_publish = matches!(packet, Packet::Publish(_));
        let encoded = match self.protocol {
            Protocol::V500 if packet.encode_len().is_ok_and(|bytes| bytes <= self.packet_bytes_max) => {
                packet.encode().ok()
            }
            Protocol::V500 => return remove_problem_information(&mut packet) && self.put(packet),
            protocol => downgrade(packet, protocol).and_then(|packet| encode_v3(&packet)),
        };
        let Some(encoded) = encoded else { return false };
        self.bytes.extend_from_slice(encoded.as_ref());
        self.sent.add(is_publish, encoded.as_ref().len());
        true
    }
}
