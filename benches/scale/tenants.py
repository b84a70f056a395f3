#!/usr/bin/env python3
"""Compares how long one tenant's work makes another tenant's send wait, in two builds.

    benches/scale/tenants.py BASELINE CANDIDATE [--rounds N] [--rows NAME,...] [--scale FRACTION]
                             [--threads N] [--reads]

Each row starts a server, fills the namespace `t`, and performs one action there. Meanwhile another process publishes in
the namespace `default`, one message at a time. The row's result is the longest of those sends, from just before the
action until the server has finished the work that it deferred. `wait_ms` is wall time. `cpu_ms` is the CPU time of all
threads of the server during one send. It depends less on the machine's load and disk. With `--threads 1` it is the work
that the send has waited for, plus any background work at that time, such as a checkpoint.

A round runs each row once per binary, and the order alternates. Prints one JSON object per row with the medians and
ranges, and the ratio of the candidate's median to that of the baseline's worst row. With release 0.3.0 or later as the
baseline, no ratio should exceed 1 by more than noise.

Needs Linux and Python 3. Use release builds.
"""

import argparse
import concurrent.futures
import functools
import http.client
import itertools
import json
import multiprocessing
import socket
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from common import TIMEOUT_SECONDS, Cluster, alternating, cpu_seconds, report, spread
from mqtt.devices import packet, string

# The other tenant pauses for this long between sends, so that it leaves the server mostly idle.
SEND_PAUSE_SECONDS = 0.002
# The server has finished once it uses less than this share of a core, which the other tenant's sends stay below.
IDLE_LOAD = 0.3
SETTLE_SECONDS_MAX = 15


class Server:
    """The only server of a cluster with authentication. It gets the namespace `t` and its administrator `hub`."""

    def __init__(self, cluster, scale):
        self.scale = scale
        self.port = cluster["a"].port
        self.process = cluster.processes["a"]
        self.root = cluster.token
        self.call("POST", "namespaces", {"name": "t"}, self.root)
        self.hub = self.user("hub", ["admin"])

    def connect(self):
        return http.client.HTTPConnection("127.0.0.1", self.port, timeout=TIMEOUT_SECONDS)

    def call(self, method, path, body=None, token=None, connection=None):
        """Makes a request, as `hub` by default, and repeats it while the server is too busy. Exits on other errors."""
        headers = {"Authorization": f"Bearer {token or self.hub}", "Content-Type": "application/json"}
        connection = connection or self.connect()
        for _ in range(100):
            connection.request(method, f"/v1/{path}", None if body is None else json.dumps(body), headers)
            response = connection.getresponse()
            answer = json.loads(response.read() or "null")
            if response.status < 300:
                return answer
            if response.status not in (503, 504):
                break
            time.sleep(0.05)
        raise SystemExit(f"{method} {path}: {response.status} {answer}")

    def call_all(self, requests):
        with concurrent.futures.ThreadPoolExecutor(32) as pool:
            list(pool.map(lambda request: self.call(*request), requests))

    def user(self, name, permissions):
        self.call("POST", "roles?namespace=t", {"name": name, "permissions": permissions}, self.root)
        self.call("POST", "users?namespace=t", {"name": name, "roles": [name]}, self.root)
        return self.call("POST", "tokens?namespace=t", {"user": name}, self.root)["token"]

    def scaled(self, count):
        return range(max(1, round(count * self.scale)))

    def runnable_seconds(self):
        """The time for which the server's threads have run or waited for a core."""
        total = 0
        for path in Path(f"/proc/{self.process.pid}/task").glob("*/schedstat"):
            try:
                total += sum(map(int, path.read_text().split()[:2]))
            except OSError:
                pass  # The thread has ended.
        return total / 1e9

    def settle(self, period):
        """Waits until the server is nearly idle for `period` seconds."""
        for _ in range(round(SETTLE_SECONDS_MAX / period)):
            before = self.runnable_seconds()
            time.sleep(period)
            if self.runnable_seconds() - before < IDLE_LOAD * period:
                return


