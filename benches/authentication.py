#!/usr/bin/env python3
"""Compares the throughput of W1 with and without authentication.

    benches/authentication.py BINARY [ROUNDS]        (default: 9 rounds, about two minutes)

Each round runs `restante bench --local 3 w1` once without authentication and once with it, and the order alternates.
With authentication, the cluster stores 10,000 users with a token each. The load runs as one of them, which is not an
administrator and has two roles with `${user}` and prefix patterns. Prints one JSON object per setup, then the ratio of
the medians, which should be at least 0.95, and the spread of the rounds' own ratios. Needs only Python 3.
"""

import statistics
import subprocess
import sys

from cluster import report, result_of

SECONDS = 5
USERS = 10_000


def measure(binary, flags):
    command = [binary, "bench", "--local", "3", "w1", "--seconds", str(SECONDS), "--json", *flags]
    return result_of(subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True))


def spread(values):
    return {"median": statistics.median(values), "min": min(values), "max": max(values)}


def main():
    if len(sys.argv) not in (2, 3) or not all(rounds.isdigit() and int(rounds) > 0 for rounds in sys.argv[2:]):
        raise SystemExit(__doc__)
    setups = [("without", [], []), ("with", ["--auth", "--users", str(USERS)], [])]
    for number in range(int(sys.argv[2]) if sys.argv[2:] else 9):
        for _, flags, results in reversed(setups) if number % 2 else setups:
            results.append(measure(sys.argv[1], flags))
    plain, secured = ([round(result["e2e_per_s"]) for result in results] for _, _, results in setups)
    for (name, _, results), rates in zip(setups, (plain, secured)):
        cpu = statistics.median(result["broker_cpu_s_per_M"] for result in results)
        report(f"messages per second {name} authentication", **spread(rates), broker_cpu_s_per_M=cpu, rates=rates)
    ratios = [one / other for one, other in zip(secured, plain)]
    report("ratio", ratio_of_medians=statistics.median(secured) / statistics.median(plain), **spread(ratios))


if __name__ == "__main__":
    main()
