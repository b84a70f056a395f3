"""The producer's side of the backend."""

from __future__ import annotations

import importlib.util
import uuid
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from typing import Any, ParamSpec

from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.db.models.signals import post_migrate
from django.dispatch import receiver
from django.utils import timezone

from .. import NotFoundError, _arguments
from .._errors import invalid
from .._outbox import OutboxStatus, digest, new_row
from ..tasks import Call, Step, _keys
from . import _format, _options
from ._api import BaseTaskBackend, Task, TaskResult, TaskResultDoesNotExist, TaskResultStatus, signals, task_backends
from ._outbox import Outbox
from ._project import Project
from ._records import KEYED_ID_PREFIX, Record
from ._task import RestanteTask

P = ParamSpec("P")

_projects: dict[str, Project] = {}


class RestanteBackend(BaseTaskBackend):
    """Enqueues Django's tasks to Restante's queues. It connects when it is first used, and again after a `fork`."""

    task_class: Any = RestanteTask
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
    def tasks(self) -> Project:
        """The `restante.Tasks` behind this backend, for hooks, schedules and its `client`, or to run a worker."""
        return self._project

    def enqueue(self, task: Task[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> TaskResult[Any]:
        """Enqueues a task and waits until it is durable. In a transaction, it does so when that commits.

        With the option `OUTBOX`, it only writes a row in the current transaction, and raises no error of the cluster.

        The result has its final `id` at once. Its `enqueued_at` is `None` until the task is enqueued. If the task is
        merged into another or replaced by one, the result follows that.

        Raises:
            TypeError, ValueError: The arguments do not fit the parameters, or are not JSON.
            RejectedError: The task was not stored. In a transaction, the end of the `atomic` block raises this.
            OutcomeUnknownError: Likewise, if it may have been stored.
        """
        self.validate_task(task)
        project = self._project
        key = project.options_of(task).of_job.get("idempotency_key")
        if key is None:
            id = uuid.uuid4().hex
        else:
            id = KEYED_ID_PREFIX + digest(task.queue_name, _keys.scoped(project._current_scope(), key))
        header = _format.Header(id=id, priority=task.priority, run_after=_format.run_after(task), positional=len(args))
        call = project.prepare(task, args, kwargs, header)._scoped()
        record = Record(
            **header.model_dump(exclude={"positional"}),
            task=task.module_path,
            queue=task.queue_name,
            args=_format.to_json(args),
            kwargs=_format.to_json(kwargs),
        )
        result = record.result(task, self.alias, TaskResultStatus.READY)

        def announce() -> None:
            object.__setattr__(result, "enqueued_at", timezone.now())
            signals.task_enqueued.send(type(self), task_result=result)

        def send() -> None:
            record.job = call._send().id
            record.enqueued_at = datetime.now(UTC)
            project.write(record)
            announce()

        def store(outbox: Outbox) -> None:
            record.enqueued_at = datetime.now(UTC)
            outbox.insert(new_row(id, call, record.model_dump(mode="json") if project.records else None))
            outbox.on_commit(outbox.relay.wake)
            outbox.on_commit(announce)

        if not (outboxes := project.outboxes):
            project._transactions.after_commit(send)
        elif outbox := next((outbox for outbox in outboxes if outbox.in_transaction), None):
            store(outbox)
        else:
            project._transactions.after_commit(lambda: store(outboxes[0]))
        return result

    def outbox_status(self) -> dict[str, OutboxStatus]:
        """Counts the tasks in the outbox of each database that has one, without contacting the cluster."""
        return {outbox.database: outbox.status() for outbox in self._project.outboxes}

    def outbox_recover(self, schemas: Iterable[str]) -> int:
        """Moves the tasks that are `stranded` in these schemas into the outbox of their database, which sends them.

        Returns their number. It does not wait for the cluster, and is safe to repeat or interrupt.

        Raises:
            InvalidArgumentError: One of the schemas has no outbox table in any database. Nothing was moved.
        """
        names = {_arguments.text("schemas", name) for name in _arguments.names(schemas)}
        found = {outbox: names.intersection(outbox.schemas()) for outbox in self._project.outboxes}
        if unknown := names.difference(*found.values()):
            raise invalid(f"argument 'schemas': there is no outbox table in schema {min(unknown)!r}")
        return sum(outbox.recover(sorted(its)) for outbox, its in found.items())

    def get_result(self, result_id: str) -> TaskResult[Any]:
        """Returns the current state of a task. Any process may call this.

        Raises:
            TaskResultDoesNotExist: The task's transaction has not committed, or its result is no longer kept.
            ImproperlyConfigured: This process does not have the task.
            NotImplementedError: The option `RECORDS` is `None`.
        """
        project = self._project
        result_id = str(result_id)
        if project.records is None:
            return super().get_result(result_id)
        # The id often comes from a URL, and may be too long for a key.
        if not (len(result_id) < 64 and result_id.isascii() and result_id.isprintable()):
            raise TaskResultDoesNotExist(result_id)
        # A relay writes the record before it deletes the row, so this order finds one of them.
        for outbox in project.outboxes:
            if stored := outbox.find(result_id):
                waiting = Record.model_validate(stored)
                return waiting.result(self._task_of(waiting), self.alias, TaskResultStatus.READY)
        record = project.records.read(result_id)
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
        return record.result_of_job(self._task_of(record), self.alias, job)

    def _task_of(self, record: Record) -> Task[..., Any]:
        task = self._project.find(record.task)
        if task is None:
            imports = _options.place(self.alias, "OPTIONS", "IMPORTS")
            raise ImproperlyConfigured(f"task {record.task} is not imported; add its module to {imports}")
        return task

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


def prepare(task: Task[P, Any], /, *args: P.args, **kwargs: P.kwargs) -> Call[Any]:
    """Checks and encodes a call of a Django task for a flow, or for `tasks.schedule(name, prepare(report, 7), ...)`.

    Raises:
        TypeError, ValueError: The task has another backend, or the arguments do not fit or are not JSON.
    """
    return _project_of(task).prepare(task, args, kwargs)


def step(task: Task[..., Any], /, *args: Any, **kwargs: Any) -> Step[Any, Any]:
    """Like `prepare` without the first argument, which will be the result of the previous step of a flow."""
    return _project_of(task).step(task, args, kwargs)


def _project_of(task: Task[..., Any]) -> Project:
    backend = task.get_backend()
    if not isinstance(backend, RestanteBackend):
        raise TypeError(f"task {task.module_path} has the backend {type(backend).__name__}, not RestanteBackend")
    return backend.tasks


@receiver(post_migrate)
def _create_outbox_tables(using: str, **_: object) -> None:
    for backend in task_backends.all():
        for outbox in backend.tasks.outboxes if isinstance(backend, RestanteBackend) else []:
            if outbox.database == using:
                outbox.ensure_table()


def _exists(module: str) -> bool:
    try:
        return importlib.util.find_spec(module) is not None
    except (ImportError, ValueError):
        return False
