#!/usr/bin/env python3
"""Measures tiered topics and the continuous backup.

    cargo build --release -p restante
    benches/scale/object_store.py history [--gib N]     servers with volumes of 1 GiB retain and replay a larger topic
    benches/scale/object_store.py replay [--rounds N]   a replay from SeaweedFS, against downloading the same objects
    benches/scale/object_store.py backup [--rounds N]   W1 with a continuous backup to a directory, against W1 without

It runs in namespaces of its own, and needs `ip`. `replay` also needs `weed`, from `micromamba install seaweedfs=4.18`.
The volumes of `history` are in memory, and its store is a directory. Prints one JSON object per measurement.
"""

import argparse
import concurrent.futures
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.request
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from common import NETWORK_ERRORS, Cluster, ratios, report, result_of, summary, wait_until

MIB = 1 << 20
PAYLOAD_BYTES = 256 << 10
REPLAY_MIB = 1024
BUCKET = "http://127.0.0.1:8333/store"
# As many as a server makes for one reader.
DOWNLOADS = 4
# Mounts a volume on the directory that is its first argument, and runs the others as a command.
MOUNT_VOLUME = 'mkdir "$1" && mount -t tmpfs -o size=1g,mode=700 volume "$1" && shift && exec "$@"'


def request(url, method="GET"):
    with urllib.request.urlopen(urllib.request.Request(url, method=method)) as response:
        return response.read()


def downloaded_bytes(cluster):
    return sum(
        cluster.metrics(name).get('object_store_bytes_total{direction="downloaded"}', 0) for name in cluster.names
    )


def fill_and_replay(cluster, mib, *more):
    """Starts to publish that many MiB of incompressible payloads to a new topic, and to read and verify them."""
    load = ["--payload", PAYLOAD_BYTES, "--backlog", mib * MIB // PAYLOAD_BYTES, "--senders", 4, "--max-in-flight", 8]
    return cluster.running_bench("replay", *load, *more)


def topic_objects(prefix):
    """The size of each object of the topics under `prefix`, by its URL."""
    listing = request(f"{BUCKET}?list-type=2&prefix={prefix}/").decode()
    objects = re.findall(r"<Key>(.*?)</Key>.*?<Size>(\d+)</Size>", listing, re.DOTALL)
    return {f"{BUCKET}/{key}": int(size) for key, size in objects if "/topics/" in key}


def download(urls):
    """Downloads the objects, and returns the rate in MiB/s."""
    start = time.monotonic()
    with concurrent.futures.ThreadPoolExecutor(DOWNLOADS) as pool:
        size = sum(pool.map(lambda url: len(request(url)), urls))
    return size / MIB / (time.monotonic() - start)


def wait_until_tiered(cluster, bench, prefix):
    def is_tiered():
        return bench.poll() is not None or sum(topic_objects(prefix).values()) >= 0.99 * REPLAY_MIB * MIB

    cluster.wait_until("the topic is tiered", is_tiered, interval=1)


def history(options, store):
    settings = ["--object-store", store, "--backup-retention", "off"]
    cluster = Cluster(arguments=settings)
    for name in cluster.names:
        cluster[name].wrapper = ["unshare", "--mount", "sh", "-c", MOUNT_VOLUME, "sh", str(cluster[name].data)]
    with cluster, fill_and_replay(cluster, options.gib << 10) as bench:
        result = result_of(bench)
        report(
            "a topic larger than the volumes",
            gib=result["drained"] * PAYLOAD_BYTES / (1 << 30),
            from_store_gib=downloaded_bytes(cluster) / (1 << 30),
            publish_mib_per_s=result["fill_per_s"] * PAYLOAD_BYTES / MIB,
            replay_mib_per_s=result["drain_per_s"] * PAYLOAD_BYTES / MIB,
        )


def replay(options, store):
    """The replay starts after a pause in which the topic is tiered. Only what the servers download counts for its rate.

    SeaweedFS serves an object more slowly the first time, so the objects are read once before either side is compared.
    """
    command = ["weed", "server", f"-dir={store}", "-ip=127.0.0.1", "-s3", "-s3.port=8333", "-volume.max=100"]
    # Without its IAM API, SeaweedFS accepts unsigned requests, which the download makes.
    command.append("-s3.iam=false")
    subprocess.Popen([*command, "-master.volumeSizeLimitMB=1024"], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    wait_until("SeaweedFS creates the bucket", lambda: request(BUCKET, "PUT") is not None, ignoring=NETWORK_ERRORS)
    os.environ.update(AWS_ENDPOINT_URL="http://127.0.0.1:8333", AWS_SKIP_SIGNATURE="true")
    rates = []
    for number in range(options.rounds):
        # The benchmark deletes its topic, but the servers are killed before they delete the objects.
        settings = ["--object-store", f"s3://store/{number}", "--local-topic-bytes", "1", "--backup-retention", "off"]
        with Cluster(arguments=settings) as cluster, fill_and_replay(cluster, REPLAY_MIB, "--pause", "40s") as bench:
            wait_until_tiered(cluster, bench, number)
            first = download(topic_objects(number))
            before = download(topic_objects(number))
            if downloaded_bytes(cluster) > MIB:
                sys.exit("the replay started before the topic was tiered and downloaded; lengthen the pause")
            seconds = result_of(bench)["drain_s"]
            replayed = downloaded_bytes(cluster) / MIB / seconds
        objects = topic_objects(number)
        rates.append((replayed, statistics.mean([before, download(objects)]), first))
        for url in objects:
            request(url, "DELETE")
    replayed, downloaded, first = zip(*rates, strict=True)
    report(
        "replay from the store",
        replay_mib_per_s=summary(replayed),
        download_mib_per_s=summary(downloaded),
        first_download_mib_per_s=summary(first),
        ratio=summary(ratios(replayed, downloaded)),
    )


def backup(options, store):
    def w1(*settings):
        with Cluster(arguments=settings) as cluster:
            return cluster.bench("w1")["completed_per_s"]

    rates = [(w1("--object-store", f"{store}/{number}"), w1()) for number in range(options.rounds)]
    with_backup, without = map(statistics.median, zip(*rates, strict=True))
    report(
        "W1 with a continuous backup",
        with_backup_per_s=with_backup,
        without_per_s=without,
        ratio=summary([one / other for one, other in rates]),
    )


def main():
    measurements = {function.__name__: function for function in [history, replay, backup]}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("measurement", choices=measurements)
    parser.add_argument("--gib", type=int, default=10)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--store", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.store:
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
        return measurements[options.measurement](options, options.store)
    # With a PID namespace, the kernel stops SeaweedFS when the measurement ends.
    isolate = ["unshare", "--map-root-user", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]
    with tempfile.TemporaryDirectory(prefix="restante-store-") as store:
        sys.exit(subprocess.run([*isolate, sys.executable, *sys.argv, "--store", store]).returncode)


if __name__ == "__main__":
    main()
