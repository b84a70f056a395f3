#!/usr/bin/env python3
"""Compares how long sends pause with and without TLS when the leader changes on a busy machine.

    benches/recovery/tls.py [ROUNDS [BUSY_LOOPS]]        (default: 11 rounds beside 8 busy loops)

Two clusters of five servers run side by side. Each round transfers the leadership, and then kills the leader, in one
cluster after the other, and the order alternates. Meanwhile each server gets 20 sends a second on an HTTP connection
that stays open. The pause is the longest time without a publish ack from any server. Needs only Python 3.
"""

import contextlib
import http.client
import itertools
import ssl
import statistics
import subprocess
import sys
import threading
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from common import Cluster, alternating, report, spread

SEND_INTERVAL_SECONDS = 0.05
# The time in which the clients connect, and the servers open the connections of a restarted one.
SETTLE_SECONDS = 2
# How long sends are watched once there is a new leader.
WATCH_SECONDS = 1.5


def send(cluster, name, acks, stop):
    """Sends to the server `name` until `stop` is set, and appends the time of each publish ack to `acks`."""
    if cluster.ca:
        context = ssl.create_default_context(cafile=cluster.ca)
        connection = http.client.HTTPSConnection(cluster.addresses[name], context=context, timeout=60)
    else:
        connection = http.client.HTTPConnection(cluster.addresses[name], timeout=60)
    headers = {"Authorization": f"Bearer {cluster.token}"}
    with contextlib.closing(connection):
        while not stop.wait(SEND_INTERVAL_SECONDS):
            try:
                connection.request("POST", "/v1/queues/jobs/messages", b"x", headers)
                response = connection.getresponse()
                response.read()
                if response.status < 300:
                    acks.append(time.monotonic())
            except (OSError, http.client.HTTPException):
                connection.close()


def pause_ms(cluster, change):
    """Calls `change` under traffic, and returns the longest pause from then on."""
    acks = []
    stop = threading.Event()
    senders = [threading.Thread(target=send, args=(cluster, name, acks, stop)) for name in cluster.names]
    for sender in senders:
        sender.start()
    try:
        time.sleep(SETTLE_SECONDS)
        began = time.monotonic()
        change()
        changed = time.monotonic()
        cluster.wait_until("sends resume", lambda: acks and acks[-1] > changed + WATCH_SECONDS)
    finally:
        stop.set()
        for sender in senders:
            sender.join()
    times = sorted(acks)
    return 1000 * max(later - earlier for earlier, later in itertools.pairwise(times) if later > began)


def measure_transfer(cluster):
    leader = cluster.leader()
    servers = cluster.api("GET", "status")["servers"]
    successor = next(server["name"] for server in servers if server["voter"] and server["name"] != leader)
    return pause_ms(cluster, lambda: cluster.api("PUT", "leader", {"server": successor}, server=leader))


def measure_kill(cluster):
    leader = cluster.leader()
    pause = pause_ms(cluster, lambda: cluster.kill(leader))
    cluster.start()
    cluster.wait_until_ready()
    return pause


@contextlib.contextmanager
def busy_loops(count):
    loops = [subprocess.Popen([sys.executable, "-c", "while True: pass"]) for _ in range(count)]
    try:
        yield
    finally:
        for loop in loops:
            loop.kill()
            loop.wait()


def main():
    if len(sys.argv) > 3 or not all(argument.isdigit() for argument in sys.argv[1:]):
        raise SystemExit(__doc__)
    rounds = int(sys.argv[1]) if sys.argv[1:] else 11
    loops = int(sys.argv[2]) if sys.argv[2:] else 8
    changes = {"transfer": measure_transfer, "kill": measure_kill}
    with Cluster("abcde", auth=True) as plain, Cluster("abcde", secure=True) as secure:
        clusters = [("plain", plain), ("tls", secure)]
        pauses = {(change, kind): [] for change in changes for kind, _ in clusters}
        for _, cluster in clusters:
            cluster.run("queue", "create", "jobs")
        with busy_loops(loops):
            for order in alternating(clusters, rounds):
                for (change, measure), (kind, cluster) in itertools.product(changes.items(), order):
                    pauses[change, kind].append(measure(cluster))
    for (change, kind), values in pauses.items():
        report(f"{change}, {kind}", **{f"{name}_ms": value for name, value in spread(values).items()})
    for change in changes:
        ratio = statistics.median(pauses[change, "tls"]) / statistics.median(pauses[change, "plain"])
        report(f"{change}, tls / plain", ratio_of_medians=ratio)


if __name__ == "__main__":
    main()
