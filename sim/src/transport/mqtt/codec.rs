//! Encodes and decodes the packets of a client. Those of MQTT 3 are translated from and to those of MQTT 5.

use mqtt_proto::v5::{self, Packet};
use mqtt_proto::{Protocol, VarBytes, v3};

/// Encodes a packet to a server.
pub(super) fn encode(version: Protocol, packet: &Packet) -> VarBytes {
    let encoded = if version == Protocol::V500 { packet.encode() } else { downgrade(packet.clone()).encode() };
    encoded.expect("the client builds valid packets")
}

/// Encodes a CONNECT. That of a bridge has the highest bit of its protocol level set.
pub(super) fn encode_connect(connect: &v5::Connect, is_bridge: bool) -> Vec<u8> {
    let mut bytes = encode(connect.protocol, &connect.clone().into()).as_ref().to_vec();
    let header = 2 + bytes[1..].iter().take_while(|byte| **byte >= 0x80).count();
    let level = header + 2 + usize::from(bytes[header + 1]);
    bytes[level] |= u8::from(is_bridge) << 7;
    bytes
}

/// The size of the packet at the start of `input`, in bytes, once all of it is there.
pub(super) fn packet_bytes(input: &[u8]) -> Option<usize> {
    let digits = 1 + input.iter().skip(1).position(|byte| byte & 0x80 == 0)?;
    let remaining = input[1..=digits].iter().rev().fold(0, |sum, byte| sum << 7 | usize::from(byte & 0x7f));
    Some(1 + digits + remaining).filter(|bytes| *bytes <= input.len())
}

/// Decodes one complete packet from a server, or says what is wrong with it.
pub(super) fn decode(version: Protocol, bytes: &[u8]) -> Result<Packet, String> {
    let packet = match version {
        Protocol::V500 => Packet::decode(bytes).map_err(|error| error.to_string())?,
        _ => v3::Packet::decode(bytes).map_err(|error| error.to_string())?.and_then(upgrade),
    };
    packet.ok_or_else(|| "the packet is truncated, or only a client may send it".to_owned())
}

fn downgrade(packet: Packet) -> v3::Packet {
    match packet {
        Packet::Connect(connect) => {
            let v5::Connect { protocol, clean_start: clean_session, keep_alive, client_id, username, password, .. } =
                connect;
            let last_will = connect.last_will.map(|v5::LastWill { qos, retain, topic_name, payload, .. }| {
                v3::LastWill { qos, retain, topic_name, message: payload }
            });
            v3::Connect { protocol, clean_session, keep_alive, client_id, last_will, username, password }.into()
        }
        Packet::Publish(v5::Publish { dup, retain, qos_pid, topic_name, payload, .. }) => {
            v3::Publish { dup, retain, qos_pid, topic_name, payload }.into()
        }
        Packet::Puback(ack) => v3::Packet::Puback(ack.pid),
        Packet::Pubrec(ack) => v3::Packet::Pubrec(ack.pid),
        Packet::Pubrel(ack) => v3::Packet::Pubrel(ack.pid),
        Packet::Pubcomp(ack) => v3::Packet::Pubcomp(ack.pid),
        Packet::Subscribe(v5::Subscribe { pid, topics, .. }) => {
            v3::Subscribe::new(pid, topics.into_iter().map(|(filter, it)| (filter, it.max_qos)).collect()).into()
        }
        Packet::Unsubscribe(v5::Unsubscribe { pid, topics, .. }) => v3::Unsubscribe::new(pid, topics).into(),
        Packet::Pingreq => v3::Packet::Pingreq,
        Packet::Disconnect(_) => v3::Packet::Disconnect,
        other => unreachable!("an MQTT 3 client does not send {other:?}"),
    }
}

fn upgrade(packet: v3::Packet) -> Option<Packet> {
    Some(match packet {
        v3::Packet::Connack(v3::Connack { session_present, code }) => {
            let code = v5::ConnectReasonCode::from_u8([0, 0x84, 0x85, 0x88, 0x86, 0x87][code as usize])?;
            v5::Connack::new(session_present, code).into()
        }
        v3::Packet::Publish(v3::Publish { dup, retain, qos_pid, topic_name, payload }) => {
            v5::Publish { dup, retain, ..v5::Publish::new(qos_pid, topic_name, payload) }.into()
        }
        v3::Packet::Puback(id) => v5::Puback::new_success(id).into(),
        v3::Packet::Pubrec(id) => v5::Pubrec::new_success(id).into(),
        v3::Packet::Pubrel(id) => v5::Pubrel::new_success(id).into(),
        v3::Packet::Pubcomp(id) => v5::Pubcomp::new_success(id).into(),
        v3::Packet::Suback(v3::Suback { pid, topics }) => {
            let codes = topics.into_iter().map(|code| v5::SubscribeReasonCode::from_u8([0, 1, 2, 0x80][code as usize]));
            v5::Suback::new(pid, codes.collect::<Option<_>>()?).into()
        }
        v3::Packet::Unsuback(id) => v5::Unsuback::new(id, Vec::new()).into(),
        v3::Packet::Pingresp => Packet::Pingresp,
        _ => return None,
    })
}
