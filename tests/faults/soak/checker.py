"""Checks the clients' history against docs/reference/guarantees.md. It knows nothing of servers or faults.

A *stream* is one sender's messages to one destination. It is named `KIND/NAME:PID`, and numbers its messages as `n`. All
clients append to one file, so an event follows its causes:

    send                        before the message is sent
    acked, rejected, unknown    its outcome
    got                         before a consumer acks it
    settled                     the consumer's acks up to this message are durable

An event's `era` is `original` or `restored`, and `by` is its process.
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


RULES = {
    "inbox": Rule(ordered=True, repeats="marked"),
    "topic": Rule(ordered=True, repeats="never", retained=True),
    # Workers move these from a queue to a topic by ack-and-send, and the history has what the topic's readers get.
    "keyed": Rule(ordered=True, repeats="never", retained=True),
    "qos1": Rule(ordered=True, repeats="freely"),
    "qos2": Rule(ordered=True, repeats="never"),
    **dict.fromkeys(["task", "flow", "schedule", "celery", "visit", "backlog"], Rule(ordered=False, repeats="marked")),
}
FLOW_PARTS = range(2)


class Deliveries:
    """What one reader, or all consumers together, got of a stream."""

    def __init__(self):
        self.ids = {}
        self.unmarked = set()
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
            case "acked":
                self.acked.add(n)
            case "settled":
                self.settled = max(self.settled, n)
            case "rejected":
                self.rejected.add(n)
                if any(n in reader.ids for reader in self.readers.values()):
                    yield "invented: it was delivered, and then its send was rejected"
            case "got" if "part" in event:
                yield from self._deliver(self.parts[event["part"]], event)
            case "got":
                yield from self._deliver(self.readers[self._reader(event["era"])], event)
                if self.kind == "flow":
                    yield from self._check_join(event)

    def _reader(self, era):
        """Each era has one reader of the retained topics, which starts at their beginning."""
        return era if self.rule.retained else "all"

    def _deliver(self, seen, event):
        n = event["n"]
        is_marked = event.get("redelivered")
        if n in self.rejected or (n > self.sent and self.kind != "schedule"):
            yield "invented: it was rejected or never sent"
        if n in seen.ids:
            self.counts["repeated"] += 1
            if self.rule.repeats == "never":
                yield "doubled: it must arrive exactly once"
            elif seen.ids[n] != event.get("id"):
                yield f"doubled: it is also stored with the id {seen.ids[n]}"
            elif n <= self.settled:
                yield "doubled: its ack was durable"
            # A slow worker can record the first delivery after another has recorded the second.
            elif self.rule.repeats == "marked" and not is_marked and n in seen.unmarked:
                yield "doubled: it is not marked as redelivered"
        elif self.rule.ordered and n < seen.highest:
            yield f"reordered: it arrived after {seen.highest}"
        if self.rule.retained and self.offsets.setdefault(n, event["offset"]) != event["offset"]:
            yield f"reordered: it was at offset {self.offsets[n]} before"
        seen.ids[n] = event.get("id")
        seen.highest = max(seen.highest, n)
        if not is_marked:
            seen.unmarked.add(n)

    def _check_join(self, event):
        if not all(event["n"] in self.parts[part].ids for part in FLOW_PARTS):
            yield "reordered: the join ran before a dependency"
        if event["results"] != [[event["n"], part] for part in FLOW_PARTS]:
            yield "invented: these are not the results of the join's dependencies"

    def highest(self, era):
        return self.readers[self._reader(era)].highest

    def missing(self, era):
        """Returns the messages that must have arrived by the end of `era`, and have not."""
        if era == "original" and (self.era == "restored" or self.kind == "backlog"):
            return set()
        got = self.readers[self._reader(era)].ids.keys()
        if self.kind == "schedule":
            return set(range(min(got), max(got))) - got
        # What one reader has seen is stored, even if its sender never learned that.
        return (self.acked | (self.offsets.keys() if era == "restored" else set())) - got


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
