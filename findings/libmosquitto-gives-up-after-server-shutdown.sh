#!/usr/bin/env bash
# libmosquitto 2.0.11, as in Debian 12, takes a server's MQTT 5 DISCONNECT for the application's own wish to disconnect. After
# "Server shutting down" (0x8B), `mosquitto_sub` exits with status 0 instead of reconnecting. It does reconnect after a plain
# close, and 2.0.20 reconnects after both. Needs Debian 12's apt-get, and micromamba.
#
# Output seen:
#   2.0.11: close reconnects, DISCONNECT exits with 0; 2.0.20: close reconnects, DISCONNECT reconnects
set -euo pipefail

expected="2.0.11: close reconnects, DISCONNECT exits with 0; 2.0.20: close reconnects, DISCONNECT reconnects"

directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
cd "$directory"
micromamba create --yes --quiet --prefix "$directory/env" --channel conda-forge mosquitto=2.0.20 >/dev/null
apt-get -qq -o APT::Sandbox::User="$(id -un)" download 'mosquitto-clients=2.0.11-*' 'libmosquitto1=2.0.11-*' libcjson1
for package in *.deb; do dpkg --extract "$package" debian; done

cat >server.py <<'PYTHON'
import select, socket, subprocess, sys


def read_packet(connection):
    return connection.recv(connection.recv(2, socket.MSG_WAITALL)[1], socket.MSG_WAITALL)


def outcome(last_bytes):
    listener = socket.create_server(("127.0.0.1", 0))
    client = subprocess.Popen([sys.argv[1], *f"-h 127.0.0.1 -p {listener.getsockname()[1]} -V 5 -i reader -t t".split()])
    with listener.accept()[0] as connection:
        read_packet(connection)
        connection.sendall(bytes([0x20, 3, 0, 0, 0]))
        connection.sendall(bytes([0x90, 4, *read_packet(connection)[:2], 0, 0]) + last_bytes)
    while client.poll() is None:
        if select.select([listener], [], [], 0.1)[0]:
            client.kill()
            return "reconnects"
    return f"exits with {client.returncode}"


print(f"close {outcome(b'')}, DISCONNECT {outcome(bytes([0xE0, 2, 0x8B, 0]))}")
PYTHON

old=$(LD_LIBRARY_PATH=debian/usr/lib/$(uname -m)-linux-gnu timeout 60 python3 server.py debian/usr/bin/mosquitto_sub)
seen="2.0.11: $old; 2.0.20: $(timeout 60 python3 server.py env/bin/mosquitto_sub)"
echo "$seen"
[ "$seen" = "$expected" ] || { echo "the behaviour has changed; expected: $expected" >&2; exit 1; }
