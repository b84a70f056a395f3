"""The job of the running task."""

from __future__ import annotations

import time
from concurrent.futures import Future
from contextvars import ContextVar
from typing import Any, cast

from .. import _handling, _native
from .._async.job import Job as AsyncJob
from .._local_job import LocalDelivery
from .._sync.job import Job
from .._types import Duration, Interruption


class RunningJob:
    """Where the code of a job runs and what it has started, which the worker needs in order to stop it.

    Attributes:
        worker_owner: Identifies the job's worker in the environment of its subprocesses.
        thread: The id of the thread that calls the function, or `None` once its coroutine is on the event loop.
        greenlet: The greenlet that replaces that thread under gevent or eventlet, or `None`.
        is_in_function: Whether `TaskInterrupted` may be raised on that thread.
        has_noticed: Whether the task has seen its job's interruption, and so ends by itself.
        has_ended: Whether the function of an interrupted job has ended.
        thread_calls: What an async task has passed to `asyncio.to_thread`.
        forks: The pids of what the task has started with `multiprocessing`.
    """

    # Few jobs change these, so they are not initialized for each.
    is_in_function = has_noticed = has_ended = is_plain = False
    thread_calls: tuple[Future[Any], ...] = ()
    forks: tuple[int, ...] = ()

    def __init__(
        self, worker_owner: str, job: _native.Delivery, slot: _native.Slot, thread: int, greenlet: Any
    ) -> None:
        self.worker_owner = worker_owner
        self.job = job
        self.slot = slot
        self.thread: int | None = thread
        self.greenlet = greenlet
        self.name = job.header("task")
        if self.name is None:
            self.name = job.header("default-task")
            self.is_plain = True
        self.started = time.monotonic()

    def __str__(self) -> str:
        return f"task {self.name} (job {self.job.id} of queue {self.job.queue})"

    @property
    def owner(self) -> str:
        """Identifies this attempt in the environment of its subprocesses."""
        return f"{self.worker_owner}/{id(self):x}-{int(self.started * 1e6):x}"


execution: ContextVar[RunningJob] = ContextVar("restante_execution")


def _notice(interruption: Interruption | None) -> Interruption | None:
    if interruption and (current := execution.get(None)):
        current.has_noticed = True
    return interruption


class _TaskJob(Job):
    """Records that a task has seen its interruption, so that `TaskInterrupted` does not disturb its cleanup."""

    __slots__ = ()

    @property
    def interruption(self) -> Interruption | None:
        return _notice(super().interruption)

    def wait_for_interruption(self, timeout: Duration | None = None) -> Interruption | None:
        return _notice(super().wait_for_interruption(timeout))


def _delivery() -> _native.Delivery:
    running = execution.get(None)
    return _handling.current.get(None) or (running.job if running else cast(Any, LocalDelivery()))


def current_job() -> Job:
    """Returns the job of the running task, for its `id`, `attempt`, `progress` and `interruption`, or to settle it.

    Outside a worker, as when a task is called directly, it returns a job in its first attempt that is never interrupted
    and on which nothing has an effect. A test can supply its own with `restante.testing.FakeJob.as_current`.

    The job is kept in a context variable. `asyncio.to_thread` passes that on, but a thread that the task starts has
    none.
    """
    return _TaskJob(_delivery())


def current_async_job() -> AsyncJob:
    """Like `current_job`, with methods that are awaited where they can wait."""
    return AsyncJob(_delivery())
