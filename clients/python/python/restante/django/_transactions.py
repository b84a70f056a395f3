"""Enqueueing when Django's transactions commit."""

from __future__ import annotations

import contextvars
import functools
from collections.abc import Callable, Iterable, Sequence
from typing import Any, TypeVar

from asgiref.sync import sync_to_async
from django import db
from django.db.backends.base.base import BaseDatabaseWrapper

from .._errors import TimedOutError, UnreachableError
from ..tasks import Call, TaskHandle
from ._records import log

R = TypeVar("R")


class Transactions:
    """Defers the enqueues of one backend. It implements the protocol of the same name in `restante.tasks`.

    Args:
        has_outbox: Returns whether the backend has an outbox.
    """

    def __init__(self, has_outbox: Callable[[], bool]) -> None:
        self._has_outbox = has_outbox
        self._reported: set[str] = set()

    def after_commit(self, action: Callable[[], None]) -> None:
        """Calls `action` once all open transactions have committed, and never if one of them rolls back."""
        waiting = _in_transaction()
        remaining = len(waiting)
        # The hooks of an enqueue read the caller's context, such as its tenant, which may have changed by the commit.
        context = contextvars.copy_context()

        def committed() -> None:
            nonlocal remaining
            remaining -= 1
            if remaining == 0:
                context.run(action)

        for connection in waiting:
            connection.on_commit(_Enqueue(self, committed))
            vars(connection)["run_and_clear_commit_hooks"] = functools.partial(_run_callbacks, connection)
        if not waiting:
            action()

    def warn_if_outbox_is_bypassed(self, subjects: Iterable[str]) -> None:
        """Warns once of each call or flow that a transaction enqueues without the outbox that the project relies on."""
        if self._has_outbox() and _in_transaction():
            for subject in sorted(set(subjects) - self._reported):
                self._reported.add(subject)
                log.warning(
                    "%s does not go through the outbox, so it is lost if the cluster is unreachable or this process "
                    "dies at the commit; enqueue a Django task that sends it",
                    subject,
                )

    def defer(self, calls: Sequence[Call[R]], send: Callable[[], list[TaskHandle[R]]]) -> list[TaskHandle[R]]:
        handles: list[TaskHandle[R]] = [_DeferredHandle(call.queue) for call in calls]
        # The caller may change the list before the commit.
        deferred = tuple(handles)

        def committed() -> None:
            for handle, sent in zip(deferred, send(), strict=True):
                for name in TaskHandle.__slots__:
                    setattr(handle, name, getattr(sent, name))

        self.warn_if_outbox_is_bypassed(f"a prepared call of task {call.task.name}" for call in calls)
        self.after_commit(committed)
        return handles

    async def adefer(self, calls: Sequence[Call[R]], send: Callable[[], list[TaskHandle[R]]]) -> list[TaskHandle[R]]:
        """Like Django's `aenqueue`, this uses the thread that has the caller's database connections."""
        return await sync_to_async(lambda: self.defer(calls, send))()


def _in_transaction() -> list[BaseDatabaseWrapper]:
    # `on_commit` outside a transaction would connect to the database, which a project need not have.
    return [connection for connection in db.connections.all(initialized_only=True) if connection.in_atomic_block]


class _Failures:
    """What has failed among the callbacks of one commit.

    Attributes:
        unreachable: The backends whose cluster has not answered. Each further enqueue would wait as long in vain.
        skipped: How many enqueues were not tried for that reason.
    """

    def __init__(self) -> None:
        self.errors: list[Exception] = []
        self.unreachable: set[Transactions] = set()
        self.skipped = 0

    def raise_first(self) -> None:
        if not self.errors:
            return
        first, *others = self.errors
        for error in others:
            log.error("a further callback of the commit has failed", exc_info=error)
        if self.skipped:
            first.add_note(f"{self.skipped} later enqueue(s) of the transaction were not tried; set the option OUTBOX")
        raise first


class _Enqueue:
    """A callback of `on_commit` that runs once. If it has `failures`, it records an error there instead of raising."""

    def __init__(self, backend: Transactions, action: Callable[[], None]) -> None:
        self._backend = backend
        self._action = action
        self._has_run = False
        self.failures: _Failures | None = None

    def __call__(self) -> None:
        if self._has_run:
            return
        self._has_run = True
        if (failures := self.failures) is None:
            # Django's `captureOnCommitCallbacks` runs the callbacks itself.
            return self._action()
        if self._backend in failures.unreachable:
            failures.skipped += 1
            return
        try:
            self._action()
        except Exception as error:
            failures.errors.append(error)
            if isinstance(error, TimedOutError | UnreachableError):
                failures.unreachable.add(self._backend)


def _run_callbacks(connection: BaseDatabaseWrapper) -> None:
    """Runs the callbacks of a commit, so that a failed enqueue skips no callback and a failed callback no enqueue.

    Django stops at the first callback that raises. With `robust=True` it continues, but only logs the error.
    """
    failures = _Failures()
    enqueues = [entry[1] for entry in connection.run_on_commit if isinstance(entry[1], _Enqueue)]
    for enqueue in enqueues:
        enqueue.failures = failures
    try:
        type(connection).run_and_clear_commit_hooks(connection)
    except Exception as error:
        failures.errors.append(error)
        for enqueue in enqueues:
            enqueue()
    failures.raise_first()


class _DeferredHandle(TaskHandle[R]):
    """A handle whose slots other than `queue` are empty until its job is sent."""

    __slots__ = ()

    def __init__(self, queue: str) -> None:
        self.queue = queue

    def __getattr__(self, name: str) -> Any:
        if name not in TaskHandle.__slots__:
            return object.__getattribute__(self, name)
        advice = "use its handle after the commit, for example in transaction.on_commit"
        raise RuntimeError(f"the job is not enqueued until its transaction has committed; {advice}")

    def __repr__(self) -> str:
        try:
            return super().__repr__()
        except RuntimeError:
            return f"<TaskHandle of {self.queue!r}, not enqueued>"
