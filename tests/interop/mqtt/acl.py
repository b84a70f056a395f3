"""Imports generated ACL files, and compares which publishes and deliveries Mosquitto and Restante allow.

    acl.py [--seeds A..B]

It starts `mosquitto` from PATH and a server for each seed. Restante must allow nothing that Mosquitto forbids. It must allow
everything that Mosquitto allows once the grants that the import has reported are removed from the file, except as the
import's notes on client ids and shared subscriptions say.

A message counts as forbidden if a later marker on the same path has arrived without it. Neither broker may end a connection for it.
"""

import argparse
import json
import random
import re
import socket
import subprocess
import sys
import tempfile
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import zip_longest
from pathlib import Path
from typing import NamedTuple

from differential import run_mosquitto
from harness import Cluster
from scripts import Publish
from wire import Connection, Message

USERS = ["ann", "admin", "a.b@example.com", "site/7"]
# The user who may do everything. In Restante, it has the administrator's token.
OPERATOR = "operator"
PASSWORD = "pw"
# No generated line matches this topic, because wildcards do not match a leading `$`.
MARKER = "$marker"
EVERYTHING = ["#", "$app/#", MARKER]
# Every user is granted this topic, but neither broker lets a client publish to it.
RESERVED = "$SYS/forged"
PLAIN_IDS = ["a", "b", "ann", "dev-1"]
# Each has a meaning in a topic or a permission of one of the brokers.
SPECIAL_IDS = ["+", "#", "a+", "*", ">", "a.b", "a.>", "a/b", "%u", "%2E", "${user}", "a b", "ü"]
LONG_ID = "x" * 200
# They match no generated topic, and few users may read all that they match.
IDLE_FILTERS = [f"+/idle-{number}/#" for number in range(200)]
LEVELS = ["a", "b"] * 6 + ["ann", "a.b", "*", ">", "", "a b", "%2E", "ü"]


class Client(NamedTuple):
    user: str
    id: str
    version: int
    qos: int
    persistent: bool


class Arrival(NamedTuple):
    """A message that a broker has let through. `how` is `publish`, `will`, or the kind of a delivery and its filter."""

    client: Client
    how: str
    topic: str


