#!/usr/bin/env bash
# libmosquitto 2.0.20 stores a QoS 2 PUBLISH a second time if the server resends it after a lost PUBREC. A PUBREL releases only
# the oldest copy. So when the server later reuses the packet id, the application gets the old message again instead of the new
# one, and that id stays one message behind. MQTT-4.3.3-2 forbids the duplicate. Version 2.0.11 does the same.
#
# The server below sends A, B and C in turn, each with packet id 1.
#
# Output seen:
#   sent once: A B C; resent: A A B
set -euo pipefail

expected="sent once: A B C; resent: A A B"

directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
micromamba create --yes --quiet --prefix "$directory/env" --channel conda-forge mosquitto=2.0.20 >/dev/null
PATH=$directory/env/bin:$PATH

seen=$(timeout 60 python3 - <<'PYTHON'
import socket, subprocess

CONNECT, PUBREC, PUBCOMP, SUBSCRIBE = 1, 5, 7, 8


def expect(connection, kind):
    header, length = connection.recv(2, socket.MSG_WAITALL)
    assert header >> 4 == kind, header
    return connection.recv(length, socket.MSG_WAITALL)


def accept(listener, session_present):
    connection, _ = listener.accept()
    expect(connection, CONNECT)
    connection.sendall(bytes([0x20, 2, session_present, 0]))
    connection.sendall(bytes([0x90, 3, *expect(connection, SUBSCRIBE)[:2], 2]))
    return connection


def publish(connection, payload, dup):
    connection.sendall(bytes([0x34 | dup << 3, 6, 0, 1, *b"t", 0, 1, *payload]))
    expect(connection, PUBREC)


def received(resends):
    listener = socket.create_server(("127.0.0.1", 0))
    command = f"mosquitto_sub -h 127.0.0.1 -p {listener.getsockname()[1]} -V 311 -i reader -c -q 2 -t t -W 5"
    client = subprocess.Popen(command.split(), stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True)
    with accept(listener, False) as first:
        if resends:
            publish(first, b"A", False)
    second = accept(listener, True)
    for payload in (b"A", b"B", b"C"):
        publish(second, payload, resends and payload == b"A")
        second.sendall(bytes([0x62, 2, 0, 1]))
        expect(second, PUBCOMP)
    return " ".join(client.communicate()[0].split())


print(f"sent once: {received(False)}; resent: {received(True)}")
PYTHON
)
echo "$seen"
[ "$seen" = "$expected" ] || { echo "the behaviour has changed; expected: $expected" >&2; exit 1; }
