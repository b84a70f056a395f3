"""The supervisor's handle to one worker process."""

from __future__ import annotations

import math
import multiprocessing
import multiprocessing.util
import os
import secrets
import signal
import socket
import time
import weakref
from collections.abc import Callable
from contextlib import suppress
from typing import Any, cast

from .._errors import RestanteError
from .._polling import wait
from . import _process, _subprocesses
from ._log import log
from ._plan import Plan
from ._supervised import Command, Status, Supervised
from ._worker import CLOSE_SECONDS

# A process is killed if its exit handlers, or the hand-over of its leases, take this long.
EXIT_SECONDS = 10.0


def _fork(main: Callable[[], int]) -> int:
    """Runs `main` in a new process with the stop signals blocked, and returns the pid.

    The application is imported already, so this is quick and shares its memory. `multiprocessing` would discard the
    exit handlers that the application has registered on import.
    """
    _process.flush_output()
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, _process.STOP_SIGNALS)
    try:
        if pid := os.fork():
            return pid
        status = 1
        try:
            _disown_resources()
            status = main()
        except BaseException:
            log.exception("the worker has failed")
        finally:
            _process.flush_output()
            os._exit(status)
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _disown_resources() -> None:
    """Keeps this process's exit handlers from removing the supervisor's temporary files and ending its children."""
    for finalizer in list(cast(Any, weakref.finalize)._registry):
        finalizer.atexit = False
    cast(Any, multiprocessing.process)._children.clear()
    cast(Any, multiprocessing.util)._run_after_forkers()


class Child:
    """Starts a process that prepares itself, and then waits for the command `attach`.

    Attributes:
        is_spare: Whether it has not been told to attach yet.
        has_attached: Whether it has got as far as taking jobs.
        heard: When it has last sent its `status`.
        settler: The pid of the process that kills this one and settles its jobs, once there is one.
    """

    def __init__(self, plan: Plan, close_inherited: Callable[[], None]) -> None:
        self._plan = plan
        self._close_inherited = close_inherited
        self.owner = secrets.token_hex(8)
        self.status = Status()
        self.is_spare = True
        self.has_attached = False
        self.started = self.heard = time.monotonic()
        self.settler: int | None = None
        self._kill_at = math.inf
        self._is_ending = False
        self._leases = b""
        self.pipe, their_pipe = multiprocessing.Pipe()
        self._guard, their_guard = socket.socketpair()
        self._guard.setblocking(False)
        supervisor = os.getpid()

        def main() -> int:
            self.close()
            close_inherited()
            return Supervised(plan, self.owner, supervisor, their_pipe, their_guard).run()

        with their_pipe, their_guard:
            self.pid = _fork(main)

    @property
    def is_active(self) -> bool:
        """Whether it takes jobs, or will once it has started."""
        return not self.is_spare and self.status.phase in ("starting", "serving") and self.settler is None

    def tell(self, command: Command) -> None:
        self.is_spare = False
        with suppress(OSError):
            self.pipe.send(command)

    def poll(self) -> None:
        """Reads what the process has sent, and ends it if it is stuck."""
        try:
            while self.pipe.poll():
                self.status = self.pipe.recv()
                self.heard = time.monotonic()
                self.has_attached |= self.status.phase in ("serving", "draining")
        except (EOFError, OSError):
            self.pipe.close()
        if self.status.phase in ("stuck", "exiting"):
            self.end()
        with suppress(OSError):
            while data := self._guard.recv(1 << 16):
                self._leases += data
        if self._leases.endswith(b"\n") and self.settler is None:
            if self.status.phase != "stuck":
                _process.report(f"a task of worker process {self.pid} does not release the GIL; killing the process")
            self.end()
            self.status = Status("stuck")
            with suppress(OSError):
                self.settler = _fork(self._kill_and_settle)
        if time.monotonic() >= self._kill_at:
            log.error("worker process %d does not stop; killing it", self.pid)
            self._kill_at = math.inf
            self.kill()

    def end(self) -> None:
        """Asks for the leases, unless the process has none any more, and kills it after a bounded wait. Idempotent."""
        if not self._is_ending:
            self._is_ending = True
            self._kill_at = time.monotonic() + (0 if self.status.phase == "starting" else EXIT_SECONDS)
            if self.status.phase != "exiting":
                with suppress(OSError):
                    self._guard.send(b"h")

    def kill(self) -> None:
        _subprocesses.kill(self.started, self.owner, lambda it: it.pid == self.pid)
        _subprocesses.send([self.pid], signal.SIGKILL)

    def _kill_and_settle(self) -> int:
        """Runs in a process of its own, so that the supervisor never waits for the cluster."""
        self._close_inherited()
        try:
            try:
                # The leases outlast their connection only briefly, so this connects first.
                client = self._plan.tasks._connection.native
                wait(client.connect(), CLOSE_SECONDS)
            finally:
                self.kill()
            leases = self._leases.decode().removeprefix("hand_over ").strip()
            wait(client.request("settle_handed_over", leases), CLOSE_SECONDS)
        except (RestanteError, TimeoutError) as error:
            log.warning(
                "cannot settle the jobs of worker process %d, so they return as after a crash: %s", self.pid, error
            )
        return 0

    def close(self) -> None:
        self.pipe.close()
        self._guard.close()
