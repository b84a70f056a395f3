"""Runs a worker's handlers as tasks."""

from __future__ import annotations

import asyncio
import functools
import inspect
import os
import signal
import threading
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import contextmanager
from typing import Any, TypeAlias

from .. import _handling, _native, _slow_jobs
from .._background import log
from .job import Job
from .waiting import wait

Handler: TypeAlias = Callable[[Job], Awaitable[object]]


def check(handler: Handler) -> None:
    """Accepts any function, because only a call shows whether it returns an awaitable."""


async def call(handler: Handler, job: Job) -> object:
    """Calls the handler, and cancels the current task if the job is interrupted meanwhile."""
    task = asyncio.current_task()
    assert task is not None
    watcher = asyncio.create_task(_cancel_when_interrupted(job, task))
    try:
        result = handler(job)
        if not inspect.isawaitable(result):
            raise TypeError("the handler is not an async function; make it one, or use the blocking API")
        return await result
    except asyncio.CancelledError as error:
        if task.cancelling():
            raise
        # Releasing the job would repeat it without end.
        raise RuntimeError("the handler awaited something that was cancelled") from error
    finally:
        watcher.cancel()


async def _cancel_when_interrupted(job: Job, task: asyncio.Task[Any]) -> None:
    task.cancel(await job.wait_for_interruption())


async def run(worker: _native.Worker, handle: Callable[[Job], Coroutine[Any, Any, bool]], concurrency: int) -> None:
    """The worker yields a job only while it has a free slot, so this does not need `concurrency`."""
    with _termination.delayed_by(worker):
        try:
            await _run_jobs(worker, handle)
        finally:
            if _termination.is_pending:
                # The acks must be durable before the process ends.
                await wait(worker.close())


async def _run_jobs(worker: _native.Worker, handle: Callable[[Job], Coroutine[Any, Any, bool]]) -> None:
    tasks: dict[asyncio.Task[bool], _slow_jobs.HandlerRun] = {}
    slow_jobs = _slow_jobs.SlowJobs(log)
    earlier_cancellations = _cancellations()

    async def watch() -> None:
        while True:
            await asyncio.sleep(_slow_jobs.CHECK_SECONDS)
            slow_jobs.check(tasks.values)

    def end(job: _native.Delivery, slot: _native.Slot, task: asyncio.Task[bool]) -> None:
        current = tasks.pop(task)
        if task.cancelled():
            # A task that is cancelled before its first step has not settled its job.
            _handling.settle(job, asyncio.CancelledError())
        elif task.exception() is None and task.result():
            slow_jobs.record(current)
        slot.free()

    watcher = asyncio.create_task(watch())
    try:
        while started := await wait(worker.next()):
            task = asyncio.create_task(handle(Job(started[0])), name=f"restante-job-{started[0].id}")
            task.add_done_callback(functools.partial(end, *started))
            stack = functools.partial(_slow_jobs.coroutine_stack, task.get_coro(), None)
            tasks[task] = _slow_jobs.HandlerRun(started[0], stack)
    except asyncio.CancelledError:
        log.info("cancelled; finishing the running jobs")
        raise
    finally:
        worker.stop()
        try:
            await _finish(set(tasks), _cancellations() - earlier_cancellations)
        finally:
            watcher.cancel()


def _cancellations() -> int:
    """Counts the requests to cancel the current task. Those made before it next runs raise only one exception."""
    current = asyncio.current_task()
    assert current is not None
    return current.cancelling()


async def _finish(tasks: set[asyncio.Task[bool]], cancellations: int) -> None:
    """Waits for the handlers. Only the second cancellation of the current task cancels them."""
    finished = asyncio.gather(*tasks, return_exceptions=True)
    if cancellations > 1:
        finished.cancel()
    try:
        await (finished if cancellations else asyncio.shield(finished))
    except asyncio.CancelledError:
        await finished
        raise


class _Termination:
    """Delays the default action of SIGTERM until the workers of the main thread have finished their running jobs.

    Stopping them is not enough, because the program's other tasks would keep the process alive.
    """

    def __init__(self) -> None:
        self.is_pending = False
        self._workers: list[_native.Worker] = []

    @contextmanager
    def delayed_by(self, worker: _native.Worker) -> Iterator[None]:
        if threading.current_thread() is not threading.main_thread():
            yield
            return
        workers = self._workers
        workers.append(worker)
        if self.is_pending:
            worker.stop()
        elif signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
            signal.signal(signal.SIGTERM, self._stop_workers)
        try:
            yield
        finally:
            workers.remove(worker)
            if not self._workers:
                self._restore_default()
                self._end_if_drained()

    def forget_workers(self) -> None:
        """A forked child does not run its parent's workers, so SIGTERM must end it at once."""
        self._restore_default()
        self.is_pending = False
        self._workers = []

    def _stop_workers(self, number: int, frame: object) -> None:
        self.is_pending = True
        self._restore_default()
        # Code that has replaced this handler for a while may put it back after the last worker has ended.
        self._end_if_drained()
        for worker in self._workers:
            worker.stop()
        log.info("got SIGTERM; finishing the running jobs")

    def _end_if_drained(self) -> None:
        if self.is_pending and not self._workers:
            self.is_pending = False
            signal.raise_signal(signal.SIGTERM)
            if signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
                # The default action does not apply to process 1 of a container.
                os._exit(128 + signal.SIGTERM)

    def _restore_default(self) -> None:
        if signal.getsignal(signal.SIGTERM) == self._stop_workers:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)


_termination = _Termination()
os.register_at_fork(after_in_child=_termination.forget_workers)
