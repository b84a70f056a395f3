"""Runs a queue's handlers on threads."""

from __future__ import annotations

import inspect
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, TypeAlias

from .. import _handling
from .._background import log

if TYPE_CHECKING:
    from .queue import Job, QueueConsumer

Handler: TypeAlias = "Callable[[Job], object]"


def work(consumer: QueueConsumer, handler: Handler, concurrency: int) -> None:
    if inspect.iscoroutinefunction(handler):
        raise TypeError("the handler is an async function; use restante.aio, or a plain function")
    errors: list[BaseException] = []
    receiving = threading.Lock()

    def run(ended: threading.Event) -> None:
        try:
            while True:
                # One thread waits for the consumer, so that a job does not wake all of them.
                with receiving:
                    job = next(consumer, None)
                if job is None:
                    return
                _handle(consumer.queue, handler, job)
        except BaseException as error:
            errors.append(error)
            consumer.stop()
        finally:
            ended.set()

    # An interrupted `Thread.join` can mark its thread as ended, so each thread has an event instead.
    threads: list[threading.Event] = []
    with _stopping_on_signals(consumer) as signalled:
        try:
            for index in range(concurrency):
                ended = threading.Event()
                threading.Thread(target=run, args=[ended], name=f"restante-worker-{index}", daemon=True).start()
                threads.append(ended)
            _join(threads)
        except BaseException:
            if not signalled:
                consumer.stop()
                _join(threads)
            raise
    if errors:
        raise errors[0]


def _join(threads: list[threading.Event]) -> None:
    for ended in threads:
        # A signal that the system delivers to another thread does not interrupt the wait.
        while not ended.wait(0.1):
            pass


def _handle(queue: str, handler: Handler, job: Job) -> None:
    try:
        with job:
            result = handler(job)
            if inspect.iscoroutine(result):
                result.close()
                raise TypeError("the handler returned a coroutine; use restante.aio, or a plain function")
    except Exception as error:
        _handling.log_failure(queue, job._inner, error)


@contextmanager
def _stopping_on_signals(consumer: QueueConsumer) -> Iterator[list[int]]:
    """Makes the first SIGINT or SIGTERM stop the consumer, unless the program handles that signal itself."""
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
        consumer.stop()
        log.info("got %s; finishing the running jobs of queue %s", signal.Signals(number).name, consumer.queue)

    for number in taken:
        signal.signal(number, stop)
    try:
        yield received
    finally:
        restore()
