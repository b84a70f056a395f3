#!/usr/bin/env bash
# Mosquitto 2.0.20 never publishes a will with a Will Delay Interval if a connection with Clean Start takes over the client
# id. Clean Start ends the session, at which MQTT 5 (sections 3.1.3.2.2 and 3.1.4) requires the will to be published.
# Versions 2.0.11 and 2.1.2 do not publish it at the takeover either.
#
# Output seen:
#   wills published: delay-0
set -euo pipefail

expected="wills published: delay-0"

directory=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null; wait; rm -rf "$directory"' EXIT
cd "$directory"
micromamba create --yes --quiet --prefix "$directory/env" --channel conda-forge mosquitto=2.0.20 >/dev/null
PATH=$directory/env/bin:$directory/env/sbin:$PATH
port=$((20000 + RANDOM % 9000))
mosquitto -p $port 2>/dev/null &
sleep 1

mosquitto_sub -p $port -t will -W 8 >wills 2>/dev/null &
for delay in 0 2; do
    mosquitto_sub -p $port -V 5 -i "client-$delay" -c -x 60 -t unused \
        --will-topic will --will-payload "delay-$delay" -D will will-delay-interval $delay &
    client=$!
    sleep 1
    # Stopped, it keeps its connection and cannot reconnect.
    kill -STOP $client
    mosquitto_pub -p $port -V 5 -i "client-$delay" -t unused -n
    { kill -KILL $client && wait $client; } 2>/dev/null || true
done
sleep 7

seen="wills published: $(xargs <wills)"
echo "$seen"
[ "$seen" = "$expected" ] || { echo "the behaviour has changed; expected: $expected" >&2; exit 1; }
