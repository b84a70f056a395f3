"""Shows that the checks fail when they should: python3 -m unittest discover tests/faults/soak"""

import json
import tempfile
import unittest
from xml.etree import ElementTree

import plot
import resources
from checker import RULES, Checker

SENT_KINDS = sorted(RULES.keys() - {"schedule", "flow", "nested"})


def event(name, n, **details):
    return {"event": name, "n": n, "era": "restored", **details}


def sent(count, outcome="acked", **details):
    return [event(name, n, **details) for n in range(count) for name in ["send", outcome]]


def got(*numbers, **details):
    return [event("got", n, **{"id": n, "offset": n} | details) for n in numbers]


class History(unittest.TestCase):
    def expect(self, expected, kind, events):
        checker = Checker()
        for it in events:
            checker.add(it | {"stream": f"{kind}/test"})
        found = checker.violations + checker.losses("original") + checker.losses("restored")
        self.assertEqual(" ".join(it.partition(":")[0] for it in found), expected, (kind, found))

    def test_correct_history_passes(self):
        for kind in SENT_KINDS:
            self.expect("", kind, sent(3) + got(0, 1, 2))
            self.expect("", kind, sent(3, "unknown") + got(1))

    def test_lost(self):
        for kind in SENT_KINDS:
            self.expect("lost", kind, sent(3) + got(0, 2))
            self.expect("lost", kind, sent(3) + got(0, 1))
        self.expect("lost", "schedule", got(7, 9))

    def test_doubled(self):
        for kind in RULES.keys() - {"qos1", "flow", "nested", "unconfirmed", "control"}:
            self.expect("doubled", kind, sent(1) + got(0, 0))
            self.expect("doubled", kind, sent(1) + got(0) + got(0, id=9, redelivered=True))

    def test_redelivery_passes_only_where_it_is_allowed(self):
        again = got(0, redelivered=True)
        for kind in SENT_KINDS:
            is_once = kind in ["topic", "keyed", "qos2", "bridged-topic"]
            self.expect("doubled" if is_once else "", kind, sent(2) + got(0, 1) + again)
        self.expect("doubled", "inbox", sent(1) + got(0) + [event("settled", 0)] + again)

    def test_reordered(self):
        for kind in ["inbox", "topic", "keyed", "qos1", "qos2", "bridged-topic", "bridged-queue"]:
            self.expect("reordered", kind, sent(3) + got(0, 2, 1))

    def test_invented(self):
        self.expect("invented", "task", sent(1) + got(0, 1))
        self.expect("invented", "task", sent(1, "rejected") + got(0))
        self.expect("invented", "task", [event("send", 0), *got(0), event("rejected", 0)])

    def test_join_follows_its_dependencies_once(self):
        first = sent(1) + got(0, part=0)
        second = got(0, part=1)
        join = got(0, results=[[0, 0], [0, 1]])
        self.expect("", "flow", first + second + join)
        self.expect("lost", "flow", first + second)
        self.expect("doubled", "flow", first + second + join + join)
        self.expect("reordered", "flow", first + join + second)
        self.expect("invented", "flow", first + second + got(0, results=[[0, 1], [0, 0]]))

    def test_join_follows_a_returned_flow_once(self):
        zero, branch, one, two, merge = (got(0, part=part) for part in [0, "branch", 1, 2, "merge"])
        outer = sent(1) + zero + branch
        join = got(0, results=[[0, 0], [[0, 1], [0, 2]]])
        self.expect("", "nested", outer + got(0, part="branch", redelivered=True) + one + two + merge + join)
        self.expect("reordered", "nested", outer + one + two + join + merge)
        self.expect("reordered", "nested", outer + one + merge + two + join)
        self.expect("doubled", "nested", outer + one + got(0, part=1, id=9) + two + merge + join)
        self.expect("invented", "nested", outer + one + two + merge + got(0, results=[[0, 0], None]))

    def test_unconfirmed_task_runs_once_only_without_faults(self):
        for calm, lost, doubled in [(False, "", ""), (True, "lost", "doubled")]:
            send = [event("send", 0, calm=calm)]
            self.expect(lost, "unconfirmed", send)
            self.expect(doubled, "unconfirmed", send + got(0, 0))
            self.expect("", "unconfirmed", send + got(0) + got(0, redelivered=True))

    def test_bridge_repeats_only_once_after_the_restore_and_with_its_mark(self):
        for kind in ["bridged-topic", "bridged-queue"]:
            before = sent(2, era="original") + got(0, era="original")
            after = before + (got(0) if RULES[kind].retained else [])
            doubled = "doubled reordered" if RULES[kind].retained else "doubled"
            copy, another = (got(0, id=place, offset=place, bridge_repeat=True) for place in [7, 8])
            self.expect("", kind, after + copy + got(1))
            self.expect("lost", kind, after + copy)
            self.expect(doubled, kind, after + got(0, id=7, offset=7) + got(1))
            self.expect(doubled, kind, after + copy + another + got(1))
            self.expect(doubled, kind, sent(1) + got(0) + copy)

    def test_restore_keeps_topics_and_the_backlog(self):
        before = sent(2, "unknown", era="original") + got(0, 1, era="original")
        self.expect("", "topic", before + got(0, 1))
        self.expect("lost", "topic", before + got(0))
        self.expect("reordered", "topic", before + got(0) + got(1, offset=5))
        self.expect("lost", "backlog", sent(2, era="original") + got(0))

    def test_growing_file_is_read_once_despite_a_torn_record(self):
        record = "\n" + json.dumps(event("send", 0, stream="task/test"))
        checker = Checker()
        with tempfile.NamedTemporaryFile(buffering=0) as file:
            for character in record + record[:20] + record:
                file.write(character.encode())
                checker.read(file.name)
        self.assertEqual((checker.counts()["task/test"]["send"], checker.torn_records), (2, 1))


def samples(**overrides):
    """Two hours of a server whose resources follow a sawtooth. `overrides` are functions of the time."""
    return [
        {"time": time, "server": "a", "started": 500}
        | {name: it.unit * it.allowance * (time % 170) / 40 for name, it in resources.RESOURCES.items()}
        | {name: function(time) for name, function in overrides.items()}
        for time in range(500, 7200, 10)
    ]


class Resources(unittest.TestCase):
    def expect(self, expected, **overrides):
        self.assertEqual(resources.failures(samples(**overrides), 3600, 7200), expected)

    def test_sawtooth_and_warm_up_pass(self):
        self.expect([], memory=lambda time: 10_000 * min(time, 4100))

    def test_leaks_fail(self):
        self.expect(["rising: memory of a"], memory=lambda time: 1500 * time)
        self.expect(["rising: descriptors of all"], descriptors=lambda time: time // 120)
        self.expect(["rising: disk of a"], disk=lambda time: 10_000 * time)

    def test_restart_cannot_hide_a_leak(self):
        self.expect(["not measured: memory"], started=lambda time: 500 if time < 6000 else 6000)

    def test_only_a_long_run_is_judged(self):
        self.assertIsNone(resources.window(samples(), 600, 1200))
        self.assertIsNotNone(resources.window(samples(), 2700, 5400))

    def test_plot_has_a_line_for_each_resource(self):
        timeline = [{"time": 0, "kind": "phase", "text": "old"}, {"time": 7200, "kind": "fault", "text": "a < b"}]
        image = ElementTree.fromstring(plot.draw(samples(), timeline, (4000, 7200)))
        self.assertEqual(len(image.findall(".//{*}polyline")), len(resources.RESOURCES))
