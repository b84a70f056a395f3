"""Enqueueing when Django's transactions commit. The module implements the protocol `Transactions`."""

from __future__ import annotations

import contextvars
from collections.abc import Callable, Sequence
from typing import Any, TypeVar

from asgiref.sync import sync_to_async
from django import db

from ..tasks import Call, TaskHandle

R = TypeVar("R")


def after_commit(action: Callable[[], None]) -> None:
    """Calls `action` once all open transactions have committed, and never if one of them rolls back."""
    # `on_commit` outside a transaction would connect to the database, which a project need not have.
    waiting = [connection for connection in db.connections.all(initialized_only=True) if connection.in_atomic_block]
    remaining = len(waiting)
    # The hooks of an enqueue read the caller's context, such as its tenant, which may have changed by the commit.
    context = contextvars.copy_context()

    def committed() -> None:
        nonlocal remaining
        remaining -= 1
        if remaining == 0:
            context.run(action)

    for connection in waiting:
        connection.on_commit(committed)
    if not waiting:
        action()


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


def defer(calls: Sequence[Call[R]], send: Callable[[], list[TaskHandle[R]]]) -> list[TaskHandle[R]]:
    handles: list[TaskHandle[R]] = [_DeferredHandle(call.queue) for call in calls]
    # The caller may change the list before the commit.
    deferred = tuple(handles)

    def committed() -> None:
        for handle, sent in zip(deferred, send(), strict=True):
            for name in TaskHandle.__slots__:
                setattr(handle, name, getattr(sent, name))

    after_commit(committed)
    return handles


async def adefer(calls: Sequence[Call[R]], send: Callable[[], list[TaskHandle[R]]]) -> list[TaskHandle[R]]:
    """Like Django's `aenqueue`, this uses the thread that has the caller's database connections."""
    return await sync_to_async(lambda: defer(calls, send))()
