"""Following an enqueued task or flow."""

from __future__ import annotations

import functools
import json
from collections.abc import Mapping
from typing import Any, Generic, TypeVar, cast

from .._async.flow_reading import FlowReader as AsyncFlowReader
from .._async.job import JobHandle as AsyncJobHandle
from .._background import Connection
from .._explanation import Explanation
from .._flow_format import Returned, Value, to_json
from .._jobs import FlowProgress, JobDetails, JobRef
from .._sync.enqueuing import Enqueued
from .._sync.flow_reading import FlowReader, Key
from .._sync.job import JobHandle
from .._types import Duration, JobInfo
from . import _current
from ._codec import Codec
from ._log import log
from ._results import Results, StoredResults

R = TypeVar("R", covariant=True)
T = TypeVar("T")


def _check_wait(timeout: Duration | None) -> None:
    """Only warns, because the wait is safe if other workers run the job."""
    if timeout is None and (execution := _current.execution.get(None)):
        _warn_of_wait(execution.name)


@functools.cache
def _warn_of_wait(task: str | None) -> None:
    log.warning(
        "task %s waits for another job without a timeout, which deadlocks if waiting tasks take all slots of the "
        "workers; use a flow, or pass a timeout",
        task,
    )


class TaskHandle(Generic[R]):
    """Follows one job of a task. Any process can make the handle again from its id, with `Task.handle`.

    Each method has a twin for asyncio, whose name starts with `a`. They raise `NotFoundError` if the queue has never
    had the id. `result`, `info` and `wait` follow a debounced job to the one that has replaced it. `result`, `wait` and
    `cancel` follow a task to the call or the flow that it has returned.

    Attributes:
        id: The job's id.
        queue: The name of its queue.
        duplicate: Whether an earlier call had the same `idempotency_key`. If so, this handle follows that call's job.
        merged: Whether the call was merged into a job with the same unique key. If so, this handle follows that job.
        replaced: The id of the job that this debounced one has replaced, if any.
    """

    __slots__ = ("_codec", "_connection", "duplicate", "id", "merged", "queue", "replaced")

    def __init__(self, connection: Connection, codec: Codec, queue: str, enqueued: Enqueued) -> None:
        self._connection = connection
        self._codec = codec
        self.queue = queue
        self.id, self.duplicate, self.merged, self.replaced = enqueued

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

        If the task has returned a `Call` or a `Flow`, this follows that to its end. For the progress of those, pass
        this handle to `Tasks.flow`.

        Raises:
            JobFailedError: It or a dependency was dead-lettered. The text and `job.error` have the start of the error.
            JobCancelledError: It was cancelled.
            JobExpiredError: Its TTL has ended.
            JobForwardedError: A bridge has taken it to another cluster.
            JobForgottenError: The queue keeps no results, or no longer keeps this one.
            TimeoutError: It has not ended within `timeout`. The job is not affected.
            ValueError: The stored result does not fit the function's return annotation.
        """
        _check_wait(timeout)
        result = FlowReader(self._connection, timeout).task_result((self.queue, self.id))
        return cast(R, self._codec.decode_result(result))

    async def aresult(self, timeout: Duration | None = None) -> R:
        """Like `result`, for asyncio."""
        _check_wait(timeout)
        result = await AsyncFlowReader(self._connection, timeout).task_result((self.queue, self.id))
        return cast(R, self._codec.decode_result(result))

    def info(self) -> JobInfo:
        """Returns the job's `state`, `progress`, failed `attempts` and last `error`, without waiting."""
        return self._job.info()

    async def ainfo(self) -> JobInfo:
        """Like `info`, for asyncio."""
        return await self._async_job.info()

    def wait(self, timeout: Duration | None = None) -> JobInfo:
        """Returns the `info` once the job has ended in any way, or raises `TimeoutError`.

        If the task has returned a call or a flow, it returns the `info` of the last job of that, once that has ended. A
        flow that waits for a dead letter to be retried has not ended; `result` reports that.
        """
        _check_wait(timeout)
        return FlowReader(self._connection, timeout).task_end((self.queue, self.id))

    async def await_end(self, timeout: Duration | None = None) -> JobInfo:
        """Like `wait`, for asyncio."""
        _check_wait(timeout)
        return await AsyncFlowReader(self._connection, timeout).task_end((self.queue, self.id))

    def cancel(self) -> None:
        """Removes the job. A running async task is cancelled, and `TaskInterrupted` is raised in a sync one.

        If the task has returned a call or a flow, it cancels that, as `FlowHandle.cancel` does.

        Raises:
            RejectedError: It has already ended, and so has what it returned. The code is `"wrong_job_state"`.
        """
        FlowReader(self._connection).cancel_task((self.queue, self.id))

    async def acancel(self) -> None:
        """Like `cancel`, for asyncio."""
        await AsyncFlowReader(self._connection).cancel_task((self.queue, self.id))

    def run_now(self) -> bool:
        """Ends the job's delay or backoff, and returns whether it had one."""
        return self._job.run_now()

    async def arun_now(self) -> bool:
        """Like `run_now`, for asyncio."""
        return await self._async_job.run_now()

    def details(self) -> JobDetails:
        """Like `info`, with the job's arguments, and the worker, the times and the error of each attempt."""
        return self._job.details()

    async def adetails(self) -> JobDetails:
        """Like `details`, for asyncio."""
        return await self._async_job.details()

    def retry(self) -> bool:
        """Retries a dead letter with new attempts, ends a backoff, or undoes a `cancel`. Returns whether it could."""
        return self._job.retry()

    async def aretry(self) -> bool:
        """Like `retry`, for asyncio."""
        return await self._async_job.retry()

    def requeue(self) -> bool:
        """Interrupts a running job and runs it again, without counting the attempt. Returns whether it was running."""
        return self._job.requeue()

    async def arequeue(self) -> bool:
        """Like `requeue`, for asyncio."""
        return await self._async_job.requeue()

    def why(self) -> Explanation:
        """Explains why the job waits, or says that it does not."""
        return self._job.why()

    async def awhy(self) -> Explanation:
        """Like `why`, for asyncio."""
        return await self._async_job.why()


