"""Keeps a number of worker processes running, and stops them."""

from __future__ import annotations

import multiprocessing
import multiprocessing.connection
import os
import signal
import time
from contextlib import suppress

from ._execution import log
from ._process import FORCE_SIGNAL, READY, RETIRING, STOP_SIGNALS, StopRequests, handling, run_supervised
from ._worker import CLEANUP_SECONDS, CLOSE_SECONDS, TICK_SECONDS, Plan

# A process that has failed is replaced no sooner than this after its start.
_RESTART_SECONDS = 1.0
# A process that is still there this long after it had to give up its jobs is killed.
_KILL_SECONDS = CLEANUP_SECONDS + CLOSE_SECONDS + 0.5


class _Child:
    def __init__(self, plan: Plan) -> None:
        self.pipe, theirs = multiprocessing.Pipe(duplex=False)
        self.is_ready = self.is_retiring = False
        self.started = time.monotonic()
        # The application is imported already, so forking starts a process quickly and shares its memory.
        self.process = multiprocessing.get_context("fork").Process(
            target=run_supervised, args=[plan, os.getpid(), theirs], name="restante-worker"
        )
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, (*STOP_SIGNALS, FORCE_SIGNAL))
        try:
            self.process.start()
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
            theirs.close()

    def read(self) -> None:
        with suppress(EOFError):
            while self.pipe.poll():
                message = self.pipe.recv_bytes()
                self.is_ready |= message == READY
                self.is_retiring |= message == RETIRING

    def signal(self, number: int) -> None:
        if self.process.pid is not None and self.process.exitcode is None:
            os.kill(self.process.pid, number)

    def close(self) -> None:
        self.process.join()
        self.process.close()
        self.pipe.close()


def _describe(status: int) -> str:
    return (
        f"was killed by signal {-status} ({signal.strsignal(-status)})"
        if status < 0
        else f"exited with status {status}"
    )


class _Supervisor:
    def __init__(self, plan: Plan, processes: int) -> None:
        self._plan, self._processes = plan, processes
        self._children: list[_Child] = []
        self._requests = StopRequests(plan.grace)
        self._was_ready = False
        self._next_start = 0.0

    def run(self) -> bool:
        """Returns whether the processes have started, and have finished their jobs when they were stopped."""
        with handling(STOP_SIGNALS, self._requests.signals.append):
            try:
                started = self._keep_running()
                return self._stop() and started
            finally:
                for child in self._children:
                    child.signal(signal.SIGKILL)
                    child.close()

    def _reap(self) -> list[tuple[_Child, int | None, int]]:
        """Waits a moment, and returns the children that have ended, each with its pid and its exit status."""
        multiprocessing.connection.wait([child.process.sentinel for child in self._children], TICK_SECONDS)
        ended = []
        for child in list(self._children):
            status = child.process.exitcode
            child.read()
            self._was_ready |= child.is_ready
            if status is not None:
                ended.append((child, child.process.pid, status))
                self._children.remove(child)
                child.close()
        return ended

    def _keep_running(self) -> bool:
        """Returns `True` after a signal, or `False` if a process has failed before any was ready."""
        log.info("supervising %d worker processes", self._processes)
        while not self._requests.signals:
            active = sum(not child.is_retiring for child in self._children)
            if active < self._processes and time.monotonic() >= self._next_start:
                self._children.append(_Child(self._plan))
                continue
            for child, pid, status in self._reap():
                if status != 0 and not self._was_ready:
                    log.error("worker process %s %s before it was ready; stopping", pid, _describe(status))
                    return False
                if status != 0 and not child.is_retiring:
                    log.error("worker process %s %s; replacing it", pid, _describe(status))
                if status != 0 or not child.is_ready:
                    self._next_start = max(self._next_start, child.started + _RESTART_SECONDS)
        return True

    def _stop(self) -> bool:
        deadline, forced, clean = time.monotonic() + self._plan.grace, False, True
        for child in self._children:
            child.signal(signal.SIGTERM)
        while self._children and time.monotonic() < deadline + _KILL_SECONDS:
            self._requests.log()
            if len(self._requests.signals) > 1 and not forced:
                deadline, forced = min(deadline, time.monotonic()), True
                for child in self._children:
                    child.signal(FORCE_SIGNAL)
            clean &= all(status == 0 or child.is_retiring for child, _, status in self._reap())
        for child in self._children:
            log.error("worker process %s does not stop; killing it", child.process.pid)
        return clean and not self._children


def supervise(plan: Plan, processes: int) -> None:
    if not _Supervisor(plan, processes).run():
        raise SystemExit(1)
    log.info("worker stopped")
