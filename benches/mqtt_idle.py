#!/usr/bin/env python3
"""Measures the memory that an idle MQTT connection takes.

    cargo build --release -p restante
    benches/mqtt_idle.py [CONNECTIONS [SERVERS]]     (default: what the limit of open files allows, up to 25,000; and 3)

Every client has a persistent session and one subscription, and has received and published one message at QoS 1. All
connect to the first server, so the others show the part that is replicated state. Memory is the growth of
the anonymous RSS, which does not include the kernel's sockets. Needs only Python 3. Prints one JSON object per server.
"""

import pathlib
import re
import resource
import socket
import struct
import sys
import time
from string import ascii_lowercase

from cluster import Cluster, report

GROUP = 100
# A connection frees its buffers after a second, and an idle server returns free memory to the system later.
SETTLE_SECONDS = 15


def string(text):
    return struct.pack(">H", len(text)) + text.encode()


def packet(first_byte, body):
    return bytes([first_byte, len(body)]) + body


def connect_group(address, first):
    """Connects GROUP clients at once, and returns their sockets."""
    host, port = address.split(":")
    clients = {f"device-{index:06}": socket.create_connection((host, int(port))) for index in range(first, first + GROUP)}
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
    statuses = {name: pathlib.Path(f"/proc/{process.pid}/status").read_text() for name, process in cluster.processes.items()}
    return {name: int(re.search(r"RssAnon:\s*(\d+)", status)[1]) for name, status in statuses.items()}


def main():
    _, files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files, files))
    count = int(sys.argv[1]) if sys.argv[1:] else min(files - 1000, 25_000)
    servers = int(sys.argv[2]) if sys.argv[2:] else 3
    with Cluster(ascii_lowercase[:servers], settings=[f"--connections={count + GROUP}"]) as cluster:
        clients = connect_group(cluster.addresses[0], 0)
        before = settled_kib(cluster)
        while len(clients) < count:
            clients += connect_group(cluster.addresses[0], len(clients))
        for name, after in settled_kib(cluster).items():
            report(f"server {name}", connections=len(clients) if name == "a" else 0, sessions=len(clients),
                   rss_mib=after / 1024, kib_per_client=(after - before[name]) / (len(clients) - GROUP))


if __name__ == "__main__":
    main()
