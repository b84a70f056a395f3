"""What all threads of a process share for one entry of `TASKS`. Django makes a backend for each thread."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager
from typing import Any, Unpack

from django import db
from django.core.cache import close_caches
from django.core.exceptions import ImproperlyConfigured

from .. import InvalidArgumentError, _arguments, connect
from .._errors import invalid
from ..tasks import Tasks, TaskWorkerOptions
from . import _attempt, _discovery, _options
from ._api import Task
from ._records import Record, Records


class Project(Tasks):
    """A `Tasks` whose workers run a Django project's tasks.

    Raises:
        ImproperlyConfigured: `params` is not valid. The text names the key.
    """

    def __init__(self, alias: str, params: object, sender: type) -> None:
        settings = _options.parse(alias, params)
        self.alias, self.params, self.sender, self.options = alias, params, sender, settings.OPTIONS
        self._queues = settings.QUEUES
        self._has_imported = False
        keys: tuple[str, ...] = ("OPTIONS", "CLIENT")
        try:
            super().__init__(connect(**self.options.CLIENT))
            for queue in settings.QUEUES:
                keys = ("QUEUES",)
                self.queue(queue)
            for queue, queue_settings in self.options.QUEUE_SETTINGS.items():
                keys = ("OPTIONS", "QUEUE_SETTINGS", queue)
                self.queue(queue, **queue_settings)
        except (TypeError, InvalidArgumentError) as error:
            raise ImproperlyConfigured(f"{_options.place(alias, *keys)}: {error}") from None
        self.records = Records(self.client, self.options.RECORDS) if self.options.RECORDS else None
        # Declaring a task builds a schema, which takes longer than enqueueing it.
        self.declared = functools.cache(self.declare)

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

        def run(**arguments: Any) -> Any:
            return _attempt.run(self, task, arguments)

        return run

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
        options["lookup"] = self._lookup
        return queues


def _close_connections() -> None:
    """Forked processes must not share the connections that importing the project has opened."""
    for connection in db.connections.all(initialized_only=True):
        connection.close()
        if close_pool := getattr(connection, "close_pool", None):
            close_pool()
    close_caches()
