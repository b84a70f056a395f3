#!/usr/bin/env bash
# Mosquitto 2.0.20 grants a shared subscription whose filter starts with `$`, but delivers nothing to it. The same filter
# works without `$share`, and MQTT 5 (section 4.8.2) gives it the same meaning in both. Versions 2.0.11 and 2.1.2 do the same.
#
# Output seen:
#   plain: hello; shared without a dollar: hello; shared: nothing
set -euo pipefail

expected="plain: hello; shared without a dollar: hello; shared: nothing"

directory=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null; wait; rm -rf "$directory"' EXIT
cd "$directory"
micromamba create --yes --quiet --prefix "$directory/env" --channel conda-forge mosquitto=2.0.20 >/dev/null
PATH=$directory/env/bin:$directory/env/sbin:$PATH
port=$((20000 + RANDOM % 9000))
mosquitto -p $port 2>/dev/null &
sleep 1

mosquitto_sub -p $port -V 5 -t '$app/x' -W 3 >plain 2>/dev/null &
mosquitto_sub -p $port -V 5 -t '$share/g/app/x' -W 3 >control 2>/dev/null &
mosquitto_sub -p $port -V 5 -t '$share/g/$app/x' -W 3 >shared 2>/dev/null &
sleep 1
mosquitto_pub -p $port -t '$app/x' -q 1 -m hello
mosquitto_pub -p $port -t 'app/x' -q 1 -m hello
sleep 3

seen="plain: $(<plain); shared without a dollar: $(<control); shared: $(grep . shared || echo nothing)"
echo "$seen"
[ "$seen" = "$expected" ] || { echo "the behaviour has changed; expected: $expected" >&2; exit 1; }