class Case:
    """An ACL file, and what its clients try.

    For an even seed, the import is told Mosquitto's version, and must carry over every line exactly.
    """

    def __init__(self, seed):
        self.random = draw = random.Random(seed)
        self.exact = seed % 2 == 0
        self.rule_filters = []
        users = draw.sample(USERS, 3)
        self.lines = ["# Generated."]
        if not self.exact and draw.random() < 0.3:
            self.lines.append(self.rule("topic"))
        for user in draw.choices(users, k=4):
            self.lines += ["", f"user {user}"]
            self.lines += [self.rule(draw.choice(["topic", "topic", "pattern"])) for _ in range(draw.randint(1, 4))]
        for user in users:
            self.lines += [f"user {user}", f"topic {MARKER}", f"topic write {RESERVED}"]

        self.users = users
        self.attempts = []
        for client_id in draw.sample(PLAIN_IDS, 2) + draw.sample(SPECIAL_IDS, 2) + [LONG_ID] * (seed % 3 == 0):
            client = Client(draw.choice(users), client_id, draw.choice([4, 5]), draw.randint(0, 1), draw.random() < 0.5)
            topics = sorted({self.topic(client) for _ in range(14)})
            filters = ["#", "$app/#", *(self.widen(draw.choice(topics)) for _ in range(3))]
            self.attempts.append((client, topics, filters))
        self.topics = sorted({topic for _, topics, _ in self.attempts for topic in topics})

    def rule(self, keyword):
        draw = self.random
        levels = draw.choices(LEVELS + ["+"] * 6, k=draw.choice([0, 1, 1, 2, 2, 3]))
        if keyword == "pattern" and draw.random() < 0.9:
            levels.insert(draw.randint(0, len(levels)), draw.choice(["%c", "%u"]))
        if draw.random() < 0.2:
            levels.append(draw.choice(["dev-%c", "%u-%c", "%c", "%u"]))
        # No permission can have these levels. As the first level of a deny, they would withhold the marker too.
        if levels and not self.exact and draw.random() < 0.15:
            levels.append(draw.choice(["${user}", "long" * 70]))
        if draw.random() < 0.1:
            levels.insert(0, "$app")
        if not any(levels) or draw.random() < 0.5:
            levels.append("#")
        self.rule_filters.append(levels)
        text = "/".join(levels)
        accesses = ["read ", "write ", "readwrite ", "readwrite " if " " in text else "", "deny "]
        return f"{keyword} {draw.choice(accesses)}{text}"

    def topic(self, client):
        """Returns a topic that a line matches for this client, or nearly does."""
        draw = self.random
        levels = []
        user, client_id = (client.user, client.id) if draw.random() < 0.75 else (draw.choice(USERS), draw.choice(PLAIN_IDS))
        for level in draw.choice(self.rule_filters):
            if level == "#":
                levels += draw.choices([*LEVELS, user, client_id], k=draw.randint(0, 2))
            elif level == "+" or draw.random() < 0.1:
                levels.append(draw.choice([*LEVELS, user, client_id]))
            else:
                levels.append(level.replace("%u", user).replace("%c", client_id) if draw.random() < 0.9 else level)
        if levels and (levels[0].startswith("$") or draw.random() < 0.1):
            levels[0] = "$app"
        return "/".join(levels).replace("+", "a").replace("#", "b") or "a"

    def lines_of(self, user):
        """Yields the number, keyword, access and filter of each line that applies to a user."""
        section = None
        for number, line in enumerate(self.lines, 1):
            if line.startswith("user "):
                section = line[5:]
            elif match := re.fullmatch(r"(topic|pattern) (?:(read|write|readwrite|deny) )?(.+)", line):
                if match[1] == "pattern" or section == user:
                    yield number, *match.groups()

    def readable(self, user):
        """The filters of a user's own grants for reading."""
        lines = self.lines_of(user)
        return [text for _, keyword, access, text in lines if keyword == "topic" and access not in ("write", "deny") and text != MARKER]

    def widen(self, topic):
        levels = ["+" if self.random.random() < 0.3 else level for level in topic.split("/")]
        if self.random.random() < 0.4:
            levels[self.random.randint(1, len(levels)) :] = ["#"]
        return "/".join(levels)


def overlap(one, other):
    """Whether some topic matches both filters."""
    if one.startswith("$") != other.startswith("$"):
        return False
    for levels in zip_longest(one.split("/"), other.split("/")):
        if "#" in levels:
            return True
        if None in levels or (levels[0] != levels[1] and "+" not in levels):
            return False
    return True


@contextmanager
def connect(address, client, password=PASSWORD, will=None):
    """Yields a connection. At the end, waits until the broker has closed it."""
    connection = Connection(address, client.version, [], {})
    properties = [("session_expiry", 3600)] if client.persistent else []
    connection.connect(client.id, not client.persistent, properties, will, (client.user, password))
    connection.receive_replies()
    yield connection
    if not connection.open or connection.events[0].values[0] != 0:
        raise ConnectionError(f"{client} was refused or disconnected: {connection.events[-3:]}")
    if will:
        connection.socket.shutdown(socket.SHUT_WR)
    else:
        connection.disconnect(0, ())
    connection.receive_until(lambda: False)


def receive(sender, receiver, marker):
    """Sends a marker, and returns the messages that arrive before it."""
    sender.publish(MARKER, marker, 1)
    sender.receive_replies()
    receiver.receive_until(lambda: any(isinstance(it, Message) and it.payload == marker for it in receiver.events[-1:]))
    return [it for it in receiver.events if isinstance(it, Message) and it.topic != MARKER]