class Session:
    """A persistent MQTT 3.1.1 session of `hub`."""

    def __init__(self, server, client):
        self.link = socket.create_connection(("127.0.0.1", server.port), TIMEOUT_SECONDS).makefile("rwb")
        connect = string("MQTT") + b"\4\xc0\0\0" + string(client) + string("hub") + string(server.hub)
        assert self.exchange(0x10, [connect], 4) == b"\x20\2\0\0"

    def exchange(self, kind, bodies, answer_bytes):
        self.link.write(b"".join(packet(kind, body) for body in bodies))
        self.link.flush()
        answers = self.link.read(answer_bytes * len(bodies))
        assert len(answers) == answer_bytes * len(bodies), "the server has closed the session"
        return answers

    def subscribe(self, filters):
        for some in chunks(filters):
            expected = packet(0x90, b"\0\1" + b"\1" * len(some))
            assert (
                self.exchange(0x82, [b"\0\1" + b"".join(string(one) + b"\1" for one in some)], len(expected))
                == expected
            )

    def retain(self, topics):
        for some in chunks(topics):
            self.exchange(0x33, [string(topic) + n.to_bytes(2, "big") + b"1" for n, topic in enumerate(some, 1)], 4)


def chunks(items):
    items = iter(items)
    return iter(lambda: list(itertools.islice(items, 1000)), [])


def add_retained(server):
    Session(server, "writer").retain(f"site/{n // 1000}/{n % 1000}/state" for n in server.scaled(100_000))


def add_session(server, client):
    Session(server, client).subscribe(f"site/{n // 1000}/{n % 1000}/set" for n in server.scaled(100_000))


def add_overlapping_filters(server):
    """Subscribes to 16,384 filters, and returns 32 topics that each match all of them."""
    filters = ("/".join(levels) + "/+" for levels in itertools.product("a+", repeat=14))
    Session(server, "hub").subscribe(itertools.islice(filters, len(server.scaled(16_384))))
    return ["a." * 14 + str(n) for n in range(32)]


def delete_namespace(server):
    return lambda: server.call("DELETE", "namespaces/t?with_contents=true", None, server.root)


# Each row prepares its server, and returns the action.


def nothing(_):
    return lambda: None


def listing(server, permissions, requests=1):
    add_retained(server)
    reader = server.user("reader", [f"subscribe topic:site.*.*.reading{n}" for n in range(permissions)])
    return lambda: server.call_all([("GET", "mqtt/retained", None, reader)] * requests)


def schedules(server, rate):
    quotas = {"storage_bytes": 2 << 20, "messages_per_second": rate}
    server.call("PATCH", "namespaces/t/quotas", quotas, server.root)
    # The queues drop their oldest message, so that the storage quota never blocks a schedule.
    server.call_all(("PUT", f"queues/q{n}", {"max_messages": 1, "overflow": "drop-oldest"}) for n in range(400))
    tick = {"every_ms": 1000, "to": {"topic": "tick"}, "payload": "x"}
    server.call_all(("PUT", f"schedules/s{n}", tick) for n in server.scaled(1000))

    def action():
        server.call_all(("PUT", f"queues/q{n}/subscriptions/tick") for n in range(400))
        time.sleep(4)
        assert server.call("GET", "queues/q399")["stats"]["counters"]["received"] > 0
        server.call("DELETE", "topics/tick")

    return action


def end_session(server):
    add_session(server, "hub")
    return lambda: server.call("DELETE", "mqtt/sessions/hub")


def delete_sessions(server):
    for client in "abc":
        add_session(server, client)
    return delete_namespace(server)


def delete_queue(server):
    server.call("PUT", "queues/jobs", {})
    for jobs in chunks({"to": {"queue": "jobs"}, "key": str(n), "payload": "x"} for n in server.scaled(100_000)):
        assert server.call("POST", "messages/batch", {"messages": jobs})["accepted"] == len(jobs)
    return lambda: server.call("DELETE", "queues/jobs")


def delete_retained(server):
    add_retained(server)
    return delete_namespace(server)


def wildcards(server):
    add_retained(server)
    session = Session(server, "reader")
    return lambda: session.subscribe(f"site/+/+/reading{n}" for n in range(66))


def batch(server):
    messages = [{"to": {"topic": topic}, "payload": "x"} for topic in add_overlapping_filters(server)]
    return lambda: server.call("POST", "messages/batch", {"messages": messages})


def overview(server):
    server.call_all(("POST", "topics", {"name": topic}) for topic in add_overlapping_filters(server))
    return lambda: server.call("GET", "overview/topics")


