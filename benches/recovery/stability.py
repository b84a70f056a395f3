#!/usr/bin/env python3
"""Counts the elections of a cluster with default settings under bulk traffic on a busy machine.

    cargo build --release -p restante
    benches/recovery/stability.py [SECONDS] [HOGS]        (default: 300 seconds, 4 CPU hogs)

Starts three local servers and the CPU hogs, and sends 10 KB messages as fast as one sender can. Prints one JSON object,
and exits with 1 if the term changed. Set RESTANTE to measure another binary. Needs only Python 3.
"""

import contextlib
import json
import subprocess
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from common import Cluster


def main():
    if not all(argument.isdigit() for argument in sys.argv[1:]) or len(sys.argv) > 3:
        raise SystemExit(__doc__)
    seconds, hogs = [*map(int, sys.argv[1:]), *[300, 4][len(sys.argv) - 1 :]]
    with Cluster() as cluster, contextlib.ExitStack() as stack:
        first_term = cluster.wait_for_leader()["term"]
        for _ in range(hogs):
            hog = stack.enter_context(subprocess.Popen([sys.executable, "-c", "while True: pass"]))
            stack.callback(hog.kill)
        load = ["--payload", 10_000, "--senders", 1, "--recipients", 1, "--max-in-flight", 1024]
        result = cluster.bench("w1", "--seconds", seconds, *load)
        term_changes = cluster.wait_for_leader()["term"] - first_term
    summary = {key: result[key] for key in ("confirmed", "e2e_per_s", "errors", "lost")}
    print(json.dumps({"seconds": seconds, "hogs": hogs, "term_changes": term_changes, **summary}))
    sys.exit(1 if term_changes else 0)


if __name__ == "__main__":
    main()