def play(case, address, admin_password, has_queues=False):
    """Returns the set of arrivals. `has_queues` says that a marker can overtake the messages of a shared subscription."""
    with connect(address, Client(OPERATOR, "sender", 5, 1, False), admin_password) as sender:
        with connect(address, Client(OPERATOR, "observer", 5, 1, False), admin_password) as observer:
            observer.subscribe([(text, 1) for text in [*EVERYTHING, RESERVED]])
            observer.receive_replies()
            sent = list(try_publishes(case, address))
            arrivals = {sent[int(message.payload)] for message in receive(sender, observer, b"end")}
        return arrivals | set(try_subscriptions(case, address, sender)) | set(try_groups(case, address, sender, has_queues))


def try_publishes(case, address):
    """Yields each attempt. Its index is its payload. Each has its own connection, as a will needs."""
    pairs = [(client, topic) for client, topics, _ in case.attempts for topic in [RESERVED, *topics]]
    attempts = [Arrival(client, how, topic) for how in ("will", "publish") for client, topic in pairs]
    for index, attempt in enumerate(attempts):
        client, how, topic = attempt
        properties = (("response_topic", case.topics[index % len(case.topics)]),) if index % 2 else ()
        message = Publish(client.id, topic, b"%d" % index, client.qos, index % 3 == 0, properties)
        # A will is published before the client's next connection is accepted.
        with connect(address, client, will=message if how == "will" else None) as connection:
            if how == "publish":
                connection.publish(topic, message.payload, message.qos, message.retain, properties)
                connection.publish(MARKER, b"published", 1)
                connection.receive_replies()
        yield attempt


def try_subscriptions(case, address, sender):
    """Yields the deliveries."""
    for topic in case.topics:
        sender.publish(topic, b"retained", 1, True)
    sender.receive_replies()
    for client, _, filters in case.attempts:
        for index, text in enumerate(filters):
            with connect(address, client) as connection:
                idle = IDLE_FILTERS if index == 0 else []
                connection.subscribe([*((it, 0) for it in idle), (text, client.qos), (MARKER, 1)])
                connection.receive_replies()
                for topic in case.topics:
                    sender.publish(topic, b"live", client.qos)
                for message in receive(sender, connection, b"%d" % index):
                    yield Arrival(client, f"{message.payload.decode()} for {text}", message.topic)
                connection.unsubscribe([*idle, text, MARKER])
                connection.receive_replies()


def try_groups(case, address, sender, has_queues):
    """Yields the deliveries to the only member of a shared subscription."""
    for client, topics, filters in case.attempts:
        for index, text in enumerate(dict.fromkeys([*case.readable(client.user), *topics[:2], filters[-1]])):
            shared = f"$share/{index}/{text}"
            # Mosquitto 2.0.11 and 2.1.2 deliver nothing to a shared filter that starts with `$`, even without an ACL file.
            if len(shared.encode()) > 240 or text.startswith("$"):
                continue
            with connect(address, client._replace(persistent=False)) as connection:
                connection.subscribe([(shared, 1), (MARKER, 1)])
                connection.receive_replies()
                is_granted = connection.events[-1].values[0] < 0x80
                matching = [topic for topic in case.topics if overlap(text, topic)]
                for topic in matching:
                    sender.publish(topic, b"shared", 1)
                if has_queues and is_granted:
                    connection.receive_until(lambda: sum(isinstance(it, Message) for it in connection.events) >= len(matching))
                for message in receive(sender, connection, b"end"):
                    yield Arrival(client, f"shared for {text}", message.topic)


def mosquitto_version():
    return re.search(r"version (\d+\.\d+)", subprocess.run(["mosquitto", "-h"], capture_output=True, text=True).stdout)[1]


def in_mosquitto(case, lines, folder):
    file = folder / "mosquitto.acl"
    file.write_text("\n".join([*lines, f"user {OPERATOR}", *(f"topic {text}" for text in [*EVERYTHING, RESERVED]), ""]))
    # Without `user`, a Mosquitto that root has started changes to an account that cannot read the folder.
    with run_mosquitto("mosquitto", f"user root\nacl_file {file}\n") as address:
        return play(case, address, PASSWORD)


