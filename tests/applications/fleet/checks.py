"""The scenarios of `tests/applications/fleet/run`."""

import argparse
import itertools
import random
import subprocess
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

from fleet import WORKERS, Fleet, say
from harness import Cluster

import restante
from restante.tasks import TaskHandle

QUEUES = {"short": "fast", "added": "fast", "poison": "fast", "long": "slow", "hung": "slow"}
THROUGHPUT_KEPT_MIN = 0.7


class Job(NamedTuple):
    task: str
    key: str | None
    handle: TaskHandle[None]


class Load:
    """Enqueues about ten jobs a second, as the given release of a web application would."""

    def __init__(self, client: restante.Client, seed: int) -> None:
        tasks = restante.Tasks(client)
        self._tasks = {name: tasks.declare(name, queue=queue) for name, queue in QUEUES.items()}
        self._random = random.Random(seed)
        self._lock = threading.Lock()
        self.release = 1
        self.stopped = threading.Event()
        self.jobs: list[Job] = []

    def enqueue(self, task: str, keys: str = "key", **arguments: object) -> Job:
        with self._lock:
            key = self._random.choice([None, f"{QUEUES[task]}-{keys}-{self._random.randrange(12)}"])
            handle = self._tasks[task].options(key=key).enqueue(number=len(self.jobs), **arguments)
            self.jobs.append(Job(task, key, handle))
            return self.jobs[-1]

    def run(self) -> None:
        while not self.stopped.wait(0.1):
            draw = self._random.random()
            if draw < 0.03:
                self.enqueue("long", seconds=8)
            elif draw < 0.13 and self.release == 2:
                self.enqueue("added", "new", seconds=0.1)
            elif draw < 0.23 and self.release == 2:
                self.enqueue("short", "new", seconds=0.1, label="new")
            else:
                self.enqueue("short", seconds=self._random.uniform(0.02, 0.4))


def disturb(fleet: Fleet, load: Load, choices: random.Random) -> None:
    def add_bad_jobs() -> None:
        for task in ["hung", "poison", "hung"]:
            load.enqueue(task)

    def paused() -> list[bool]:
        return [schedule.paused for schedule in fleet.client.schedules()]

    def kill_workers() -> None:
        for _ in range(3):
            time.sleep(choices.uniform(1, 6))
            choices.choice([fleet.kill_process, fleet.kill_and_restart])(choices.choice(WORKERS))

    for worker in WORKERS:
        fleet.start(worker, 1)
        fleet.await_job(worker)

    say("deploying release 2, the producer first")
    load.release = 2
    add_bad_jobs()
    for worker in choices.sample(WORKERS, len(WORKERS)):
        fleet.replace(worker, 2)
    fleet.until("the new schedules are active", lambda: paused() == [False, False])

    add_bad_jobs()
    kill_workers()
    leader = fleet.cluster.leader()
    say(f"killing the leader, {leader}")
    fleet.cluster.kill(leader)
    kill_workers()
    fleet.cluster.start(leader)

    say("rolling back to release 1, the producer last")
    add_bad_jobs()
    for worker in choices.sample(WORKERS, len(WORKERS)):
        fleet.replace(worker, 1)
    for application in ["python", "node"]:
        fleet.cluster.run("release", "activate", "1", "--application", application)
    load.release = 1
    left = load.enqueue("added", "new", seconds=0)
    fleet.until("the rollback has paused the new schedules", lambda: paused() == [True, True])
    kill_workers()
    assert not left.handle.info().ended, "a job of release 2 has not waited for a worker that knows it"
    fleet.replace(choices.choice(WORKERS), 2)


def faults(fleet: Fleet, seed: int) -> None:
    load = Load(fleet.client, seed)
    with ThreadPoolExecutor() as threads:
        producing = threads.submit(load.run)
        try:
            disturb(fleet, load, random.Random(seed))
        finally:
            load.stopped.set()
            producing.result()

    say(f"waiting for {dict(Counter(job.task for job in load.jobs))}")
    for number, job in enumerate(load.jobs):
        fleet.until(f"job {number} has ended: {job}", lambda job=job: job.handle.info().ended)
        info = job.handle.info()
        assert info.state == ("dead_lettered" if job.task == "poison" else "acked"), f"job {number}, {job}: {info}"
        assert job.task != "hung" or info.attempts > 0, f"job {number} has never hung"

    poison = [number for number, job in enumerate(load.jobs) if job.task == "poison"]
    dead_letter_queues = [fleet.client.queue(it.name) for it in fleet.client.queues() if it.name.endswith(".dlq")]
    dead = sorted(letter.json()["number"] for queue in dead_letter_queues for letter in queue.peek())
    assert dead == poison, f"the dead letters are {dead}, and the poison jobs are {poison}"
    lost = set(range(len(load.jobs))) - {it.number for it in fleet.events("end")} - set(poison)
    assert not lost, f"these jobs were acked, but have never finished: {sorted(lost)}"
    assert not fleet.events("overlap"), f"these ran beside another run of their key: {fleet.events('overlap')}"
    last: dict[str, int] = {}
    for start in fleet.events("start"):
        if key := load.jobs[start.number].key:
            assert start.number >= last.get(key, 0), f"{start} came after job {last[key]} of key {key}"
            last[key] = start.number
    say(f"ok: {len(load.jobs)} jobs in {len(fleet.events('start'))} runs; only the {len(poison)} poison jobs are dead")


def throughput(fleet: Fleet, seed: int) -> None:
    def jobs_per_second(seconds: int) -> float:
        start = time.time()
        time.sleep(seconds)
        first_ends = {it.number: it.time for it in reversed(fleet.events("end"))}
        return sum(start <= end < start + seconds for end in first_ends.values()) / seconds

    # One queue keeps the mix constant. Long jobs fill half of the slots, which makes it costly to drain a worker.
    tasks = restante.Tasks(fleet.client)
    sleep = tasks.declare("short", queue="fast")
    durations = itertools.islice(itertools.cycle([10] + [0.5] * 20), 10_000)
    tasks.enqueue_many(sleep.prepare(number=number, seconds=seconds) for number, seconds in enumerate(durations))
    for worker in WORKERS:
        fleet.start(worker, 1)
    for worker in WORKERS:
        fleet.await_job(worker)
    say(f"warming up: {jobs_per_second(12):.1f} jobs/s")
    undisturbed = jobs_per_second(30)
    say(f"undisturbed: {undisturbed:.1f} jobs/s")
    for worker in ["python-a", "node-a"]:
        fleet.kill_and_restart(worker)
        kept = jobs_per_second(60) / undisturbed
        assert kept >= THROUGHPUT_KEPT_MIN, f"the next minute had only {kept:.2f} of the undisturbed throughput"
        say(f"ok: the next minute had {kept:.2f} of the undisturbed throughput")


def main() -> None:
    scenarios = {"faults": faults, "throughput": throughput}
    parser = argparse.ArgumentParser()
    parser.add_argument("work", type=Path)
    parser.add_argument("logs", type=Path)
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32), help="chooses the jobs and the kills")
    parser.add_argument("--only", choices=scenarios)
    options = parser.parse_args()
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    for name in [options.only] if options.only else scenarios:
        say(f"== {name}, seed {options.seed}, logs in {options.logs / name}")
        with Cluster() as cluster:
            with closing(Fleet(cluster, options.work, options.logs / name)) as fleet:
                scenarios[name](fleet, options.seed)


if __name__ == "__main__":
    main()
