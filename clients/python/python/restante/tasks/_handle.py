"""Following an enqueued task."""

from __future__ import annotations

import json
import time
from typing import Generic, TypeVar, cast

from .. import _arguments
from .._async.job import JobHandle as AsyncJobHandle
from .._background import Connection
from .._sync.job import JobHandle
from .._types import Duration, JobInfo
from ._codec import Codec

R = TypeVar("R", covariant=True)

# No encoded return value starts with a space, so a task cannot return this by accident.
_CONTINUATION = b' {"continued_as":'


def continuation(step: TaskHandle[object] | None) -> bytes:
    """The result of a job that has continued with `step`, or with a job whose id is not known."""
    pointer = step and {"queue": step.queue, "id": step.id}
    return _CONTINUATION + json.dumps(pointer, separators=(",", ":")).encode() + b"}"


def _next_step(result: bytes) -> tuple[str, int] | None:
    if not result.startswith(_CONTINUATION):
        return None
    step = json.loads(result)["continued_as"]
    if step is None:
        raise ValueError("the chain continues, but cannot be followed: a step was repeated with other headers")
    return step["queue"], step["id"]


def _left(timeout: Duration | None, started: float) -> float | None:
    seconds = _arguments.seconds(timeout)
    return None if seconds is None else max(0.0, round(started + seconds - time.monotonic(), 3))


class TaskHandle(Generic[R]):
    """Follows one job of a task. Any process can make the handle again from its id, with `Task.handle`.

    Each method has a twin for asyncio, whose name starts with `a`. They raise `NotFoundError` if the queue has never
    had the id.

    Attributes:
        id: The job's id.
        queue: The name of its queue.
        duplicate: Whether an earlier call had the same `idempotency_key`. If so, this handle follows that call's job.
    """

    __slots__ = ("_codec", "_connection", "duplicate", "id", "queue")

    def __init__(self, connection: Connection, codec: Codec, queue: str, id: int, duplicate: bool = False) -> None:
        self._connection, self._codec = connection, codec
        self.queue, self.id, self.duplicate = queue, id, duplicate

    def __repr__(self) -> str:
        return f"<TaskHandle {self.id} of {self.queue!r}>"

    @property
    def _job(self) -> JobHandle:
        return JobHandle(self._connection, self.queue, self.id)

    @property
    def _async_job(self) -> AsyncJobHandle:
        return AsyncJobHandle(self._connection, self.queue, self.id)

    def result(self, timeout: Duration | None = None) -> R:
        """Waits through retries and failovers until the task has ended, and returns what it has returned.

        If the task has returned a `Call`, this follows the chain to its last step. The other methods do not.

        Raises:
            JobFailedError: It was dead-lettered. The text and `job.error` have the start of its last error.
            JobCancelledError: It was cancelled.
            JobExpiredError: Its TTL has ended.
            JobForgottenError: The queue keeps no results, or no longer keeps this one.
            TimeoutError: It has not ended within `timeout`. The job is not affected.
            ValueError: The stored result does not fit the function's return annotation.
        """
        started, result = time.monotonic(), self._job.result(timeout)
        while step := _next_step(result.payload):
            result = JobHandle(self._connection, *step).result(_left(timeout, started))
        return cast(R, self._codec.decode_result(result.payload))

    async def aresult(self, timeout: Duration | None = None) -> R:
        """Like `result`, for asyncio."""
        started, result = time.monotonic(), await self._async_job.result(timeout)
        while step := _next_step(result.payload):
            result = await AsyncJobHandle(self._connection, *step).result(_left(timeout, started))
        return cast(R, self._codec.decode_result(result.payload))

    def info(self) -> JobInfo:
        """Returns the job's `state`, `progress`, failed `attempts` and last `error`, without waiting."""
        return self._job.info()

    async def ainfo(self) -> JobInfo:
        """Like `info`, for asyncio."""
        return await self._async_job.info()

    def wait(self, timeout: Duration | None = None) -> JobInfo:
        """Returns the `info` once the job has ended in any way, or raises `TimeoutError`."""
        return self._job.wait(timeout)

    async def await_end(self, timeout: Duration | None = None) -> JobInfo:
        """Like `wait`, for asyncio."""
        return await self._async_job.wait(timeout)

    def cancel(self) -> None:
        """Removes the job. A running async task is cancelled, and `TaskInterrupted` is raised in a sync one.

        Raises:
            RejectedError: It has already ended. The code is `"wrong_job_state"`.
        """
        self._job.cancel()

    async def acancel(self) -> None:
        """Like `cancel`, for asyncio."""
        await self._async_job.cancel()

    def run_now(self) -> bool:
        """Ends the job's delay or backoff, and returns whether it had one."""
        return self._job.run_now()

    async def arun_now(self) -> bool:
        """Like `run_now`, for asyncio."""
        return await self._async_job.run_now()