ROWS = {
    "nothing": ("nothing", nothing),
    "listing": (
        "lists 100,000 hidden retained messages with 128 permissions",
        functools.partial(listing, permissions=128),
    ),
    "listing-1": ("the same with one permission", functools.partial(listing, permissions=1)),
    "schedules": ("1,000 one-second schedules to 400 queues, at 10 messages/s", functools.partial(schedules, rate=10)),
    "end-session": ("ends a session of 100,000 subscriptions", end_session),
    "delete-sessions": ("deletes a namespace with three such sessions", delete_sessions),
    "delete-queue": ("deletes a queue of 100,000 keyed jobs", delete_queue),
    "delete-retained": ("deletes a namespace of 100,000 retained messages", delete_retained),
    "wildcards": ("subscribes to 66 wildcard filters over those", wildcards),
    "batch": ("publishes a batch to 16,384 overlapping filters", batch),
    "overview": ("reads a topic overview with those filters", overview),
}
# These run only if they are named, because they could raise the baseline's worst row.
FURTHER_ROWS = {
    "many-listings": (
        "32 listings at once, with 4 permissions",
        functools.partial(listing, permissions=4, requests=32),
    ),
    "unlimited-schedules": ("the schedules without a rate quota", functools.partial(schedules, rate=None)),
}


def send_until_told(server, pipe, reads):
    """Runs in a process of its own, so that the action cannot delay it through the interpreter's lock."""
    send = functools.partial(server.call, "POST", "topics/other/messages", "x", server.root, server.connect())
    if reads:
        send = functools.partial(server.call, "GET", "queues", None, server.root, server.connect())
    wait = cpu = 0
    send()
    pipe.send("started")
    while not pipe.poll(SEND_PAUSE_SECONDS):
        start = time.monotonic()
        cpu_before = cpu_seconds(server.process)
        send()
        wait = max(wait, time.monotonic() - start)
        cpu = max(cpu, cpu_seconds(server.process) - cpu_before)
    pipe.send({"wait_ms": round(wait * 1000, 1), "cpu_ms": round(cpu * 1000, 1)})


def measure(binary, prepare, options):
    with Cluster("a", binary=binary, auth=True, arguments=[f"--threads={options.threads}"]) as cluster:
        server = Server(cluster, options.scale)
        action = prepare(server)
        server.settle(0.2)
        pipe, other_end = multiprocessing.Pipe()
        arguments = (server, other_end, options.reads)
        multiprocessing.get_context("fork").Process(target=send_until_told, args=arguments, daemon=True).start()
        other_end.close()
        pipe.recv()
        start = time.monotonic()
        action()
        action_ms = round((time.monotonic() - start) * 1000)
        server.settle(0.7)
        pipe.send("stop")
        return {**pipe.recv(), "action_ms": action_ms}


def summarize(runs):
    return {key: spread([run[key] for run in runs]) for key in runs[0]}


def main():
    rows = ROWS | FURTHER_ROWS
    epilog = "rows:\n" + "\n".join(f"  {name:21}{description}" for name, (description, _) in rows.items())
    parser = argparse.ArgumentParser(description=__doc__, epilog=epilog, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("baseline")
    parser.add_argument("candidate")
    parser.add_argument("--rounds", type=int, default=5, help="default: 5")
    parser.add_argument(
        "--rows", type=lambda names: names.split(","), default=list(ROWS), help="default: all but the last two"
    )
    parser.add_argument("--scale", type=float, default=1, help="the fraction of the objects to create; default: 1")
    parser.add_argument("--threads", type=int, default=1, help="of the server; default: 1")
    parser.add_argument("--reads", action="store_true", help="the other tenant lists its queues instead of sending")
    options = parser.parse_args()
    if options.rounds < 1 or not 0 < options.scale <= 1 or not set(options.rows) <= set(rows):
        parser.error("use at least one round, a scale of at most 1, and the rows that --help lists")

    builds = ["baseline", "candidate"]
    runs = {(row, build): [] for row in options.rows for build in builds}
    for number, order in enumerate(alternating(builds, options.rounds)):
        for row, build in itertools.product(options.rows, order):
            runs[row, build].append(measure(getattr(options, build), rows[row][1], options))
            print(f"round {number + 1}, {row}, {build}: {runs[row, build][-1]}", file=sys.stderr)

    results = {key: summarize(values) for key, values in runs.items()}

    def worst(build, measure, among=options.rows):
        return max(results[row, build][measure]["median"] for row in among)

    def ratios(among):
        measures = ["wait", "cpu"] if options.threads == 1 else ["wait"]
        return {f"{it}_ratio": worst("candidate", f"{it}_ms", among) / worst("baseline", f"{it}_ms") for it in measures}

    for row in options.rows:
        report(row, **ratios([row]), **{build: results[row, build] for build in builds})
    report("worst row", **ratios(options.rows), **{f"{build}_wait_ms": worst(build, "wait_ms") for build in builds})


if __name__ == "__main__":
    main()
