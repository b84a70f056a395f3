#!/usr/bin/env python3
"""Measures what light traffic costs, on new servers with default settings.

    cargo build --release -p restante
    benches/cost/quiet.py [WORKLOAD] [--wheel FILE] [--readings N]     (set RESTANTE to measure another build)

    tasks     Server CPU time, bytes written and log entries per job. One thread enqueues 1,500 tasks on three servers,
              one at a time and 200 a second, as a web application does. This is the default.
    result    The time from an enqueue to its result, for 1,000 tasks in sequence on three servers.
    qos0      Bytes that one server writes per MQTT reading, at QoS 0 and twice a second. It sends 20 readings without a
              subscriber, then 20 to a clean session.
    retained  The same for 6 retained readings, one every 10 s, without a subscriber.
    empty     The largest RSS among three servers that have just become ready.

`tasks` and `result` need the Python client, either installed or as --wheel, and pydantic. A checkpoint counts only if
it falls within the run, so raise --readings for a long-term average. The temporary directory must be on a disk. Prints
one JSON object.
"""

import argparse
import contextlib
import socket
import statistics
import sys
import tempfile
import time
import zipfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from common import Cluster, report
from mqtt.devices import packet, string

JOBS = 1500
JOBS_PER_SECOND = 200
ROUND_TRIPS = 1000
TOPIC = "home/kitchen/temperature"
READING = b"21.5"
# Keeps the writes that a new connection causes out of the measurement.
SETTLE_SECONDS = 5
TIMEOUT_SECONDS = 30


def written_bytes(cluster):
    written = sum(cluster.proc_values("io", "write_bytes").values())
    if not written:
        raise SystemExit(
            f"the kernel does not count writes to {cluster.directory}: set TMPDIR to a directory on a disk"
        )
    return written


def paced(count, interval):
    """Yields `count` numbers, one every `interval` seconds."""
    start = time.monotonic()
    for number in range(count):
        time.sleep(max(0, start + number * interval - time.monotonic()))
        yield number


@contextlib.contextmanager
def noop_task(cluster, jobs):
    """Yields a task with a running worker, and a finished warm-up job. Checks at the end that `jobs` more have run."""
    import restante

    application = restante.Tasks(restante.connect(cluster.servers))
    done = []

    @application.task(name="noop")
    def noop(number: int) -> None:
        done.append(number)

    with application.background_worker():
        first = noop.enqueue(-1)
        first.result(timeout=TIMEOUT_SECONDS)
        yield noop, first
    if sorted(done) != list(range(-1, jobs)):
        raise SystemExit(f"expected one run of each of {jobs + 1} jobs, but {len(set(done))} ran {len(done)} times")


def tasks():
    with Cluster("abc") as cluster, noop_task(cluster, JOBS) as (noop, first):
        cpu = sum(cluster.cpu_seconds().values())
        written = written_bytes(cluster)
        waits = []
        for number in paced(JOBS, 1 / JOBS_PER_SECOND):
            sent = time.monotonic()
            last = noop.enqueue(number)
            waits.append(time.monotonic() - sent)
        last.result(timeout=TIMEOUT_SECONDS)
        return {
            "cpu_us": 1e6 * (sum(cluster.cpu_seconds().values()) - cpu) / JOBS,
            "written_bytes": (written_bytes(cluster) - written) / JOBS,
            # The bits of an id above the lowest 16 are the index of its log entry.
            "entries": ((last.id >> 16) - (first.id >> 16)) / JOBS,
            "enqueue_p50_us": 1e6 * statistics.median(waits),
        }


def result():
    with Cluster("abc") as cluster, noop_task(cluster, ROUND_TRIPS) as (noop, _):
        waits = []
        for number in range(ROUND_TRIPS):
            sent = time.monotonic()
            noop.enqueue(number).result(timeout=TIMEOUT_SECONDS)
            waits.append(1e6 * (time.monotonic() - sent))
        return {"p50_us": statistics.median(waits), "p99_us": statistics.quantiles(waits, n=100)[-1]}


def expect(client, expected):
    received = b""
    while len(received) < len(expected) and (more := client.recv(len(expected) - len(received))):
        received += more
    if received != expected:
        raise SystemExit(f"expected the MQTT packets {expected!r}, but received {received!r}")


def connect(cluster, name):
    """Opens a clean session of MQTT 3.1.1."""
    host, port = cluster.addresses["a"].split(":")
    client = socket.create_connection((host, int(port)), TIMEOUT_SECONDS)
    # A Keep Alive of 0 needs no pings.
    client.sendall(packet(0x10, string("MQTT") + b"\x04\x02\x00\x00" + string(name)))
    expect(client, b"\x20\x02\x00\x00")
    return client


def subscribe(cluster):
    client = connect(cluster, "display")
    client.sendall(packet(0x82, b"\x00\x01" + string(TOPIC) + b"\x00"))
    expect(client, b"\x90\x03\x00\x01\x00")
    return client


def written_per_reading(cluster, sensor, publish, readings, interval):
    time.sleep(SETTLE_SECONDS)
    before = written_bytes(cluster)
    for _ in range(readings):
        sensor.sendall(publish)
        time.sleep(interval)
    return (written_bytes(cluster) - before) / readings


def qos0(readings):
    publish = packet(0x30, string(TOPIC) + READING)
    with Cluster("a") as cluster, connect(cluster, "sensor") as sensor:
        unsubscribed = written_per_reading(cluster, sensor, publish, readings, 0.5)
        with subscribe(cluster) as display:
            subscribed = written_per_reading(cluster, sensor, publish, readings, 0.5)
            expect(display, publish * readings)
        return {"written_bytes": subscribed, "written_bytes_without_subscriber": unsubscribed}


def retained(readings):
    publish = packet(0x31, string(TOPIC) + READING)
    with Cluster("a") as cluster, connect(cluster, "sensor") as sensor:
        written = written_per_reading(cluster, sensor, publish, readings, 10)
        with subscribe(cluster) as display:
            expect(display, publish)
        return {"written_bytes": written}


def empty():
    with Cluster("abc") as cluster:
        return {"rss_mib": max(cluster.proc_values("status", "VmRSS").values()) / 1024}


def main():
    workloads = {
        "tasks": tasks,
        "result": result,
        "qos0": lambda: qos0(arguments.readings or 20),
        "retained": lambda: retained(arguments.readings or 6),
        "empty": empty,
    }
    parser = argparse.ArgumentParser(usage=__doc__)
    parser.add_argument("workload", nargs="?", choices=workloads, default="tasks")
    parser.add_argument("--wheel")
    parser.add_argument("--readings", type=int)
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as packages:
        if arguments.wheel:
            with zipfile.ZipFile(arguments.wheel) as wheel:
                wheel.extractall(packages)
            sys.path.insert(0, packages)
        report(arguments.workload, **workloads[arguments.workload]())


if __name__ == "__main__":
    main()
