#!/usr/bin/env python3
"""How Restante's cost grows: measures it, and draws the curves of docs/performance.md.

    cargo build --release
    benches/growth.py measure                 all curves, about half an hour
    benches/growth.py measure body servers    some
    benches/growth.py draw                    docs/performance/*.svg out of docs/performance/growth.json

Needs Python 3 and nothing else. Every point is a cluster of its own, but for those of the steady load. Points of a
curve are measured in an order that mixes small and large ones, so that a machine that grows busier bends no curve.
"""

import json
import math
import resource
import statistics
import subprocess
import sys
import time

from cluster import BINARY, ROOT, Cluster, result_of

RESULTS = ROOT / "docs/performance/growth.json"
RUNS = 3
COUNTS = ("confirmed", "delivered", "lost", "dups", "disordered", "altered", "errors")

KIB, MIB = 1024, 1024 * 1024


def curve(title, x_label, points, panels, runs=RUNS):
    """`points`: (x, arguments of the bench), or a function that measures by itself and yields (x, result).
    `panels`: (workload, member, label, factor)."""
    return {"title": title, "x": x_label, "points": points, "panels": panels, "runs": runs}


def size(count):
    return f"{count // MIB} MiB" if count >= MIB else f"{count // KIB} KiB" if count >= KIB else f"{count} B"


