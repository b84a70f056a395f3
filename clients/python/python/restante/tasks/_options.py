"""The keyword arguments of tasks and their workers."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import datetime, timedelta
from typing import Any, TypeAlias, TypedDict

from .. import _arguments, _native
from .._errors import invalid
from .._jobs import OnFailure, UniqueOptions, WaitOptions
from .._types import Duration

DEFAULT_QUEUE = "default"

Lookup: TypeAlias = Callable[[str], Callable[..., Any] | None]
"""Returns the function for a task's name, or `None` if there is no such task. See `Tasks.run_worker`."""


class TaskSettings(TypedDict, total=False):
    """The keyword arguments of `Tasks.task` that say how its jobs are run. `None` selects the default."""

    timeout: Duration | None
    """An attempt that runs for this long is interrupted, and has failed. Default: that of the worker."""
    max_attempts: int | None
    """A job is dead-lettered when this many attempts have failed. Default: that of its queue, which also limits
    the attempts in which the task crashes its process."""
    backoff: Duration | None
    """The delay after the first failed attempt. It doubles with each further one, and is shortened by up to 25 % at
    random. Default: the queue's backoff, or 1 s if `max_backoff` is given."""
    max_backoff: Duration | None
    """The longest delay that `backoff` reaches. Default: 5 minutes, or `backoff` if that is longer."""
    retry_on: type[BaseException] | Iterable[type[BaseException]] | None
    """Only these exceptions, `Retry` and timeouts are retried. Others dead-letter the job. Default: all are retried."""
    no_retry_on: type[BaseException] | Iterable[type[BaseException]] | None
    """These exceptions dead-letter the job at once, even if `retry_on` includes them."""
    own_queue_only: bool | None
    """Workers decline its jobs in other queues, so only those who may send to its own can run it. Default: that
    of `Tasks`."""


class UniqueTaskOptions(UniqueOptions, total=False):
    """The options that merge the jobs of one task."""

    unique_on: str | Sequence[str] | None
    """The parameters whose arguments make up the unique key. Default: all arguments that the call gives."""


class TaskDefinition(TaskSettings, UniqueTaskOptions):
    """The further keyword arguments of `Tasks.task`."""


class FlowOptions(TypedDict, total=False):
    """The keyword arguments of `Flow.enqueue`."""

    on_failure: OnFailure | None
    """What a failure does to the steps and groups that have no policy of their own. Default: `"wait"`."""
    expect_timeout: Duration | None
    """A flow that is stored only in part fails after waiting this long for the rest. Default: 5 minutes."""
    idempotency_key: str | None
    """Enqueueing the same flow again with this key sends only the jobs that are missing."""


class TaskOptions(UniqueTaskOptions, WaitOptions, total=False):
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
    """How long a stopping worker waits for its running jobs, before it interrupts them. Default: 25 s."""
    kill_after: Duration | None
    """How long an interrupted task may clean up. Its subprocesses are then killed, and a supervisor replaces its
    process. Default: 5 s."""
    weights: Mapping[str, int] | None
    """Each queue's share of the job starts while several have a backlog, from 1 to 1,000. Default: 1."""
    health: int | str | None
    """The `PORT` or `HOST:PORT` on which to answer `GET /health/live` and `/health/ready`. Default: none."""
    max_memory: int | None
    """Like `max_jobs`, for a process whose resident memory exceeds this many bytes. Default: no limit."""
    max_jobs: int | None
    """A process stops after it has started this many jobs, and a supervisor then replaces it. Default: no limit."""
    lease: Duration | None
    """How long a lease lasts between extensions, and so how soon a lost worker's jobs return. Default: the queue's."""
    name: str | None
    """The name under which `Queue.consumers` and the console list the worker, beside its host and pid."""
    lookup: Lookup | None
    """Finds the tasks that were not registered with `Tasks.task`."""
    on_start: Callable[[], object] | None
    """Called in each process before it takes jobs, for example to open connections of its own."""
    on_ready: Callable[[], object] | None
    """Called in each process once it has attached to its queues."""


def merge(earlier: Mapping[str, Any], later: Mapping[str, Any]) -> dict[str, Any]:
    """Overrides options. `unique` and `debounce` replace each other, and `None` for them removes the key too."""
    dropped: set[str] = set()
    if later.get("unique") is not None:
        dropped = {"debounce", "max_wait"}
    elif later.get("debounce") is not None:
        dropped = {"unique"}
    elif any(name in later and earlier.get(name) is not None for name in ("unique", "debounce")):
        dropped = set(UniqueTaskOptions.__annotations__)
    return {name: value for name, value in earlier.items() if name not in dropped} | dict(later)


def take_unique_on(options: dict[str, Any], parameters: Sequence[str] | None) -> list[str] | None:
    """Removes and returns `unique_on`, and checks the other native options.

    Args:
        parameters: The names of the task's parameters, or `None` if it takes any.
    """
    given = options.pop("unique_on", None)
    is_unique = given is not None or "unique" in options or "debounce" in options
    _native.Message(b"", {"unique_key": "arguments", **options} if is_unique else options)
    if given is None:
        return None
    if not isinstance(given, Sequence):
        raise TypeError(f"argument 'unique_on': expected names of parameters, not {type(given).__name__}")
    names = [_arguments.text("unique_on", name) for name in _arguments.names(given)]
    if parameters is not None and (unknown := set(names).difference(parameters)):
        raise invalid(f"argument 'unique_on': the task has no parameter '{min(unknown)}'")
    return names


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


def count(name: str, value: object, most: int | None = None) -> int:
    if not isinstance(value, int):
        raise TypeError(f"argument '{name}': expected an int, not {type(value).__name__}")
    if value < 1:
        raise invalid(f"argument '{name}': expected at least 1, not {value}")
    if most is not None and value > most:
        raise invalid(f"argument '{name}': expected at most {most}, not {value}")
    return value
