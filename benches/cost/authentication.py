#!/usr/bin/env python3
"""Compares the throughput of W1 with and without authentication.

    benches/cost/authentication.py BINARY [ROUNDS]        (default: 9 rounds, about two minutes)

Each round runs `restante bench --local 3 w1` once without authentication and once with it, and the order alternates.
With authentication, the cluster stores 10,000 users with a token each. The load runs as one of them, which is not an
administrator and has two roles with `${user}` and prefix patterns. Prints one JSON object per setup, then the ratio of
the medians, which should be at least 0.95, and the spread of the rounds' own ratios. Needs only Python 3.
"""

import argparse
import statistics
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from common import alternating, local_bench, report, report_ratio, spread

SECONDS = 5
USERS = 10_000


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary")
    parser.add_argument("rounds", type=int, nargs="?", default=9)
    arguments = parser.parse_args()
    if arguments.rounds < 1:
        parser.error("rounds must be positive")
    setups = [("without", [], []), ("with", ["--auth", "--users", str(USERS)], [])]
    for order in alternating(setups, arguments.rounds):
        for _, flags, results in order:
            results.append(local_bench("w1", "--seconds", SECONDS, *flags, binary=arguments.binary))
    plain, secured = ([round(result["e2e_per_s"]) for result in results] for _, _, results in setups)
    for (name, _, results), rates in zip(setups, (plain, secured), strict=True):
        cpu = statistics.median(result["broker_cpu_s_per_M"] for result in results)
        report(f"messages per second {name} authentication", **spread(rates), broker_cpu_s_per_M=cpu, rates=rates)
    report_ratio(secured, plain)


if __name__ == "__main__":
    main()
