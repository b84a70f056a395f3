"""Checks the clients' history against docs/reference/guarantees.md and bridges.md. It knows nothing of servers.

A *stream* is one sender's messages to one destination. It is named `KIND/NAME:PID`, and numbers its messages as `n`. All
clients append to one file, so an event follows its causes:

    send                        before the message is sent
    acked, rejected, unknown    its outcome
    got                         before a consumer acks it
    settled                     the consumer's acks up to this message are durable

An event's `era` is `original` or `restored`, and `by` is its process. A `send` is `calm` if no fault follows it, and a `got` has
`bridge_repeat` if a bridge has said that the destination may already have the message.
"""

import json
from collections import Counter, defaultdict
from typing import NamedTuple


class Rule(NamedTuple):
    ordered: bool
    # Whether a message may arrive again: `never`, only if `marked` as redelivered, or `freely`.
    repeats: str
    # Whether each reader gets all messages. Otherwise the consumers share them.
    retained: bool = False
    # Whether messages may wait in the original cluster until the restored one delivers them.
    outlasts_era: bool = False


RULES = {
    "inbox": Rule(ordered=True, repeats="marked"),
    "topic": Rule(ordered=True, repeats="never", retained=True),
    # Workers move these from a queue to a topic by ack-and-send, and the history has what the topic's readers get.
    "keyed": Rule(ordered=True, repeats="never", retained=True),
    "qos1": Rule(ordered=True, repeats="freely"),
    "qos2": Rule(ordered=True, repeats="never"),
    **dict.fromkeys(["task", "flow", "nested", "schedule", "celery", "visit"], Rule(ordered=False, repeats="marked")),
    "backlog": Rule(ordered=False, repeats="marked", outlasts_era=True),
    "bridged-topic": Rule(ordered=True, repeats="never", retained=True, outlasts_era=True),
    # A queue redelivers a message under its id, so another id is a second copy from the bridge.
    "bridged-queue": Rule(ordered=True, repeats="marked", outlasts_era=True),
    # Celery's defaults give no publish ack. A calm send must arrive all the same, and again only if it is marked.
    **dict.fromkeys(["unconfirmed", "control"], Rule(ordered=False, repeats="freely")),
}
# For each kind of flow, the jobs that each of its jobs must follow. The last job, the join, is `None`.
FLOWS = {
    "flow": {None: [0, 1]},
    # The task `branch` returns a flow, and the join waits for that.
    "nested": {1: ["branch"], 2: ["branch"], "merge": [1, 2], None: [0, "merge"]},
}


def join_results(kind, n):
    return [[n, 0], [n, 1] if kind == "flow" else [[n, 1], [n, 2]]]


class Deliveries:
    """What one reader, or all consumers together, got of a stream."""

    def __init__(self):
        self.ids = {}
        self.unmarked = set()
        # The id or offset of the second copy that a bridge may store after the restore.
        self.copies = {}
        self.highest = -1


