#!/usr/bin/env python3
"""Instructions and system calls that a message costs three servers together: figures for which nothing is timed.

    cargo build --release
    benches/counts.py           or another build, with RESTANTE_BINARY=target/debug/restante

The servers run once under valgrind's callgrind, which counts the instructions outside the kernel, and once under
strace. How many messages share a log entry still depends on who runs when, so the figures of one build differ a little
from run to run.

Needs Python 3, valgrind and strace. Prints an object of JSON for each figure.
"""

import json
import subprocess
import sys

from cluster import Cluster, result_of

CALLGRIND = ["valgrind", "--tool=callgrind", "--read-inline-info=no"]
STRACE = ["strace", "--daemonize", "-ff", "--raw=all", "--output=strace"]
# Everything is some fifty times slower there: what is done by the clock is to be as seldom as otherwise.
SLOW = ["--threads", "1", "--heartbeat", "1s", "--election-timeout", "3s..4s", "--disk-patience", "60s",
        "--checkpoint-log", "4GiB"]
WORKLOADS = [["w2", "--singles", 500], ["w1", "--messages", 50_000, "--seconds", 600]]


def instructions(cluster):
    """Of all servers so far. Each dump has those since the one before."""
    for process in cluster.processes.values():
        subprocess.run(["vgdb", f"--pid={process.pid}", "dump"], check=True, capture_output=True)
    lines = (line for dump in cluster.directory.glob("callgrind.out.*.*") for line in dump.read_text().splitlines())
    return sum(int(line.split()[1]) for line in lines if line.startswith("totals:"))


def system_calls(cluster):
    """Of all servers so far."""
    return sum(trace.read_bytes().count(b"\n") for trace in cluster.directory.glob("strace.*"))


def main():
    if sys.argv[1:]:
        print(__doc__, file=sys.stderr)
        return 2
    for tool, count in (CALLGRIND, instructions), (STRACE, system_calls):
        with Cluster(settings=SLOW, under=tool) as cluster:
            for workload in WORKLOADS:
                before = count(cluster)
                messages = result_of(cluster.bench(*workload, "--silence", "30s"))["delivered"]
                each = round((count(cluster) - before) / messages, 2)
                print(json.dumps({"w": workload[0], count.__name__: each}), flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