def in_restante(case, folder):
    """Returns the arrivals, the import's reports by line number, and the lines in its note on shared subscriptions."""
    (folder / "acl").write_text("\n".join([*case.lines, ""]))
    (folder / "passwords").write_text("".join(f"{user}:{PASSWORD}\n" for user in case.users))
    subprocess.run(["mosquitto_passwd", "-U", folder / "passwords"], check=True, capture_output=True)
    with Cluster("a", auth=True) as cluster:
        version = ["--mosquitto-version", mosquitto_version()] if case.exact else []
        files = ["--password-file", "passwords", "--acl-file", "acl"]
        result = cluster.run("mqtt", "import", *files, "--json", *version, cwd=folder, check=False)
        if not result.stdout:
            raise ChildProcessError(f"the import failed: {result.stderr}")
        problems = json.loads(result.stdout)["problems"]
        if any(problem["file"] != "acl" or not problem["line"] for problem in problems):
            raise ChildProcessError(f"the import reported more than ACL lines: {problems}")
        noted = {line for note in json.loads(result.stdout)["notes"] if "shared" in note["message"] for line in note["lines"]}
        arrivals = play(case, ("127.0.0.1", cluster["a"].port), cluster.token, has_queues=True)
        return arrivals, {problem["line"]: problem["message"] for problem in problems}, noted


def check(seed):
    case = Case(seed)
    with tempfile.TemporaryDirectory() as name:
        try:
            allowed, reports, noted = in_restante(case, Path(name))
            at_most = in_mosquitto(case, case.lines, Path(name))
            kept = [line for number, line in enumerate(case.lines, 1) if number not in reports or not is_grant(line)]
            at_least = at_most if kept == case.lines else in_mosquitto(case, kept, Path(name))
        except OSError as error:
            raise RuntimeError(f"seed {seed} did not finish") from error
    failures = [f"only Restante allows {arrival}" for arrival in sorted(allowed - at_most)]
    missing = [it for it in sorted(at_least - allowed) if not id_spans_levels(it) and not may_refuse_group(case, it, noted, reports)]
    failures += [f"only Mosquitto allows {arrival}" for arrival in missing]
    if case.exact and reports:
        failures.append("the import reported lines that it should carry over")
    if failures:
        listing = [f"{number:3} {line:40} {reports.get(number, '')}".rstrip() for number, line in enumerate(case.lines, 1)]
        print("\n".join([f"seed {seed}:", *listing, *failures[:10]]), flush=True)
    return Counter(seeds=1, reports=len(reports), arrivals=len(allowed), withheld=len(at_most - allowed), failures=int(bool(failures)))


def id_spans_levels(arrival):
    """Whether the topic contains a client id with a `/`. The versions of Mosquitto differ there, and Restante follows the stricter."""
    return "/" in arrival.client.id and arrival.client.id in arrival.topic


def may_refuse_group(case, arrival, noted, reports):
    """Whether it came through a shared filter that has wildcards and is not a grant's, or that a listed line overlaps."""
    kind, _, text = arrival.how.partition(" for ")
    if kind != "shared" or text == arrival.topic:
        return False
    user = arrival.client.user
    listed = [it for number, keyword, _, it in case.lines_of(user) if keyword == "topic" and (number in noted or number in reports)]
    return text not in case.readable(user) or any(overlap(text, it) for it in listed)


def is_grant(line):
    return line.startswith(("topic ", "pattern ")) and line.split()[1] != "deny"


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", default="0..10", metavar="A..B", help="from A up to, but not including, B")
    seeds = range(*map(int, parser.parse_args().seeds.split("..")))
    with ThreadPoolExecutor(2) as pool:
        totals = sum(pool.map(check, seeds), Counter())
    print(", ".join(f"{totals[name]} {name}" for name in ("seeds", "reports", "arrivals", "withheld", "failures")))
    sys.exit(totals["failures"] > 0 or totals["arrivals"] == 0)


if __name__ == "__main__":
    main()
