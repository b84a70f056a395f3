"""What the Python targets share: the command line `worker|producer ADDRESS JOBS [single]`, and the driver's lines."""

import os
import statistics
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import redis

ROLE = sys.argv[1]
ADDRESS = sys.argv[2]
JOBS = int(sys.argv[3])
SINGLE = sys.argv[4:] == ["single"]

_seen = set()
all_ran = threading.Event()


def say(line):
    # Celery redirects `sys.stdout` to its log.
    os.write(1, f"{line}\n".encode())


def await_start():
    say("ready")
    sys.stdin.readline()


def record(number):
    """The body of every task."""
    _seen.add(number)
    if len(_seen) == JOBS:
        all_ran.set()


def timed_numbers():
    """Yields each job's number to a loop that enqueues it, and prints the median time of a step in milliseconds."""
    times = []
    for number in range(JOBS):
        start = time.perf_counter()
        yield number
        times.append(time.perf_counter() - start)
    say(1000 * statistics.median(times))


def enqueue_on_threads(enqueue_range, threads):
    """Redis syncs once for the commands of all connections that are ready, so threads share the cost of a sync."""
    with ThreadPoolExecutor(threads) as pool:
        list(pool.map(enqueue_range, [range(first, JOBS, threads) for first in range(threads)]))


def exit_when_acked(hash_of_unacked):
    """Redis answers a read only after it has synced the writes before it."""
    all_ran.wait()
    connection = redis.Redis.from_url(f"redis://{ADDRESS}")
    while connection.hlen(hash_of_unacked):
        time.sleep(0.002)
    say("done")
    os._exit(0)
