"""Network namespaces joined by a router in this process, which delays and drops IP packets.

Each host has a TUN device as its only link, so the hosts run the kernel's real TCP and cannot reach anything else.
Faults need neither netem nor a firewall.
"""

import collections
import contextlib
import ctypes
import fcntl
import heapq
import itertools
import os
import select
import signal
import socket
import struct
import subprocess
import sys
import threading
import time

from harness import Failure

TUNSETIFF = 0x400454CA
IFF_TUN = 0x0001
IFF_NO_PI = 0x1000
TCP_SYN = 0x02
TCP_ACK = 0x10
# The longest that a packet waits for a limited line.
QUEUE_SECONDS = 2

# `source` and `destination` are host names, `port` is the destination port, and `size` includes the headers.
Packet = collections.namedtuple("Packet", "source destination port is_syn size")


class Network:
    """Creates one namespace per host, and moves the calling thread into the last. `stack` undoes both.

    `drops` is a list of predicates on a `Packet`. `delay` is the one-way latency in seconds, of all packets or only of
    those to and from the host `distant`.
    """

    def __init__(self, stack, hosts, delay=0.0, distant=None):
        self.ips = {host: f"10.94.0.{number}" for number, host in enumerate(hosts, 1)}
        self.drops = []
        self._delay = delay
        self._distant = distant
        self._devices = {}
        # The bytes per second from one host to another, and when that direction is free again.
        self._rates = {}
        self._free_at = {}
        original = stack.enter_context(open("/proc/thread-self/ns/net"))
        stack.callback(enter, original)
        for host, ip in self.ips.items():
            subprocess.run(["ip", "netns", "add", namespace(host)], check=True)
            stack.callback(subprocess.run, ["ip", "netns", "delete", namespace(host)])
            with open(f"/run/netns/{namespace(host)}") as created:
                enter(created)
            self._devices[host] = os.open("/dev/net/tun", os.O_RDWR)
            stack.callback(os.close, self._devices[host])
            fcntl.ioctl(self._devices[host], TUNSETIFF, struct.pack("16sH22x", b"eth0", IFF_TUN | IFF_NO_PI))
            commands = f"address add {ip}/24 dev eth0\nlink set eth0 up\nlink set lo up\n"
            subprocess.run(["ip", "-batch", "-"], input=commands, text=True, check=True)
        stop = threading.Event()
        router = threading.Thread(target=self._route, args=[stop])
        router.start()
        stack.callback(router.join)
        stack.callback(stop.set)

    def limit(self, one, other, bytes_per_second):
        """Limits both directions between two hosts. Like a modem, each drops what it would have to queue for long."""
        self._rates |= {(one, other): bytes_per_second, (other, one): bytes_per_second}

    def _departure(self, packet):
        """When the packet has been transmitted, or `None` if it is dropped."""
        now = time.monotonic()
        route = (packet.source, packet.destination)
        if route not in self._rates:
            return now
        start = max(now, self._free_at.get(route, now))
        if start - now > QUEUE_SECONDS:
            return None
        self._free_at[route] = start + packet.size / self._rates[route]
        return self._free_at[route]

    def _route(self, stop):
        hosts = {socket.inet_aton(ip): host for host, ip in self.ips.items()}
        in_flight = []
        order = itertools.count()
        while not stop.is_set():
            timeout = max(0, in_flight[0][0] - time.monotonic()) if in_flight else 0.1
            for device in select.select(self._devices.values(), [], [], timeout)[0]:
                data = os.read(device, 65536)
                packet = parse(data, hosts)
                if packet and not any(drops(packet) for drops in self.drops) and (sent := self._departure(packet)):
                    delay = self._delay if self._distant in (None, packet.source, packet.destination) else 0
                    heapq.heappush(in_flight, (sent + delay, next(order), self._devices[packet.destination], data))
            while in_flight and in_flight[0][0] <= time.monotonic():
                *_, device, data = heapq.heappop(in_flight)
                with contextlib.suppress(OSError):
                    os.write(device, data)


def parse(data, hosts):
    """Returns the `Packet` for a TCP segment between two of `hosts`, and `None` for anything else."""
    source = hosts.get(data[12:16])
    destination = hosts.get(data[16:20])
    if data[0] >> 4 != 4 or data[9] != socket.IPPROTO_TCP or not source or not destination:
        return None
    port, flags = struct.unpack_from("!2xH9xB", data, (data[0] & 0xF) * 4)
    return Packet(source, destination, port, flags & (TCP_SYN | TCP_ACK) == TCP_SYN, len(data))


def namespace(host):
    return f"restante-test-{os.getpid()}-{host}"


def enter(namespace_file):
    if ctypes.CDLL(None, use_errno=True).setns(namespace_file.fileno(), 0) != 0:
        raise OSError(ctypes.get_errno(), f"cannot enter the network namespace {namespace_file.name}")


def run_cases(cases, run, names):
    """Passes the cases with these names, or all, to `run`, which returns a summary. Exits with 1 if any has failed."""
    known = {case.__name__: case for case in cases}
    if unknown := [name for name in names if name not in known]:
        sys.exit(f"unknown case {unknown[0]}: expected one of {', '.join(known)}")
    # Exit through the `with` blocks, which stop the servers and delete the namespaces.
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda *_: sys.exit(1))
    failures = 0
    for name in names or known:
        try:
            print(f"ok     {name}: {run(known[name])}", flush=True)
        except Failure as failure:
            failures += 1
            print(f"FAILED {name}: {failure}", *failure.__notes__, sep="\n", flush=True)
    sys.exit(1 if failures else 0)
