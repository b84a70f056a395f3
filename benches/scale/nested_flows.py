#!/usr/bin/env python3
"""Compares chains whose first task returns a flow with the same jobs sent as whole flows.

    cargo build --release -p restante && pip install ./clients/python
    benches/scale/nested_flows.py

A chain has five jobs: `crawl`, two of `page`, `add` and `store`. In the nested case, `crawl` returns the chord of the
next three, and `store` waits for that. Each run has a server and a worker process of its own. Its time lasts from the
first send until the last `store` has run, because in the nested case it is the worker that sends most of the jobs. The
cases alternate. Prints one JSON object per case, and one with the ratio, whose target is at most 1.5.
"""

import argparse
import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import restante
from restante.tasks import Flow

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from common import Cluster, alternating, cpu_seconds, report, report_ratio, running_program, spread

SENDERS = 8
JOBS_PER_CHAIN = 5


def application(client=None):
    """Returns the tasks, and by case a function that builds one chain."""
    tasks = restante.Tasks(client)

    @tasks.task(name="page")
    def page(number: int) -> int:
        return 1

    @tasks.task(name="add")
    def add(counts: list[int]) -> int:
        return sum(counts)

    def pages():
        return tasks.chord(map(page.prepare, range(2)), add.step())

    @tasks.task(name="crawl")
    def crawl(site: int) -> Flow[int]:
        return pages()

    @tasks.task(name="crawl_only")
    def crawl_only(site: int) -> None:
        pass

    @tasks.task(name="store")
    def store(count: int) -> int:
        return count

    return tasks, {
        "nested": lambda site: crawl.prepare(site).then(store.step()),
        "whole": lambda site: crawl_only.prepare(site).then(pages()).then(store.step()),
    }


def measure(case, options):
    """Returns the elapsed time of one run, and the CPU time of its worker and its server, in seconds."""
    with Cluster("a") as cluster, restante.connect(cluster.servers) as client:
        tasks, cases = application(client)
        queue = tasks.queue("default")
        queue.create(result_ttl=3600)
        command = [sys.executable, __file__, "--work", "--concurrency", options.concurrency]
        environment = os.environ | cluster.client_variables
        with running_program(command, cluster.directory / "worker.log", env=environment) as worker:
            cluster.wait_until("the worker has attached", queue.consumers)

            def readings():
                return time.monotonic(), cpu_seconds(worker), cluster.cpu_seconds()["a"]

            def is_done():
                return sum(it.acked for it in queue.task_stats()) == JOBS_PER_CHAIN * options.chains

            before = readings()
            with ThreadPoolExecutor(SENDERS) as pool:
                handles = list(pool.map(lambda site: cases[case](site).enqueue(), range(options.chains)))
            cluster.wait_until("all jobs are acked", is_done, interval=0.02)
            after = readings()
        if any(handle.result(timeout=0) != 2 for handle in handles):
            raise SystemExit(f"a {case} chain has a wrong result")
    return [end - start for start, end in zip(before, after, strict=True)]


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--chains", type=int, default=1500, help="default: %(default)s")
    parser.add_argument("--rounds", type=int, default=5, help="default: %(default)s")
    parser.add_argument("--concurrency", type=int, default=8, help="of the worker; default: %(default)s")
    parser.add_argument("--work", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.work:
        return application()[0].run_worker(concurrency=options.concurrency)

    runs = {"nested": [], "whole": []}
    for order in alternating(runs, options.rounds):
        for case in order:
            runs[case].append(measure(case, options))
    for case, results in runs.items():
        seconds, worker, server = map(spread, zip(*results, strict=True))
        report(case, chains=options.chains, seconds=seconds, worker_cpu_seconds=worker, server_cpu_seconds=server)
    report_ratio(*([seconds for seconds, _, _ in results] for results in runs.values()))


if __name__ == "__main__":
    main()
