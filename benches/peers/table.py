#!/usr/bin/env python3
"""Prints the results of compare.sh as Markdown tables. Usage: table.py FILE..."""

import fileinput
import json
import statistics
import sys

# The columns of each table: workload, heading, path in a result, and divisor.
TABLES = [
    [
        ("w1", "publish acks, k/s", "acked_per_s", 1e3),
        ("w1", "delivered and acked, k/s", "completed_per_s", 1e3),
        ("w1", "server CPU, µs/message", "broker_cpu_s_per_M", 1),
        ("w1", "client CPU, µs/message", "client_cpu_s_per_M", 1),
        ("w1", "peak RSS, MiB", "peak_rss_mb", 1),
    ],
    [
        ("batch", "delivered and acked, k/s", "completed_per_s", 1e3),
        ("batch", "server CPU, µs/message", "broker_cpu_s_per_M", 1),
        ("batch", "client CPU, µs/message", "client_cpu_s_per_M", 1),
    ],
    [
        ("w2", "publish ack p50, ms", "confirm.p50_us", 1e3),
        ("w2", "publish ack p99, ms", "confirm.p99_us", 1e3),
        ("w2", "delivery p50, ms", "e2e.p50_us", 1e3),
        ("w3", "delivery p50, ms", "e2e.p50_us", 1e3),
        ("w3", "delivery p99, ms", "e2e.p99_us", 1e3),
    ],
    [
        ("w4", "fill, k/s", "fill_per_s", 1e3),
        ("w4", "drain, k/s", "drain_per_s", 1e3),
        ("w5", "longest pause, s", "longest_gap_worst_recipient_ms", 1e3),
        ("w6", "restart, s", "first_delivery_after_start_ms", 1e3),
        ("w7", "delivered and acked, k/s", "completed_per_s", 1e3),
    ],
    [
        ("w8", "stored, millions", "confirmed", 1e6),
        ("w8", "fill, k/s", "fill_per_s", 1e3),
        ("w8", "RSS, MiB", "full_rss_mb", 1),
        ("w8", "peak RSS, MiB", "peak_rss_mb", 1),
        ("w8", "disk, MiB", "disk_mb", 1),
        ("w8", "restart, s", "first_delivery_ms", 1e3),
        ("w8", "drain, k/s", "drain_per_s", 1e3),
    ],
    [
        ("fanout", "deliveries, k/s", "delivered_per_s", 1e3),
        ("fanout", "server CPU, µs/delivery", "broker_cpu_s_per_M", 1),
        ("fanout", "client CPU, µs/delivery", "client_cpu_s_per_M", 1),
        ("fanout", "peak RSS, MiB", "peak_rss_mb", 1),
        ("fanout", "lost deliveries", "lost", 1),
    ],
]
# Counters that are reported unless they are zero.
COUNTERS = {
    "errors": "errors",
    "lost": "lost",
    "dups": "duplicated",
    "disordered": "reordered",
    "out_of_sequence": "duplicated or out of order",
    "altered": "corrupted",
    "empty.left": "left unacked",
}
# A result is flagged if other processes used more than this share of the machine.
OTHER_CPU_SHARE_MAX = 0.2


def field(result, path):
    for key in path.split("."):
        result = result.get(key) if isinstance(result, dict) else None
    return result


def number(value):
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def values(results, column):
    workload, _, path, divisor = column
    found = (field(result, path) for result in results if result["w"] == workload)
    # The floor has no server processes, so its RSS is 0. Only a counter's 0 is a measurement.
    return [value / divisor for value in found if value or (value == 0 and path in COUNTERS)]


def cell(by_target, target, column):
    results = by_target[target]
    found = values(results, column)
    if not found:
        return "failed" if any("failed" in result for result in results if result["w"] == column[0]) else "–"
    median = statistics.median(found)
    text = number(median)
    if min(found) != max(found):
        text += f" ({number(min(found))}–{number(max(found))})"
    restante = "restante-mqtt" if column[0] == "fanout" else "restante"
    reference = values(by_target.get(restante, []), column)
    if target != restante and reference and column[2] not in COUNTERS:
        text += f" ×{number(float(f'{median / statistics.median(reference):.2g}'))}"
    return text


def warnings(result):
    if "failed" in result:
        yield f"failed: {result['failed']}"
    for counter, label in COUNTERS.items():
        if count := field(result, counter):
            yield f"{count:,} {label}"
    if result.get("confirmed", 0) < result.get("requested", 0):
        yield f"stored {result['confirmed']:,} of {result['requested']:,} messages"
    if (share := field(result, "usage.other_cpu_frac") or 0) > OTHER_CPU_SHARE_MAX:
        yield f"other processes used {share:.0%} of the CPU"


def print_table(headings, rows):
    print("\n| " + " | ".join(headings) + " |\n|" + "---|" * len(headings))
    for row in rows:
        print("| " + " | ".join(row) + " |")


def main():
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    results = [json.loads(line) for line in fileinput.input()]
    by_target = {}
    for result in results:
        by_target.setdefault(result["target"], []).append(result)

    print("Each cell is the median, (minimum–maximum), and × its ratio to Restante. A dash means not measured.")
    for table in TABLES:
        columns = [column for column in table if any(result["w"] == column[0] for result in results)]
        rows = [[target] + [cell(by_target, target, column) for column in columns] for target in by_target]
        if columns:
            headings = [""] + [f"{workload} {heading}" for workload, heading, _, _ in columns]
            print_table(headings, [row for row in rows if set(row[1:]) != {"–"}])

    configurations = {}
    for target, its_results in by_target.items():
        for result in (result for result in its_results if "version" in result):
            key = (target, result["version"], result["publish_ack_means"], result["settings"])
            configurations.setdefault(key, set()).add(result["w"])
    rows = [[*key, ", ".join(sorted(workloads))] for key, workloads in configurations.items()]
    print_table(["", "version", "a publish ack means", "settings", "workloads"], rows)

    print()
    for result in results:
        if text := "; ".join(warnings(result)):
            print(f"- {result['target']}, {result['w']}: {text}")


if __name__ == "__main__":
    main()
