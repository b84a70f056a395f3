"""One attempt of a task: finding its function, decoding its arguments, and settling its job."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Coroutine
from types import CoroutineType
from typing import Any

from .. import _handling, _native, _polling
from .._async import running
from .._async.job import Job as AsyncJob
from .._errors import LeaseEndedError, PermanentFailure, Postpone, RestanteError
from . import _spans
from ._task import Implemented

log = logging.getLogger("restante.tasks")


class Execution:
    """Lives from the start of a job until its function has ended. Its methods run in a context of its own.

    Attributes:
        thread: The id of the thread that calls the function, or `None` once its coroutine is on the event loop.
        is_hung: Whether the worker has reported that the function outlasts its timeout.
    """

    __slots__ = ("_end_span", "_started", "_task", "is_hung", "job", "name", "slot", "thread")

    def __init__(self, job: _native.Delivery, slot: _native.Slot, thread: int) -> None:
        self.job, self.slot, self.is_hung = job, slot, False
        self.thread: int | None = thread
        self.name = job.header("task")

    def __str__(self) -> str:
        return f"task {self.name} (job {self.job.id} of queue {self.job.queue})"

    def start(
        self, find: Callable[[str], Implemented[..., Any]], default_timeout: float | None
    ) -> Coroutine[Any, Any, object] | None:
        """Calls the function. If that returns a coroutine, the caller passes it to `complete` on the event loop."""
        job = self.job
        self._started = time.perf_counter()
        self._end_span = _spans.active and _spans.active.process(job, self.name)
        _handling.current.set(job)
        try:
            if self.name is None:
                raise ValueError("the message has no header 'task'")
            task = self._task = find(self.name)
            arguments = task._codec.decode_arguments(job.payload)
        except BaseException as error:
            self._reject(error)
            return None
        if timeout := task.timeout or default_timeout:
            self.slot.set_timeout(timeout)
        try:
            value = task.function(**arguments)
        except BaseException as error:
            self._finish(None, error)
            return None
        if type(value) is CoroutineType:
            return value
        self._finish(value, None)
        return None

    async def complete(self, coroutine: Coroutine[Any, Any, object]) -> None:
        """Awaits the coroutine, and cancels it if the job is interrupted."""
        try:
            value = await running.call(lambda _: coroutine, AsyncJob(self.job))
        except BaseException as error:
            self._finish(None, error)
        else:
            # A reply waits for the cluster, which must not block the event loop.
            if value is not None and self.job.reply_to is not None:
                await asyncio.to_thread(self._finish, value, None)
            else:
                self._finish(value, None)

    def _reject(self, error: BaseException) -> None:
        """Dead-letters a job that no attempt could run."""
        cause = str(error) if type(error) is ValueError else _handling.describe(error)
        reason = cause if self.name is None else f"task {self.name[:200]}: {cause}"
        log.error("dead-lettering job %d of queue %s: %s", self.job.id, self.job.queue, reason)
        self._settle(self.job.dead_letter, _handling.describe(reason))
        if self._end_span:
            self._end_span("invalid_job")

    def _finish(self, value: object, error: BaseException | None) -> None:
        job = self.job
        try:
            if interruption := job.interruption:
                log.warning("%s was interrupted in attempt %d: %s", self, job.attempt, interruption)
                self._settle(job.release)
            elif error is not None:
                self._fail(error)
            elif value is not None:
                error = self._store(value)
            else:
                self._settle(job.ack)
        except Exception as failure:
            # The task's exception or result is the application's object, which must not end the worker.
            self._fail(error := failure)
        if error is None and not interruption and log.isEnabledFor(logging.INFO):
            log.info("%s finished in %.3f s", self, time.perf_counter() - self._started)
        if self._end_span:
            self._end_span(interruption or error)

    def _fail(self, error: BaseException) -> None:
        if isinstance(error, Postpone):
            self._settle(self.job.postpone, error.delay)
            return log.info("%s was postponed by %s", self, error.delay)
        # The first frame is the worker's. An assignment would fail if the exception is a frozen dataclass.
        error.with_traceback(error.__traceback__ and error.__traceback__.tb_next)
        if isinstance(error, PermanentFailure):
            log.error("%s failed permanently", self, exc_info=error)
            self._settle(self.job.dead_letter, _handling.describe(error))
        else:
            # That includes `SystemExit`: releasing the job would repeat it without end.
            log.error("%s failed in attempt %d", self, self.job.attempt, exc_info=error)
            self._settle(self.job.retry, _handling.describe(error), None)

    def _store(self, value: object) -> Exception | None:
        """Acks the job with its result. If there can be none, another attempt would only repeat the work."""
        job = self.job
        try:
            if job.settled:
                return None
            result = self._task._codec.encode_result(value)
            if job.reply_to is None:
                self._settle(job.complete, result)
            else:
                headers = [("content-type", "application/json")]
                self._settle(lambda: _polling.wait(job.reply(_native.Message(result, {"headers": headers}))))
        except ValueError as error:
            reason = (
                f"task {self.name} has finished, but the {type(value).__name__} that it returned is no result: {error}"
            )
            log.error("dead-lettering job %d of queue %s: %s", job.id, job.queue, reason)
            self._settle(job.dead_letter, _handling.describe(reason))
            return error
        except RestanteError as error:
            self._fail(error)
            return error
        return None

    @staticmethod
    def _settle(settle: Callable[..., object], *arguments: object) -> None:
        try:
            settle(*arguments)
        except LeaseEndedError:
            # The task has settled the job itself, or it has just timed out.
            pass
