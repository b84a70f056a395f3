#!/usr/bin/env python3
"""Measures a fan-out of no-op jobs with a join: a chord of the TypeScript client against BullMQ's FlowProducer.

The servers, the processes and the variables are those of tasks.py. The targets take turns in each round. BullMQ runs at
several concurrencies, and the ratio is to the one with the best median. See README.md.
"""

import argparse
import signal
import statistics
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from common import ratios, summary
from peers.tasks import TARGETS, Target, install, measure


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--members", type=int, default=10_000, help="default: %(default)s")
    parser.add_argument("--rounds", type=int, default=5, help="default: %(default)s")
    parser.add_argument("--concurrency", default="50,200,1000", help="of BullMQ's worker; default: %(default)s")
    parser.add_argument("--no-install", action="store_true", help="use the packages of the last run")
    options = parser.parse_args()
    # Only the usual cleanup ends the servers and clients.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    if not options.no_install:
        install(["restante-node", "bullmq"], None)

    jobs = options.members + 1
    leftovers = [*TARGETS["bullmq"].leftovers, "bull:bench:waiting-children"]
    peers = {
        f"bullmq-{concurrency}": Target("node/bullmq-flow.mjs", jobs, leftovers, (concurrency,))
        for concurrency in options.concurrency.split(",")
    }
    targets = {"restante": Target("node/restante-flow.mjs", jobs), **peers}
    times = {name: [] for name in targets}
    costs = {name: [] for name in targets}
    for round_number in range(1, options.rounds + 1):
        for name, target in targets.items():
            rate, cost, _ = measure(f"flow-{name}", target, jobs)
            times[name].append(1000 * jobs / rate)
            costs[name].append(cost)
            print(f"round {round_number}, {name}: {times[name][-1]:,.0f} ms", file=sys.stderr)

    print("\n| target | members | ms: median (range) | CPU µs per job, with start-up |\n|---|---|---|---|")
    for name in targets:
        print(f"| `{name}` | {options.members:,} | {summary(times[name], ',.0f')} | {summary(costs[name], ',.0f')} |")
    best = min(peers, key=lambda name: statistics.median(times[name]))
    print(f"\ntime of restante / {best}, round by round: {summary(ratios(times['restante'], times[best]))}")


if __name__ == "__main__":
    main()
