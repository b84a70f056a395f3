#!/usr/bin/env python3
"""Compares two builds of the server in alternation: the cost of light traffic, memory, latency and throughput.

    benches/peers/setup.sh build mqtt
    benches/regressions/builds.py OLD NEW [--wheels OLD_WHEEL [NEW_WHEEL]] [--rows ROW,...] [--rounds N]

`tasks`, `result`, `qos0`, `retained` and `empty` are the workloads of cost/quiet.py. `mqtt-idle` is mqtt/idle.py with
10,000 connections to one server. The other rows are workloads of benches/peers, and `fanout` has a window of 1.

`tasks` and `result` need pydantic and the Python client: a wheel for each build, one for both, or the installed one.

Prints one JSON object per measurement, then a table. A ratio is NEW / OLD within one round. The target is that NEW is
at most 10 % worse than OLD, which is usually the last release. Exits with 1 if a measurement failed, but not for a
missed target.
"""

import argparse
import collections
import json
import math
import os
import statistics
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from common import REPOSITORY, alternating, report, summary
from peers.generator import generate
from peers.table import field, number, print_table


class Figure(NamedTuple):
    label: str
    # Where a result has the value.
    path: str
    # The target for the median ratio. A figure without one is only shown.
    at_most: float | None = None
    at_least: float | None = None


SATURATED = [Figure("messages/s", "completed_per_s", at_least=0.9), Figure("server CPU, µs", "cpu_us", at_most=1.1)]
ROWS = {
    "tasks": [
        Figure("server CPU, µs", "cpu_us", at_most=1.1),
        Figure("bytes written", "written_bytes", at_most=1.1),
        Figure("log entries", "entries"),
        Figure("enqueue p50, µs", "enqueue_p50_us"),
    ],
    "w3": [
        Figure("server CPU, µs", "cpu_us", at_most=1.1),
        Figure("publish ack p50, µs", "confirm.p50_us", at_most=1.1),
        Figure("publish ack p99, µs", "confirm.p99_us", at_most=1.1),
        Figure("delivery p50, µs", "e2e.p50_us", at_most=1.1),
        Figure("delivery p99, µs", "e2e.p99_us", at_most=1.1),
    ],
    "w2": [Figure("publish ack p50, µs", "confirm.p50_us", at_most=1.1), Figure("delivery p50, µs", "e2e.p50_us")],
    "fanout": [Figure("deliveries/s", "delivered_per_s", at_least=0.9), Figure("server CPU, µs", "cpu_us")],
    "qos0": [
        Figure("bytes written, one subscriber", "written_bytes", at_most=1.1),
        Figure("bytes written, no subscriber", "written_bytes_without_subscriber", at_most=1.1),
    ],
    "retained": [Figure("bytes written", "written_bytes", at_most=1.1)],
    "empty": [Figure("RSS, MiB", "rss_mib", at_most=1.1)],
    "mqtt-idle": [Figure("RSS per connection, KiB", "kib_per_client", at_most=1.1)],
    "w1": SATURATED,
    "w7": SATURATED,
    "batch": SATURATED,
    "w8": [
        Figure("fill, messages/s", "fill_per_s", at_least=0.9),
        Figure("drain, messages/s", "drain_per_s", at_least=0.9),
        Figure("restart to first delivery, ms", "first_delivery_ms", at_most=1.1),
        Figure("peak RSS, MiB", "peak_rss_mb", at_most=1.1),
        Figure("disk, MiB", "disk_mb", at_most=1.1),
    ],
    "result": [
        Figure("enqueue to result p50, µs", "p50_us", at_most=1.1),
        Figure("enqueue to result p99, µs", "p99_us"),
    ],
}
# These rows count bytes and mostly sleep, so they all run at once, for both builds.
UNTIMED = {"qos0", "retained", "mqtt-idle"}


def run_script(binary, script, *arguments):
    command = [sys.executable, REPOSITORY / "benches" / script, *arguments]
    run = subprocess.run(command, env={**os.environ, "RESTANTE": os.path.abspath(binary)}, stdout=subprocess.PIPE)
    if run.returncode:
        raise RuntimeError(f"{script} exited with {run.returncode}")
    return json.loads(run.stdout)


def run_row(row, binary, wheel):
    match row:
        case "tasks" | "result":
            os.sync()
            return run_script(binary, "cost/quiet.py", row, *(["--wheel", wheel] if wheel else []))
        case "qos0" | "retained" | "empty":
            return run_script(binary, "cost/quiet.py", row)
        case "mqtt-idle":
            return run_script(binary, "mqtt/idle.py", "10000", "1")
        case "fanout":
            return generate(binary, "restante-mqtt", row, "--window", 1)
        case _:
            return generate(binary, "restante", row)


def measure(row, binary, wheel):
    """Returns the row's figures by their paths, or the error as `failed`."""
    try:
        result = run_row(row, binary, wheel)
    except RuntimeError as error:
        return {"failed": str(error)}
    return {figure.path: field(result, figure.path) for figure in ROWS[row]}


def ratio(old, new):
    if old == new:
        return 1
    return new / old if old else math.inf


def cells(figure, old_results, new_results):
    if any("failed" in result for result in old_results + new_results):
        return ["", "", "", "failed"]
    old, new = ([result[figure.path] for result in results] for results in (old_results, new_results))
    ratios = list(map(ratio, old, new))
    median = statistics.median(ratios)
    target = ""
    if figure.at_most:
        target = f"≤ {figure.at_most}: {'met' if median <= figure.at_most else 'missed'}"
    elif figure.at_least:
        target = f"≥ {figure.at_least}: {'met' if median >= figure.at_least else 'missed'}"
    return [summary(old, number), summary(new, number), summary(ratios, number), target]


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("old")
    parser.add_argument("new")
    parser.add_argument("--wheels", nargs="+", default=[None])
    parser.add_argument("--rows", default=",".join(ROWS), help="default: %(default)s")
    parser.add_argument("--rounds", type=int, default=3, help="default: %(default)s")
    arguments = parser.parse_args()
    rows = arguments.rows.split(",")
    if unknown := set(rows) - ROWS.keys():
        parser.error(f"unknown row {unknown.pop()}; the rows are {', '.join(ROWS)}")
    if len(arguments.wheels) > 2:
        parser.error("--wheels takes one or two files")
    builds = {"old": (arguments.old, arguments.wheels[0]), "new": (arguments.new, arguments.wheels[-1])}

    results = collections.defaultdict(list)

    def record(row, build, result):
        results[row, build].append(result)
        report(row, build=build, round=len(results[row, build]), **result)

    for order in alternating(builds, arguments.rounds):
        runs = [(row, build) for row in rows for build in order]
        for row, build in runs:
            if row not in UNTIMED:
                record(row, build, measure(row, *builds[build]))
        with ThreadPoolExecutor(len(runs)) as pool:
            started = [(row, build, pool.submit(measure, row, *builds[build])) for row, build in runs if row in UNTIMED]
            for row, build, future in started:
                record(row, build, future.result())

    table = [
        [f"`{row}`", figure.label, *cells(figure, results[row, "old"], results[row, "new"])]
        for row in rows
        for figure in ROWS[row]
    ]
    print_table(["row", "median (range) of", "old", "new", "new / old", "target"], table)
    if any("failed" in result for rounds in results.values() for result in rounds):
        raise SystemExit("a measurement failed: see its line above")


if __name__ == "__main__":
    main()
