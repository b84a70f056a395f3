#!/usr/bin/env python3
"""Measures what the first page of one task's dead jobs costs in a small queue and in a large one.

    cargo build --release -p restante && (cd clients/typescript && npm ci && npm run build)
    benches/scale/job_search.py

Each size has a server of its own. All jobs are dead letters, and 142 of them, evenly spread, have the task that is
searched for. So a search without an index would examine most of them for its first 100. The servers take turns in
each round. Needs Linux and Node. Prints one JSON object per size, and one with the ratios.
"""

import argparse
import http.client
import json
import statistics
import subprocess
import sys
import time
from contextlib import ExitStack, closing
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from common import Cluster, report

MATCHES = 142
PAGE = 100
SEARCH = f"/v1/queues/shop/jobs?state=dead_lettered&task=send_receipt&limit={PAGE}"


def cpu_ms(cluster):
    return 1000 * cluster.cpu_seconds()["a"]


def measure(cluster, requests):
    """Returns the median time of a request, and the server's CPU time per request, in milliseconds."""
    times = []
    cpu = cpu_ms(cluster)
    with closing(http.client.HTTPConnection(cluster.addresses["a"])) as connection:
        for _ in range(requests):
            start = time.perf_counter()
            connection.request("GET", SEARCH)
            body = connection.getresponse().read()
            times.append(1000 * (time.perf_counter() - start))
            if [job["task"] for job in json.loads(body).get("jobs", [])] != ["send_receipt"] * PAGE:
                raise SystemExit(f"the first page does not have {PAGE} jobs of the task: {body[:500]}")
    return statistics.median(times), (cpu_ms(cluster) - cpu) / requests


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--jobs", type=int, nargs=2, default=[10_000, 1_000_000], help="default: %(default)s")
    parser.add_argument("--rounds", type=int, default=5, help="default: %(default)s")
    parser.add_argument("--requests", type=int, default=200, help="per round and size; default: %(default)s")
    options = parser.parse_args()
    if min(options.jobs) < MATCHES:
        parser.error(f"each size must be at least {MATCHES}")

    with ExitStack() as stack:
        clusters = [stack.enter_context(Cluster("a")) for _ in options.jobs]
        for cluster, jobs in zip(clusters, options.jobs, strict=True):
            fill = ["node", Path(__file__).with_suffix(".mjs"), cluster.addresses["a"], str(jobs), str(MATCHES)]
            subprocess.run(fill, check=True)
        rounds = [[], []]
        for _ in range(options.rounds):
            for cluster, results in zip(clusters, rounds, strict=True):
                # A clean restart empties the server's caches, and leaves no rows that are only in memory.
                cluster.stop("a")
                cluster.start("a")
                cluster.wait_for_leader()
                results.append((measure(cluster, 1)[0], *measure(cluster, options.requests)))

    names = ("after_restart", "repeated", "cpu")
    small, large = ([statistics.median(column) for column in zip(*results, strict=True)] for results in rounds)
    for jobs, medians in zip(options.jobs, (small, large), strict=True):
        report("first page", jobs=jobs, **{f"{name}_ms": value for name, value in zip(names, medians, strict=True)})
    report("large / small", **{name: more / less for name, less, more in zip(names, small, large, strict=True)})


if __name__ == "__main__":
    main()
