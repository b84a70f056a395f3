"""What an application has registered, as its workers read it."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, Unpack

from .. import _arguments
from .._errors import InvalidArgumentError, invalid
from .._sync.client import Client
from ._flows import Flows
from ._hook_decorators import Hooks
from ._options import DEFAULT_QUEUE, TaskDefinition, UniqueTaskOptions
from ._settings import Settings
from ._task import AsyncTask, Call, Implemented, SyncTask


def _default_name(function: Callable[..., Any]) -> str:
    if not hasattr(function, "__qualname__"):
        raise TypeError(f"{function!r} has no name; pass one as name=")
    module = function.__module__
    if module == "__main__":
        # A script's tasks get the names that they have when a worker imports the script.
        main = sys.modules[module]
        module = main.__spec__.name if main.__spec__ else Path(getattr(main, "__file__", module)).stem
    return f"{module}.{function.__qualname__}"


def checked_name(name: str) -> str:
    if not _arguments.text("name", name):
        raise invalid("argument 'name' is empty")
    return name


class Application(Hooks, Flows):
    """A base of `Tasks`, which adds the methods that register tasks, queues and schedules, and that run workers."""

    def __init__(self, client: Client, application: str | None, release: str | None, is_complete: bool) -> None:
        Hooks.__init__(self)
        Flows.__init__(self, client._connection, self._before_enqueue)
        self.client = client
        self.application = application
        self.release = release
        self._is_complete = is_complete
        self._implemented: dict[str, Implemented[..., Any]] = {}
        self._schedules: dict[str, tuple[Call[Any], dict[str, Any]]] = {}
        self._named_queues: set[str] = set()

    def _implement(
        self,
        function: Callable[..., Any],
        name: str | None,
        queue: str = DEFAULT_QUEUE,
        **settings: Unpack[TaskDefinition],
    ) -> Implemented[..., Any]:
        if not callable(function):
            raise TypeError(f"a task is a function, not a {type(function).__name__}; pass options by keyword")
        name = _default_name(function) if name is None else checked_name(name)
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise TypeError(f"task {name} is a generator; return a list instead")
        kind = AsyncTask if inspect.iscoroutinefunction(function) else SyncTask
        unique = {key: it for key, it in settings.items() if key in UniqueTaskOptions.__annotations__}
        of_worker = Settings(name, {key: it for key, it in settings.items() if key not in unique})
        task: Implemented[..., Any] = kind(self, name, queue, function, of_worker)
        try:
            task._configure({"queue": queue, **unique})
        except (TypeError, InvalidArgumentError) as error:
            error.args = (f"task {name}: {error}",)
            raise
        return task

    def _build_parts(self) -> Iterable[object]:
        """Texts that differ if a `lookup` can run other jobs. A function stands for its source file."""
        return ()
