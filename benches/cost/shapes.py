#!/usr/bin/env python3
"""Measures what one server spends per operation, for a plain queue and for the costliest common shapes of traffic.

    benches/cost/shapes.py OLD NEW [--shapes NAME[:SIZE],...] [--rounds N]

The builds take turns, and each measurement has a new server. It prints one JSON object per measurement, and then the
ratios NEW / OLD. `cpu_us`, `written` and `read` (bytes of files) and `entries` (of the log) are per operation.
"""

import argparse
import contextlib
import os
import socket
import sys
import time
from pathlib import Path

import amqp

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from common import Cluster, alternating, raise_open_file_limit, ratios, report, summary

QUEUE = "jobs"
# The function and the default size of each shape, by its name.
SHAPES = {}


class Server(Cluster):
    """One server, and the figures of one measurement."""

    def __init__(self, binary):
        super().__init__("a", binary=binary)
        self.figures = {}

    def connect(self, **options):
        return amqp.Connection(self["a"].port, **options)

    def metric(self, name):
        return self.metrics("a")[name]

    def wait_for_checkpoint(self):
        """Waits until the backlog has left memory, as any does that is a few seconds old."""
        index = self.metric("applied_index")
        deadline = time.monotonic() + 10
        self.wait_until("a checkpoint", lambda: self.metric("checkpoint_index") >= index or time.monotonic() > deadline)

    def counters(self):
        return {
            "cpu_us": self.cpu_seconds()["a"] * 1e6,
            "written": self.proc_values("io", "write_bytes")["a"],
            "read": self.proc_values("io", "rchar")["a"],
        }

    @contextlib.contextmanager
    def measuring(self, operations):
        # The index is read outside the measurement, because the metrics of many queues take CPU time.
        before = {"entries": self.metric("applied_index"), **self.counters()}
        yield
        after = {**self.counters(), "entries": self.metric("applied_index")}
        self.figures.update({name: (value - before[name]) / operations for name, value in after.items()})


def shape(size):
    """Registers a function as a shape with this default size."""

    def register(function):
        SHAPES[function.__name__] = function, size
        return function

    return register


def pass_through(server, client, messages, window=500):
    """Measures messages that are confirmed, delivered and acked."""
    client.call(amqp.declare(QUEUE))
    client.work(QUEUE)
    with server.measuring(len(messages)):
        client.publish(messages, window)
        client.receive(len(messages))
        client.ready(QUEUE)


@shape(200_000)
def plain(server, client, size):
    """The reference for bulk traffic."""
    pass_through(server, client, [amqp.message(QUEUE)] * size)


@shape(2000)
def single(server, client, size):
    """The reference for one message at a time."""
    pass_through(server, client, [amqp.message(QUEUE)] * size, window=1)


@shape(100)
def groups(server, client, size):
    """SIZE customers have each sent 1,000 jobs of 1 kB in bulk, and are served in turn."""
    server.api("PUT", f"queues/{QUEUE}", {})
    for group in range(size):
        job = {"to": {"queue": QUEUE}, "payload": "x" * 1000, "group": str(group)}
        server.api("POST", "messages/batch", {"messages": [job] * 1000})
    server.wait_for_checkpoint()
    jobs = min(10, size) * 1000
    with server.measuring(jobs):
        client.work(QUEUE, 100)
        client.receive(jobs)


@shape(100)
def survivors(server, client, size):
    """One in SIZE messages of a backlog is dead-lettered, and the others are acked. See `disk_per_live_byte`."""
    route = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"}
    client.call(amqp.declare("dead"), amqp.declare(QUEUE, arguments=route))
    client.publish([amqp.message(QUEUE, body=os.urandom(1000))] * 60_000)
    server.wait_for_checkpoint()
    with server.measuring(60_000):
        client.work(QUEUE, settle=lambda tag: amqp.ack(tag) if tag % size else amqp.reject(tag))
        client.receive(60_000)
        time.sleep(15)
    server.figures["disk_per_live_byte"] = server.metric("checkpoint_size_bytes") / (client.ready("dead") * 1000)


@shape(200)
def blocked(server, client, size):
    """SIZE publishers each wait with one message of 64 KiB for a full queue. An operation is one second of that."""
    server.api("PUT", f"queues/{QUEUE}", {"max_messages": 1})
    client.publish([amqp.message(QUEUE)])
    publishers = [server.connect() for _ in range(size)]
    for publisher in publishers:
        publisher.send(amqp.message(QUEUE, body=b"x" * 65_536))
    time.sleep(6)
    with server.measuring(5):
        time.sleep(5)


