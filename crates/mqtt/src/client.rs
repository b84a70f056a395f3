//! The codec and the mapping of messages for the client's side of a connection, which bridges use. Pure.
//!
//! A broker sends a message again until it is acked, so one that cannot be decoded is returned as such instead of ending the connection.

use bytes::{Buf as _, Bytes, BytesMut};
use mqtt_proto::v5::{self, ConnectReasonCode, Packet, SubscribeReasonCode};
use mqtt_proto::{Pid, Protocol, QoS, QosPid, TopicFilter, v3};
use restante_proto::Name;
use restante_proto::messaging::mqtt_topic::respell;
use restante_proto::messaging::sharing::Address;
use restante_proto::messaging::topic::Spelling;
use restante_proto::request::command::Headers;

use crate::codec::{is_allowed, level_position, malformed, sizes, upgrade};
use crate::failure::Failure;
use crate::message::Message;
use crate::topic::topic_name;

/// The first bytes of packets, without their flags.
const CONNACK: u8 = 0x20;
const PUBLISH: u8 = 0x30;
const PUBACK: u8 = 0x40;
const DISCONNECT: u8 = 0xe0;

/// A reason code of MQTT 5, with its Reason String. Brokers use codes that the specification does not list for the packet.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Reason {
    /// The code. Those from [`Reason::FAILURE`] up are failures.
    pub code: u8,
    /// The broker's explanation.
    pub text: Option<String>,
}

impl Reason {
    /// The lowest code of a failure, which means "unspecified error".
    pub const FAILURE: u8 = 0x80;

    /// A reason with these fields.
    pub fn new(code: u8, text: Option<&str>) -> Self {
        Self { code, text: text.map(str::to_owned) }
    }
}

/// A packet from a broker.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "the large variant is the usual one, and none is stored")]
pub enum Incoming {
    /// A PUBACK.
    Puback(Pid, Reason),
    /// A DISCONNECT.
    Disconnect(Reason),
    /// A PUBLISH that is too large or malformed.
    Unreadable {
        /// Its QoS and packet id.
        qos_pid: QosPid,
        /// Its topic, with invalid UTF-8 replaced.
        topic: String,
        /// Its payload, unless that is too large.
        payload: Bytes,
        /// What is wrong with it.
        reason: String,
    },
    /// Any other packet, translated to MQTT 5.
    Other(Packet),
}

/// Splits a broker's output into packets.
#[derive(Debug)]
pub struct Decoder {
    protocol: Protocol,
    /// The size of the largest packet that is kept in memory, in bytes.
    limit: usize,
    /// The bytes of a larger PUBLISH that have yet to be discarded.
    discarding: usize,
}

impl Decoder {
    /// A decoder for packets of up to `limit` bytes.
    pub fn new(protocol: Protocol, limit: usize) -> Self {
        Self { protocol, limit, discarding: 0 }
    }

    /// Removes the next packet from `input`, if it is complete.
    ///
    /// # Errors
    /// The packet is malformed or too large, and is not a PUBLISH that can be acked.
    pub fn decode(&mut self, input: &mut BytesMut) -> Result<Option<Incoming>, Failure> {
        let discarded = self.discarding.min(input.len());
        input.advance(discarded);
        self.discarding -= discarded;
        let Some((header, bytes)) = sizes(input)? else { return Ok(None) };
        let is_publish = input[0] & 0xf0 == PUBLISH;
        if bytes > self.limit {
            let reason = format!("the packet has {bytes} bytes, but the limit is {}", self.limit);
            if !is_publish {
                return Err(malformed(reason));
            }
            let Some((qos_pid, topic, _)) = publish_head(input, header)? else { return Ok(None) };
            self.discarding = bytes;
            return Ok(Some(Incoming::Unreadable { qos_pid, topic, payload: Bytes::new(), reason }));
        }
        if input.len() < bytes {
            return Ok(None);
        }
        let mut packet = input.split_to(bytes);
        match self.decode_packet(&mut packet, header) {
            Err(failure) if is_publish => {
                let Some((qos_pid, topic, end)) = publish_head(&packet, header)? else { return Err(failure) };
                // The properties have a length like that of a packet, and `sizes` skips the byte before it.
                let start = match (self.protocol, sizes(&packet[end - 1..])) {
                    (Protocol::V500, Ok(Some((_, properties)))) => end - 1 + properties,
                    _ => end,
                };
                let payload = Bytes::copy_from_slice(packet.get(start..).unwrap_or_default());
                Ok(Some(Incoming::Unreadable { qos_pid, topic, payload, reason: failure.reason }))
            }
            decoded => decoded.map(Some),
        }
    }

