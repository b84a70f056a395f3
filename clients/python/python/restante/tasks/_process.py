"""The ways to run a process's worker: alone, under a supervisor, or in the background."""

from __future__ import annotations

import logging
import os
import signal
import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from multiprocessing.connection import Connection
from typing import NoReturn

from .. import _background
from .._errors import RestanteError
from . import _spans
from ._execution import log
from ._worker import HUNG_SECONDS, Plan, Worker

STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)
# Makes a supervised process give back its running jobs. A second SIGTERM cannot, because a terminal or a service
# manager signals all processes of the group, and the supervisor then repeats the signal.
FORCE_SIGNAL = signal.SIGQUIT
# What a supervised process tells its supervisor.
READY, RETIRING = b"ready", b"retiring"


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
    previous = {number: signal.signal(number, handler) for number in signals}
    try:
        yield
    finally:
        for number, old in previous.items():
            signal.signal(number, old)


class StopRequests:
    """The signals that have asked to stop. They are logged later, because a signal handler may interrupt a log call."""

    def __init__(self, grace: float) -> None:
        self.signals: list[int] = []
        self._grace, self._logged = grace, 0

    def log(self) -> None:
        for number in self.signals[self._logged :]:
            name = signal.Signals(number).name
            if self._logged == 0:
                log.info(
                    "got %s; waiting up to %g s for the running jobs. Repeat it to stop at once", name, self._grace
                )
            else:
                log.warning("got %s; stopping at once", name)
            self._logged += 1


def run_alone(plan: Plan) -> None:
    worker, requests = Worker(plan), StopRequests(plan.grace)

    def stop(number: int) -> None:
        worker.stop(0 if requests.signals else plan.grace)
        requests.signals.append(number)

    worker.prepare()
    with handling(STOP_SIGNALS, stop):
        worker.attach()
        worker.start()
        if not worker.wait(requests.log):
            _exit(1)
    log.info("worker stopped")


def run_supervised(plan: Plan, supervisor: int, pipe: Connection) -> NoReturn:
    """Runs in a new process, whose signals the supervisor has blocked."""
    worker = Worker(plan)

    def tell(message: bytes) -> None:
        with suppress(OSError):
            pipe.send_bytes(message)

    def stop_if_orphaned() -> None:
        if os.getppid() != supervisor:
            worker.stop(plan.grace)

    def retire(is_async: bool) -> None:
        tell(RETIRING)
        # A hung async task may block the event loop, and then the others never end.
        worker.stop(plan.grace if is_async else None)

    try:
        for number in (*STOP_SIGNALS, FORCE_SIGNAL):
            signal.signal(number, lambda *_: os._exit(0))
        signal.pthread_sigmask(signal.SIG_UNBLOCK, (*STOP_SIGNALS, FORCE_SIGNAL))
        worker.prepare()
        with handling((*STOP_SIGNALS, FORCE_SIGNAL), lambda got: worker.stop(0 if got == FORCE_SIGNAL else plan.grace)):
            # Both must precede the first job, which may hold the GIL or end the process.
            worker.attach().guard(supervisor, HUNG_SECONDS, 1)
            tell(READY)
            worker.start()
            _exit(0 if worker.wait(stop_if_orphaned, retire) else 1)
    except RestanteError as error:
        log.error("the worker has failed: %s", error)
    except BaseException:
        log.exception("the worker has failed")
    _exit(1)


def _exit(status: int) -> NoReturn:
    """Ends the process without waiting for its threads, and without the exit handlers that it may have inherited."""
    try:
        _background.close_all()
        if _spans.active:
            _spans.active.flush()
        logging.shutdown()
        sys.stdout.flush()
        sys.stderr.flush()
    finally:
        os._exit(status)


@contextmanager
def in_background(plan: Plan) -> Iterator[None]:
    worker = Worker(plan)
    worker.prepare()
    worker.attach()
    worker.start()
    try:
        yield
    finally:
        worker.stop(plan.grace)
        worker.wait()
