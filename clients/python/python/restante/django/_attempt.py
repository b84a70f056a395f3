"""One attempt of a Django task, on a thread of the worker."""

from __future__ import annotations

import json
import os
import socket
from contextlib import suppress
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from django import db
from django.core.cache import close_caches

from .. import Job, PermanentFailure, Postpone, RestanteError
from ..tasks import current_job
from . import _format
from ._api import Task, TaskContext, TaskResultStatus, signals
from ._records import Record

if TYPE_CHECKING:
    from ._project import Project

# The `max_attempts` of a new queue.
_MAX_ATTEMPTS_DEFAULT = 5


def run(project: Project, task: Task[..., Any], arguments: dict[str, Any]) -> object:
    """Treats connections as Django does around a request."""
    db.reset_queries()
    db.close_old_connections()
    try:
        return _run(project, task, current_job(), arguments)
    finally:
        db.close_old_connections()
        close_caches()


def _run(project: Project, task: Task[..., Any], job: Job, arguments: dict[str, Any]) -> object:
    record = _record(project, task, job, arguments)
    record.start_attempt(job.attempt, f"{socket.gethostname()}:{os.getpid()}")
    project.write(record)
    result = record.result(task, project.alias, TaskResultStatus.RUNNING)

    def finish(status: TaskResultStatus, value: object = None) -> None:
        # A receiver that fails must not make a finished task run again.
        finished = record.result(task, project.alias, status, datetime.now(UTC), value)
        signals.task_finished.send_robust(project.sender, task_result=finished)

    try:
        signals.task_started.send(project.sender, task_result=result)
        context = [TaskContext(task_result=result)] if task.takes_context else []
        value = task.call(*context, *result.args, **result.kwargs)
        if job.interruption:
            return None
        value = _complete(job, value)
    except Postpone:
        raise
    except BaseException as error:
        if not job.interruption:
            record.fail_attempt(job.attempt, error)
            project.write(record)
            if isinstance(error, PermanentFailure) or job.attempt == _max_attempts(project, job):
                finish(TaskResultStatus.FAILED)
        raise
    finish(TaskResultStatus.SUCCESSFUL, value)
    return value


def _record(project: Project, task: Task[..., Any], job: Job, arguments: dict[str, Any]) -> Record:
    """Raises `PermanentFailure` if no attempt could run the message."""
    try:
        text = job.headers.get(_format.HEADER)
        header = _format.Header(id=f"job-{job.id}") if text is None else _format.Header.model_validate_json(text)
        args, kwargs = _format.split_arguments(task, arguments, header.positional)
    except (TypeError, ValueError) as error:
        raise PermanentFailure(f"task {task.module_path}: the message does not fit it: {error}") from None
    record = Record(
        **header.model_dump(exclude={"positional"}),
        task=task.module_path,
        queue=job.queue,
        args=args,
        kwargs=kwargs,
        job=job.id,
        enqueued_at=job.timestamp,
    )
    if job.delivery_count > 1 and project.records:
        with suppress(RestanteError, ValueError):
            if earlier := project.records.read(record.id):
                history = {"started_at", "worker_ids", "errors"}
                record = record.model_copy(update=earlier.model_dump(include=history))
    return record


def _complete(job: Job, value: object) -> object:
    """Completes the job here, so that `task_finished` tells of a result that is too large. Returns the JSON value."""
    try:
        value = _format.to_json(value)
        if value is not None and job.reply_to is None and not job.settled:
            job.complete(json.dumps(value, separators=(",", ":"), ensure_ascii=False))
    except (TypeError, ValueError) as error:
        # Another attempt would only repeat the work.
        raise PermanentFailure(f"the task has finished, but what it returned is no result: {error}") from error
    return value


def _max_attempts(project: Project, job: Job) -> int | None:
    """Asks the cluster, because an operator may have changed it."""
    try:
        return project.client.queue(job.queue).info().settings.retry.max_attempts
    except RestanteError:
        declared: int | None = project.options.QUEUE_SETTINGS.get(job.queue, {}).get(
            "max_attempts", _MAX_ATTEMPTS_DEFAULT
        )
        return declared
