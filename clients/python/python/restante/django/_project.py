"""What all threads of a process share for one entry of `TASKS`. Django makes a backend for each thread."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from fnmatch import fnmatchcase
from typing import Any, Unpack, cast

from asgiref.sync import sync_to_async
from django import db
from django.core.cache import close_caches
from django.core.exceptions import ImproperlyConfigured
from django.utils import timezone

from .. import InvalidArgumentError, _arguments, connect
from .._errors import invalid
from .._message import native_options
from ..tasks import Call, FlowHandle, Step, Tasks, TaskWorkerOptions
from ..tasks._flow_plan import FlowPlan
from ..tasks._options import merge
from . import _attempt, _discovery, _format, _options, _task
from ._api import Task
from ._outbox import TYPES, Outbox
from ._records import Record, Records, log
from ._transactions import Transactions


class Project(Tasks):
    """A `Tasks` whose workers run a Django project's tasks.

    Raises:
        ImproperlyConfigured: `params` is not valid. The text names the key.
    """

    def __init__(self, alias: str, params: object, sender: type) -> None:
        settings = _options.parse(alias, params)
        self.alias = alias
        self.params = params
        self.sender = sender
        self.options = settings.OPTIONS
        self._queues = settings.QUEUES
        self._has_imported = False
        keys: tuple[str, ...] = ("OPTIONS", "CLIENT")
        try:
            client = connect(**self.options.CLIENT)
            keys = ("OPTIONS",)
            super().__init__(
                client,
                application=self.options.APPLICATION,
                release=self.options.RELEASE,
                own_queue_only=self.options.OWN_QUEUE_ONLY,
            )
            for queue in settings.QUEUES:
                keys = ("QUEUES",)
                self.queue(queue)
            for queue, queue_settings in self.options.QUEUE_SETTINGS.items():
                keys = ("OPTIONS", "QUEUE_SETTINGS", queue)
                self.queue(queue, **queue_settings)
            for pattern, task_options in self.options.TASK_OPTIONS.items():
                keys = ("OPTIONS", "TASK_OPTIONS")
                _task.Options(pattern, task_options)
        except (TypeError, InvalidArgumentError) as error:
            raise ImproperlyConfigured(f"{_options.place(alias, *keys)}: {error}") from None
        records = self.options.RECORDS
        self.records = Records(self.client, records.topic, records.max_age, records.max_bytes) if records else None
        schema = self.options.OUTBOX_SCHEMA
        self._outboxes = [Outbox(self, alias, it, schema, self.records) for it in self._outbox_databases()]
        self._transactions = Transactions(lambda: bool(self.outboxes))
        self.around_task(functools.partial(_attempt.around, self))
        # Declaring a task builds a schema, which takes longer than enqueueing it.
        self.declared = functools.cache(self.declare)

    def _outbox_databases(self) -> list[str]:
        given = self.options.OUTBOX
        place = _options.place(self.alias, "OPTIONS", "OUTBOX")
        databases = [db.DEFAULT_DB_ALIAS] if given is True else given or []
        for database in databases:
            if database not in db.connections:
                raise ImproperlyConfigured(f"{place}: there is no database {database!r} in DATABASES")
            if db.connections[database].vendor not in TYPES:
                raise ImproperlyConfigured(f"{place}: database {database!r} is not PostgreSQL, MySQL or SQLite")
        return databases

    @property
    def outboxes(self) -> list[Outbox]:
        return [outbox for outbox in self._outboxes if outbox.is_durable]

    def options_of(self, task: Task[..., Any]) -> _task.Options:
        """Later entries of `TASK_OPTIONS` override earlier ones, and the task's own options override them all."""
        merged: dict[str, Any] = {}
        for pattern, options in self.options.TASK_OPTIONS.items():
            if fnmatchcase(task.module_path, pattern):
                merged = merge(merged, options)
        return _task.Options.of(task, merge(merged, _task.options_of(task)))

    def prepare(
        self, task: Task[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any], header: _format.Header | None = None
    ) -> Call[Any]:
        return self._call(task, _format.name_arguments(task, args, kwargs, has_header=header is not None), header)

    def step(self, task: Task[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> Step[Any, Any]:
        into = _format.first_parameter(task)
        arguments = _format.name_arguments(task, [None, *args], kwargs, has_header=True)
        if not _format.are_named(arguments):
            raise TypeError(f"task {task.module_path} cannot be a step, because its arguments cannot all be named")
        del arguments[into]
        return self._call(task, arguments, None)._as_step(into)

    def _call(self, task: Task[..., Any], arguments: Mapping[str, Any], header: _format.Header | None) -> Call[Any]:
        name = task.module_path
        options = self.options_of(task)
        if (
            self._is_restricted(options.settings)
            and (own := _discovery.find_task(name) or task).queue_name != task.queue_name
        ):
            raise invalid(f"task {name} has own_queue_only, so it runs only in queue {own.queue_name}")
        if task.priority < 0 and not self.options.NEGATIVE_PRIORITIES:
            _warn_of_negative_priority(self.alias, name)
        of_job = native_options(cast(Any, options.of_job))
        if "unique_on" in of_job and "unique_key" not in of_job and not _format.are_named(arguments):
            raise invalid(f"task {name}: unique_on needs arguments that can all be named; give a unique_key instead")
        if header:
            of_job["headers"].append((_format.HEADER, header.model_dump_json(exclude_defaults=True)))
        outgoing = self.declared(name).options(
            queue=task.queue_name,
            priority=_format.queue_priority(task.priority, self.options.NEGATIVE_PRIORITIES),
            deliver_at=_format.run_after(task),
            **of_job,
        )
        outgoing._transactions = self._transactions
        if outgoing._is_unique:
            outgoing._defaults = _format.defaults(task)
        return outgoing.prepare(**arguments)

    def _send_flow(self, plan: FlowPlan, handle: FlowHandle[Any]) -> None:
        self._transactions.warn_if_outbox_is_bypassed(["a flow"])
        self._transactions.after_commit(functools.partial(super()._send_flow, plan, handle))

    async def _asend_flow(self, plan: FlowPlan, handle: FlowHandle[Any]) -> None:
        """Like Django's `aenqueue`, this uses the thread that has the caller's database connections."""
        await sync_to_async(self._send_flow)(plan, handle)

    def schedule(self, name: str, call: Any, **options: Any) -> None:
        """Like `Tasks.schedule`, and also takes a Django task without arguments. `zone` defaults to `TIME_ZONE`."""
        if options.get("cron") is not None and options.get("zone") is None:
            options["zone"] = timezone.get_default_timezone()
        super().schedule(name, self.prepare(call, (), {}) if isinstance(call, Task) else call, **options)

    def write(self, record: Record) -> None:
        if self.records:
            self.records.write(record)

    def import_tasks(self) -> None:
        if not self._has_imported:
            _discovery.import_tasks(self.options.IMPORTS)
            self._has_imported = True

    def find(self, name: str) -> Task[..., Any] | None:
        if task := _discovery.find_task(name):
            return task
        self.import_tasks()
        return _discovery.find_task(name)

    def _lookup(self, name: str) -> Callable[..., object]:
        task = self.find(name)
        if task is None:
            imports = _options.place(self.alias, "OPTIONS", "IMPORTS")
            raise ValueError(f"unknown task; if it is declared with @task, add its module to {imports}")

        options = self.options_of(task)

        def run(**arguments: Any) -> Any:
            return _attempt.call(task, options, arguments)

        return cast(Callable[..., object], self._implement(run, name, task.queue_name, **options.of_worker))

    def _build_parts(self) -> Iterator[object]:
        for task in _discovery.all_tasks():
            yield f"{task.module_path} {task.queue_name} {bool(self._is_restricted(self.options_of(task).settings))}"
            yield task.func

    def run_worker(
        self, queues: Iterable[str] | None = None, *, processes: int | None = None, **options: Unpack[TaskWorkerOptions]
    ) -> None:
        queues = self._prepare_worker(queues, options)
        _close_connections()
        super().run_worker(queues, processes=processes, **options)

    def background_worker(  # type: ignore[override]
        self, queues: Iterable[str] | None = None, **options: Unpack[TaskWorkerOptions]
    ) -> AbstractContextManager[None]:
        return super().background_worker(self._prepare_worker(queues, options), **options)

    def _prepare_worker(self, queues: Iterable[str] | None, options: TaskWorkerOptions) -> list[str]:
        """Returns the queues to serve. An empty `QUEUES` allows any."""
        queues = (self._queues or ["default"]) if queues is None else _arguments.names(queues)
        for queue in queues:
            if self._queues and queue not in self._queues:
                raise invalid(f"queue {queue} is not in {_options.place(self.alias, 'QUEUES')}")
        self.import_tasks()
        self._check_task_options()
        options["lookup"] = self._lookup
        return queues

    def _check_task_options(self) -> None:
        tasks = _discovery.all_tasks()
        for pattern in self.options.TASK_OPTIONS:
            if not any(fnmatchcase(task.module_path, pattern) for task in tasks):
                place = _options.place(self.alias, "OPTIONS", "TASK_OPTIONS", pattern)
                raise invalid(f"{place} matches no task; correct it, or add the task's module to IMPORTS")
        for task in tasks:
            starts_once = self._settings.get(task.queue_name, {}).get("max_attempts") == 1
            if (self.options_of(task).settings.max_attempts or 1) > 1 and starts_once and task.backend == self.alias:
                problem = f"queue {task.queue_name} has max_attempts=1, so it never starts a job twice"
                raise invalid(f"task {task.module_path}: argument 'max_attempts': {problem}; use another queue")


@functools.cache
def _warn_of_negative_priority(alias: str, task: str) -> None:
    place = _options.place(alias, "OPTIONS", "NEGATIVE_PRIORITIES")
    log.warning("task %s has a negative priority, which counts as 0 unless %s is True", task, place)


def _close_connections() -> None:
    """Forked processes must not share the connections that importing the project has opened."""
    for connection in db.connections.all(initialized_only=True):
        connection.close()
        if close_pool := getattr(connection, "close_pool", None):
            close_pool()
    close_caches()
