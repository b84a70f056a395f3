"""Runs a worker's handlers as tasks."""

from __future__ import annotations

import asyncio
import functools
import inspect
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, TypeAlias

from .. import _handling, _native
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


async def run(worker: _native.Worker, handle: Callable[[Job], Coroutine[Any, Any, None]], concurrency: int) -> None:
    """The worker yields a job only while it has a free slot, so this does not need `concurrency`."""
    tasks: set[asyncio.Task[None]] = set()

    def end(job: _native.Delivery, slot: _native.Slot, task: asyncio.Task[None]) -> None:
        tasks.discard(task)
        if task.cancelled():
            # A task that is cancelled before its first step has not settled its job.
            _handling.settle(job, asyncio.CancelledError())
        slot.free()

    try:
        while started := await wait(worker.next()):
            task = asyncio.create_task(handle(Job(started[0])), name=f"restante-job-{started[0].id}")
            task.add_done_callback(functools.partial(end, *started))
            tasks.add(task)
    except asyncio.CancelledError:
        log.info("cancelled; finishing the running jobs")
        raise
    finally:
        worker.stop()
        await _finish(tasks)


async def _finish(tasks: set[asyncio.Task[None]]) -> None:
    """Waits for the handlers. Only the second cancellation of the current task cancels them."""
    current = asyncio.current_task()
    assert current is not None
    finished = asyncio.gather(*tasks, return_exceptions=True)
    try:
        await (finished if current.cancelling() else asyncio.shield(finished))
    except asyncio.CancelledError:
        await finished
        raise
