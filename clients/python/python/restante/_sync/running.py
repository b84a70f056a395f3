"""Runs a worker's handlers on threads."""

from __future__ import annotations

import functools
import inspect
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, TypeAlias

from .. import _native
from .._background import log
from .._slow_jobs import HandlerRun, SlowJobs, thread_stack
from .job import Job
from .waiting import wait

Handler: TypeAlias = Callable[[Job], object]


def check(handler: Handler) -> None:
    if inspect.iscoroutinefunction(handler):
        raise TypeError("the handler is an async function; use restante.aio, or a plain function")


def call(handler: Handler, job: Job) -> object:
    result = handler(job)
    if inspect.iscoroutine(result):
        result.close()
        raise TypeError("the handler returned a coroutine; use restante.aio, or a plain function")
    return result


def run(worker: _native.Worker, handle: Callable[[Job], bool], concurrency: int) -> None:
    errors: list[BaseException] = []
    running: set[HandlerRun] = set()
    slow_jobs = SlowJobs(log)
    tick = functools.partial(slow_jobs.check, running.copy)

    def serve(ended: threading.Event) -> None:
        stack = functools.partial(thread_stack, threading.get_ident())
        try:
            while started := wait(worker.next()):
                job, slot = started
                running.add(current := HandlerRun(job, stack))
                try:
                    if handle(Job(job)):
                        slow_jobs.record(current)
                finally:
                    running.discard(current)
                    slot.free()
        except BaseException as error:
            errors.append(error)
            worker.stop()
        finally:
            ended.set()

    # An interrupted `Thread.join` can mark its thread as ended, so each thread has an event instead.
    threads: list[threading.Event] = []
    with _stopping_on_signals(worker) as signalled:
        try:
            for index in range(concurrency):
                ended = threading.Event()
                threading.Thread(target=serve, args=[ended], name=f"restante-worker-{index}", daemon=True).start()
                threads.append(ended)
            _join(threads, tick)
        except BaseException:
            if not signalled:
                worker.stop()
                _join(threads, tick)
            raise
    if errors:
        raise errors[0]


def _join(threads: list[threading.Event], tick: Callable[[], None]) -> None:
    for ended in threads:
        # A signal that the system delivers to another thread does not interrupt the wait.
        while not ended.wait(0.1):
            tick()


@contextmanager
def _stopping_on_signals(worker: _native.Worker) -> Iterator[list[int]]:
    """Makes the first SIGINT or SIGTERM stop the worker, unless the program handles that signal itself."""
    received: list[int] = []
    defaults: dict[int, Any] = {signal.SIGINT: signal.default_int_handler, signal.SIGTERM: signal.SIG_DFL}
    is_main = threading.current_thread() is threading.main_thread()
    taken = [number for number, default in defaults.items() if is_main and signal.getsignal(number) == default]

    def restore() -> None:
        for number in taken:
            signal.signal(number, defaults[number])

    def stop(number: int, frame: object) -> None:
        received.append(number)
        restore()
        worker.stop()
        log.info("got %s; finishing the running jobs", signal.Signals(number).name)

    for number in taken:
        signal.signal(number, stop)
    try:
        yield received
    finally:
        restore()
