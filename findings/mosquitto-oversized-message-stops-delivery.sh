#!/usr/bin/env bash
# Mosquitto 2.0.20 keeps counting a QoS 1 message as in flight after discarding it for exceeding the Maximum Packet Size
# of the client. With a Receive Maximum of 1, the client then gets no more QoS 1 messages. MQTT 5 (MQTT-3.1.2-25) requires
# the server to behave as if it had completed sending the message. Versions 2.0.11 and 2.1.2 do the same.
#
# Output seen:
#   Receive Maximum 2: before after; Receive Maximum 1: before
set -euo pipefail

expected="Receive Maximum 2: before after; Receive Maximum 1: before"

directory=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null; wait; rm -rf "$directory"' EXIT
cd "$directory"
micromamba create --yes --quiet --prefix "$directory/env" --channel conda-forge mosquitto=2.0.20 >/dev/null
PATH=$directory/env/bin:$directory/env/sbin:$PATH
port=$((20000 + RANDOM % 9000))
mosquitto -p $port 2>/dev/null &
sleep 1

for maximum in 1 2; do
    mosquitto_sub -p $port -V 5 -t t -q 1 -W 4 -D connect maximum-packet-size 100 -D connect receive-maximum $maximum \
        >"received-$maximum" 2>/dev/null &
done
sleep 1
for payload in before "$(printf '%0200d' 0)" after; do
    mosquitto_pub -p $port -t t -q 1 -m "$payload"
    sleep 0.2
done
sleep 4

seen="Receive Maximum 2: $(xargs <received-2); Receive Maximum 1: $(xargs <received-1)"
echo "$seen"
[ "$seen" = "$expected" ] || { echo "the behaviour has changed; expected: $expected" >&2; exit 1; }