class Stream:
    def __init__(self, name, era):
        self.name = name
        self.era = era
        self.kind = name.partition("/")[0]
        self.label = name.partition(":")[0]
        self.rule = RULES[self.kind]
        self.sent = -1
        self.settled = -1
        self.acked = set()
        self.calm = set()
        self.rejected = set()
        self.offsets = {}
        self.readers = defaultdict(Deliveries)
        self.parts = defaultdict(Deliveries)
        self.counts = Counter()

    def add(self, event):
        """Yields the violations that this event shows."""
        n = event["n"]
        self.counts[event["event"]] += "part" not in event
        match event["event"]:
            case "send":
                self.sent = n
                if event.get("calm"):
                    self.calm.add(n)
            case "acked":
                self.acked.add(n)
            case "settled":
                self.settled = max(self.settled, n)
            case "rejected":
                self.rejected.add(n)
                if any(n in reader.ids for reader in self.readers.values()):
                    yield "invented: it was delivered, and then its send was rejected"
            case "got":
                seen = self.parts[event["part"]] if "part" in event else self.readers[self._reader(event["era"])]
                if self._is_announced_copy(seen, event):
                    self.counts["repeated"] += 1
                else:
                    yield from self._deliver(seen, event)
                if self.kind in FLOWS:
                    yield from self._check_flow(event)

    def _reader(self, era):
        """Each era has one reader of the retained topics, which starts at their beginning."""
        return era if self.rule.retained else "all"

    def _is_announced_copy(self, seen, event):
        """A restored source sends again, with a mark, what it had not recorded as forwarded. That is allowed once."""
        n = event["n"]
        if not (event.get("bridge_repeat") and (self.era, event["era"]) == ("original", "restored") and n in seen.ids):
            return False
        first, place = (self.offsets[n], event["offset"]) if self.rule.retained else (seen.ids[n], event["id"])
        return place != first and seen.copies.setdefault(n, place) == place

    def _deliver(self, seen, event):
        n = event["n"]
        repeats = "marked" if n in self.calm else self.rule.repeats
        is_marked = event.get("redelivered")
        if n in self.rejected or (n > self.sent and self.kind != "schedule"):
            yield "invented: it was rejected or never sent"
        if n in seen.ids:
            self.counts["repeated"] += 1
            if repeats == "never":
                yield "doubled: it must arrive exactly once"
            elif seen.ids[n] != event.get("id"):
                yield f"doubled: it is also stored with the id {seen.ids[n]}"
            elif n <= self.settled:
                yield "doubled: its ack was durable"
            # A slow worker can record the first delivery after another has recorded the second.
            elif repeats == "marked" and not is_marked and n in seen.unmarked:
                yield "doubled: it is not marked as redelivered"
        elif self.rule.ordered and n < seen.highest:
            yield f"reordered: it arrived after {seen.highest}"
        if self.rule.retained and self.offsets.setdefault(n, event["offset"]) != event["offset"]:
            yield f"reordered: it was at offset {self.offsets[n]} before"
        seen.ids[n] = event.get("id")
        seen.highest = max(seen.highest, n)
        if not is_marked:
            seen.unmarked.add(n)

    def _check_flow(self, event):
        n = event["n"]
        if not all(n in self.parts[part].ids for part in FLOWS[self.kind].get(event.get("part"), [])):
            yield "reordered: it ran before a dependency"
        if "part" not in event and event["results"] != join_results(self.kind, n):
            yield "invented: these are not the results of the join's dependencies"

    def highest(self, era):
        return self.readers[self._reader(era)].highest

    def missing(self, era):
        """Returns the messages that must have arrived by the end of `era`, and have not."""
        if era == "original" and (self.era == "restored" or self.rule.outlasts_era):
            return set()
        got = self.readers[self._reader(era)].ids.keys()
        if self.kind == "schedule":
            return set(range(min(got), max(got))) - got
        # What one reader has seen is stored, even if its sender never learned that.
        return (self.acked | self.calm | (self.offsets.keys() if era == "restored" else set())) - got


class Checker:
    def __init__(self):
        self.streams = {}
        self.violations = []
        self.torn_records = 0
        self._position = 0

    def add(self, event):
        name = event["stream"]
        if name not in self.streams:
            self.streams[name] = Stream(name, event["era"])
        self.violations += [f"{violation}: {json.dumps(event)}" for violation in self.streams[name].add(event)]

    def read(self, path):
        """Adds the events that were appended since the last call."""
        with open(path, "rb") as history:
            history.seek(self._position)
            for line in history:
                try:
                    if line.strip():
                        self.add(json.loads(line))
                except json.JSONDecodeError:
                    if not line.endswith(b"\n"):
                        return
                    # Its process was killed during the write, and so before it could act on the event.
                    self.torn_records += 1
                self._position += len(line)

    def losses(self, era):
        return [
            f"lost: {len(missing)} of {stream.name} in the {era} cluster, starting with {sorted(missing)[:5]}"
            for stream in self.streams.values()
            if (missing := stream.missing(era))
        ]

    def counts(self):
        """Returns the numbers of events by `KIND/NAME`."""
        counts = defaultdict(Counter)
        for stream in self.streams.values():
            counts[stream.label] += stream.counts
        return counts
