"""A worker process under a supervisor, and what the two tell each other."""

from __future__ import annotations

import os
import signal
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from multiprocessing.connection import Connection
from typing import Literal, NamedTuple, TypeAlias

from .. import _background
from .._errors import RestanteError
from . import _execution, _process, _stopping, _subprocesses
from ._log import log
from ._plan import Plan
from ._process import STOP_SIGNALS
from ._worker import TICK_SECONDS, Worker

Command: TypeAlias = Literal["attach", "stop", "force"]
Phase: TypeAlias = Literal["starting", "serving", "draining", "exiting", "stuck"]

# A process repeats its status this often, which shows that its interpreter runs.
_STATUS_SECONDS = 1.0
# The GIL counts as stuck no sooner than after this long.
_GIL_SECONDS_MIN = 3.0
# A successor is prepared from this share of `max_memory`.
_MEMORY_SHARE = 0.9


class Status(NamedTuple):
    phase: Phase = "starting"
    """A process that is `stuck` has jobs that do not end, and waits to be killed."""
    is_ready: bool = False
    needs_successor: bool = False
    """Whether it is about to reach `max_jobs` or `max_memory`."""
    draining_jobs: int = 0
    """How many jobs that are not hung it still runs, once it starts no more."""


class Supervised:
    """Runs in a new process, whose signals the supervisor has blocked.

    Args:
        pipe: Carries each `Command` and `Status`.
        guard: Where the native module hands over the leases, which does not need the GIL.
    """

    def __init__(self, plan: Plan, owner: str, supervisor: int, pipe: Connection, guard: socket.socket) -> None:
        self._plan = plan
        self._supervisor = supervisor
        self._pipe = pipe
        self._guard = guard
        self._worker = Worker(plan, owner, "supervised")
        self._status = Status()
        self._told = 0.0
        self._may_attach = self._has_failed = False
        self._startup_seconds = self._attached = 0.0

    def run(self) -> int:
        """Returns the exit status."""
        worker = self._worker
        os.environ[_subprocesses.OWNER_VARIABLE] = worker.owner
        with _process.handling(STOP_SIGNALS, lambda _: worker.stop(self._plan.grace)):
            signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)
            with self._logging_failure():
                self._work()
            self._tell(Status("exiting"))
            _process.run_exit_handlers(worker)
            _background.close_all()
            if self._is_orphan():
                _process.kill_subprocesses(worker)
            return int(self._has_failed or worker.was_forced)

    @contextmanager
    def _logging_failure(self) -> Iterator[None]:
        try:
            yield
        except BaseException as error:
            log.error("the worker has failed: %s", error, exc_info=not isinstance(error, RestanteError))
            self._has_failed = True
            self._worker.stop(0)

    def _work(self) -> None:
        worker = self._worker
        worker.prepare()
        if not worker.declare(self._obey):
            return
        self._startup_seconds = time.monotonic() - worker.created
        while not self._may_attach and not worker.is_stopping:
            self._obey(TICK_SECONDS)
        if not worker.attach(self._obey):
            return
        self._attached = time.monotonic()
        # Both must precede the first job, which may hold the GIL or end the process.
        worker.native.guard(self._supervisor, max(self._plan.kill_after, _GIL_SECONDS_MIN), 1, self._guard.fileno())
        self._tick()
        if self._plan.concurrency > 1:
            worker.start()
            return self._watch()
        # Only on the main thread does the soft limit end a sleep or a blocking read.
        signal.signal(_stopping.SOFT_LIMIT_SIGNAL, _execution.on_soft_limit_signal)
        watcher = threading.Thread(target=self._watch, name="restante-worker-watch", daemon=True)
        watcher.start()
        worker.serve()
        watcher.join()

    def _watch(self) -> None:
        worker = self._worker
        with self._logging_failure():
            if worker.wait(self._tick):
                self._tick()
                return worker.close()
            _process.run_exit_handlers_briefly(worker)
            self._tell(Status("stuck"))
            while not self._is_orphan():
                time.sleep(TICK_SECONDS)
            _process.abandon(worker)

    def _is_orphan(self) -> bool:
        return os.getppid() != self._supervisor

    def _obey(self, timeout: float = 0) -> None:
        with suppress(EOFError, OSError):
            while self._pipe.poll(timeout):
                command = self._pipe.recv()
                timeout = 0
                if command == "attach":
                    self._may_attach = True
                else:
                    self._worker.stop(0 if command == "force" else self._plan.grace)
        if self._is_orphan():
            self._worker.stop(self._plan.grace)

    def _tick(self) -> None:
        worker = self._worker
        self._obey()
        if worker.is_stopping:
            self._tell(Status("draining", draining_jobs=max(0, worker.native.running() - len(worker.hung))))
        else:
            self._tell(Status("serving", worker.is_ready, self._status.needs_successor or self._is_near_limit()))

    def _is_near_limit(self) -> bool:
        plan = self._plan
        jobs = self._worker.jobs
        if plan.max_memory and _subprocesses.resident_bytes() > plan.max_memory * _MEMORY_SHARE:
            return True
        rate = jobs / max(time.monotonic() - self._attached, TICK_SECONDS)
        # The successor gets twice the time that this process took to start.
        expected = plan.concurrency + rate * 2 * (self._startup_seconds + TICK_SECONDS)
        return plan.max_jobs is not None and plan.max_jobs - jobs <= expected

    def _tell(self, status: Status) -> None:
        if status != self._status or time.monotonic() >= self._told + _STATUS_SECONDS:
            self._status = status
            self._told = time.monotonic()
            with suppress(OSError):
                self._pipe.send(status)