class FlowHandle(Generic[R]):
    """Follows a flow: a job and all that it waits for. Any process can make the handle again with `Tasks.flow`.

    While a flow waits for a Django transaction to commit, it has no id, and using its handle raises `RuntimeError`.
    """

    def __init__(self, connection: Connection, codecs: Mapping[str, Codec], last: Key | None) -> None:
        self._connection = connection
        self._codecs = codecs
        self._last = last

    def __repr__(self) -> str:
        return f"<FlowHandle {self.id!r}>" if self._last else "<FlowHandle, not enqueued>"

    @property
    def _key(self) -> Key:
        if self._last is None:
            advice = "use its handle after the commit, for example in transaction.on_commit"
            raise RuntimeError(f"the flow is not enqueued until its transaction has committed; {advice}")
        return self._last

    @property
    def id(self) -> str:
        """`QUEUE:ID` of the last job."""
        return "{}:{}".format(*self._key)

    @property
    def last(self) -> JobRef:
        """That job, for example for `depends_on`. Its queue must keep results, as those of tasks do by default."""
        return JobRef(*self._key)

    def _decode(self, value: Value) -> Any:
        if isinstance(value, list):
            return [self._decode(member) for member in value]
        codec = self._codecs.get(value.task or "")
        return codec.decode_result(value.json) if codec else json.loads(to_json(value))

    def _results(self, found: Returned | Key, timeout: Duration | None) -> Results[Any]:
        if not isinstance(found, Returned):
            return StoredResults(self._connection, found, self._decode, timeout)
        if not isinstance(value := self._decode(found), list):
            raise TypeError(f"the result of flow {self.id} is a {type(value).__name__} and not a list; call result")
        return Results(value)

    def result(self, timeout: Duration | None = None) -> R:
        """Waits until the flow has ended, and returns the result of its last step, or a list for a group.

        Raises:
            JobError: A job has failed, which `queue` and `job` name. If the flow waits for that job to be retried,
                this can be called again afterwards. For the subclasses, see `TaskHandle.result`.
            TimeoutError: It has not ended within `timeout`. The flow is not affected.
        """
        _check_wait(timeout)
        reader = FlowReader(self._connection, timeout)
        return cast(R, self._decode(reader.expand(reader.resolve(self._key))))

    async def aresult(self, timeout: Duration | None = None) -> R:
        """Like `result`, for asyncio."""
        _check_wait(timeout)
        reader = AsyncFlowReader(self._connection, timeout)
        return cast(R, self._decode(await reader.expand(await reader.resolve(self._key))))

    def results(self: FlowHandle[list[T]], timeout: Duration | None = None) -> Results[T]:
        """Like `result` for a flow that ends with a group, but reads the members' results in pages."""
        _check_wait(timeout)
        return self._results(FlowReader(self._connection, timeout).resolve(self._key), timeout)

    async def aresults(self: FlowHandle[list[T]], timeout: Duration | None = None) -> Results[T]:
        """Like `results`, for asyncio."""
        _check_wait(timeout)
        return self._results(await AsyncFlowReader(self._connection, timeout).resolve(self._key), timeout)

    def progress(self) -> FlowProgress:
        """Counts the jobs by state. It reads them all, so poll a large flow sparingly.

        It includes the calls and flows that the jobs have returned. It leaves out the jobs before a step that its
        queue has forgotten, and those that the user may not read.
        """
        return FlowReader(self._connection).progress(self._key)

    async def aprogress(self) -> FlowProgress:
        """Like `progress`, for asyncio."""
        return await AsyncFlowReader(self._connection).progress(self._key)

    def cancel(self) -> None:
        """Cancels all jobs that have not ended, also running ones and those that its jobs have continued with.

        The user must have sent the flow, or have `manage` on its queues.
        Once it has begun to cancel, it waits through outages. It raises a rejection only after the remaining jobs.
        """
        FlowReader(self._connection).cancel(self._key)

    async def acancel(self) -> None:
        """Like `cancel`, for asyncio."""
        await AsyncFlowReader(self._connection).cancel(self._key)