def connections():
    """W1 with very many recipients. A process may open only so many files, so there are seven servers and eight load
    generators, and the servers say what they do while all are connected."""
    generators, look = 8, 10
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    # Fifteen busy processes on few cores wait for their turn longer than the usual timeouts.
    settings = ["--connections", "16000", "--heartbeat", "500ms", "--election-timeout", "2s..3s", "--disk-patience", "10s"]
    for count in (1000, 10_000, 100_000):
        with Cluster("abcdefg", settings) as cluster:
            load = ["w1", "--senders", 64 // generators, "--recipients", count // generators, "--silence", "30s",
                    "--seconds", look + 4 + count // 3000]
            benches = [cluster.bench(*load) for _ in range(generators)]
            # Senders come when their recipients are there.
            while cluster.total("streams") < 64 * len(cluster.names):
                if any(bench.poll() is not None for bench in benches):
                    raise SystemExit("a load generator ended before all were connected")
                time.sleep(0.5)
            time.sleep(1)
            before, began, (cpu_before, _) = cluster.total("messages_accepted_total"), time.monotonic(), cluster.usage()
            time.sleep(look)
            accepted = cluster.total("messages_accepted_total") - before
            seconds, (cpu, memory) = time.monotonic() - began, cluster.usage()
            connected = cluster.total("connections", "session")
            # A sender that is done closes its connection.
            if connected < count + 64:
                raise SystemExit(f"only {connected:.0f} of {count + 64} clients were connected to the end")
            results = [result_of(bench) for bench in benches]
            yield count, {"w": "w1", "acked_per_s": round(accepted / seconds), "rss_mb": round(memory),
                          "broker_cpu_s_per_M": round((cpu - cpu_before) / accepted * 1e6, 1), "connections": connected,
                          **{what: sum(one[what] for one in results) for what in COUNTS}}


def steady():
    """One cluster under W3 for ten minutes, looked at three times in each."""
    with Cluster() as cluster:
        for look in range(30):
            measured = result_of(cluster.bench("w3", "--rate", 10_000, "--seconds", 20))
            disk = cluster.total("log_size_bytes") + cluster.total("checkpoint_size_bytes")
            yield 1 + look // 3, {**measured, "usage": {}, "disk_mb": round(disk / MIB), "rss_mb": round(cluster.usage()[1])}


THROUGHPUT = [("w1", "acked_per_s", "receipted a second", 1), ("w1", "broker_cpu_s_per_M", "server CPU, µs a message", 1)]
LONE = [("w2", "confirm.p50_us", "receipt p50, µs, one at a time", 1), ("w2", "confirm.p99_us", "receipt p99, µs", 1)]

CURVES = {
    "body": curve(
        "Size of a body", "bytes of a body",
        [(n, ["w1,w2", "--body", str(n), "--seconds", "4", "--singles", "1000",
              "--window", str(max(1, min(64, 8 * MIB // 64 // n)))])
         for n in (16, 256, 4 * KIB, 64 * KIB, MIB)],
        THROUGHPUT + LONE),
    "recipients": curve(
        "Recipients, each with a connection", "recipients",
        [(n, ["w1", "--recipients", str(n), "--seconds", "5"]) for n in (1, 10, 100, 1000, 5000)],
        THROUGHPUT + [("w1", "peak_rss_mb", "peak memory of three servers, MiB", 1)]),
    "connections": curve(
        "Recipients, each with a connection, at seven servers", "recipients", connections,
        THROUGHPUT + [("w1", "rss_mb", "memory of seven servers, MiB", 1), ("w1", "connections", "connections open", 1)],
        runs=1),
    "steady": curve(
        "10,000 messages a second for ten minutes", "minute", steady,
        [("w3", "disk_mb", "data of three servers, MiB", 1), ("w3", "rss_mb", "memory of three servers, MiB", 1),
         ("w3", "e2e.p50_us", "delivery p50, ms", 0.001), ("w3", "e2e.p99_us", "delivery p99, ms", 0.001)], runs=1),
    "senders": curve(
        "Senders, each with a connection", "senders",
        [(n, ["w1", "--senders", str(n), "--seconds", "4"]) for n in (1, 4, 16, 64, 256, 1024)],
        THROUGHPUT),
    "servers": curve(
        "Servers, all on two cores", "servers",
        [(n, ["w1,w2", "--local", str(n), "--seconds", "4", "--singles", "1000"]) for n in (1, 3, 5, 7)],
        THROUGHPUT + LONE),
    "backlog": curve(
        "Messages that wait (16-byte bodies)", "messages",
        [(n, ["w4", "--backlog", str(n), "--body", "16"]) for n in (10_000, 100_000, 1_000_000, 10_000_000)],
        [("w4", "fill_per_s", "filled, a second", 1), ("w4", "drain_per_s", "drained, a second", 1),
         ("w4", "peak_rss_mb", "peak memory of three servers, MiB", 1)], runs=1),
    "names": curve(
        "Registered names", "names",
        [(n, ["names", "--names", str(n)]) for n in (1000, 10_000, 100_000, 1_000_000)],
        [("names", "registered_per_s", "registered a second", 1), ("names", "bytes_per_name", "memory of a server for each, bytes", 1),
         ("names", "snapshot_bytes", "a snapshot, MiB", 1 / MIB), ("names", "snapshot_ms", "a snapshot taken and read, ms", 1),
         ("names", "first_receipt_after_start_ms", "first receipt after all were killed, ms", 1),
         ("names", "longest_wait_ms", "longest wait for a receipt meanwhile, ms", 1)], runs=1),
}


def measure(names):
    results = json.loads(RESULTS.read_text()) if RESULTS.exists() else {}
    for name in names:
        the = CURVES[name]
        of_it = results[name] = {}
        for run in range(the["runs"]):
            for x, measured in the["points"]() if callable(the["points"]) else on_own_servers(the["points"], run):
                print(f"{name}: {x}, run {run + 1} of {the['runs']}", file=sys.stderr, flush=True)
                of_it.setdefault(str(x), []).append(slim(measured, the))
                RESULTS.parent.mkdir(exist_ok=True)
                RESULTS.write_text(json.dumps(results, indent=1) + "\n")


def on_own_servers(points, run):
    for x, arguments in points[run % 2::2] + points[1 - run % 2::2]:
        local = [] if "--local" in arguments else ["--local", "3"]
        ran = subprocess.run([BINARY, "bench", "--json", *local, *arguments], capture_output=True, text=True)
        if ran.returncode:
            print(f"{x} ended with {ran.returncode}: {ran.stderr.strip().splitlines()[-1:]}", file=sys.stderr)
            continue
        yield from ((x, measured) for measured in map(json.loads, ran.stdout.splitlines()) if measured["w"] != "start")


def slim(result, the):
    """What is drawn, and whether anything was lost."""
    kept = {"w": result["w"]}
    for count in COUNTS:
        kept[count] = result.get(count)
    usage = result.get("usage", {})
    kept["others"] = round(usage.get("other_cpu_frac", 0) + usage.get("steal_frac", 0), 3) if usage else None
    for workload, path, _, _ in the["panels"]:
        if workload == result["w"]:
            kept[path] = member(result, path)
    return kept


def member(result, path):
    for part in path.split("."):
        result = (result or {}).get(part)
    return result


# Drawing.

WIDTH, HEIGHT, LEFT, RIGHT, TOP, BOTTOM = 360, 230, 62, 14, 34, 44
STYLE = """<style>
text { font: 11px system-ui, sans-serif; fill: #444 } .title { font-weight: 600; fill: #222 }
.grid { stroke: #ddd } .line { fill: none; stroke: #0b6e99; stroke-width: 2 } .spread { stroke: #0b6e99; opacity: .45 }
.dot { fill: #0b6e99 } .back { fill: #fff }
@media (prefers-color-scheme: dark) { text { fill: #bbb } .title { fill: #eee } .grid { stroke: #3a3a3a }
 .line, .spread { stroke: #5cc2ec } .dot { fill: #5cc2ec } .back { fill: #161616 } }
</style>"""


def draw(names):
    results = json.loads(RESULTS.read_text())
    for name in names:
        if not results.get(name):
            continue
        the, panels = CURVES[name], CURVES[name]["panels"]
        across = min(2, len(panels))
        down = math.ceil(len(panels) / across)
        parts = [f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH * across} {HEIGHT * down}" '
                 f'role="img" aria-label="{the["title"]}">', STYLE,
                 f'<rect class="back" width="{WIDTH * across}" height="{HEIGHT * down}"/>']
        for at, (workload, path, label, factor) in enumerate(panels):
            points = []
            for x, runs in results[name].items():
                values = [run[path] * factor for run in runs if run["w"] == workload and run.get(path) is not None]
                if values:
                    points.append((int(x), statistics.median(values), min(values), max(values)))
            parts.append(f'<g transform="translate({at % across * WIDTH},{at // across * HEIGHT})">'
                         + panel(label, the["x"], sorted(points)) + "</g>")
        parts.append("</svg>\n")
        (RESULTS.parent / f"{name}.svg").write_text("\n".join(parts))


def panel(label, x_label, points):
    if not points:
        return f'<text class="title" x="{LEFT}" y="20">{label}: not measured</text>'
    xs, most = [point[0] for point in points], max(point[3] for point in points) or 1
    few = max(xs) <= 10
    low, high = (min(xs), max(xs)) if few else (math.log10(min(xs)), math.log10(max(xs)))
    top = nice(most)

    def at(x, y):
        along = ((x if few else math.log10(x)) - low) / ((high - low) or 1)
        return LEFT + along * (WIDTH - LEFT - RIGHT), HEIGHT - BOTTOM - y / top * (HEIGHT - TOP - BOTTOM)

    out = [f'<text class="title" x="{LEFT}" y="20">{label}</text>',
           f'<text x="{(LEFT + WIDTH - RIGHT) / 2}" y="{HEIGHT - 8}" text-anchor="middle">{x_label}</text>']
    for step in range(5):
        value = top * step / 4
        _, y = at(xs[0], value)
        out.append(f'<path class="grid" d="M{LEFT} {y:.1f}H{WIDTH - RIGHT}"/>'
                   f'<text x="{LEFT - 6}" y="{y + 4:.1f}" text-anchor="end">{short(value)}</text>')
    for x in xs:
        where, _ = at(x, 0)
        text = size(x) if x_label.startswith("bytes") else short(x)
        out.append(f'<text x="{where:.1f}" y="{HEIGHT - BOTTOM + 16}" text-anchor="middle">{text}</text>')
    out.append('<path class="line" d="M' + "L".join(f"{at(x, y)[0]:.1f} {at(x, y)[1]:.1f}" for x, y, _, _ in points) + '"/>')
    for x, middle, least, greatest in points:
        (here, y), (_, y1), (_, y2) = at(x, middle), at(x, least), at(x, greatest)
        out.append(f'<path class="spread" d="M{here:.1f} {y1:.1f}V{y2:.1f}"/><circle class="dot" cx="{here:.1f}" cy="{y:.1f}" r="3"/>')
    return "".join(out)


def nice(value):
    power = 10 ** math.floor(math.log10(value))
    return next(step * power for step in (1, 2, 4, 5, 8, 10) if step * power >= value)


def short(value):
    for limit, unit in ((1e6, "M"), (1e3, "k")):
        if value >= limit:
            return f"{value / limit:.3g}{unit}"
    return f"{value:.3g}"


def main():
    what, *names = sys.argv[1:] or ["--help"]
    unknown = [name for name in names if name not in CURVES]
    if what not in ("measure", "draw") or unknown:
        print(__doc__, "Curves:", ", ".join(CURVES), file=sys.stderr)
        return 2
    if what == "measure":
        measure(names or list(CURVES))
    draw(names or list(CURVES))
    return 0


if __name__ == "__main__":
    sys.exit(main())
