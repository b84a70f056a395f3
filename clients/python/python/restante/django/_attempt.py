"""One attempt of a Django task, on a thread of the worker."""

from __future__ import annotations

import inspect
import json
import os
import socket
from collections.abc import Iterator
from contextlib import suppress
from contextvars import ContextVar
from datetime import UTC, datetime
from typing import Any, Protocol

from asgiref.sync import async_to_sync
from django import db
from django.core.cache import close_caches

from .. import Decline, Job, PermanentFailure, Postpone, RestanteError, Retry
from .._async import running
from .._native import RESULT_BYTES_MAX
from ..tasks import Step, TaskRun, _current, _execution, current_async_job, current_job
from ..tasks._settings import Settings
from . import _format
from ._api import Task, TaskContext, TaskResult, TaskResultStatus, signals
from ._records import Record, Records, log
from ._task import Options

_result: ContextVar[TaskResult[Any]] = ContextVar("restante_django_result")


class _Project(Protocol):
    """What an attempt needs from the project whose task it runs."""

    alias: str
    sender: type
    records: Records | None

    def find(self, name: str, /) -> Task[..., Any] | None: ...

    def options_of(self, task: Task[..., Any]) -> Options: ...

    def write(self, record: Record) -> None: ...


def around(project: _Project, run: TaskRun) -> Iterator[None]:
    """The outermost hook, so that records and signals include what the application's hooks do to an attempt.

    It treats connections as Django does around a request.
    """
    if (task := project.find(run.name)) is None:
        yield
        return
    db.reset_queries()
    db.close_old_connections()
    try:
        yield from _track(project, task, run)
    finally:
        if run.job.interruption:
            _discard_connections()
        db.close_old_connections()
        close_caches()


def _discard_connections() -> None:
    """`TaskInterrupted` can be raised in the middle of a query, or between the steps of `atomic`."""
    for connection in db.connections.all(initialized_only=True):
        with suppress(db.Error):
            connection.close()
        if connection.in_atomic_block:
            del db.connections[connection.alias]


def _track(project: _Project, task: Task[..., Any], run: TaskRun) -> Iterator[None]:
    job = run.job
    record = _record(task, job, run.arguments)

    def finish(status: TaskResultStatus, value: object = None) -> None:
        # A receiver that fails must not make a finished task run again.
        finished = record.result(task, project.alias, status, datetime.now(UTC), value)
        signals.task_finished.send_robust(project.sender, task_result=finished)

    try:
        record = _with_history(project, job, record)
        record.start_attempt(job.attempt, f"{socket.gethostname()}:{os.getpid()}")
        project.write(record)
        _result.set(record.result(task, project.alias, TaskResultStatus.RUNNING))
        signals.task_started.send(project.sender, task_result=_result.get())
        yield
    except BaseException as error:
        # Reading it through `current_job` keeps `TaskInterrupted` from being raised in a receiver.
        interruption = current_job().interruption
        settings = project.options_of(task).settings
        is_last_timeout = interruption == "timed_out" and _is_last_attempt(job, settings)
        if interruption and (is_last_timeout or _execution.current().is_cancelled()):
            record.interrupt_attempt(job.attempt, interruption)
            _discard_connections()
            finish(TaskResultStatus.FAILED)
        elif not interruption and not isinstance(error, Postpone | Decline):
            record.fail_attempt(job.attempt, error)
            project.write(record)
            if settings.is_permanent(error) or _is_last_attempt(job, settings):
                finish(TaskResultStatus.FAILED)
        raise
    finish(TaskResultStatus.SUCCESSFUL, run.result)


def _is_last_attempt(job: Job, settings: Settings) -> bool:
    plan = _execution.current().worker.plan
    limit = 1 if job.starts_once else settings.max_attempts or plan.max_attempts(job.queue)
    return limit is not None and job.attempt >= limit


def call(task: Task[..., Any], options: Options, arguments: dict[str, Any]) -> object:
    """Runs inside all hooks, which may have changed `arguments`."""
    job = current_job()
    _, args, kwargs = _decode(task, job, arguments)
    if task.takes_context:
        args = [TaskContext(task_result=_result.get()), *args]
    try:
        if inspect.iscoroutinefunction(task.func):
            value = _await(lambda _: task.func(*args, **kwargs))
        else:
            value = task.func(*args, **kwargs)
    except (Postpone, Decline, Retry):
        raise
    except Exception as error:
        if isinstance(error, TypeError) and _format.is_misfit(task, error):
            raise Decline(f"the arguments do not fit: {error}") from None
        if not isinstance(error, options.discard_on):
            raise
        log.info("discarding job %d of task %s: %r", job.id, task.module_path, error)
        return None
    return _checked_result(job, value)


def _await(handler: running.Handler) -> object:
    """An interruption cancels the coroutine. An exception on this thread would leave it running on its own."""
    _current.execution.get().has_noticed = True
    return async_to_sync(running.call)(handler, current_async_job())


def _decode(
    task: Task[..., Any], job: Job, arguments: dict[str, Any]
) -> tuple[_format.Header, list[Any], dict[str, Any]]:
    """Raises `Decline` if another version of the task might run the message, and `PermanentFailure` if none could."""
    try:
        text = job.headers.get(_format.HEADER)
        header = _format.Header(id=f"job-{job.id}") if text is None else _format.Header.model_validate_json(text)
        return header, *_format.split_arguments(task, arguments, header.positional)
    except TypeError as error:
        raise Decline(f"the arguments do not fit: {error}") from None
    except ValueError as error:
        raise PermanentFailure(f"task {task.module_path}: the message is malformed: {error}") from None


def _record(task: Task[..., Any], job: Job, arguments: dict[str, Any]) -> Record:
    header, args, kwargs = _decode(task, job, arguments)
    return Record(
        **header.model_dump(exclude={"positional"}),
        task=task.module_path,
        queue=job.queue,
        args=args,
        kwargs=kwargs,
        job=job.id,
        enqueued_at=job.timestamp,
    )


def _with_history(project: _Project, job: Job, record: Record) -> Record:
    """Adds what the earlier attempts of the job have recorded."""
    if job.delivery_count > 1 and project.records:
        with suppress(RestanteError, ValueError):
            if (earlier := project.records.read(record.id)) and earlier.job == job.id:
                history = {"started_at", "worker_ids", "errors"}
                record = record.model_copy(update=earlier.model_dump(include=history))
    return record


def _checked_result(job: Job, value: object) -> object:
    """Returns the JSON value. Checking it here lets `task_finished` tell of a result that cannot be stored."""
    try:
        if isinstance(value, Step):
            raise TypeError("a Django task cannot continue with a call or a flow; enqueue it, or use @tasks.task")
        value = _format.to_json(value)
        size = len(json.dumps(value, separators=(",", ":"), ensure_ascii=False).encode())
        if size > RESULT_BYTES_MAX and job.reply_to is None and not job.settled:
            raise ValueError(f"it has {size} bytes as JSON, and the limit is {RESULT_BYTES_MAX}")
    except (TypeError, ValueError) as error:
        # Another attempt would only repeat the work.
        raise PermanentFailure(f"the task has finished, but what it returned is no result: {error}") from error
    return value
