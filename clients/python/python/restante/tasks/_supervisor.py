"""Keeps a number of worker processes running, and stops them."""

from __future__ import annotations

import multiprocessing.connection
import os
import signal
import socket
import time
from collections.abc import Iterator
from contextlib import suppress

from . import _health, _process, _subprocesses
from ._child import Child
from ._log import log
from ._plan import Plan
from ._process import BRIEF_EXIT_SECONDS, STOP_SIGNALS, StopRequests, handling
from ._subprocesses import Process
from ._worker import CLEANUP_SECONDS, TICK_SECONDS

# A process that has failed is replaced no sooner than this after its start.
_RESTART_SECONDS = 1.0
# A process that has not reacted this long after the end of the grace is killed.
_KILL_SECONDS = CLEANUP_SECONDS + BRIEF_EXIT_SECONDS + 0.5
# For the health probe, a process that has been silent for this long does not work.
_SILENCE_SECONDS = 30.0


def _describe(status: int) -> str:
    if status >= 0:
        return f"exited with status {status}"
    # Most real-time signals have no name.
    return "was killed by " + next((it.name for it in signal.Signals if it == -status), f"signal {-status}")


def _ended() -> Iterator[tuple[int, int]]:
    """Reaps the children that have ended, including adopted ones, and yields each pid and exit status."""
    with suppress(ChildProcessError):
        while (ended := os.waitpid(-1, os.WNOHANG))[0]:
            yield ended[0], os.waitstatus_to_exitcode(ended[1])


class _Supervisor:
    def __init__(self, plan: Plan, processes: int) -> None:
        self._plan = plan
        self._processes = processes
        self._children: list[Child] = []
        self._settlers: set[int] = set()
        self._requests = StopRequests()
        self._listener: socket.socket | None = None
        self._was_ready = False
        self._next_start = 0.0
        self._polled = time.monotonic()
        # What the application has just started on import would look like an orphan of the first processes.
        self._unrelated = {it.pid for it in _subprocesses.processes(self._polled - 1) if it.parent == os.getpid()}

    def run(self) -> bool:
        """Returns whether the processes have started, and have finished their jobs when they were stopped."""
        with (
            handling(STOP_SIGNALS, self._requests.add),
            _health.serving(self._plan.health, self._liveness, self._is_ready) as self._listener,
        ):
            _subprocesses.adopt_orphans(True)
            try:
                started = self._keep_running()
                return self._stop() and started
            finally:
                for child in self._children:
                    child.kill()
                    child.close()
                _subprocesses.adopt_orphans(False)

    def _liveness(self) -> str | None:
        since = time.monotonic() - _SILENCE_SECONDS
        return "the supervisor is blocked" if self._polled < since else None

    def _is_ready(self) -> bool:
        since = time.monotonic() - _SILENCE_SECONDS
        statuses = [it.status for it in self._children.copy() if it.heard >= since]
        # A process that finishes its jobs before it is replaced still works.
        return not self._requests.is_stopping and any(it.is_ready or it.draining_jobs for it in statuses)

    def _close_inherited(self) -> None:
        for child in self._children:
            child.close()
        if self._listener:
            self._listener.close()

    def _reap(self) -> list[tuple[Child, int]]:
        """Waits a moment, and returns the children that have ended, each with its exit status."""
        multiprocessing.connection.wait([it.pipe for it in self._children if not it.pipe.closed], TICK_SECONDS)
        self._polled = time.monotonic()
        statuses = dict(_ended())
        self._settlers -= statuses.keys()
        for child in self._children:
            had_settler = child.settler is not None
            child.poll()
            self._was_ready |= child.has_attached
            if child.settler is not None and not had_settler:
                self._settlers.add(child.settler)
        ended = [(child, statuses[child.pid]) for child in self._children if child.pid in statuses]
        for child, _ in ended:
            self._children.remove(child)
            child.close()
            _subprocesses.kill(child.started, child.owner, self._is_unclaimed_orphan)
        return ended

    def _is_unclaimed_orphan(self, process: Process) -> bool:
        if process.parent != os.getpid() or process.pid in self._settlers | self._unrelated:
            return False
        return not any(process.pid == it.pid or process.owner.startswith(it.owner) for it in self._children)

    def _replenish(self) -> None:
        """Fills the slots that no process uses, and prepares a spare for each process that will soon be replaced."""
        active = [it for it in self._children if it.is_active]
        spares = [it for it in self._children if it.is_spare]
        # A process that has failed to start keeps its place until `_keep_running` has seen its exit status.
        failed = sum(it.status.phase == "exiting" and not it.has_attached and not it.is_spare for it in self._children)
        missing = self._processes - len(active) - failed
        wanted = missing + sum(it.status.needs_successor for it in active)
        while len(spares) < wanted and time.monotonic() >= self._next_start:
            try:
                spares.append(Child(self._plan, self._close_inherited))
                self._children.append(spares[-1])
            except OSError as error:
                log.error("cannot start a worker process: %s", error)
                self._next_start = time.monotonic() + _RESTART_SECONDS
        # Without this bound, long jobs and a low `max_jobs` would leave any number of processes draining.
        occupied = sum(it.status.draining_jobs for it in self._children) // self._plan.concurrency
        for child in spares[: max(0, missing - occupied)]:
            child.tell("attach")

    def _keep_running(self) -> bool:
        """Returns `True` after a signal, or `False` if a process has failed before any was ready."""
        log.info("supervising %d worker processes", self._processes)
        while not self._requests.is_stopping:
            self._replenish()
            for child, status in self._reap():
                if status != 0 and not self._was_ready:
                    log.error("worker process %d %s before it was ready; stopping", child.pid, _describe(status))
                    return False
                if status != 0 and child.settler is None:
                    _process.report(f"worker process {child.pid} {_describe(status)}; replacing it")
                if status != 0 or not child.has_attached:
                    self._next_start = max(self._next_start, child.started + _RESTART_SECONDS)
        return True

    def _stop(self) -> bool:
        deadline = time.monotonic() + self._plan.grace
        forced = False
        clean = True
        for child in self._children:
            child.tell("stop")
        while self._children or self._settlers:
            self._requests.log(self._plan.grace)
            if self._requests.is_forced and not forced:
                deadline = min(deadline, time.monotonic())
                forced = True
                for child in self._children:
                    child.tell("force")
            if time.monotonic() >= deadline + _KILL_SECONDS:
                for child in self._children:
                    child.end()
            clean &= all(status == 0 or not child.has_attached for child, status in self._reap())
        return clean


def supervise(plan: Plan, processes: int) -> None:
    if not _Supervisor(plan, processes).run():
        raise SystemExit(1)
    log.info("worker stopped")
