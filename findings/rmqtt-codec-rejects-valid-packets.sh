#!/usr/bin/env bash
# rmqtt-codec 0.3.1 rejects two valid MQTT 5 packets, both of which mqtt-proto 0.4.0 decodes:
#
# - A CONNECT with an empty client id and Clean Start 0. Only MQTT 3.1.1 forbids that combination. MQTT 5 (section
#   3.1.3.1) lets the server assign an id, and paho-mqtt reconnects this way.
# - A PUBLISH with a Message Expiry Interval of 0. Section 3.3.2.3.3 does not exclude that value, but the crate stores
#   it as a non-zero integer and reports the packet as malformed.
#
# Output seen:
#   connect: rmqtt-codec Err(InvalidClientId), mqtt-proto true
#   publish: rmqtt-codec Err(MalformedPacket), mqtt-proto true
#   controls: Ok(true) Ok(true)
set -euo pipefail

expected="connect: rmqtt-codec Err(InvalidClientId), mqtt-proto true
publish: rmqtt-codec Err(MalformedPacket), mqtt-proto true
controls: Ok(true) Ok(true)"

directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
cd "$directory"
mkdir src

cat >Cargo.toml <<'END'
[package]
name = "finding"
edition = "2024"

[dependencies]
mqtt-proto = "=0.4.0"
rmqtt-codec = "=0.3.1"
tokio-util = { version = "0.7", features = ["codec"] }
END

cat >src/main.rs <<'END'
use rmqtt_codec::error::DecodeError;
use tokio_util::codec::Decoder;

fn connect(clean_start: u8) -> Vec<u8> {
    vec![0x10, 13, 0, 4, b'M', b'Q', b'T', b'T', 5, clean_start << 1, 0, 60, 0, 0, 0]
}

fn publish(expiry_seconds: u8) -> Vec<u8> {
    vec![0x30, 10, 0, 1, b't', 5, 0x02, 0, 0, 0, expiry_seconds, b'x']
}

fn decode(packet: &[u8]) -> Result<bool, DecodeError> {
    rmqtt_codec::v5::Codec::default().decode(&mut packet.into()).map(|decoded| decoded.is_some())
}

fn main() {
    for (name, packet) in [("connect", connect(0)), ("publish", publish(0))] {
        let other = matches!(mqtt_proto::v5::Packet::decode(&packet), Ok(Some(_)));
        println!("{name}: rmqtt-codec {:?}, mqtt-proto {other}", decode(&packet));
    }
    println!("controls: {:?} {:?}", decode(&connect(1)), decode(&publish(1)));
}
END

seen=$(cargo run --quiet)
echo "$seen"
[ "$seen" = "$expected" ] || { echo "the behaviour has changed; expected: $expected" >&2; exit 1; }
