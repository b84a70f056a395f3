#!/usr/bin/env python3
"""Measures the memory that an idle MQTT connection takes.

    cargo build --release -p restante
    benches/mqtt/idle.py [CONNECTIONS [SERVERS]]     (default: what the limit of open files allows, up to 25,000; and 3)

Every client has a persistent session and one subscription, and has received and published one message at QoS 1. All
connect to the first server, so the others show the part that is replicated state. Memory is the growth of
the anonymous RSS, which does not include the kernel's sockets. Needs only Python 3. Prints one JSON object per server.

CONNECTIONS must exceed 100, because the first 100 are the baseline.
"""

import argparse
import sys
from pathlib import Path
from string import ascii_lowercase

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from common import Cluster, raise_open_file_limit, report
from mqtt.devices import GROUP, connect_group, settled_kib


def main():
    files = raise_open_file_limit()
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("connections", nargs="?", type=int, default=min(files - 1000, 25_000))
    parser.add_argument("servers", nargs="?", type=int, default=3)
    options = parser.parse_args()
    count = options.connections
    if count <= GROUP:
        parser.error(f"the number of connections must exceed {GROUP}")
    with Cluster(ascii_lowercase[: options.servers], arguments=[f"--connections={count + GROUP}"]) as cluster:
        clients = connect_group(cluster.addresses["a"], 0)
        before = settled_kib(cluster)
        while len(clients) < count:
            clients += connect_group(cluster.addresses["a"], len(clients))
        for name, after in settled_kib(cluster).items():
            report(
                f"server {name}",
                connections=len(clients) if name == "a" else 0,
                sessions=len(clients),
                rss_mib=after / 1024,
                kib_per_client=(after - before[name]) / (len(clients) - GROUP),
            )


if __name__ == "__main__":
    main()
