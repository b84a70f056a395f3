"""Packets of MQTT 3.1.1, and devices that cost the benchmark only a socket each."""

import socket
import struct
import time

GROUP = 100
# A connection frees its buffers after a second, and an idle server returns free memory to the system later.
SETTLE_SECONDS = 15


def string(text):
    return struct.pack(">H", len(text)) + text.encode()


def remaining_length(count):
    return bytes([count]) if count < 128 else bytes([count & 127 | 128]) + remaining_length(count >> 7)


def packet(first_byte, body):
    return bytes([first_byte]) + remaining_length(len(body)) + body


def connect_group(address, first):
    """Connects GROUP clients at once, and returns their sockets."""
    host, port = address.split(":")
    clients = {
        f"device-{index:06}": socket.create_connection((host, int(port))) for index in range(first, first + GROUP)
    }
    for name, client in clients.items():
        connect = packet(0x10, string("MQTT") + b"\x04\x00" + struct.pack(">H", 3600) + string(name))
        client.sendall(connect + packet(0x82, b"\x00\x01" + string(f"commands/{name}") + b"\x01"))
    for name, client in clients.items():
        if client.recv(9, socket.MSG_WAITALL) != b"\x20\x02\x00\x00\x90\x03\x00\x01\x01":
            raise SystemExit(f"{name} could not connect and subscribe")
        client.sendall(packet(0x32, string(f"commands/{name}") + b"\x00\x02hello"))
    for client in clients.values():
        # The PUBACK and the PUBLISH.
        for _ in range(2):
            first_byte, length = client.recv(2, socket.MSG_WAITALL)
            body = client.recv(length, socket.MSG_WAITALL)
            if first_byte == 0x32:
                client.sendall(packet(0x40, body[-7:-5]))
    return list(clients.values())


def settled_kib(cluster):
    time.sleep(SETTLE_SECONDS)
    return cluster.proc_values("status", "RssAnon")
