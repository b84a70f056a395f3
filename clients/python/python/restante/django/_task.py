"""A Django task that also has Restante's options."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, TypeVar, Unpack, cast

from .. import InvalidArgumentError
from .._message import native_options
from .._types import Duration
from ..tasks import TaskSettings
from ..tasks._options import UniqueTaskOptions, merge, take_unique_on
from ..tasks._settings import Settings, _classes
from . import _format
from ._api import Task

T = TypeVar("T", bound="Task[..., Any]")

if TYPE_CHECKING:
    _Base = Task[..., Any]
else:
    # Django's own class is not generic.
    _Base = Task


class JobOptions(UniqueTaskOptions, total=False):
    """The options of `restante.tasks.TaskOptions` for which Django has no counterpart."""

    key: str | None
    group: str | None
    delay: Duration | None
    ttl: Duration | None
    idempotency_key: str | bytes | None
    headers: Mapping[str, str] | Iterable[tuple[str, str]] | None


_DJANGO_FIELDS = [field.name for field in dataclasses.fields(Task)]
_NAMES = [*TaskSettings.__annotations__, "discard_on", *JobOptions.__annotations__]


class Options:
    """A task's options, by where they take effect.

    Raises:
        TypeError, InvalidArgumentError: An option is not valid. The text names it and `task`.
    """

    def __init__(self, task: str, given: Mapping[str, Any], parameters: list[str] | None = None) -> None:
        self.of_worker = {name: it for name, it in given.items() if name in TaskSettings.__annotations__}
        self.of_job = {name: it for name, it in given.items() if name in JobOptions.__annotations__}
        self.settings = Settings(task, self.of_worker)
        try:
            _check_names(given, _NAMES)
            self.discard_on = _classes("discard_on", given.get("discard_on") or ())
            take_unique_on(native_options(cast(Any, self.of_job)), parameters)
        except (TypeError, InvalidArgumentError) as error:
            error.args = (f"task {task}: {error}",)
            raise

    @classmethod
    def of(cls, task: Task[..., Any], given: Mapping[str, Any]) -> Options:
        return cls(task.module_path, given, _format.parameters(task) if "unique_on" in given else None)


def _check_names(given: Iterable[str], known: Iterable[str]) -> None:
    if unknown := set(given).difference(known):
        raise TypeError(f"unexpected keyword argument '{min(unknown)}'; expected {', '.join(known)}")


@dataclasses.dataclass(frozen=True, kw_only=True, init=False)
class RestanteTask(_Base):
    """What `@task` makes for this backend. Django passes on the keywords that it does not know."""

    restante_options: Mapping[str, Any] = dataclasses.field(hash=False)

    def __init__(self, **given: Any) -> None:
        fields = {name: given.pop(name) for name in _DJANGO_FIELDS if name in given}
        object.__setattr__(self, "restante_options", merge(given.pop("restante_options", {}), given))
        super().__init__(**fields)
        if given:
            options = self.restante_options
            if not options.keys() & {"unique", "debounce"}:
                # The setting `TASK_OPTIONS` may supply one of those, so the options that need them are checked later.
                options = {name: it for name, it in options.items() if name not in UniqueTaskOptions.__annotations__}
            Options.of(self, options)

    def using(self, **options: Any) -> Any:
        """Also takes `JobOptions`."""
        of_django = {name: options.pop(name) for name in _DJANGO_FIELDS if name in options}
        task = super().using(**of_django)
        return with_options(task, **options) if options else task


def options_of(task: Task[..., Any]) -> Mapping[str, Any]:
    return task.restante_options if isinstance(task, RestanteTask) else {}


def with_options(task: T, /, **options: Unpack[JobOptions]) -> T:
    """Returns a copy of a Django task that enqueues with these options: `with_options(sync, key="7").enqueue()`.

    Unlike `task.using(key="7")`, this passes a type checker, and works with other backends, which ignore the options.

    Raises:
        TypeError, InvalidArgumentError: An option is not valid. The text names it.
    """
    _check_names(options, JobOptions.__annotations__)
    fields = {name: getattr(task, name) for name in _DJANGO_FIELDS}
    return cast(T, RestanteTask(**fields, restante_options=options_of(task), **options))
