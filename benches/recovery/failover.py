#!/usr/bin/env python3
"""Compares how long two builds pause when the leader is killed with SIGKILL.

    benches/recovery/failover.py BASELINE CANDIDATE [ROUNDS]        (two binaries; default: 15 rounds)

Each round runs `restante bench --local 3 w5` once per binary, and the order alternates. The pause is the longest time
in which no recipient received anything. Prints one JSON object per binary, then the ratio of the medians.
Needs only Python 3.
"""

import json
import statistics
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from common import alternating, local_bench, spread

# The leader is killed after a third of this time, so the rest must be longer than any pause.
SECONDS = 6


def pause_ms(binary):
    return local_bench("w5", "--seconds", SECONDS, binary=binary)["longest_gap_all_ms"]


def main():
    if len(sys.argv) not in (3, 4) or not all(rounds.isdigit() and int(rounds) > 0 for rounds in sys.argv[3:]):
        raise SystemExit(__doc__)
    builds = [(binary, []) for binary in sys.argv[1:3]]
    for order in alternating(builds, int(sys.argv[3]) if sys.argv[3:] else 15):
        for binary, pauses in order:
            pauses.append(pause_ms(binary))
    for binary, pauses in builds:
        figures = {f"{name}_ms": round(value, 1) for name, value in spread(pauses).items()}
        print(json.dumps({"binary": binary, **figures, "pauses_ms": pauses}))
    baseline, candidate = (statistics.median(pauses) for _, pauses in builds)
    print(json.dumps({"ratio_of_medians": round(candidate / baseline, 2)}))


if __name__ == "__main__":
    main()
