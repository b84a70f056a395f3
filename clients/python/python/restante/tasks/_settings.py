"""How a task's jobs are run and retried."""

from __future__ import annotations

import random
from collections.abc import Iterable, Mapping
from typing import Any

from .. import _arguments
from .._arguments import MAX_BACKOFF_SECONDS_DEFAULT
from .._errors import InvalidArgumentError, PermanentFailure, Retry, invalid
from . import _options
from ._options import TaskSettings

# The defaults of a queue's retry policy.
MAX_ATTEMPTS_DEFAULT = 5
_BACKOFF_SECONDS_DEFAULT = 1.0
_JITTER = 0.25

_ATTEMPTS_MAX = 2**31 - 1
_DOUBLINGS_MAX = 64


def _classes(name: str, given: object) -> tuple[type[BaseException], ...]:
    classes = tuple(given) if isinstance(given, Iterable) and not isinstance(given, str) else (given,)
    for it in classes:
        if not (isinstance(it, type) and issubclass(it, BaseException)):
            raise TypeError(f"argument '{name}': expected exception classes, not {it!r}")
    return classes


class Settings:
    """Checked `TaskSettings`, with durations in seconds. `None` leaves a setting to the queue, the worker or `Tasks`.

    Raises:
        TypeError, InvalidArgumentError: A setting is not valid. The text names it and `task`.
    """

    def __init__(self, task: str, settings: Mapping[str, Any]) -> None:
        given = _arguments.without_none(settings)

        def seconds(name: str) -> float | None:
            return _options.seconds(name, given[name], may_be_zero=name != "timeout") if name in given else None

        try:
            _options.check_names(settings, TaskSettings)
            self.timeout, self.backoff, self.max_backoff = map(seconds, ["timeout", "backoff", "max_backoff"])
            attempts = given.get("max_attempts")
            self.max_attempts = None if attempts is None else _options.count("max_attempts", attempts, _ATTEMPTS_MAX)
            self._retry_on = _classes("retry_on", given.get("retry_on", BaseException))
            self._no_retry_on = _classes("no_retry_on", given.get("no_retry_on", ())) + (PermanentFailure,)
            self.own_queue_only: bool | None = given.get("own_queue_only")
            if not isinstance(self.own_queue_only, bool | None):
                raise TypeError(f"argument 'own_queue_only': expected a bool, not {type(self.own_queue_only).__name__}")
            if self.max_backoff is not None and self.max_backoff < (self.backoff or 0):
                raise invalid("argument 'max_backoff' is shorter than backoff")
        except (TypeError, InvalidArgumentError) as error:
            error.args = (f"task {task}: {error}",)
            raise

    def is_permanent(self, error: BaseException) -> bool:
        """Whether `error` dead-letters a job that has attempts left."""
        if isinstance(error, Retry):
            return False
        return isinstance(error, self._no_retry_on) or not isinstance(error, self._retry_on)

    def delay_after(self, attempt: int) -> float | None:
        """The seconds to wait after `attempt` has failed, or `None` for the queue's backoff."""
        if self.backoff is None and self.max_backoff is None:
            return None
        first = _BACKOFF_SECONDS_DEFAULT if self.backoff is None else self.backoff
        longest = max(first, MAX_BACKOFF_SECONDS_DEFAULT) if self.max_backoff is None else self.max_backoff
        return min(first * 2.0 ** min(attempt - 1, _DOUBLINGS_MAX), longest) * (1 - _JITTER * random.random())
