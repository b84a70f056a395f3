#!/usr/bin/env python3
"""Measures server CPU time per message and latency against load, for Restante, NATS and Redis in alternation.

    cargo build --release -p restante                        (or set RESTANTE to measure another build)
    benches/peers/setup.sh
    benches/cost/load.py [--rounds N] [--seconds N] [--data FILE] [--chart docs/images/load.svg]

Each point is W3 of benches/peers on new servers that sync before the publish ack. The rate rises from 10 messages a
second until a system is saturated, which means that it delivers less than 0.8 of that rate. Latency counts from when a
message was due, so at saturation it grows with the length of the run. CPU time includes what idle servers use.

Prints one JSON object per measurement, then a table of medians. --data appends the objects to a file, and includes
those already in it, so `--rounds 0` redraws the chart. The chart needs matplotlib.
"""

import argparse
import json
import os
import statistics
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from common import RESTANTE
from peers.generator import generate
from peers.table import field, number, print_table

TARGETS = {
    "restante": "Restante",
    "nats-always-tuned": "NATS, sync always",
    "redis-always-tuned": "Redis, appendfsync always",
}
RATES = [10, 200, 2000, 10_000, 30_000, 100_000, 300_000, 1_000_000]
SATURATED_BELOW = 0.8
# A run lasts for at least this many messages, because the kernel reports CPU time in steps of 10 ms.
MESSAGES_MIN = 80
# The path of each figure in a result, and its heading.
FIGURES = {
    "e2e_per_s": "delivered/s",
    "cpu_us": "server CPU per message, µs",
    "confirm.p50_us": "publish ack p50, µs",
    "confirm.p99_us": "publish ack p99, µs",
    "e2e.p50_us": "delivery p50, µs",
    "e2e.p99_us": "delivery p99, µs",
}
PANELS = ["cpu_us", "confirm.p50_us", "confirm.p99_us"]


def measure(target, rate, seconds):
    run = {"target": target, "rate": rate, "seconds": max(seconds, MESSAGES_MIN // rate)}
    try:
        result = generate(RESTANTE, target, "w3", "--rate", rate, "--seconds", run["seconds"])
    except RuntimeError as error:
        return {**run, "failed": str(error)}
    return {**run, **{path: round(field(result, path), 2) for path in FIGURES}, "version": result["version"]}


def is_saturated(point):
    return point["e2e_per_s"] < SATURATED_BELOW * point["rate"]


def one_round(seconds):
    """Yields a run of each target at each rate, until that target is saturated or fails."""
    remaining = list(TARGETS)
    for rate in RATES:
        for target in remaining.copy():
            run = measure(target, rate, seconds)
            yield run
            if "failed" in run or is_saturated(run):
                remaining.remove(target)


def curve(runs, target):
    """Yields the target's medians at each rate, up to the first that saturates it."""
    runs = [run for run in runs if run["target"] == target and "failed" not in run]
    for rate in sorted({run["rate"] for run in runs}):
        rounds = [run for run in runs if run["rate"] == rate]
        medians = {path: statistics.median(run[path] for run in rounds) for path in FIGURES}
        point = {"rate": rate, "rounds": len(rounds), **medians}
        yield point
        if is_saturated(point):
            return


def draw(curves, file):
    from matplotlib import pyplot, ticker

    pyplot.rcParams["svg.fonttype"] = "none"
    figure, panels = pyplot.subplots(1, len(PANELS), figsize=(11, 3.6), layout="constrained")
    for panel, path in zip(panels, PANELS, strict=True):
        for label, points in curves.items():
            rates, values = ([point[key] for point in points] for key in ("e2e_per_s", path))
            (line,) = panel.loglog(rates, values, marker="o", label=label)
            for point in filter(is_saturated, points):
                panel.plot(point["e2e_per_s"], point[path], "o", color=line.get_color(), markerfacecolor="white")
        panel.plot([], [], "o", color="gray", markerfacecolor="white", label="saturated")
        panel.set(xlabel="messages delivered per second", ylabel=FIGURES[path])
        panel.xaxis.set(major_formatter=ticker.EngFormatter(), minor_locator=ticker.NullLocator())
        panel.yaxis.set(major_formatter="{x:,.0f}", minor_formatter=ticker.NullFormatter())
        panel.grid(alpha=0.3)
    figure.legend(
        *panels[0].get_legend_handles_labels(), loc="outside upper center", ncols=len(curves) + 1, frameon=False
    )
    figure.savefig(file, metadata={"Date": None})


def main():
    parser = argparse.ArgumentParser(usage=__doc__)
    parser.add_argument("--rounds", type=int, default=3, help="default: %(default)s")
    parser.add_argument("--seconds", type=int, default=2, help="per run; default: %(default)s")
    parser.add_argument("--data", default=os.devnull)
    parser.add_argument("--chart")
    arguments = parser.parse_args()
    with open(arguments.data, "a+") as data:
        data.seek(0)
        runs = [json.loads(line) for line in data]
        for _ in range(arguments.rounds):
            for run in one_round(arguments.seconds):
                runs.append(run)
                print(json.dumps(run), flush=True)
                print(json.dumps(run), file=data, flush=True)

    curves = {label: list(curve(runs, target)) for target, label in TARGETS.items()}
    columns = {"rate": "offered/s", "rounds": "rounds", **FIGURES}
    rows = [[label, *(number(point[key]) for key in columns)] for label, points in curves.items() for point in points]
    print_table(["", *columns.values()], rows)
    if arguments.chart:
        draw(curves, arguments.chart)
    if failures := [f"failed at {run['rate']:,} messages/s: {run['failed']}" for run in runs if "failed" in run]:
        raise SystemExit("\n".join(failures))


if __name__ == "__main__":
    main()
