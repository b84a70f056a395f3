"""Drives a worker in any language, and observes it through its handler and the HTTP API only.

The contract of a worker program:

* It serves the given queues with the given concurrency, at the servers in `RESTANTE_SERVERS`, and stops on SIGTERM.
* A job is the task `run` with the argument `name`. Its handler connects to the Unix socket `DRIVER`, and writes the
  name as a line.
* If the handler is told that its job is interrupted, it writes the line `interrupted`, and goes on.
* The handler waits for a line of JSON, closes the connection, and returns so that this JSON is the job's result.
* If `BUILD` is `new`, the task `added` does the same. Otherwise the worker declines it.
* If `WEIGHT` is set, that is the weight of the first queue. `QUEUES` lists the queues.
* Under `restante-worker`, the results `fail`, `give up`, `postpone` and `exit` make the handler do that instead.

So the driver decides how long each run takes, and a run lasts as long as its connection.
"""

import json
import os
import random
import select
import signal
import socket
import socketserver
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import Any

from harness import RESTANTE, Cluster, wait_until

HERE = Path(__file__).parent

Command = Callable[[str, list[str], str | None], list[str]]


def _beside_node_worker(path: str) -> str:
    return str(Path(os.environ["NODE_WORKER"]).parent / path)


SUPERVISORS: dict[str, Callable[[], list[str]]] = {
    "python-supervised": lambda: ["restante-worker", "worker:tasks"],
    "typescript-supervised": lambda: [*map(_beside_node_worker, ["node_modules/.bin/restante-worker", "app.mjs"])],
}


def _restante_worker(program: Callable[[], list[str]], *options: str) -> Command:
    return lambda concurrency, queues, weight: [
        *(*program(), *options, "--concurrency", concurrency),
        *(f"--queue={queue}" for queue in queues),
        *([f"--weight={queues[0]}={weight}"] if weight else []),
    ]


COMMANDS: dict[str, Command] = {
    "rust": lambda concurrency, queues, _: [os.environ["RUST_WORKER"], concurrency, *queues],
    "python": _restante_worker(SUPERVISORS["python-supervised"], "--processes=0"),
    "typescript": lambda concurrency, queues, _: ["node", os.environ["NODE_WORKER"], concurrency, *queues],
    "cli": lambda concurrency, queues, weight: [
        *(RESTANTE, "work", *queues, "--concurrency", concurrency),
        *([f"--weight={queues[0]}={weight}"] if weight else []),
        *("--", sys.executable, "-I", "-S", "program.py"),
    ],
    **{name: _restante_worker(program) for name, program in SUPERVISORS.items()},
}


def _children(parent: int) -> list[int]:
    return [int(pid) for pid in subprocess.run(["pgrep", "-P", str(parent)], capture_output=True).stdout.split()]


