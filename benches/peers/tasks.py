#!/usr/bin/env python3
"""Measures no-op jobs from enqueue to completion, with one producer process and one worker process.

The producer enqueues as fast as its library allows (`bulk`), or awaits each enqueue before the next (`single`).
Each measurement starts new servers: three of Restante, or one of Redis with `appendfsync always`. The targets that end
in `-1` have one Restante server, which is as safe as that Redis. The targets take turns in each round.
Packages are installed into $PEERS_HOME, and $RESTANTE names the server. See README.md.
"""

import argparse
import os
import resource
import select
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from common import REPOSITORY, Cluster, free_port, is_listening, ratios, running_program, summary, wait_until

HERE = Path(__file__).absolute().parent
HOME = Path(os.environ.get("PEERS_HOME", Path(tempfile.gettempdir(), "peers"))).absolute()
PYTHON = HOME / "tasks-venv/bin/python"
REDIS = HOME / "conda/redis/bin"
REDIS_VERSION = "8.8.0"
WAIT_SECONDS_MAX = 300
# The jobs of every target when they are enqueued one at a time.
SINGLE_JOBS = 3_000


class Target(NamedTuple):
    script: str
    # Enough for a few seconds, so that a slow target does not prolong the run.
    jobs: int
    # The Redis keys that hold unfinished or failed jobs, or `None` for Restante.
    leftovers: list[str] | None = None
    # Further arguments of the script.
    arguments: tuple[str, ...] = ()
    # The names of the Restante servers.
    servers: str = "abc"

    @property
    def is_node(self):
        return self.script.endswith(".mjs")


TARGETS = {
    "restante-python": Target("python/with_restante.py", 200_000),
    "restante-python-1": Target("python/with_restante.py", 200_000, servers="a"),
    "celery": Target("python/with_celery.py", 3_000, ["celery", "unacked"]),
    "celery-gevent": Target("python/with_celery_gevent.py", 3_000, ["celery", "unacked"]),
    "dramatiq": Target(
        "python/with_dramatiq.py", 15_000, ["dramatiq:bench", "dramatiq:bench.msgs", "dramatiq:bench.XQ"]
    ),
    "restante-node": Target("node/restante.mjs", 200_000),
    "restante-node-1": Target("node/restante.mjs", 200_000, servers="a"),
    "bullmq": Target(
        "node/bullmq.mjs", 50_000, [f"bull:bench:{key}" for key in ("wait", "active", "delayed", "failed")]
    ),
}
RATIOS = [("restante-python", peer) for peer in ("celery", "celery-gevent", "dramatiq")] + [("restante-node", "bullmq")]
RATIOS += [(f"{ours}-1", peer) for ours, peer in RATIOS]


def run(*command, **options):
    return subprocess.run([*map(str, command)], check=True, stdout=subprocess.PIPE, text=True, **options).stdout


def install(names, wheel):
    targets = [TARGETS[name] for name in names]
    if any(target.leftovers for target in targets) and not (REDIS / "redis-server").exists():
        create = ["micromamba", "create", "-y", "-q", "-p", REDIS.parent, "-c", "conda-forge"]
        run(*create, f"redis-server={REDIS_VERSION}", env={**os.environ, "MAMBA_ROOT_PREFIX": str(HOME / "mamba")})
    if not all(target.is_node for target in targets):
        if not PYTHON.exists():
            run(sys.executable, "-m", "venv", PYTHON.parents[1])
        pip = [PYTHON, "-m", "pip", "install", "--quiet", "--disable-pip-version-check"]
        run(*pip, "-r", HERE / "tasks/python/requirements.txt")
        if any(name.startswith("restante-python") for name in names):
            building = {**os.environ, "CARGO_TARGET_DIR": str(HOME / "target-python")}
            run(*pip, "--force-reinstall", "--no-deps", wheel or REPOSITORY / "clients/python", env=building)
    if any(target.is_node for target in targets):
        npm = ["npm", "--loglevel=error", "--no-audit", "--no-fund"]
        run(*npm, "ci", cwd=REPOSITORY / "clients/typescript")
        run(*npm, "run", "build", cwd=REPOSITORY / "clients/typescript")
        run(*npm, "ci", cwd=HERE / "tasks/node")


def empty_directory(name):
    """Returns a directory for the logs of one measurement. The caller removes its folder `data` afterwards."""
    directory = HOME / "run" / name
    shutil.rmtree(directory, ignore_errors=True)
    (directory / "data").mkdir(parents=True)
    return directory


def restante_cluster(directory, names="abc"):
    cluster = Cluster(names, directory=directory)
    for name in cluster.names:
        cluster[name].data = directory / "data" / name
    return cluster


@contextmanager
def restante_servers(directory, names, jobs):
    with restante_cluster(directory, names) as cluster:
        yield cluster.servers
        stats = cluster.api("GET", "queues/bench")["stats"]
        if (stats["counters"]["acked"], stats["ready"], stats["in_flight"]) != (jobs, 0, 0):
            raise RuntimeError(f"expected {jobs} acked jobs and no others: {stats}")


