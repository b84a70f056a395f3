#!/usr/bin/env bash
# mqtt-proto 0.4.0 encodes the return code Failure of an MQTT 3.1.1 SUBACK as 0x03. The specification (section 3.9.3)
# requires 0x80 and reserves all values but 0, 1, 2 and 0x80. The crate's own decoder rejects the packet that it wrote,
# and accepts the one with 0x80.
#
# Output seen:
#   encoded: [90, 03, 00, 01, 03]; decodes: false; with 80 decodes: true
set -euo pipefail

expected="encoded: [90, 03, 00, 01, 03]; decodes: false; with 80 decodes: true"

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
END

cat >src/main.rs <<'END'
use mqtt_proto::Pid;
use mqtt_proto::v3::{Packet, Suback, SubscribeReturnCode};

fn main() {
    let packet = Packet::from(Suback::new(Pid::try_from(1).unwrap(), vec![SubscribeReturnCode::Failure]));
    let encoded = packet.encode().unwrap().as_ref().to_vec();
    let decodes = |bytes: &[u8]| Packet::decode(bytes).is_ok_and(|decoded| decoded.as_ref() == Some(&packet));
    println!("encoded: {encoded:02x?}; decodes: {}; with 80 decodes: {}", decodes(&encoded), decodes(&[0x90, 3, 0, 1, 0x80]));
}
END

seen=$(cargo run --quiet)
echo "$seen"
[ "$seen" = "$expected" ] || { echo "the behaviour has changed; expected: $expected" >&2; exit 1; }
