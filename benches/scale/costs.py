#!/usr/bin/env python3
"""Measures the servers' CPU time per message against the number of destinations, keys and waiting messages.

    cargo build --release -p restante
    benches/scale/costs.py [--rounds N] [--chart costs.svg]     (set RESTANTE to measure another build)

Each point is the median of its rounds of `restante bench --local 3 w8 --memory-limit 256MiB`. A round takes about five
minutes and 10 GB of disk. The time is that of all three servers, and that of the drain includes their restart.

Needs Python 3, and matplotlib for the chart. Prints one JSON object per run.
"""

import argparse
import collections
import json
import statistics
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from common import local_bench

# The label of each panel, the option that it varies, the values of that option, and the other options.
PANELS = [
    ("inboxes (500,000 messages of 256 B)", "--inboxes", [1, 100, 10_000, 100_000], ["--backlog", "500000"]),
    (
        "idempotency keys (one per message of 16 B)",
        "--backlog",
        [400_000, 2_000_000, 10_000_000],
        ["--idempotency-keys", "--payload", "16"],
    ),
    (
        "waiting messages (of 256 B, in 10,000 inboxes)",
        "--backlog",
        [500_000, 2_000_000, 6_000_000],
        ["--inboxes", "10000"],
    ),
]
# The key of each phase's resource usage in a result.
PHASES = {"fill": "fill_usage", "drain": "usage"}


def measure(options):
    """Runs w8 once, and returns its CPU time per message in each phase, in microseconds."""
    result = local_bench("w8", "--memory-limit", "256MiB", *options)
    costs = {phase: 1e6 * result[usage]["broker_cpu_s"] / result["delivered"] for phase, usage in PHASES.items()}
    figures = {key: result[key] for key in ("fill_per_s", "drain_per_s", "first_delivery_ms", "peak_rss_mb", "disk_mb")}
    print(json.dumps({"options": " ".join(options), "cpu_us": costs, **figures}), flush=True)
    return costs


def draw(runs, path):
    from matplotlib import pyplot, ticker

    pyplot.rcParams["svg.fonttype"] = "none"
    figure, panels = pyplot.subplots(1, len(PANELS), figsize=(11, 3.2), sharey=True, layout="constrained")
    for panel, (label, _, values, _) in zip(panels, PANELS, strict=True):
        for phase in PHASES:
            medians = [statistics.median(run[phase] for run in runs[label, value]) for value in values]
            panel.semilogx(values, medians, marker="o", label=phase)
        panel.set(xlabel=label, xticks=values)
        panel.xaxis.set(major_formatter=ticker.EngFormatter(), minor_locator=ticker.NullLocator())
        panel.grid(alpha=0.3)
    panels[0].set(ylabel="CPU of three servers per message, µs", ylim=(0, None))
    panels[0].legend()
    figure.savefig(path, metadata={"Date": None})


def main():
    parser = argparse.ArgumentParser(usage=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--chart")
    arguments = parser.parse_args()
    runs = collections.defaultdict(list)
    for _ in range(arguments.rounds):
        for label, option, values, others in PANELS:
            for value in values:
                runs[label, value].append(measure([option, str(value), *others]))
    if arguments.chart:
        draw(runs, arguments.chart)


if __name__ == "__main__":
    main()
