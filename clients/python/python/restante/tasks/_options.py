"""The keyword arguments of tasks and their workers."""

from collections.abc import Callable, Iterable, Mapping
from datetime import datetime, timedelta
from typing import Any, TypeAlias, TypedDict

from .._errors import invalid
from .._types import Duration

Lookup: TypeAlias = Callable[[str], Callable[..., Any] | None]
"""Returns the function for a task's name, or `None` if there is no such task. See `Tasks.run_worker`."""


class TaskOptions(TypedDict, total=False):
    """The keyword arguments of `Task.options`. `None` removes an option that was set before."""

    queue: str
    """Replaces the task's queue. Some worker must serve it."""
    delay: Duration | None
    """The job is durable at once, and starts no earlier than after this long."""
    deliver_at: datetime | None
    """Like `delay`, for an instant with a time zone."""
    priority: int | None
    """From 0, the default, to 3. Higher priorities start first."""
    key: str | None
    """The jobs of one key run one at a time and in order."""
    group: str | None
    """A queue serves its groups in turn, so that one customer's backlog does not delay another's jobs."""
    ttl: Duration | None
    """The job is discarded if it has not started this long after it was due."""
    idempotency_key: str | bytes | None
    """Within 24 hours by default, the same call with this key is enqueued only once."""
    headers: Mapping[str, str] | Iterable[tuple[str, str]] | None
    """Further headers, which the task can read from `current_job().headers`."""


class TaskWorkerOptions(TypedDict, total=False):
    """The keyword arguments of `Tasks.run_worker` and `Tasks.background_worker`. `None` selects the default."""

    concurrency: int | None
    """The most jobs that run at once in each process. Default: 8."""
    timeout: Duration | None
    """The timeout of the tasks that have none of their own. Default: no limit."""
    grace: Duration | None
    """How long a stopping worker waits for its running jobs, before it gives them back. Default: 25 s."""
    max_jobs: int | None
    """A process stops after it has started this many jobs, and a supervisor then replaces it. Default: no limit."""
    name: str | None
    """The name under which `Queue.consumers` and the console list the worker, beside its host and pid."""
    lookup: Lookup | None
    """Finds the tasks that were not registered with `Tasks.task`."""
    on_start: Callable[[], object] | None
    """Called in each process before it takes jobs, for example to open connections of its own."""
    on_ready: Callable[[], object] | None
    """Called in each process once it has attached to its queues."""


def check_names(given: Mapping[str, object], known: Any) -> None:
    """Raises unless the `TypedDict` `known` has all keys of `given`."""
    if unknown := given.keys() - known.__optional_keys__:
        raise TypeError(f"unexpected keyword argument '{min(unknown)}'; expected {', '.join(known.__annotations__)}")


def seconds(name: str, duration: object, *, may_be_zero: bool = False) -> float:
    value = duration.total_seconds() if isinstance(duration, timedelta) else duration
    if not isinstance(value, int | float):
        raise TypeError(f"argument '{name}': expected a number of seconds or a timedelta, not {type(value).__name__}")
    if not (0 < value < 1e12 or (may_be_zero and value == 0)):
        raise invalid(f"argument '{name}': expected a finite duration that is longer than 0, not {value} seconds")
    return value


def count(name: str, value: object) -> int:
    if not isinstance(value, int):
        raise TypeError(f"argument '{name}': expected an int, not {type(value).__name__}")
    if value < 1:
        raise invalid(f"argument '{name}': expected at least 1, not {value}")
    return value
