"""Plays random MQTT sessions against Mosquitto and Restante, and compares what the clients observe after each step.

    RESTANTE_SERVERS=HOST:PORT,... differential.py [--seeds A..B] [--mosquitto PATH]

It starts Mosquitto itself. A failing seed is shrunk, and printed with both observations. `differences.py` has the known
differences, each of which the guide for users of Mosquitto must explain.
"""

import argparse
import dataclasses
import os
import secrets
import subprocess
import sys
import tempfile
import time
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext
from typing import NamedTuple

from differences import DIFFERENCES, split
from harness import REPOSITORY, free_port, is_listening, release_port, wait_until
from scripts import MEMBERS, Connect, Disconnect, Drop, Generator, Publish, Subscribe, Unsubscribe, Withhold, after, is_possible
from wire import TIMEOUT_SECONDS, Connection, Message, Reply

GUIDE = REPOSITORY / "docs/reference/mosquitto.md"
GROUPS = {member.split("-")[0] for member in MEMBERS}

# The limits are out of the way, and every version sends one copy per subscription, as 2.1 does by default.
MOSQUITTO_SETTINGS = """
allow_anonymous true
allow_duplicate_messages true
max_inflight_messages 1000
max_packet_size 16000000
set_tcp_nodelay true
log_dest none
"""


class Player:
    """Plays steps against one broker. After each step, a barrier collects all that the step has caused."""

    def __init__(self, addresses):
        self.addresses = addresses
        self.run = secrets.token_hex(6)
        self.connections = {}
        self.events = defaultdict(list)
        self.unreleased = defaultdict(dict)
        self.open(Connect("wills", 5, True, 0))

    def play(self, step, session, shared_counts):
        """Returns the events of each client and group. Waits until each group has the messages in `shared_counts`."""
        try:
            self.perform(step, session)
            self.barrier([step.client])
            self.await_groups(shared_counts)
            self.barrier([client for client in self.connections if client != "wills"])
        except TimeoutError:
            self.events[step.client].append(Reply("timeout"))
            self.close()
        observed = defaultdict(list)
        for client, events in self.events.items():
            for event in events if client != "wills" else ():
                if isinstance(event, Message):
                    observed[client.split("-")[0]].append(event._replace(topic=event.topic.replace(self.run, "@")))
                else:
                    observed[client].append(event)
            events.clear()
        return observed

    def perform(self, step, session):
        connection = self.connections.get(step.client)
        if not isinstance(step, Connect) and not (connection and connection.open):
            return
        match step:
            case Connect():
                self.open(step)
                if connection:
                    connection.receive_until(lambda: False)
            case Publish():
                for index in range(step.count):
                    payload = step.payload + (b".%d" % index if index else b"") + b"." * step.padding
                    connection.publish(self.name(step.topic), payload, step.qos, step.retain, step.properties, step.alias)
            case Subscribe():
                connection.subscribe([(self.name(f.text), f.options()) for f in step.filters], step.identifier)
            case Unsubscribe():
                connection.unsubscribe(map(self.name, step.filters))
            case Withhold():
                connection.withheld = step.acks
            case Disconnect():
                with self.awaiting_will(session.connect.will) if step.with_will else nullcontext():
                    connection.disconnect(4 if step.with_will else 0, step.properties)
                    connection.receive_until(lambda: False)
            case Drop():
                with self.awaiting_will(session.connect.will):
                    connection.close()

    def open(self, step):
        address = self.addresses[step.server % len(self.addresses)]
        connection = Connection(address, step.version, self.events[step.client], self.unreleased[step.client])
        self.connections[step.client] = connection
        will = step.will and dataclasses.replace(step.will, topic=self.name(step.will.topic))
        connection.connect(f"{self.run}-{step.client}", step.clean, step.properties, will)
        connection.receive_replies()
        connection.subscribe([(self.marker_topic(step.client), 0)])
        connection.receive_replies()

    @contextmanager
    def awaiting_will(self, will):
        """Waits at the end of the block until the will is published."""
        watcher = self.connections["wills"]
        topic = self.name(will.topic)
        watcher.subscribe([(topic, 1)])
        watcher.receive_replies()
        yield
        watcher.receive_until(lambda: any(isinstance(e, Message) and e.payload == will.payload for e in watcher.events))
        watcher.unsubscribe([topic])
        watcher.receive_replies()

    def barrier(self, clients):
        """Each client sends itself a marker, which the broker handles after the client's earlier packets, and delivers
        after its earlier messages. That repeats until only the marker arrives, because acks can release more messages."""
        while clients := [client for client in clients if self.connections[client].open]:
            for client in clients:
                self.connections[client].receive_replies()
                self.connections[client].publish(self.marker_topic(client), b"")
            clients = [client for client in clients if self.await_marker(client)]

    def await_marker(self, client):
        """Returns whether anything arrived before the marker."""
        connection = self.connections[client]
        events = self.events[client]
        before = len(events)
        connection.receive_until(lambda: len(events) > before and events[-1][0] == self.marker_topic(client))
        if connection.open:
            events.pop()
        return len(events) > before

    def await_groups(self, counts):
        """A marker can overtake the messages of a shared subscription, so this waits for their number instead."""
        deadline = time.monotonic() + TIMEOUT_SECONDS
        for group, count in counts.items():
            members = [client for client in self.connections if client.startswith(f"{group}-")]
            while sum(isinstance(e, Message) for member in members for e in self.events[member]) < count:
                if time.monotonic() > deadline:
                    raise TimeoutError
                self.barrier(members)

    def marker_topic(self, client):
        return f"marker/{client}/{self.run}"

    def name(self, topic):
        return topic.replace("@", self.run)

    def close(self):
        for connection in self.connections.values():
            connection.close()


