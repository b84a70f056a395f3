#!/usr/bin/env python3
"""Counts the instructions and system calls per message across three servers. Nothing is timed.

    cargo build --release
    benches/counts.py           (set RESTANTE_BINARY to measure another build)

The servers run once under valgrind's callgrind, which counts user-space instructions, and once under strace.
Batching depends on scheduling, so the figures vary slightly between runs.

Needs Python 3, valgrind and strace. Prints one JSON object per figure.
"""

import json
import subprocess
import sys

from cluster import Cluster, result_of

CALLGRIND = ["valgrind", "--tool=callgrind", "--read-inline-info=no"]
STRACE = ["strace", "--daemonize", "-ff", "--raw=all", "--output=strace"]
# These tools slow the servers down about fifty times. Stretch the timers so that periodic work does not dominate.
SLOW_TIMERS = ["--threads", "1", "--heartbeat", "1s", "--election-timeout", "3s..4s", "--disk-stall-timeout", "60s",
               "--checkpoint-interval-bytes", "4GiB"]
WORKLOADS = [["w2", "--singles", 500], ["w1", "--messages", 50_000, "--seconds", 600]]


def instructions(cluster):
    """Instructions executed by all servers so far. Each dump covers the time since the previous one."""
    for process in cluster.processes.values():
        subprocess.run(["vgdb", f"--pid={process.pid}", "dump"], check=True, capture_output=True)
    lines = (line for dump in cluster.directory.glob("callgrind.out.*.*") for line in dump.read_text().splitlines())
    return sum(int(line.split()[1]) for line in lines if line.startswith("totals:"))


def system_calls(cluster):
    """System calls made by all servers so far."""
    return sum(trace.read_bytes().count(b"\n") for trace in cluster.directory.glob("strace.*"))


def main():
    if sys.argv[1:]:
        print(__doc__, file=sys.stderr)
        return 2
    for tool, count in (CALLGRIND, instructions), (STRACE, system_calls):
        with Cluster(settings=SLOW_TIMERS, wrapper=tool) as cluster:
            for workload in WORKLOADS:
                before = count(cluster)
                messages = result_of(cluster.bench(*workload, "--silence-timeout", "30s"))["delivered"]
                each = round((count(cluster) - before) / messages, 2)
                print(json.dumps({"w": workload[0], count.__name__: each}), flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