    fn decode_packet(&self, packet: &mut [u8], header: usize) -> Result<Incoming, Failure> {
        let is_v5 = match packet[0] {
            // A broker that refuses the client's version answers in its own.
            CONNACK => packet.len() > header + 2,
            _ => self.protocol == Protocol::V500,
        };
        let code = match packet[0] {
            PUBACK => packet.get_mut(header + 2),
            DISCONNECT => packet.get_mut(header),
            _ => None,
        };
        let code = code.map_or(0, |code| std::mem::replace(code, Reason::FAILURE));
        let decoded = match is_v5 {
            true => Packet::decode(packet).map_err(malformed)?,
            false => v3::Packet::decode(packet).map_err(malformed)?.map(upgrade_reply).transpose()?,
        };
        Ok(match decoded.ok_or_else(|| malformed("its fields are longer than its remaining length"))? {
            Packet::Puback(ack) => {
                Incoming::Puback(ack.pid, Reason::new(code, ack.properties.reason_string.as_deref()))
            }
            Packet::Disconnect(it) => Incoming::Disconnect(Reason::new(code, it.properties.reason_string.as_deref())),
            other => Incoming::Other(other),
        })
    }
}

/// The QoS, the packet id and the topic of the PUBLISH at the start of `input`, and the position after them, once they are complete.
fn publish_head(input: &[u8], header: usize) -> Result<Option<(QosPid, String, usize)>, Failure> {
    let number_at = |position: usize| Some(u16::from_be_bytes(*input.get(position..)?.first_chunk()?));
    let Some(end) = number_at(header).map(|length| header + 2 + usize::from(length)) else { return Ok(None) };
    let Some(topic) = input.get(header + 2..end) else { return Ok(None) };
    let topic = String::from_utf8_lossy(topic).into_owned();
    let with_id = match QoS::from_u8(input[0] >> 1 & 3).map_err(malformed)? {
        QoS::Level0 => return Ok(Some((QosPid::Level0, topic, end))),
        QoS::Level1 => QosPid::Level1,
        QoS::Level2 => QosPid::Level2,
    };
    let id = number_at(end).map(Pid::try_from).transpose().map_err(malformed)?;
    Ok(id.map(|id| (with_id(id), topic, end + 2)))
}

/// Translates a packet from an MQTT 3 broker.
fn upgrade_reply(packet: v3::Packet) -> Result<Packet, Failure> {
    use v3::{ConnectReturnCode as Return, SubscribeReturnCode as Granted};
    Ok(match packet {
        v3::Packet::Connack(connack) => {
            let code = match connack.code {
                Return::Accepted => ConnectReasonCode::Success,
                Return::UnacceptableProtocolVersion => ConnectReasonCode::UnsupportedProtocolVersion,
                Return::IdentifierRejected => ConnectReasonCode::ClientIdentifierNotValid,
                Return::ServerUnavailable => ConnectReasonCode::ServerUnavailable,
                Return::BadUserNameOrPassword => ConnectReasonCode::BadUserNameOrPassword,
                Return::NotAuthorized => ConnectReasonCode::NotAuthorized,
            };
            v5::Connack::new(connack.session_present, code).into()
        }
        v3::Packet::Suback(ack) => {
            let codes = ack.topics.into_iter().map(|code| match code {
                Granted::MaxLevel0 => SubscribeReasonCode::GrantedQoS0,
                Granted::MaxLevel1 => SubscribeReasonCode::GrantedQoS1,
                Granted::MaxLevel2 => SubscribeReasonCode::GrantedQoS2,
                // MQTT 3.1.1 has one code for all failures, and this is the usual cause.
                Granted::Failure => SubscribeReasonCode::NotAuthorized,
            });
            v5::Suback::new(ack.pid, codes.collect()).into()
        }
        v3::Packet::Unsuback(id) => v5::Unsuback::new(id, Vec::new()).into(),
        v3::Packet::Pingresp => Packet::Pingresp,
        other => upgrade(other)?,
    })
}

