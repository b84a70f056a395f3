"""What a `TaskResult` needs beyond the state and the result of its job.

A result needs its id inside a transaction, before there is a job, and a queue remembers only the start of a job's
arguments and errors. So a retained topic keeps a record for each id.
"""

from __future__ import annotations

import logging
from datetime import UTC, datetime
from traceback import format_exception
from typing import Any

import pydantic
from django.conf import settings
from django.utils import timezone

from .. import Interruption, JobInfo, RestanteError
from .._outbox import RecordTopic
from ._api import Task, TaskError, TaskResult, TaskResultStatus

log = logging.getLogger("restante.django")

# Starts the id of a task with an idempotency key, which all calls with that key share.
KEYED_ID_PREFIX = "key-"

_ERRORS_MAX = 20
_TRACEBACK_CHARACTERS_MAX = 16 << 10
_UNKNOWN_WORKER = "unknown"
_STATUSES = {
    "in_flight": TaskResultStatus.RUNNING,
    "acked": TaskResultStatus.SUCCESSFUL,
    "dead_lettered": TaskResultStatus.FAILED,
    "cancelled": TaskResultStatus.FAILED,
    "expired": TaskResultStatus.FAILED,
    # Django has no final status for an unknown outcome, and would wait forever for any other.
    "forwarded": TaskResultStatus.FAILED,
}
_ENDING_ERRORS = {"cancelled": "JobCancelledError", "expired": "JobExpiredError", "forwarded": "JobForwardedError"}


class Record(pydantic.BaseModel):
    id: str
    task: str
    queue: str
    priority: int
    run_after: datetime | None
    args: list[Any]
    kwargs: dict[str, Any]
    job: int = 0
    enqueued_at: datetime | None = None
    started_at: datetime | None = None
    last_attempted_at: datetime | None = None
    worker_ids: list[str] = []
    errors: dict[int, tuple[str, str]] = {}
    """The exception's class and its traceback, by attempt."""

    def start_attempt(self, attempt: int, worker_id: str) -> None:
        """A postponed run has the number of the next one, and a redrive starts again at 1."""
        self.worker_ids = [*self._workers(attempt - 1), worker_id]
        self.errors = {number: it for number, it in self.errors.items() if attempt - _ERRORS_MAX < number < attempt}
        self.last_attempted_at = datetime.now(UTC)
        self.started_at = self.started_at or self.last_attempted_at

    def fail_attempt(self, attempt: int, error: BaseException) -> None:
        # An error can hold lone surrogates, which JSON cannot.
        traceback = "".join(format_exception(error)).encode(errors="backslashreplace").decode()
        path = f"{type(error).__module__}.{type(error).__qualname__}"
        self.errors[attempt] = path, traceback[-_TRACEBACK_CHARACTERS_MAX:]

    def interrupt_attempt(self, attempt: int, interruption: Interruption) -> None:
        """Adds an error of the class that `result_of_job` will report."""
        kind = "JobCancelledError" if interruption == "cancelled" else "JobFailedError"
        text = f"job {self.job} of queue {self.queue} was interrupted: {interruption}"
        self.errors[attempt] = f"restante.{kind}", text

    def _workers(self, attempts: int) -> list[str]:
        return (self.worker_ids + [_UNKNOWN_WORKER] * attempts)[:attempts]

    def result(
        self,
        task: Task[..., Any],
        backend: str,
        status: TaskResultStatus,
        finished_at: datetime | None = None,
        value: object = None,
    ) -> TaskResult[Any]:
        run_after = _local(self.run_after)
        result: TaskResult[Any] = TaskResult(
            task=task.using(backend=backend, queue_name=self.queue, priority=self.priority, run_after=run_after),
            id=self.id,
            status=status,
            enqueued_at=_local(self.enqueued_at),
            started_at=_local(self.started_at),
            last_attempted_at=_local(self.last_attempted_at),
            finished_at=_local(finished_at),
            args=self.args,
            kwargs=self.kwargs,
            backend=backend,
            errors=[TaskError(exception_class_path=path, traceback=text) for path, text in self.errors.values()],
            worker_ids=list(self.worker_ids),
        )
        object.__setattr__(result, "_return_value", value)
        return result

    def result_of_job(self, task: Task[..., Any], backend: str, job: JobInfo) -> TaskResult[Any]:
        """Adds what no Django worker has recorded: a crash, a timeout, a cancellation or another program's attempts."""
        has_started = job.state in ("in_flight", "acked") or (job.ended and len(self.worker_ids) > job.attempts)
        self.worker_ids = self._workers(job.attempts + has_started)
        if job.error is not None and job.attempts > 0:
            self.errors.setdefault(job.attempts, ("restante.JobFailedError", job.error))
        if kind := _ENDING_ERRORS.get(job.state):
            self.errors[job.attempts + 1] = f"restante.{kind}", f"job {job.id} of queue {self.queue} is {job.state}"
        value = job.result.json() if job.result is not None and job.result.payload else None
        return self.result(task, backend, _STATUSES.get(job.state, TaskResultStatus.READY), job.ended_at, value)


def _local(instant: datetime | None) -> datetime | None:
    return instant if instant is None or settings.USE_TZ else timezone.make_naive(instant)


class Records(RecordTopic):
    """The topic of the records. A producer and a worker write under different keys, because either may be first."""

    def write(self, record: Record) -> None:
        """Logs a failure, because the job exists and runs without its record."""
        key = f"{'started' if record.started_at else 'enqueued'}:{record.id}"
        try:
            self.declare()
            problem = self.confirm(lambda: self.topic.publish(record.model_dump_json(), key=key))
        except RestanteError as error:
            problem = str(error)
        if problem:
            log.warning("cannot record task result %s in topic %s: %s", record.id, self.topic.name, problem)

    def read(self, id: str) -> Record | None:
        payloads = (self.last(f"{writer}:{id}") for writer in ["started", "enqueued"])
        records = (Record.model_validate_json(payload) for payload in payloads if payload)
        if id.startswith(KEYED_ID_PREFIX):
            # After the idempotency window, the same id stands for a newer job.
            return max(records, key=lambda record: record.job, default=None)
        return next(records, None)
