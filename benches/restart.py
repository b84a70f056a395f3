#!/usr/bin/env python3
"""How long a cluster with a large state takes to come back, and a server to catch up.

    cargo build --release
    benches/restart.py [MESSAGES] [BYTES]        1,000,000 messages of 1,024 bytes if nothing is said

Three servers on this machine, and one inbox that is filled. Then, each with its time:

    all killed      SIGKILL to all, started again at once: until one leads, and until a send has its receipt
    one killed      SIGKILL to one, started again: until it has applied everything
    one lost        the same with an empty disk: until it votes again and has applied everything
    drained         until the inbox is empty

Needs Python 3 and nothing else. Prints an object of JSON for each.
"""

import json
import shutil
import sys
import time

from cluster import Cluster, leads


def is_even(name):
    """Whether a server votes and has applied what the others have."""
    def so(status):
        rows = {row["name"]: row for row in status.get("servers", [])}
        row = rows.get(name, {})
        most = max((other.get("applied_index") or 0 for other in rows.values()), default=0)
        return row.get("answers") is True and row.get("role") == "follower" and most > 0 and row.get("applied_index") == most
    return so


def tell(what, **values):
    print(json.dumps({"what": what, **{key: round(value, 3) for key, value in values.items()}}), flush=True)


def main():
    if any(argument.startswith("-") for argument in sys.argv[1:]):
        print(__doc__, file=sys.stderr)
        return 2
    messages, size = [int(argument) for argument in sys.argv[1:] + ["1000000", "1024"][len(sys.argv) - 1:]]
    with Cluster() as cluster:
        for name in ("sender", "recipient"):
            cluster.run("register", name, check=True)
        lines = cluster.directory / "lines"
        with open(lines, "w") as file:
            for number in range(messages):
                file.write(f"{number:0{size}}\n")
        begun = time.monotonic()
        cluster.run("send", "--from", "sender", "--to", "recipient", "--lines", "--file", str(lines), check=True)
        tell("filled", seconds=time.monotonic() - begun, per_s=messages / (time.monotonic() - begun))
        lines.unlink()

        cluster.kill(*cluster.names)
        begun = time.monotonic()
        cluster.start(*cluster.names)
        led = cluster.until("a leader", leads)
        while cluster.run("send", "--from", "sender", "--to", "sender", "still here").returncode:
            pass
        tell("all killed", leader_s=led, receipt_s=time.monotonic() - begun)

        follower = next(row["name"] for row in cluster.status()["servers"] if row["role"] == "follower")
        cluster.kill(follower)
        cluster.start(follower)
        tell("one killed", caught_up_s=cluster.until("it to catch up", is_even(follower)))
        cluster.kill(follower)
        shutil.rmtree(cluster.data(follower))
        cluster.start(follower)
        tell("one lost", caught_up_s=cluster.until("it to catch up", is_even(follower)))

        begun = time.monotonic()
        cluster.run("listen", "recipient", "--count", str(messages), check=True)
        tell("drained", seconds=time.monotonic() - begun, per_s=messages / (time.monotonic() - begun))
    return 0


if __name__ == "__main__":
    sys.exit(main())
