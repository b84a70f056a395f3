"""Runs a worker without a supervisor, and ends a worker's process."""

from __future__ import annotations

import atexit
import os
import secrets
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from typing import NoReturn

from .. import _background
from . import _health, _spans, _subprocesses
from ._log import log
from ._plan import Plan
from ._worker import Worker

STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT)
# A launcher such as `uv run` forwards a signal that its whole group gets too, so those within this time are one.
_SAME_SIGNAL_SECONDS = 0.5
# How long the exit handlers may take in a process whose tasks do not end, and may hold locks that the handlers need.
BRIEF_EXIT_SECONDS = 2.0


@contextmanager
def handling(signals: Iterable[int], handle: Callable[[int], object]) -> Iterator[None]:
    owner = os.getpid()

    def handler(number: int, frame: object) -> None:
        if os.getpid() == owner:
            handle(number)
        else:
            # A process that a task has forked, as for a `multiprocessing.Pool`, must end when it is terminated.
            signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)

    if threading.current_thread() is not threading.main_thread():
        raise RuntimeError("run_worker handles signals, so it needs the main thread; use background_worker")
    # `nohup` ignores SIGHUP, so that the program outlasts its terminal.
    ignored = {signal.SIGHUP} if signal.getsignal(signal.SIGHUP) == signal.SIG_IGN else set()
    previous = {number: signal.signal(number, handler) for number in signals if number not in ignored}
    try:
        yield
    finally:
        for number, old in previous.items():
            signal.signal(number, old)


class StopRequests:
    """The signals that have asked to stop. They are logged later, because a signal handler may interrupt a log call."""

    def __init__(self) -> None:
        # A signal handler may interrupt another one, so each only appends to this.
        self._signals: list[tuple[float, int]] = []
        self._has_logged_stop = self._has_logged_force = False

    def add(self, number: int) -> None:
        self._signals.append((time.monotonic(), number))

    @property
    def is_stopping(self) -> bool:
        return bool(self._signals)

    @property
    def is_forced(self) -> bool:
        return self._forcing() is not None

    def _forcing(self) -> int | None:
        """SIGQUIT or a second request forces the stop. SIGHUP never does, because a closing terminal repeats it."""
        for at, number in self._signals:
            is_repeated = at - self._signals[0][0] >= _SAME_SIGNAL_SECONDS
            if number == signal.SIGQUIT or (is_repeated and number != signal.SIGHUP):
                return number
        return None

    def log(self, grace: float) -> None:
        if self._signals and not self._has_logged_stop:
            self._has_logged_stop = True
            if (first := signal.Signals(self._signals[0][1])) != signal.SIGQUIT:
                message = "got %s; waiting up to %g s for the running jobs. Repeat it to stop at once"
                log.info(message, first.name, grace)
        if not self._has_logged_force and (number := self._forcing()) is not None:
            self._has_logged_force = True
            log.warning("got %s; stopping at once", signal.Signals(number).name)


def report(problem: str) -> None:
    """Logs the loss of a worker process, which that process cannot report itself."""
    log.error("%s", problem)
    if _spans.sentry:
        _spans.sentry.report(problem)


def flush_output() -> None:
    for stream in (sys.stdout, sys.stderr):
        with suppress(Exception):
            stream.flush()


def run_exit_handlers(worker: Worker) -> None:
    """Does what the interpreter would do at its exit, but leaves the clients open, because they may hold leases."""
    worker.finish()
    if _spans.active:
        _spans.active.flush()
    atexit.unregister(_background.close_all)
    atexit._run_exitfuncs()
    flush_output()


def run_exit_handlers_briefly(worker: Worker) -> None:
    worker.await_reports()
    thread = threading.Thread(target=run_exit_handlers, args=[worker], name="restante-worker-exit", daemon=True)
    thread.start()
    thread.join(BRIEF_EXIT_SECONDS)


def kill_subprocesses(worker: Worker) -> None:
    _subprocesses.kill(worker.created, worker.owner, lambda it: it.parent == os.getpid())


def abandon(worker: Worker) -> NoReturn:
    """Ends a process whose tasks do not end. No Python code runs once their jobs are settled."""
    kill_subprocesses(worker)
    worker.native.abandon(1)


def _probes(worker: Worker) -> AbstractContextManager[object]:
    def liveness() -> str | None:
        return next((f"{execution} is hung" for execution in worker.hung), None)

    return _health.serving(worker.plan.health, liveness, lambda: worker.is_ready)


def run_alone(plan: Plan) -> None:
    worker = Worker(plan, secrets.token_hex(8), "alone")
    requests = StopRequests()

    def stop(number: int) -> None:
        requests.add(number)
        worker.stop(0 if requests.is_forced else plan.grace)

    def tick() -> None:
        requests.log(plan.grace)

    with _probes(worker):
        try:
            worker.prepare()
            with handling(STOP_SIGNALS, stop):
                if worker.declare(tick) and worker.attach(tick):
                    worker.start()
                    if not worker.wait(tick):
                        run_exit_handlers_briefly(worker)
                        abandon(worker)
                    worker.close()
            if worker.was_forced:
                # The interpreter would wait for threads that the interrupted tasks have started.
                run_exit_handlers_briefly(worker)
                _background.close_all()
                os._exit(1)
        finally:
            worker.finish()
    log.info("worker stopped")


@contextmanager
def in_background(plan: Plan) -> Iterator[None]:
    worker = Worker(plan, secrets.token_hex(8), "background")
    stopped: Future[None] = Future()

    def watch(finishing: ExitStack) -> None:
        try:
            with finishing:
                if not worker.wait():
                    log.warning("%d jobs keep their leases until their tasks have ended", worker.native.running())
                    stopped.set_result(None)
                    worker.linger()
                worker.close()
        except BaseException as error:
            if stopped.done():
                return log.warning("the worker has failed after its end: %s", error)
            stopped.set_exception(error)
        if not stopped.done():
            stopped.set_result(None)

    with _probes(worker), ExitStack() as finishing:
        finishing.callback(worker.finish)
        worker.prepare()
        worker.declare()
        worker.attach()
        worker.start()
        threading.Thread(target=watch, args=[finishing.pop_all()], name="restante-worker-watch", daemon=True).start()
        try:
            yield
        finally:
            worker.stop(plan.grace)
            stopped.result()