def throughout(seconds: float, check: Callable[[], None]) -> None:
    """Gives a fault time to show. A slow machine can hide the fault, but cannot make `check` fail."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        check()
        time.sleep(0.1)
    check()


class Queue:
    def __init__(self, cluster: Cluster, **settings: object) -> None:
        self.cluster = cluster
        self.name = f"q{random.getrandbits(48):x}"
        self._ids: dict[str, int] = {}
        self.call("PUT", "", {"result_ttl_ms": 3_600_000, "backoff_ms": 10, **settings})

    def call(self, method: str, path: str, body: object = None) -> Any:
        return self.cluster.api(method, f"queues/{self.name}{path}", body)

    def send(self, *names: str, task: str = "run", key: str | None = None) -> None:
        for name in names:
            message = {"to": {"queue": self.name}, "payload_json": {"name": name}, "headers": {"task": task}}
            self._ids[name] = self.cluster.api("POST", "messages", {**message, "key": key})["message_id"]

    def job(self, name: str) -> Any:
        return self.call("GET", f"/jobs/{self._ids[name]}")

    def cancel(self, name: str) -> None:
        self.call("POST", f"/jobs/{self._ids[name]}/cancel")

    def wait_until_running(self, name: str) -> None:
        """Waits until the cluster has recorded the start of a job, which a worker reports in the background.

        A lease that expires before that leaves no error and costs no attempt.
        """
        wait_until(f"the start of job {name} is recorded", lambda: self.job(name)["cause"] == "running")

    def outcome(self, name: str) -> tuple[str, int, object]:
        """Waits for the end of a job, and returns its state, its failed attempts and its result."""
        job = wait_until(f"job {name} has ended", lambda: (job := self.job(name))["ended"] and job)
        return job["state"], job["attempts"], job.get("result_json")

    def consumers(self) -> Any:
        return self.call("GET", "/consumers")["consumers"]


class Run:
    """One call of a handler."""

    def __init__(self, name: str, connection: socket.socket) -> None:
        self.name = name
        self._connection = connection
        self.interrupted = self.finished = False

    @property
    def running(self) -> bool:
        """Asks the socket, because the thread that reads it may not have seen its end yet."""
        if self.finished or self._connection.fileno() < 0:
            return False
        poll = select.poll()
        poll.register(self._connection, select.POLLHUP)
        return not poll.poll(0)

    def finish(self, result: object) -> None:
        self.finished = True
        # The handler is gone if its process was killed.
        with suppress(OSError):
            self._connection.sendall(json.dumps(result).encode() + b"\n")


class Worker:
    """A worker program, and the runs of all processes that it has had."""

    def __init__(self, language: str, cluster: Cluster, path: Path, log: Path | None = None) -> None:
        self._command = COMMANDS[language]
        self._has_groups = language == "typescript-supervised"
        self._log = log
        self._environment = {"DRIVER": str(path), "RESTANTE_SERVERS": cluster.servers}
        self.process: subprocess.Popen[bytes] | None = None
        self.runs: list[Run] = []
        self.overlaps: list[str] = []
        """The jobs that started while they were running."""
        self._lock = threading.Lock()
        self._listener = socketserver.ThreadingUnixStreamServer(str(path), self._observe)
        self._listener.daemon_threads = True
        threading.Thread(target=self._listener.serve_forever, args=[0.05]).start()

    def _observe(self, connection: socket.socket, *_: object) -> None:
        with suppress(ConnectionError), connection.makefile() as lines:
            if not (name := lines.readline().strip()):
                return
            run = Run(name, connection)
            with self._lock:
                if any(other.running for other in self.runs_of(name)):
                    self.overlaps.append(name)
                self.runs.append(run)
            if name.startswith("quick"):
                run.finish(name)
            for line in lines:
                run.interrupted |= line == "interrupted\n"

    def start(self, *queues: Queue, concurrency: int, options: Sequence[str] = (), **variables: str) -> None:
        names = [queue.name for queue in queues]
        command = [*self._command(str(concurrency), names, variables.get("WEIGHT")), *options]
        environment = {**os.environ, **self._environment, "QUEUES": ",".join(names), **variables}
        with self._log.open("ab") if self._log else nullcontext() as log:
            self.process = subprocess.Popen(
                command, cwd=HERE, env=environment, stdout=subprocess.DEVNULL, stderr=log, start_new_session=True
            )

    def output(self) -> str:
        """What the worker has written to its `log`."""
        return self._log.read_text() if self._log and self._log.exists() else ""

    def runs_of(self, name: str) -> list[Run]:
        return [run for run in self.runs if run.name == name]

    def started(self, name: str, number: int = 1) -> Run:
        """Waits for a run of a job, counting from 1."""

        def find() -> list[Run]:
            assert self.process and self.process.poll() is None, "the worker has exited"
            return self.runs_of(name)[number - 1 :]

        return wait_until(f"run {number} of job {name} starts", find)[0]

    def signal(self, number: int) -> None:
        """Signals the whole process group, and those of the processes that Node's supervisor has started."""
        assert self.process
        if self._has_groups and number == signal.SIGKILL:
            # The supervisor must not start another process after the listing.
            os.killpg(self.process.pid, signal.SIGSTOP)
        for group in _children(self.process.pid) if self._has_groups else []:
            with suppress(ProcessLookupError):
                os.killpg(group, number)
        os.killpg(self.process.pid, number)

    def kill(self) -> None:
        if self.process:
            with suppress(ProcessLookupError):
                self.signal(signal.SIGKILL)
            self.process.wait()
            self.process = None
        for run in self.runs:
            run.finish(None)

    def close(self) -> None:
        self.kill()
        self._listener.shutdown()
        self._listener.server_close()