class Mismatch(NamedTuple):
    """`steps` ends with the step after which `client` has observed different events."""

    steps: list
    client: str
    mosquitto: list
    restante: list


def canonical(client, events):
    """Sorts events, except where MQTT defines an order: among a client's messages of one topic, QoS and subscription."""
    replies, messages = split(events)
    messages.sort(key=None if client in GROUPS else lambda m: (m.topic, m.qos, m.identifier))
    return sorted(replies, key=repr) + messages


def compare(script, brokers, counts):
    """Returns the first `Mismatch`, or `None`. Skips the steps that are not possible, so any part of a script is a script."""
    players = [Player(addresses) for addresses in brokers]
    sessions = {}
    played = []
    try:
        for step in script:
            session = sessions.get(step.client)
            if not is_possible(step, session) or any(d.avoid and d.avoid(step, session) for d in DIFFERENCES):
                continue
            played.append(step)
            expected = players[0].play(step, session, {})
            shared_counts = {group: sum(not message.retain for message in expected[group]) for group in GROUPS}
            seen = players[1].play(step, session, shared_counts)
            sessions[step.client] = after(step, session)
            counts["steps"] += 1
            for client in sorted({*expected, *seen}):
                pair = expected[client], seen[client]
                for difference in DIFFERENCES:
                    if difference.normalise:
                        pair = difference.normalise(*pair, step, sessions.get(client))
                counts["messages"] += sum(isinstance(event, Message) for event in seen[client])
                if canonical(client, pair[0]) != canonical(client, pair[1]) or Reply("timeout") in pair[0]:
                    return Mismatch(played, client, expected[client], seen[client])
    finally:
        for player in players:
            player.close()


def shrink(mismatch, brokers, seconds):
    """Removes ever smaller runs of steps, as long as a mismatch remains and time is left."""
    deadline = time.monotonic() + seconds
    for size in 16, 8, 4, 2, 1, 1:
        for start in reversed(range(0, len(mismatch.steps) - 1, size)):
            steps = mismatch.steps
            if start < len(steps) - 1 and time.monotonic() < deadline:
                mismatch = compare(steps[:start] + steps[:-1][start + size :] + steps[-1:], brokers, Counter()) or mismatch
    return mismatch


def report(seed, mismatch):
    lines = [f"seed {seed}: client {mismatch.client} observes a difference after the last of these steps"]
    lines += [f"    {step}" for step in mismatch.steps]
    for broker, events in ("Mosquitto", mismatch.mosquitto), ("Restante", mismatch.restante):
        lines.append(f"  {broker}:")
        lines += [f"    {e._replace(payload=e.payload[:20]) if isinstance(e, Message) else e}" for e in events]
    print("\n".join(lines), flush=True)


@contextmanager
def run_mosquitto(program, settings=""):
    """Yields the address of a new Mosquitto."""
    port = free_port()
    with tempfile.NamedTemporaryFile("w", suffix=".conf") as config:
        print(f"listener {port} 127.0.0.1{MOSQUITTO_SETTINGS}{settings}", file=config, flush=True)
        process = subprocess.Popen([program, "-c", config.name], stderr=subprocess.DEVNULL)
        try:
            wait_until("Mosquitto listens", lambda: process.poll() is not None or is_listening(port))
            if process.poll() is not None:
                sys.exit(f"{program} exited with status {process.returncode}")
            yield "127.0.0.1", port
        finally:
            process.kill()
            process.wait()
            release_port(port)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", default="0..20", metavar="A..B", help="from A up to, but not including, B")
    parser.add_argument("--mosquitto", default="mosquitto", metavar="PATH")
    parser.add_argument("--shrink-seconds", type=int, default=30, metavar="N", help="per failing seed")
    arguments = parser.parse_args()
    seeds = range(*map(int, arguments.seeds.split("..")))
    servers = [(host, int(port)) for host, port in (s.split(":") for s in os.environ["RESTANTE_SERVERS"].split(","))]

    guide = GUIDE.read_text()
    if missing := [difference.name for difference in DIFFERENCES if f"\n| {difference.name} |" not in guide]:
        sys.exit(f"{GUIDE} has no row for these differences: {missing}")

    if "version 2.0." not in subprocess.run([arguments.mosquitto, "-h"], capture_output=True, text=True).stdout:
        DIFFERENCES[:] = [difference for difference in DIFFERENCES if not difference.only_2_0]

    with run_mosquitto(arguments.mosquitto) as mosquitto, ThreadPoolExecutor(4) as pool:
        brokers = [mosquitto], servers

        def check(seed):
            counts = Counter(seeds=1, failures=0)
            if mismatch := compare(Generator(seed).script(), brokers, counts):
                report(seed, shrink(mismatch, brokers, arguments.shrink_seconds))
                counts["failures"] = 1
            return counts

        totals = sum(pool.map(check, seeds), Counter())
    print(", ".join(f"{totals[name]} {name}" for name in ("seeds", "steps", "messages", "failures")))
    sys.exit(totals["failures"] > 0)


if __name__ == "__main__":
    main()
