#!/usr/bin/env python3
"""Checks the evidence of a run, and writes report.txt and resources.svg into it: report.py EVIDENCE"""

import json
import sys
from itertools import pairwise
from pathlib import Path

import plot
import resources
from checker import RULES, Checker

COLUMNS = ["send", "acked", "rejected", "unknown", "got", "repeated"]
FAILURES_SHOWN = 50
PAUSE_SECONDS = 8


def load(path):
    return [json.loads(line) for line in path.read_text().split("\n")[:-1]]


def check_history(evidence, timeline):
    """Returns the lines of the report and the failures, as `check_resources` does."""
    checker = Checker()
    checker.read(evidence / "history.jsonl")
    lines = [" " * 26 + "".join(f"{column:>10}" for column in COLUMNS)]
    for name, counts in sorted(checker.counts().items()):
        lines.append(f"{name:26}" + "".join(f"{counts[column]:10}" for column in COLUMNS))
    lines.append(f"{checker.torn_records} records were cut short by kills.")
    drained = [entry["text"] for entry in timeline if entry["kind"] == "drained"]
    failures = checker.violations + [loss for era in drained for loss in checker.losses(era)]
    if "restored" not in drained:
        return lines, [*failures, "incomplete: the run has not reached its end"]
    idle = RULES.keys() - {stream.kind for stream in checker.streams.values() if stream.counts["got"]}
    return lines, failures + [f"incomplete: no {kind} message was delivered" for kind in sorted(idle)]


def list_pauses(evidence, timeline):
    """Pauses depend on the machine's load, so they fail a run only when the runner gives up waiting."""
    with open(evidence / "history.jsonl") as history:
        times = [json.loads(it)["time"] for it in history if '"acked","stream":"inbox/' in it and it.endswith("}\n")]
    lines = [f"Pauses of over {PAUSE_SECONDS} s between the publish acks for inboxes:"]
    for start, end in pairwise(times):
        if end - start > PAUSE_SECONDS:
            steps = [it["text"] for it in timeline if it["time"] < end and it["kind"] in ["phase", "fault"]]
            lines.append(f"{end - start:5.0f} s at {(start - timeline[0]['time']) / 60:5.1f} min, after {steps[-1]}")
    return lines, []


def check_resources(evidence, timeline):
    samples = load(evidence / "samples.jsonl")
    phases = {entry["text"]: entry["time"] for entry in timeline if entry["kind"] == "phase"}
    calm = [phases.get(name, timeline[-1]["time"]) for name in ["calm", "restore"]]
    window = resources.window(samples, *calm)
    (evidence / "resources.svg").write_text(plot.draw(samples, timeline, window))
    if window:
        lines = [f"Medians of each third of the last {(window[1] - window[0]) / 60:.0f} calm minutes:"]
    else:
        lines = ["The run is too short to judge the resources. Medians of each third of the calm phase:"]
    for trend in resources.trends(samples, *calm):
        thirds = "".join(f"{value:10.1f}" for value in trend.thirds)
        lines.append(f"{trend.resource:17}{trend.server:3}{thirds}   {trend.verdict}")
    return lines, resources.failures(samples, *calm)


def report(evidence):
    """Returns the exit status."""
    timeline = load(evidence / "timeline.jsonl")
    faults = sum(entry["kind"] == "fault" for entry in timeline)
    lines = [f"{(timeline[-1]['time'] - timeline[0]['time']) / 60:.0f} minutes, {faults} faults"]
    failures = []
    for check in [check_history, list_pauses, check_resources]:
        shown, found = check(evidence, timeline)
        lines += ["", *shown]
        failures += found
    failures += [entry["text"] for entry in timeline if entry["kind"] == "FAILURE"]
    for log in sorted(evidence.glob("logs/*.log")):
        if b"panicked at" in log.read_bytes():
            failures.append(f"panic: see logs/{log.name}")
    verdict = f"FAILED with {len(failures)} failures" if failures else "PASSED"
    (evidence / "report.txt").write_text("\n".join([*lines, "", *failures, verdict, ""]))
    print("", *lines, "", *failures[:FAILURES_SHOWN], f"{verdict}; the evidence is in {evidence}", sep="\n")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(report(Path(sys.argv[1])) if len(sys.argv) == 2 else __doc__)