@shape(1000)
def pollers(server, client, size):
    """SIZE idle workers long-poll one queue over HTTP, and 100 jobs arrive one at a time."""
    client.call(amqp.declare(QUEUE))
    request = f"POST /v1/queues/{QUEUE}/receive?wait=60 HTTP/1.1\r\nHost: localhost\r\nContent-Length: 0\r\n\r\n"
    polls = [socket.create_connection(("127.0.0.1", server["a"].port)) for _ in range(size)]
    for poll in polls:
        poll.sendall(request.encode())
    time.sleep(2)
    with server.measuring(100):
        for _ in range(100):
            client.publish([amqp.message(QUEUE)])
            time.sleep(0.03)
    if client.ready(QUEUE) > max(0, 100 - size) + 10:
        raise RuntimeError("the polls have not got the jobs")


@shape(2000)
def headers(server, client, size):
    """A headers exchange has SIZE bindings, of which one matches."""
    tables = [{"tenant": str(tenant), "kind": "order"} for tenant in range(size)]
    client.call(amqp.declare(QUEUE), amqp.declare_exchange("orders", "headers"))
    client.call(*(amqp.bind(QUEUE, "orders", arguments={"x-match": "all", **table}) for table in tables))
    pass_through(server, client, [amqp.message("", "orders", headers=tables[n % size]) for n in range(1000)])


@shape(1000)
def fanout(server, client, size):
    """Events of 16 KiB with different keys each reach SIZE queues, in a cluster with two namespaces. See `written`."""
    server.api("POST", "namespaces", {"name": "second"})
    client.call(amqp.declare_exchange("events", "topic"))
    for number in range(size):
        client.call(amqp.declare(f"queue-{number}"), amqp.bind(f"queue-{number}", "events", "#"))
    with server.measuring(300):
        client.publish([amqp.message(f"order.{n}", "events", b"x" * 16_384) for n in range(300)], window=100)


@shape(1000)
def transient(server, _client, size):
    """Messages without confirms go to an exclusive queue with `no-ack`, like RPC replies and Celery's events."""
    client = server.connect(confirms=False)
    client.call(amqp.declare(QUEUE, amqp.EXCLUSIVE), amqp.consume(QUEUE, no_ack=True))
    with server.measuring(size):
        for received in range(1, size + 1):
            client.send(amqp.message(QUEUE))
            client.receive(received)
            time.sleep(0.002)


@shape(2000)
def prefetch1(server, client, size):
    """One worker with a prefetch of 1 drains a backlog."""
    client.call(amqp.declare(QUEUE))
    client.publish([amqp.message(QUEUE)] * size)
    with server.measuring(size):
        client.work(QUEUE, 1)
        client.receive(size)


@shape(1000)
def get(server, client, size):
    """One worker drains a backlog with `basic.get` and acks, as Symfony Messenger does."""
    client.call(amqp.declare(QUEUE))
    client.publish([amqp.message(QUEUE)] * size)
    with server.measuring(size):
        for tag in range(1, size + 1):
            client.call(amqp.get(QUEUE))
            client.send(amqp.ack(tag))


@shape(20_000)
def idle_queues(server, _client, size):
    """SIZE queues exist, and nothing happens. An operation is one second of that."""
    clients = [server.connect() for _ in range(100)]
    for number in range(size):
        clients[number % len(clients)].send(amqp.declare(f"queue-{number}"))
    for client in clients:
        client.socket.shutdown(socket.SHUT_WR)
        while client.socket.recv(1 << 18):
            pass
    time.sleep(15)
    with server.measuring(30):
        time.sleep(30)


def measure(binary, name, size):
    with Server(binary) as server:
        SHAPES[name][0](server, server.connect(), size)
        report(name, size=size, binary=str(binary), **server.figures)
        return server.figures


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("old", type=Path)
    parser.add_argument("new", type=Path)
    parser.add_argument("--shapes", default=",".join(SHAPES), help="default: %(default)s")
    parser.add_argument("--rounds", type=int, default=3, help="default: %(default)s")
    options = parser.parse_args()
    raise_open_file_limit()
    lines = []
    for word in options.shapes.split(","):
        name, _, size = word.partition(":")
        if name not in SHAPES:
            parser.error(f"unknown shape {name}; the shapes are {', '.join(SHAPES)}")
        old, new = [], []
        for order in alternating([(options.old, old), (options.new, new)], options.rounds):
            for binary, results in order:
                results.append(measure(binary, name, int(size or SHAPES[name][1])))
        for figure in old[0]:
            before, after = ([result[figure] for result in results] for results in (old, new))
            ratio = summary(ratios(after, before), ".3f") if all(before) else "–"
            lines.append(f"| `{word}` | {figure} | {summary(before, ',.2f')} | {summary(after, ',.2f')} | {ratio} |")
    print("", "| shape | figure | OLD | NEW | NEW / OLD |", "|---|---|---|---|---|", *lines, sep="\n")


if __name__ == "__main__":
    main()
