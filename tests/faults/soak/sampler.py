"""Appends the servers' and the clients' use of resources to samples.jsonl."""

import os
import shutil
import threading
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil
from cluster import EDGE, SERVERS
from traffic import CLIENTS

INTERVAL_SECONDS = 10
OBJECTS = ["clients", "producers", "consumers", "queues", "topics", "exchanges", "bindings"]
# These are not judged, but help to explain what is.
DETAILS = ["request_results", "idempotency_keys", "unflushed_bytes", "checkpoint_size_bytes", "wal_size_bytes", "term"]


def usage(processes):
    sample = {"memory": 0, "descriptors": 0, "files": 0, "cpu": 0}
    for process in processes:
        memory = process.memory_info()
        sample["memory"] += memory.rss - memory.shared
        sample["cpu"] += round(sum(process.cpu_times()[:4]), 1)
        for descriptor in Path(f"/proc/{process.pid}/fd").iterdir():
            with suppress(FileNotFoundError):
                sample["files" if "/volumes/" in os.readlink(descriptor) else "descriptors"] += 1
    return sample


def server_usage(cluster, name):
    # The volume's usage includes deleted files that are still open.
    volume = cluster.volume(name)
    sample = {} if (volume / "filler").exists() else {"disk": shutil.disk_usage(volume).used}
    metrics = cluster.metrics(name)
    if "catalog_bytes" in metrics:
        sample |= {"catalog": metrics["catalog_bytes"], "objects": sum(metrics.get(it, 0) for it in OBJECTS)}
        sample["metrics"] = {it: metrics.get(it) for it in OBJECTS + DETAILS}
    return sample


@contextmanager
def sampling(runner, cluster):
    def sample_until_stopped():
        while not stopped.wait(INTERVAL_SECONDS):
            for name in [*SERVERS, EDGE, *CLIENTS]:
                # A process can be killed at any moment.
                with suppress(OSError, psutil.Error):
                    if (program := runner.programs.get(name)) and (processes := program.tree()):
                        sample = {"started": program.started, **usage(processes)}
                        if name in set(SERVERS):
                            sample |= {"server": name, **server_usage(cluster, name)}
                        else:
                            sample["client"] = name
                        runner.append("samples.jsonl", **sample)

    stopped = threading.Event()
    thread = threading.Thread(target=sample_until_stopped)
    thread.start()
    try:
        yield
    finally:
        stopped.set()
        thread.join()
