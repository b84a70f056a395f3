"""Starts, replaces and kills the workers, and reads what their tasks have done."""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from harness import Cluster, wait_until

import restante

WORKERS = ["python-a", "node-a", "python-b", "node-b"]
_COMMANDS = {
    "python": [sys.executable, "-m", "restante.tasks", "app"],
    "node": ["node_modules/.bin/restante-worker", "app.mjs"],
}
# The grace is shorter than a long job, so that a deploy interrupts some.
_OPTIONS = ["--processes=1", "--concurrency=8", "--grace=4s", "--kill-after=2s"]


class Event(NamedTuple):
    time: float
    kind: str
    number: int
    worker: str
    pid: int


def say(text: str) -> None:
    print(time.strftime("%H:%M:%S"), text, flush=True)


def descendants(pid: int) -> list[int]:
    children = []
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):
            if int(stat.read_text().rpartition(")")[2].split()[1]) == pid:
                children.append(int(stat.parent.name))
    return [it for child in children for it in [child, *descendants(child)]]


class Fleet:
    def __init__(self, cluster: Cluster, work: Path, logs: Path) -> None:
        self.cluster = cluster
        self.client = restante.connect(cluster.servers, timeout=60)
        self._work = work
        self._logs = logs
        self._supervisors: dict[str, subprocess.Popen[bytes]] = {}
        self._releases: dict[str, int] = {}
        logs.mkdir(parents=True)
        (logs / "events").touch()

    def close(self) -> None:
        for worker in list(self._supervisors):
            self._kill_all_processes(worker)
        self.client.close()
        for log in self.cluster.directory.glob("*.log"):
            (self._logs / f"server-{log.name}").write_bytes(log.read_bytes())

    def events(self, kind: str) -> list[Event]:
        lines = (line.split() for line in (self._logs / "events").read_text().split("\n")[:-1])
        return [Event(float(at), it, int(number), who, int(pid)) for at, it, number, who, pid in lines if it == kind]

    def until(self, what: str, condition: Callable[[], object]) -> None:
        def describe() -> str:
            return f"{what}; the queues: {self.client.queues()}"

        wait_until(describe, condition, timeout=240, interval=0.5, check=self._check_supervisors)

    def _check_supervisors(self) -> None:
        for worker, supervisor in self._supervisors.items():
            assert supervisor.poll() is None, f"the supervisor of {worker} has exited with {supervisor.returncode}"

    def start(self, worker: str, release: int) -> None:
        variables = {"WORKER": worker, "RESTANTE_RELEASE": str(release), "EVENTS": str(self._logs / "events")}
        with open(self._logs / f"{worker}.log", "ab") as log:
            self._supervisors[worker] = subprocess.Popen(
                [*_COMMANDS[worker.partition("-")[0]], *_OPTIONS],
                cwd=self._work,
                env={**os.environ, **self.cluster.client_variables, "PYTHONUNBUFFERED": "1", **variables},
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self._releases[worker] = release

    def await_job(self, worker: str) -> None:
        since = time.time()
        self.until(
            f"{worker} starts a job",
            lambda: any(it.worker == worker and it.time > since for it in self.events("start")),
        )

    def replace(self, worker: str, release: int) -> None:
        say(f"replacing {worker} by release {release}")
        self._supervisors[worker].terminate()
        self._supervisors[worker].wait(120)
        self.start(worker, release)
        self.await_job(worker)

    def kill_process(self, worker: str) -> None:
        """Leaves the supervisor alive, as the kernel does when it is out of memory."""
        say(f"killing the process of {worker}")
        self._kill(descendants(self._supervisors[worker].pid))

    def kill_and_restart(self, worker: str) -> None:
        say(f"killing and restarting {worker}")
        self._kill_all_processes(worker)
        self.start(worker, self._releases[worker])

    def _kill_all_processes(self, worker: str) -> None:
        supervisor = self._supervisors.pop(worker)
        supervisor.send_signal(signal.SIGSTOP)
        self._kill(descendants(supervisor.pid))
        supervisor.kill()
        supervisor.wait()

    @staticmethod
    def _kill(pids: list[int]) -> None:
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
