"""Runs a queue's handlers as tasks."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, TypeAlias

from .. import _handling
from .._background import log

if TYPE_CHECKING:
    from .queue import Job, QueueConsumer

Handler: TypeAlias = "Callable[[Job], Awaitable[object]]"


async def work(consumer: QueueConsumer, handler: Handler, concurrency: int) -> None:
    receiving = asyncio.Lock()

    async def run() -> None:
        try:
            while True:
                # One task waits for the consumer, so that a job does not wake all of them.
                async with receiving:
                    job = await anext(consumer, None)
                if job is None:
                    return
                await _handle(consumer.queue, handler, job)
        finally:
            consumer.stop()

    tasks = [asyncio.create_task(run(), name=f"restante-worker-{index}") for index in range(concurrency)]
    try:
        await asyncio.wait(tasks)
    except asyncio.CancelledError:
        log.info("cancelled; finishing the running jobs of queue %s", consumer.queue)
        consumer.stop()
        # A second cancellation passes through `gather` to the handlers.
        await asyncio.gather(*tasks, return_exceptions=True)
        raise
    await asyncio.gather(*tasks)


async def _handle(queue: str, handler: Handler, job: Job) -> None:
    try:
        with job:
            await handler(job)
    except Exception as error:
        _handling.log_failure(queue, job._inner, error)
