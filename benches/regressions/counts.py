#!/usr/bin/env python3
"""Counts the instructions and system calls per message across three servers, and compares them with the recorded ones.

    cargo build --release -p restante
    benches/regressions/counts.py [--record]         (set RESTANTE to measure another build)

Each count is the median of three runs, because a single one can be 13% off. Exits with 1 if one exceeds that in
counts.json by more than 10%. `--record` writes them to that file instead. Record after an optimization, so that it
cannot be lost unnoticed, and after a change of the compiler.

The servers run under valgrind's callgrind, which counts user-space instructions, and then once under strace. Nothing is
timed. System calls are only shown, because their number depends on how the scheduler batches the messages.

Needs Python 3, valgrind and strace. Prints one JSON object per figure.
"""

import argparse
import json
import platform
import statistics
import subprocess
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from common import Cluster, report

RECORDED = Path(__file__).with_suffix(".json")
TOLERANCE = 1.10
# The median of this workload varies by more than the tolerance on one build, so it is only shown.
UNSTEADY = "w2"
CALLGRIND = ["valgrind", "--tool=callgrind", "--read-inline-info=no"]
STRACE = ["strace", "--daemonize", "-ff", "--raw=all", "--output=strace"]
# These tools slow the servers down about fifty times. Stretch the timers so that periodic work does not dominate.
SLOW_TIMERS = [
    "--threads",
    "1",
    "--heartbeat",
    "1s",
    "--election-timeout",
    "3s..4s",
    "--disk-stall-timeout",
    "60s",
    "--checkpoint-interval-bytes",
    "4GiB",
]
# The arguments of `restante bench`. They share a cluster, so a count depends on the workloads before it.
WORKLOADS = {
    "w2": ["--singles", 500],
    "w1": ["--messages", 50_000, "--seconds", 600],
    "w7": ["--messages", 50_000, "--seconds", 600],
    "batch": ["--messages", 200_000, "--seconds", 600],
}


def instructions(cluster):
    """Instructions executed by all servers so far. Each dump covers the time since the previous one."""
    for process in cluster.processes.values():
        subprocess.run(["vgdb", f"--pid={process.pid}", "dump"], check=True, capture_output=True)
    lines = (line for dump in cluster.directory.glob("callgrind.out.*.*") for line in dump.read_text().splitlines())
    return sum(int(line.split()[1]) for line in lines if line.startswith("totals:"))


def system_calls(cluster):
    """System calls made by all servers so far."""
    return sum(trace.read_bytes().count(b"\n") for trace in cluster.directory.glob("strace.*"))


def per_message(tool, count):
    """Runs the workloads on one cluster under `tool`, and yields each with its `count` per delivered message."""
    with Cluster(arguments=SLOW_TIMERS, wrapper=tool) as cluster:
        for workload, arguments in WORKLOADS.items():
            before = count(cluster)
            result = cluster.bench(workload, *arguments, "--silence-timeout", "30s")
            yield workload, (count(cluster) - before) / result["delivered"]


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--record", action="store_true")
    arguments = parser.parse_args()
    architectures = json.loads(RECORDED.read_text())
    recorded = architectures.setdefault(platform.machine(), {})
    if not arguments.record and (missing := set(WORKLOADS) - set(recorded)):
        parser.error(f"{missing.pop()} has no recorded count for {platform.machine()}: run with --record first")

    runs = [dict(per_message(CALLGRIND, instructions)) for _ in range(3)]
    slower = []
    for workload in WORKLOADS:
        each = statistics.median(run[workload] for run in runs)
        if arguments.record:
            recorded[workload] = round(each)
        ratio = each / recorded[workload]
        report(workload, instructions=round(each), recorded=recorded[workload], ratio=ratio)
        if ratio > TOLERANCE and workload != UNSTEADY:
            slower.append(workload)
    if arguments.record:
        RECORDED.write_text(json.dumps(architectures, indent=2) + "\n")
    for workload, each in per_message(STRACE, system_calls):
        report(workload, system_calls=each)
    if slower:
        raise SystemExit(
            f"more instructions than recorded in {', '.join(slower)}: find the cause, or run with --record"
        )


if __name__ == "__main__":
    main()
