#!/usr/bin/env bash
# libmosquitto 2.0.20 loses a QoS 2 message if it reads the PUBREL from a connection that can no longer take the PUBCOMP. It
# discards the message without calling `on_message`, and completes the exchange when the server resends the PUBREL. The server
# cannot tell, and MQTT-4.3.3-1 forbids sending the PUBLISH again. Version 2.0.11 does the same.
#
# The server below releases three messages and ends the connection. After a close, the first PUBCOMP draws a TCP reset and
# the second fails. After a half-close, all three can be written.
#
# Output seen:
#   half-close: 1 2 3; close: 1 3
set -euo pipefail

expected="half-close: 1 2 3; close: 1 3"

directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
micromamba create --yes --quiet --prefix "$directory/env" --channel conda-forge mosquitto=2.0.20 >/dev/null
PATH=$directory/env/bin:$PATH

seen=$(timeout 60 python3 - <<'PYTHON'
import os, signal, socket, subprocess

CONNECT, PUBREC, PUBCOMP, SUBSCRIBE = 1, 5, 7, 8
IDS = (1, 2, 3)
PUBRELS = b"".join(bytes([0x62, 2, 0, number]) for number in IDS)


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


def received(end_connection):
    listener = socket.create_server(("127.0.0.1", 0))
    command = f"mosquitto_sub -h 127.0.0.1 -p {listener.getsockname()[1]} -V 311 -i reader -c -q 2 -t t -W 5"
    client = subprocess.Popen(command.split(), stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True)
    first = accept(listener, False)
    for number in IDS:
        first.sendall(bytes([0x34, 6, 0, 1, *b"t", 0, number, *b"%d" % number]))
        expect(first, PUBREC)
    # The pause ensures that the connection ends before the client reads the PUBRELs.
    client.send_signal(signal.SIGSTOP)
    os.waitpid(client.pid, os.WUNTRACED)
    first.sendall(PUBRELS)
    end_connection(first)
    client.send_signal(signal.SIGCONT)
    second = accept(listener, True)
    second.sendall(PUBRELS)
    assert tuple(expect(second, PUBCOMP)[1] for _ in IDS) == IDS
    return " ".join(client.communicate()[0].split())


print(f"half-close: {received(lambda it: it.shutdown(socket.SHUT_WR))}; close: {received(socket.socket.close)}")
PYTHON
)
echo "$seen"
[ "$seen" = "$expected" ] || { echo "the behaviour has changed; expected: $expected" >&2; exit 1; }
