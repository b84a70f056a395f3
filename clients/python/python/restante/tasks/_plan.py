"""What a worker is to do."""

from __future__ import annotations

import difflib
import time
from collections.abc import Iterable, Mapping
from typing import Any

from .. import _arguments, _handling, _native
from .._errors import Decline, RestanteError, invalid
from . import _build, _health, _options
from ._application import Application
from ._codec import check_object
from ._hooks import Hook
from ._log import log
from ._options import TaskWorkerOptions
from ._settings import MAX_ATTEMPTS_DEFAULT
from ._task import Implemented

CONCURRENCY_DEFAULT = 8
# Kubernetes and ECS kill a process 30 s after SIGTERM.
GRACE_SECONDS_DEFAULT = 25.0
KILL_AFTER_SECONDS_DEFAULT = 5.0
_WEIGHT_MAX = 1000
# How long a queue's `max_attempts` is cached.
_POLICY_SECONDS = 10.0


class Plan:
    """The checked arguments of a worker. Each of its processes makes a `Worker` of them."""

    def __init__(self, tasks: Application, queues: Iterable[str] | None, options: TaskWorkerOptions) -> None:
        _options.check_names(options, TaskWorkerOptions)
        given = _arguments.without_none(options)
        registered = [task.queue for task in tasks._implemented.values()]
        self.tasks = tasks
        self.queues = list(dict.fromkeys(registered if queues is None else _arguments.names(queues)))
        self.weights = self._checked_weights(given.get("weights", {}))
        self.concurrency = _options.count("concurrency", given.get("concurrency", CONCURRENCY_DEFAULT))
        self.grace = _options.seconds("grace", given.get("grace", GRACE_SECONDS_DEFAULT), may_be_zero=True)
        self.kill_after = _options.seconds("kill_after", given.get("kill_after", KILL_AFTER_SECONDS_DEFAULT))
        self.timeout = _options.seconds("timeout", given["timeout"]) if "timeout" in given else None
        self.lease = _options.seconds("lease", given["lease"]) if "lease" in given else None
        self.max_jobs = _options.count("max_jobs", given["max_jobs"]) if "max_jobs" in given else None
        self.max_memory = _options.count("max_memory", given["max_memory"]) if "max_memory" in given else None
        self.health = _health.address(given["health"]) if "health" in given else None
        self.name = options.get("name")
        self._lookup = Hook("lookup", given["lookup"], "name").function if "lookup" in given else None
        self.on_start = [*tasks._on_start, *([Hook("on_start", given["on_start"])] if "on_start" in given else [])]
        self.on_ready = Hook("on_ready", given["on_ready"]) if "on_ready" in given else None
        self._found = dict(tasks._implemented)
        # The tasks that need no call of `find`.
        self.unrestricted = {
            name: task
            for name, task in self._found.items()
            if tasks._is_restricted(task.settings) is False or self.queues == [task.queue]
        }
        # The tasks and queues that `_warn_of_other_queue` has reported.
        self._warned: set[tuple[str, str]] = set()
        self._policies: dict[str, tuple[float, int | None]] = {}
        self._check(set(registered))
        # This reads the source files now, before a deploy can replace them.
        self.build = _build.fingerprint([tasks.release, self._lookup, *self._task_parts(), *tasks._build_parts()])

    def _checked_weights(self, weights: object) -> dict[str, int]:
        if not isinstance(weights, Mapping):
            raise TypeError(f"argument 'weights': expected a dict by queue, not {type(weights).__name__}")
        for queue in weights.keys() - set(self.queues):
            raise invalid(f"argument 'weights': the worker does not serve queue {queue}")
        return {queue: _options.count(f"weights[{queue}]", it, _WEIGHT_MAX) for queue, it in weights.items()}

    def _check(self, registered: set[str]) -> None:
        tasks = self.tasks
        if not registered and self._lookup is None:
            raise invalid("no task is registered; import the modules that define the tasks before the worker starts")
        if not self.queues:
            raise invalid("argument 'queues': name at least one queue")
        for queue in self.queues:
            _native.check_queue(queue, {})
        for task in tasks._implemented.values():
            task._codec.check()
            if (task.settings.max_attempts or 1) > 1 and self._declared_attempts(task.queue) == 1:
                problem = f"queue {task.queue} has max_attempts=1, so it never starts a job twice"
                raise invalid(f"task {task.name}: argument 'max_attempts': {problem}; use another queue")
        # These are only warnings, because a job can be sent to another queue than that of its task.
        if self._lookup is None:
            known = ", ".join(sorted(registered))
            for queue in sorted(set(self.queues) - registered):
                log.warning("serving queue %s, which no task names; the tasks use %s", queue, known)
            for queue in sorted(tasks._settings.keys() - tasks._named_queues - set(self.queues)):
                log.warning("queue %s has settings, but no task names it; the tasks use %s", queue, known)

    def _task_parts(self) -> Iterable[object]:
        for name, task in sorted(self._found.items()):
            yield name, bool(self.tasks._is_restricted(task.settings)) and task.queue, task.function, task._codec.schema
        # This also applies to the tasks of a lookup.
        yield bool(self.tasks._own_queue_only)
        # A hook can decline jobs too.
        yield [hook.function for hook in self.tasks._around]

    def find(self, name: str, job: _native.Delivery) -> Implemented[..., Any]:
        """Raises `Decline` if this worker cannot run the job, or `ValueError` if its payload is malformed as well."""
        try:
            task = self._found.get(name) or self._look_up(name)
            if job.queue != task.queue:
                is_restricted = self.tasks._is_restricted(task.settings)
                if is_restricted:
                    raise Decline(f"it runs only in its own queue, {task.queue}")
                if is_restricted is None:
                    self._warn_of_other_queue(name, task.queue, job.queue)
            return task
        except (Decline, AttributeError, ImportError, LookupError, TypeError, ValueError) as error:
            check_object(job.payload)
            raise Decline(str(error) if type(error) in (Decline, ValueError) else _handling.describe(error)) from None

    def _warn_of_other_queue(self, name: str, own: str, other: str) -> None:
        if (name, other) not in self._warned:
            self._warned.add((name, other))
            log.warning(
                "task %s of queue %s runs from queue %s, so everyone who may send there can run it; "
                "set own_queue_only=True to decline such jobs, or False to allow them",
                name,
                own,
                other,
            )

    def _look_up(self, name: str) -> Implemented[..., Any]:
        function = self._lookup(name) if self._lookup else None
        if function is None:
            similar = difflib.get_close_matches(name, self.tasks._implemented, cutoff=0.5)
            advice = f", but has {', '.join(similar)}" if similar else ""
            raise Decline(f"unknown task; this worker has none of that name{advice}")
        task = function if isinstance(function, Implemented) else self.tasks._implement(function, name)
        self._found[name] = task
        return task

    def _declared_attempts(self, queue: str) -> int | None:
        return self.tasks._settings.get(queue, {}).get("max_attempts", MAX_ATTEMPTS_DEFAULT)

    def max_attempts(self, queue: str) -> int | None:
        """The queue's limit, from the cluster if possible, because an operator may have changed it."""
        expires, limit = self._policies.get(queue, (0.0, self._declared_attempts(queue)))
        if time.monotonic() >= expires:
            try:
                limit = self.tasks.client.queue(queue).info().settings.retry.max_attempts
            except RestanteError as error:
                log.debug("cannot read the settings of queue %s: %s", queue, error)
            self._policies[queue] = time.monotonic() + _POLICY_SECONDS, limit
        return limit
