"""The producer's side of the backend."""

from __future__ import annotations

import importlib.util
import uuid
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from typing import Any

from django import db
from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.utils import timezone

from .. import NotFoundError
from ..tasks import Tasks
from . import _format, _options
from ._api import BaseTaskBackend, Task, TaskResult, TaskResultDoesNotExist, TaskResultStatus, signals
from ._project import Project
from ._records import Record

_projects: dict[str, Project] = {}


class RestanteBackend(BaseTaskBackend):
    """Enqueues Django's tasks to Restante's queues. It connects when it is first used, and again after a `fork`."""

    supports_defer = supports_async_task = supports_get_result = supports_priority = True

    def __init__(self, alias: str, params: dict[str, Any]) -> None:
        super().__init__(alias, params)
        self._params = params
        if isinstance(self.options, Mapping) and self.options.get("RECORDS", {}) is None:
            self.supports_get_result = False

    @property
    def _project(self) -> Project:
        """It is made late, so that a system check reports wrong settings before anything raises."""
        project = _projects.get(self.alias)
        if project is None or project.params is not self._params:
            project = _projects[self.alias] = Project(self.alias, self._params, type(self))
        return project

    @property
    def tasks(self) -> Tasks:
        """The `restante.Tasks` behind this backend, for its `client`, or to run a worker from code or in a test."""
        return self._project

    def enqueue(self, task: Task[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> TaskResult[Any]:
        """Enqueues a task and waits until it is durable. In a transaction, it does so when that commits.

        The result has its final `id` at once. Its `enqueued_at` is `None` until the task is enqueued.

        Raises:
            TypeError, ValueError: The arguments do not fit the parameters, or are not JSON.
            RejectedError: The task was not stored. In a transaction, the end of the `atomic` block raises this.
            OutcomeUnknownError: Likewise, if it may have been stored.
        """
        self.validate_task(task)
        project, run_after = self._project, task.run_after
        if run_after is not None and timezone.is_naive(run_after):
            run_after = timezone.make_aware(run_after)
        header = _format.Header(id=uuid.uuid4().hex, priority=task.priority, run_after=run_after, positional=len(args))
        arguments = _format.name_arguments(task, args, kwargs)
        outgoing = project.declared(task.module_path).options(
            queue=task.queue_name,
            priority=_format.queue_priority(task.priority),
            deliver_at=run_after,
            headers={_format.HEADER: header.model_dump_json(exclude_defaults=True)},
        )
        call = outgoing.prepare(**arguments)
        record = Record(
            **header.model_dump(exclude={"positional"}),
            task=task.module_path,
            queue=task.queue_name,
            args=_format.to_json(args),
            kwargs=_format.to_json(kwargs),
        )
        result = record.result(task, self.alias, TaskResultStatus.READY)

        def send() -> None:
            record.job, record.enqueued_at = call.enqueue().id, datetime.now(UTC)
            project.write(record)
            object.__setattr__(result, "enqueued_at", timezone.now())
            signals.task_enqueued.send(type(self), task_result=result)

        _after_commit(send)
        return result

    def get_result(self, result_id: str) -> TaskResult[Any]:
        """Returns the current state of a task. Any process may call this.

        Raises:
            TaskResultDoesNotExist: The task's transaction has not committed, or its result is no longer kept.
            ImproperlyConfigured: This process does not have the task.
            NotImplementedError: The option `RECORDS` is `None`.
        """
        project, result_id = self._project, str(result_id)
        if project.records is None:
            return super().get_result(result_id)
        # The id often comes from a URL, and may be too long for a key.
        record = project.records.read(result_id) if len(result_id) < 64 and result_id.isascii() else None
        if record is None:
            raise TaskResultDoesNotExist(result_id)
        try:
            job = project.client.queue(record.queue).job(record.job).info()
        except NotFoundError as error:
            raise TaskResultDoesNotExist(result_id) from error
        if job.state == "forgotten":
            raise TaskResultDoesNotExist(result_id)
        if job.ended or job.attempts:
            # A worker writes the record before it settles the job, so it may have done both since the first read.
            record = project.records.read(result_id) or record
        task = project.find(record.task)
        if task is None:
            imports = _options.place(self.alias, "OPTIONS", "IMPORTS")
            raise ImproperlyConfigured(f"task {record.task} is not imported; add its module to {imports}")
        return record.result_of_job(task, self.alias, job)

    def check(self, **kwargs: Any) -> Iterator[checks.CheckMessage]:
        """Reports wrong settings, without contacting the cluster."""
        try:
            modules = self._project.options.IMPORTS
        except ImproperlyConfigured as error:
            yield checks.Error(str(error), id="restante.E001")
            return
        for module in modules:
            if not _exists(module):
                imports = _options.place(self.alias, "OPTIONS", "IMPORTS")
                yield checks.Error(f"{imports}: there is no module {module!r}", id="restante.E002")


def _exists(module: str) -> bool:
    try:
        return importlib.util.find_spec(module) is not None
    except (ImportError, ValueError):
        return False


def _after_commit(action: Callable[[], None]) -> None:
    """Calls `action` once all open transactions have committed, and never if one of them rolls back."""
    # `on_commit` outside a transaction would connect to the database, which a project need not have.
    waiting = [connection for connection in db.connections.all(initialized_only=True) if connection.in_atomic_block]
    remaining = len(waiting)

    def committed() -> None:
        nonlocal remaining
        remaining -= 1
        if remaining == 0:
            action()

    for connection in waiting:
        connection.on_commit(committed)
    if not waiting:
        action()