/// Translates a packet for an MQTT 3 broker. Returns `None` if no client of that version sends it.
fn downgrade_request(packet: Packet) -> Option<v3::Packet> {
    Some(match packet {
        Packet::Connect(connect) => v3::Packet::Connect(v3::Connect {
            protocol: connect.protocol,
            clean_session: connect.clean_start,
            // MQTT 3 allows no password without a user name.
            username: connect.username.or_else(|| connect.password.as_ref().map(|_| "".into())),
            password: connect.password,
            ..v3::Connect::new(connect.client_id, connect.keep_alive)
        }),
        Packet::Publish(v5::Publish { dup, retain, qos_pid, topic_name, payload, .. }) => {
            v3::Publish { dup, retain, qos_pid, topic_name, payload }.into()
        }
        Packet::Puback(ack) => v3::Packet::Puback(ack.pid),
        Packet::Pubrec(ack) => v3::Packet::Pubrec(ack.pid),
        Packet::Pubcomp(ack) => v3::Packet::Pubcomp(ack.pid),
        Packet::Subscribe(v5::Subscribe { pid, topics, .. }) => {
            v3::Subscribe::new(pid, topics.into_iter().map(|(filter, it)| (filter, it.max_qos)).collect()).into()
        }
        Packet::Unsubscribe(v5::Unsubscribe { pid, topics, .. }) => v3::Unsubscribe::new(pid, topics).into(),
        Packet::Pingreq => v3::Packet::Pingreq,
        Packet::Disconnect(_) => v3::Packet::Disconnect,
        _ => return None,
    })
}

/// Appends a packet for a broker to `output`. Returns `false` if the version has no such packet, or it exceeds 256 MiB.
pub fn encode(protocol: Protocol, packet: Packet, output: &mut BytesMut) -> bool {
    let encoded = match protocol {
        Protocol::V500 => packet.encode().ok(),
        _ => downgrade_request(packet).and_then(|packet| packet.encode().ok()),
    };
    encoded.map(|encoded| output.extend_from_slice(encoded.as_ref())).is_some()
}

/// The inverse of [`take_bridge_flag`](crate::codec::take_bridge_flag).
pub fn set_bridge_flag(connect: &mut [u8]) {
    if let Some(level) = level_position(connect).and_then(|position| connect.get_mut(position)) {
        *level |= 0x80;
    }
}

/// A PUBLISH at QoS 0 and without RETAIN, whose properties stand for `headers`. `None` if MQTT cannot spell the address.
pub fn publish_of(to: &Address, headers: &Headers, payload: Bytes) -> Option<v5::Publish> {
    let Message { properties, payload, .. } = Message::from_headers(headers, payload);
    Some(v5::Publish { properties, ..v5::Publish::new(QosPid::Level0, topic_name(to)?, payload) })
}

/// The headers that stand for the QoS, the RETAIN flag and the properties of a PUBLISH.
pub fn headers_of(publish: &v5::Publish) -> Headers {
    let properties = publish.properties.clone();
    Message { qos: publish.qos_pid.qos(), retain: publish.retain, properties, payload: Bytes::new() }.headers()
}

/// The MQTT spelling of a native filter, if it has one. That of `a.>` also matches the topic `a`.
pub fn filter_of(filter: &Name) -> Option<TopicFilter> {
    let text = respell(filter, Spelling::Native).ok().filter(|text| is_allowed(text))?;
    TopicFilter::try_from(text.as_str()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Decodes `bytes` one at a time, with a limit of 16 bytes.
    fn decoded(bytes: &[u8]) -> Vec<Incoming> {
        let mut decoder = Decoder::new(Protocol::V500, 16);
        let mut input = BytesMut::new();
        let packets = bytes.iter().filter_map(|byte| {
            input.extend_from_slice(&[*byte]);
            assert!(input.len() <= 16);
            decoder.decode(&mut input).unwrap()
        });
        packets.collect()
    }

    #[test]
    fn unreadable_messages_can_be_acked_and_do_not_end_the_connection() {
        let not_utf8 = b"\x32\x09\x00\x01t\x00\x07\x02\x01\x01\xff";
        let too_large = [b"\x32\x46\x00\x01u\x00\x08\x00".as_slice(), &[0xd0; 64]].concat();
        let packets = decoded(&[not_utf8.as_slice(), &too_large, b"\xd0\x00"].concat());
        let summary = packets.iter().map(|packet| match packet {
            Incoming::Unreadable { qos_pid, topic, payload, .. } => {
                format!("{} {topic} {payload:?}", qos_pid.pid().unwrap().value())
            }
            other => format!("{other:?}"),
        });
        assert_eq!(Vec::from_iter(summary), [r#"7 t b"\xff""#, r#"8 u b"""#, "Other(Pingresp)"]);
    }

    #[test]
    fn replies_outside_the_specification_are_understood() {
        let refused = v5::Connack::new(false, ConnectReasonCode::UnsupportedProtocolVersion);
        assert_eq!(decoded(b"\x20\x02\x00\x01"), [Incoming::Other(refused.into())]);
        assert_eq!(decoded(b"\x40\x03\x00\x01\x95"), [Incoming::Puback(Pid::default(), Reason::new(0x95, None))]);
    }
}
