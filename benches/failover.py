#!/usr/bin/env python3
"""Compares how long two builds pause when the leader is killed with SIGKILL.

    benches/failover.py BASELINE CANDIDATE [ROUNDS]        (two binaries; default: 15 rounds)

Each round runs `restante bench --local 3 w5` once per binary, and the order alternates. The pause is the longest time
in which no recipient received anything. Prints one JSON object per binary, then the ratio of the medians. Works with
0.1 too. Needs only Python 3.
"""

import json
import statistics
import subprocess
import sys

from cluster import result_of

# The leader is killed after a third of this time, so the rest must be longer than any pause.
SECONDS = 6


def pause_ms(binary):
    command = [binary, "bench", "--local", "3", "w5", "--seconds", str(SECONDS), "--json"]
    bench = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    return result_of(bench)["longest_gap_all_ms"]


def main():
    if len(sys.argv) not in (3, 4) or not all(rounds.isdigit() and int(rounds) > 0 for rounds in sys.argv[3:]):
        raise SystemExit(__doc__)
    builds = [(binary, []) for binary in sys.argv[1:3]]
    for number in range(int(sys.argv[3]) if sys.argv[3:] else 15):
        for binary, pauses in reversed(builds) if number % 2 else builds:
            pauses.append(pause_ms(binary))
    for binary, pauses in builds:
        summary = {"median_ms": round(statistics.median(pauses), 1), "min_ms": min(pauses), "max_ms": max(pauses)}
        print(json.dumps({"binary": binary, **summary, "pauses_ms": pauses}))
    baseline, candidate = (statistics.median(pauses) for _, pauses in builds)
    print(json.dumps({"ratio_of_medians": round(candidate / baseline, 2)}))


if __name__ == "__main__":
    main()
