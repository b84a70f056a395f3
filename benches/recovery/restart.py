#!/usr/bin/env python3
"""Measures restart and catch-up times of a cluster with a large backlog.

    cargo build --release -p restante
    benches/recovery/restart.py [MESSAGES] [BYTES]        (default: 1,000,000 messages of 1,024 bytes)

Starts three local servers, fills one inbox, and then times:

    all killed      after SIGKILL and restart of all servers, until there is a leader and until a send succeeds
    one killed      after SIGKILL and restart of a follower, until it has caught up
    one lost        the same with an empty disk, until it is a voter again and has caught up
    drained         consuming the whole inbox

Needs only Python 3. Prints one JSON object per measurement.
"""

import shutil
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from common import Cluster, report, seconds_of


def catch_up_seconds(cluster, name):
    """Measures the time until server `name` is a follower and has applied as much as any other."""

    def condition(status):
        rows = {row["name"]: row for row in status.get("servers", [])}
        row = rows.get(name, {})
        most = max((other.get("applied_index") or 0 for other in rows.values()), default=0)
        return (
            row.get("reachable") is True
            and row.get("role") == "follower"
            and most > 0
            and row.get("applied_index") == most
        )

    return seconds_of(cluster.wait_for_status, f"server {name} has caught up", condition)


def main():
    if any(argument.startswith("-") for argument in sys.argv[1:]):
        print(__doc__, file=sys.stderr)
        return 2
    messages, size = [int(argument) for argument in sys.argv[1:] + ["1000000", "1024"][len(sys.argv) - 1 :]]
    with Cluster() as cluster:
        for name in ("sender", "recipient"):
            cluster.run("register", name)
        lines = cluster.directory / "lines"
        with open(lines, "w") as file:
            for number in range(messages):
                file.write(f"{number:0{size}}\n")
        start = time.monotonic()
        cluster.run("send", "--from", "sender", "--to", "recipient", "--lines", "--file", str(lines), timeout=None)
        report("filled", seconds=time.monotonic() - start, per_s=messages / (time.monotonic() - start))
        lines.unlink()

        cluster.kill(*cluster.names)
        start = time.monotonic()
        cluster.start(*cluster.names)
        led = seconds_of(cluster.wait_for_leader)
        send = ["send", "--from", "sender", "--to", "sender", "still here"]
        cluster.wait_until("a send succeeds", lambda: cluster.succeeds(*send), interval=0)
        report("all killed", leader_s=led, publish_ack_s=time.monotonic() - start)

        follower = next(row["name"] for row in cluster.status()["servers"] if row["role"] == "follower")
        cluster.kill(follower)
        cluster.start(follower)
        report("one killed", caught_up_s=catch_up_seconds(cluster, follower))
        cluster.kill(follower)
        shutil.rmtree(cluster[follower].data)
        cluster.start(follower)
        report("one lost", caught_up_s=catch_up_seconds(cluster, follower))

        start = time.monotonic()
        cluster.run("consume", "recipient", "--count", str(messages), timeout=None)
        report("drained", seconds=time.monotonic() - start, per_s=messages / (time.monotonic() - start))
    return 0


if __name__ == "__main__":
    sys.exit(main())
