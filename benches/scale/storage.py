#!/usr/bin/env python3
"""Measures the worst cases for storage on three local servers.

    cargo build --release -p restante
    benches/scale/storage.py [--scale FACTOR] [--memory-limit SIZE] [CASE ...]        (default: all cases, at full size)

    inboxes         a million inboxes with one message each
    interleaved     10,000 backlogs of 200 messages each, whose messages arrive in turns
    timers          ten million messages with a TTL that outlasts the run
    expiry          ten million messages with a TTL that ends: how long after the last is due the inbox is empty
    large           a backlog of 5 GB in payloads of 10 KB, under a memory limit of 256 MiB unless one is given
    catch-up        a follower with an empty disk catches up on 1 GB under traffic, compared with copying the files

All but expiry and catch-up run the workload w8 of `restante bench`, which also restarts the servers and verifies every
message. Memory and disk are those of all servers together. At full size, large needs about 17 GB in the temporary
directory. Needs only Python 3. Prints one JSON object per case.
"""

import argparse
import contextlib
import os
import shutil
import subprocess
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from common import RESTANTE, Cluster, local_bench, report, seconds_of

W8_FIELDS = [
    "confirmed",
    "inboxes",
    "fill_per_s",
    "fill_bytes_per_s",
    "longest_ack_gap_ms",
    "idle_rss_mb",
    "full_rss_mb",
    "peak_rss_mb",
    "disk_mb",
    "first_delivery_ms",
    "drain_per_s",
]
# The expiry case sets its TTL so that every timer is still waiting when the fill ends at this many messages per second.
SLOWEST_FILL = 50_000


def w8(messages, memory_limit, *arguments):
    limit = ["--memory-limit", memory_limit] if memory_limit else []
    result = local_bench("w8", "--backlog", messages, *limit, *arguments)
    if result["errors"]:
        raise SystemExit(f"{result['errors']} errors; the first: {result['first_err']}")
    return {field: result[field] for field in W8_FIELDS}


def inboxes(scaled, memory_limit):
    return w8(scaled(1_000_000), memory_limit, "--inboxes", scaled(1_000_000))


def interleaved(scaled, memory_limit):
    return w8(200 * scaled(10_000), memory_limit, "--inboxes", scaled(10_000))


def timers(scaled, memory_limit):
    return w8(scaled(10_000_000), memory_limit, "--payload", 16, "--ttl", "24h")


def large(scaled, memory_limit):
    return w8(scaled(500_000), memory_limit or "256MiB", "--payload", 10_000)


def start_cluster(memory_limit):
    return Cluster(arguments=["--inbox-bytes=1024GiB", *([f"--memory-limit={memory_limit}"] if memory_limit else [])])


def fill(cluster, messages, size, *arguments):
    """Sends `messages` payloads of `size` bytes to the client `recipient`, and returns the elapsed seconds."""
    for name in ("sender", "recipient"):
        cluster.run("register", name)
    command = [RESTANTE, "send", "--from", "sender", "--to", "recipient", "--lines", *arguments]
    command += ["--servers", cluster.servers]
    start = time.monotonic()
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL) as sender:
        for first in range(0, messages, 1000):
            line = os.urandom(size).hex()[:size].encode() + b"\n"
            sender.stdin.write(line * min(1000, messages - first))
    if sender.returncode:
        raise SystemExit(f"restante send exited with {sender.returncode}")
    return time.monotonic() - start


def backlog(cluster):
    clients = cluster.query("clients")["clients"]
    return sum(client["backlog"] for client in clients)


def peak_rss_mb(cluster):
    return sum(cluster.proc_values("status", "VmHWM").values()) / 1024


def expiry(scaled, memory_limit):
    messages = scaled(10_000_000)
    ttl = 2 + messages // SLOWEST_FILL
    with start_cluster(memory_limit) as cluster:
        fill_s = fill(cluster, messages, 16, "--ttl", f"{ttl}s")
        last_due = time.monotonic() + ttl
        waiting = backlog(cluster)
        time.sleep(max(0, last_due - time.monotonic()))
        cluster.wait_until("the messages have expired", lambda: backlog(cluster) == 0, interval=0.02)
        return {
            "waiting": waiting,
            "fill_per_s": messages / fill_s,
            "ttl_s": ttl,
            "empty_after_last_due_s": time.monotonic() - last_due,
            "peak_rss_mb": peak_rss_mb(cluster),
        }


def copy_durably(source, target):
    shutil.copyfile(source, target)
    with open(target, "rb") as file:
        os.fsync(file.fileno())


def catch_up(scaled, memory_limit):
    messages = scaled(1_000_000)
    size = 1000
    with start_cluster(memory_limit) as cluster, contextlib.ExitStack() as stack:
        fill(cluster, messages, size)
        servers = cluster.status()["servers"]
        follower = next(row["name"] for row in servers if row["role"] == "follower")
        filled_at = max(row["applied_index"] for row in servers)
        cluster.kill(follower)
        data = cluster[follower].data
        copy = cluster.directory / "copy"
        file_bytes = sum(path.stat().st_size for path in data.rglob("*") if path.is_file())

        # The copy competes with the same traffic as the catch-up.
        traffic = stack.enter_context(cluster.running_bench("w3", "--seconds", 86_400))
        cluster.wait_for_status("the traffic flows", lambda status: applied(status) > filled_at + 200)
        start = time.monotonic()
        shutil.copytree(data, copy, copy_function=copy_durably)
        copy_s = time.monotonic() - start
        shutil.rmtree(copy)
        shutil.rmtree(data)

        target = applied(cluster.status())
        cluster.start(follower)
        catch_up_s = seconds_of(
            cluster.wait_for_status, "the follower has caught up", lambda status: applied(status, follower) >= target
        )
        if traffic.poll() is not None:
            raise SystemExit(f"the traffic ended early:\n{traffic.communicate()[1]}")
        return {
            "backlog_bytes": messages * size,
            "file_bytes": file_bytes,
            "copy_s": copy_s,
            "catch_up_s": catch_up_s,
            "fraction_of_copy_rate": copy_s / catch_up_s,
            "peak_rss_mb": peak_rss_mb(cluster),
        }


def applied(status, name=None):
    """The applied index of the server `name`, or the highest of all servers."""
    rows = [row for row in status.get("servers", []) if name in (None, row["name"])]
    return max((row.get("applied_index") or 0 for row in rows), default=0)


CASES = {
    "inboxes": inboxes,
    "interleaved": interleaved,
    "timers": timers,
    "expiry": expiry,
    "large": large,
    "catch-up": catch_up,
}


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("cases", nargs="*", metavar="CASE")
    parser.add_argument("--scale", type=float, default=1, metavar="FACTOR", help="multiplies the size of each case")
    parser.add_argument("--memory-limit", metavar="SIZE", help="of each server [default: that of restante serve]")
    arguments = parser.parse_args()
    for case in set(arguments.cases) - set(CASES):
        parser.error(f"unknown case {case}: use {', '.join(CASES)}")
    for case in arguments.cases or CASES:
        values = CASES[case](lambda count: max(1, round(count * arguments.scale)), arguments.memory_limit)
        report(case, scale=arguments.scale, **values)


if __name__ == "__main__":
    main()