@contextmanager
def redis_server(directory, leftovers):
    port = free_port()
    settings = ["--bind", "127.0.0.1", "--port", port, "--dir", directory / "data", "--save", "", "--appendonly", "yes"]
    settings += ["--appendfsync", "always", "--auto-aof-rewrite-percentage", "0"]
    cli = [REDIS / "redis-cli", "-p", port]
    with running_program([REDIS / "redis-server", *settings], directory / "server.log"):
        wait_until("Redis answers", lambda: is_listening(port) and run(*cli, "ping").strip() == "PONG")
        yield f"127.0.0.1:{port}"
        if left := [key for key in leftovers if run(*cli, "exists", key).strip() != "0"]:
            raise RuntimeError(f"jobs are left in {left}")


def expect(child, line, producer=None):
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    while not select.select([child.stdout], [], [], 1)[0]:
        if time.monotonic() > deadline or (producer and producer.poll()):
            raise RuntimeError(f"{child.args} has not printed {line!r}")
    if (found := child.stdout.readline().decode().strip()) != line:
        raise RuntimeError(f"{child.args} printed {found!r} instead of {line!r}")


def children_cpu_seconds():
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def measure(name, target, jobs):
    """Returns the jobs per second, the CPU microseconds per job, and the median milliseconds of a single enqueue.

    The CPU time is that of the clients and servers, with their start. The last value is `None` for a bulk producer.
    """
    directory = empty_directory(f"tasks-{name}")
    if target.leftovers:
        servers = redis_server(directory, target.leftovers)
    else:
        servers = restante_servers(directory, target.servers, jobs)
    cpu = children_cpu_seconds()
    with servers as address, ExitStack() as stack:

        def start(role):
            command = [
                *(["node"] if target.is_node else [PYTHON, "-B"]),
                HERE / "tasks" / target.script,
                role,
                address,
                jobs,
                *target.arguments,
            ]
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 0}
            child = stack.enter_context(running_program(command, directory / f"{role}.log", **pipes))
            expect(child, "ready")
            return child

        worker = start("worker")
        producer = start("producer")
        started = time.perf_counter()
        producer.stdin.write(b"go\n")
        expect(worker, "done", producer)
        seconds = time.perf_counter() - started
        for child in (producer, worker):
            if status := child.wait(WAIT_SECONDS_MAX):
                raise RuntimeError(f"{child.args} exited with status {status}")
        enqueue_ms = float(producer.stdout.read()) if "single" in target.arguments else None
    shutil.rmtree(directory / "data")
    return jobs / seconds, 1e6 * (children_cpu_seconds() - cpu) / jobs, enqueue_ms


def compare(title, targets, options):
    """Measures the targets in alternation, and prints their table."""
    rates, costs, waits = ({name: [] for name in targets} for _ in range(3))
    jobs = {name: options.jobs or target.jobs for name, target in targets.items()}
    for round_number in range(1, options.rounds + 1):
        for name, target in targets.items():
            rate, cost, wait = measure(name, target, jobs[name])
            rates[name].append(rate)
            costs[name].append(cost)
            waits[name].append(wait)
            print(f"round {round_number}, {name}: {rate:,.0f} jobs/s, {cost:,.0f} µs of CPU per job", file=sys.stderr)

    print(f"\n{title}:\n")
    print("| target | jobs | jobs/s: median (range) | CPU µs per job, with start-up | enqueue p50, ms |")
    print("|---|---|---|---|---|")
    for name in targets:
        rate = summary(rates[name], ",.0f")
        cost = summary(costs[name], ",.0f")
        wait = "–" if None in waits[name] else summary(waits[name], ".2f")
        print(f"| `{name}` | {jobs[name]:,} | {rate} | {cost} | {wait} |")
    print()
    for ours, peer in RATIOS:
        if {ours, peer} <= rates.keys():
            print(f"{ours} / {peer}, round by round: {summary(ratios(rates[ours], rates[peer]))}")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--targets", default=",".join(TARGETS), help="default: %(default)s")
    parser.add_argument("--enqueue", choices=["bulk", "single"], help="default: both")
    parser.add_argument("--rounds", type=int, default=3, help="default: %(default)s")
    parser.add_argument("--jobs", type=int, help="per measurement; default: enough for a few seconds of each target")
    parser.add_argument("--wheel", type=Path, help="an optimized wheel of the Python client; default: build one")
    parser.add_argument("--no-install", action="store_true", help="use the packages of the last run")
    options = parser.parse_args()
    # Only the usual cleanup ends the servers and clients.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    names = options.targets.split(",")
    if unknown := set(names) - TARGETS.keys():
        parser.error(f"unknown target {unknown.pop()}; the targets are {', '.join(TARGETS)}")
    if not options.no_install:
        install(names, options.wheel)

    if options.enqueue != "single":
        compare("Enqueued in bulk", {name: TARGETS[name] for name in names}, options)
    if options.enqueue != "bulk":
        targets = {name: TARGETS[name]._replace(jobs=SINGLE_JOBS, arguments=("single",)) for name in names}
        compare("Enqueued one at a time", targets, options)


if __name__ == "__main__":
    main()
