"""Registers the hooks of an application."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any, TypeVar

from ._hooks import Hook, TaskRun
from ._task import Call

_TaskHook = TypeVar("_TaskHook", bound=Callable[[TaskRun], object])
_AroundHook = TypeVar("_AroundHook", bound=Callable[[TaskRun], Iterator[None] | AsyncIterator[None]])
_EnqueueHook = TypeVar("_EnqueueHook", bound=Callable[[Call[Any], dict[str, str]], None])
_ProcessHook = TypeVar("_ProcessHook", bound=Callable[[], object])


class Hooks:
    """The decorators of `Tasks` that register hooks. Each raises `TypeError` if its function does not fit.

    Hooks run in the order of their registration, and all but `before_enqueue` and `key_scope` may be async. They do
    not run when a task is called directly.
    """

    def __init__(self) -> None:
        self._around: list[Hook] = []
        self._after: list[Hook] = []
        self._on_failure: list[Hook] = []
        self._before_enqueue: list[Hook] = []
        self._on_start: list[Hook] = []
        self._on_stop: list[Hook] = []

    def before_task(self, hook: _TaskHook, /) -> _TaskHook:
        """Calls `hook(run)` before each attempt. If it raises, the attempt ends as if the task had raised that."""
        self._around.append(Hook("before_task", hook, "run"))
        return hook

    def around_task(self, hook: _AroundHook, /) -> _AroundHook:
        """Runs each attempt at the `yield` of the generator `hook(run)`, where the task's exception is raised too.

        The hook is part of the attempt: the job is settled after it, and fails if it raises. It can replace an
        exception, but not suppress it. A sync hook shares the task's thread and context variables.
        """
        self._around.append(Hook("around_task", hook, "run"))
        return hook

    def after_task(self, hook: _TaskHook, /) -> _TaskHook:
        """Calls `hook(run)` once an attempt has its `TaskRun.outcome`. If it raises, that is only logged."""
        self._after.append(Hook("after_task", hook, "run"))
        return hook

    def on_failure(self, hook: _TaskHook, /) -> _TaskHook:
        """Like `after_task`, and before it, for an attempt that has failed or timed out. See `TaskRun.will_retry`."""
        self._on_failure.append(Hook("on_failure", hook, "run"))
        return hook

    def before_enqueue(self, hook: _EnqueueHook, /) -> _EnqueueHook:
        """Calls `hook(call, headers)` in the producer for each job, which gets the entries that it adds to `headers`.

        If it raises, so does `enqueue`, and nothing is sent. The jobs of a schedule do not pass through it. These
        headers do not distinguish calls that share a unique or an idempotency key; `Tasks.key_scope` does.
        """
        self._before_enqueue.append(Hook("before_enqueue", hook, "call", "headers"))
        return hook

    def on_process_start(self, hook: _ProcessHook, /) -> _ProcessHook:
        """Calls `hook()` in each worker process before it takes jobs. If it raises, the process does not start."""
        self._on_start.append(Hook("on_process_start", hook))
        return hook

    def on_process_stop(self, hook: _ProcessHook, /) -> _ProcessHook:
        """Calls `hook()` in each worker process after its last job. If it raises, that is only logged."""
        self._on_stop.append(Hook("on_process_stop", hook))
        return hook
