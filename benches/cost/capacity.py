#!/usr/bin/env python3
"""Measures the costs behind docs/how-to/plan-capacity.md.

    cargo build --release -p restante
    benches/cost/capacity.py devices [--devices N]          an MQTT device, on its own server and on every other
    benches/cost/capacity.py replicas [--servers 3,5,9]     a message, on the leader and on every other server
    benches/cost/capacity.py idle [--servers 3,5,9]         the traffic between servers that have no clients
    benches/cost/capacity.py stopped [--rounds N]           W2 while a non-voter runs, or is stopped, killed or absent

Three servers vote. Memory is the anonymous RSS, which does not include the kernel's sockets. Needs only Python 3 on
Linux. Prints one JSON object per measurement.
"""

import argparse
import functools
import os
import signal
import socket
import statistics
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from common import Cluster, raise_open_file_limit, report, summary
from mqtt.devices import GROUP, connect_group, settled_kib

IDLE_SECONDS = 10


def names(count):
    return [f"s{index:02}" for index in range(count)]


def settle(cluster):
    """Waits until the cluster is healthy and has no surplus voters, and returns its status."""

    def is_settled(status):
        is_healthy = status.get("health") == "healthy" and status["leader"]
        return is_healthy and status["voters"] <= status["max_voters"]

    return cluster.wait_for_status("the cluster is healthy and has no surplus voters", is_settled)


def peer_bytes(cluster, name):
    """The bytes in both directions of the connections that a server has opened to the others."""
    return sum(
        row["sent_bytes"] + row["received_bytes"] for row in cluster.api("GET", "status", server=name)["servers"]
    )


def cost_of(cluster, name, work):
    """Runs `work`, and returns its result, each server's CPU time in µs, and the peer traffic of the server `name`."""
    traffic = peer_bytes(cluster, name)
    before = cluster.cpu_seconds()
    result = work()
    used = {server: 1e6 * (total - before[server]) for server, total in cluster.cpu_seconds().items()}
    return result, used, peer_bytes(cluster, name) - traffic


def devices(options):
    """Every device has a persistent session and one subscription, and has sent and received one message at QoS 1."""
    files = raise_open_file_limit()
    count = min(options.devices, files - 1000) // GROUP * GROUP
    with Cluster(names(4), arguments=[f"--connections={count + 2 * GROUP}"]) as cluster:
        status = settle(cluster)
        leader = status["leader"]
        own = min((row["voter"], row["name"]) for row in status["servers"] if row["name"] != leader)[1]
        other = next(name for name in cluster.names if name not in (own, leader))
        address = cluster.addresses[own]
        clients = connect_group(address, 0)
        before = settled_kib(cluster)
        _, empty, _ = cost_of(cluster, leader, lambda: time.sleep(IDLE_SECONDS))

        def connect():
            while len(clients) < count + GROUP:
                clients.extend(connect_group(address, len(clients)))

        def ping():
            for client in clients:
                client.sendall(b"\xc0\x00")
                if client.recv(2, socket.MSG_WAITALL) != b"\xd0\x00":
                    raise SystemExit("a device got no PINGRESP")

        _, connecting, traffic = cost_of(cluster, leader, connect)
        after = settled_kib(cluster)
        _, idle, _ = cost_of(cluster, leader, lambda: time.sleep(IDLE_SECONDS))
        _, pinging, _ = cost_of(cluster, leader, ping)
        for role, name in [("own server", own), ("leader", leader), ("other server", other)]:
            report(
                f"device on {role}",
                devices=count,
                kib=(after[name] - before[name]) / count,
                connect_cpu_us=connecting[name] / count,
                ping_cpu_us=pinging[name] / len(clients),
                idle_cpu_us_per_s=(idle[name] - empty[name]) / IDLE_SECONDS / count,
            )
        report("device in the log", connect_bytes_per_replica=traffic / count / 3)


def replicas(options):
    """All clients use the leader, so the others only replicate. W2 shows the cost of an entry: it has no batches."""
    for count in options.servers:
        with Cluster(names(count)) as cluster:
            leader = settle(cluster)["leader"]
            for workload in [["w2"], ["w1", "--seconds", 5]]:
                load = functools.partial(cluster.bench, *workload, server=leader)
                result, used, traffic = cost_of(cluster, leader, load)
                messages = result["delivered"]
                on_leader = used.pop(leader)
                report(
                    f"{workload[0]} on {count} servers",
                    messages=messages,
                    leader_cpu_us=on_leader / messages,
                    other_cpu_us=statistics.median(used.values()) / messages,
                    bytes_per_replica=traffic / messages / (count - 1),
                )


def idle(options):
    for count in options.servers:
        with Cluster(names(count)) as cluster:
            leader = settle(cluster)["leader"]
            follower = next(name for name in reversed(cluster.names) if name != leader)
            _, used, traffic = cost_of(cluster, follower, lambda: time.sleep(IDLE_SECONDS))
            percent = {name: micros / IDLE_SECONDS / 1e4 for name, micros in used.items()}
            # The others open as many connections to this server as it opens to them.
            report(
                f"{count} idle servers",
                leader_cpu_percent=percent.pop(leader),
                other_cpu_percent=statistics.median(percent.values()),
                kib_per_s=2 * traffic / IDLE_SECONDS / 1024,
            )


def stopped(options):
    """Each round measures every case once. `absent` is a second cluster of three servers, which is otherwise idle."""
    with Cluster(names(4)) as cluster, Cluster(names(3)) as small:
        spare = next(row["name"] for row in settle(cluster)["servers"] if not row["voter"])

        def w2(target, disturb=lambda: None, restore=lambda: None):
            leader = settle(target)["leader"]
            disturb()
            result = target.bench("w2", server=leader)
            restore()
            return result["confirm"]

        def send(number):
            return lambda: cluster.processes[spare].send_signal(number)

        cases = {
            "running": lambda: w2(cluster),
            "stopped": lambda: w2(cluster, send(signal.SIGSTOP), send(signal.SIGCONT)),
            "killed": lambda: w2(cluster, lambda: cluster.kill(spare), lambda: cluster.start(spare)),
            "absent": lambda: w2(small),
        }
        order = list(cases)
        rounds = [{case: cases[case]() for case in order[at % 4 :] + order[: at % 4]} for at in range(options.rounds)]
    for case in cases:
        values = {key: statistics.median(one[case][key] for one in rounds) for key in ["p50_us", "p99_us"]}
        for base in ["running", "absent"]:
            values[f"p50_to_{base}"] = summary([one[case]["p50_us"] / one[base]["p50_us"] for one in rounds])
        report(f"W2 publish ack, non-voter {case}", rounds=len(rounds), **values)


def main():
    measurements = {function.__name__: function for function in [devices, replicas, idle, stopped]}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("measurement", choices=measurements)
    parser.add_argument("--devices", type=int, default=18_000)
    parser.add_argument("--servers", type=lambda text: list(map(int, text.split(","))), default=[3, 5, 9, 15])
    parser.add_argument("--rounds", type=int, default=8)
    options = parser.parse_args()
    os.environ["RESTANTE_VOTERS"] = "3"
    measurements[options.measurement](options)


if __name__ == "__main__":
    main()
