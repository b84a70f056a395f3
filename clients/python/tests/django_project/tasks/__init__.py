import asyncio
import functools
import time
from collections.abc import Callable
from typing import Any

import restante
from restante.django import prepare
from restante.django._api import TaskContext
from restante.tasks import current_job

from ..api import task

calls: list[object] = []


def undecorated() -> None:
    calls.append("undecorated")


@task()
def note(value: object) -> object:
    calls.append(value)
    return value


@task()
def anything(first: int, second: int = 2, /, third: int = 3, *rest: int, last: int = 4, **others: int) -> object:
    return [first, second, third, rest, last, others]


@task(queue_name="mail")
async def add(a: int, b: int) -> int:
    await asyncio.sleep(0)
    return a + b


@task(takes_context=True)
def flaky(context: TaskContext, failures: int) -> object:
    if context.attempt <= failures:
        raise KeyError(f"attempt {context.attempt}")
    return [context.attempt, context.task_result.id, context.task_result.status, len(context.task_result.errors)]


@task()
def hopeless(how: str) -> object:
    calls.append(how)
    if how == "permanent":
        raise restante.PermanentFailure("no such customer")
    return {"large": "x" * 300_000, "set": {1}, "call": prepare(note, 1)}[how]


@task(unique="until_ended")
def poll() -> None:
    calls.append("poll")
    if len(calls) < 3:
        poll.enqueue()


def with_mailer(function: Callable[..., object]) -> Callable[..., object]:
    @functools.wraps(function)
    def wrapper(*args: Any, mailer: str = "smtp", **kwargs: Any) -> object:
        return function(mailer, *args, **kwargs)

    return wrapper


@task()
@with_mailer
def decorated(connection: str, user: int, language: str = "en") -> object:
    return [connection, user, language]


@task(timeout=1, max_attempts=1)
def endless() -> None:
    try:
        while True:
            time.sleep(0.01)
    finally:
        calls.append("cleaned up")


@task(timeout=1, max_attempts=1)
async def endless_async() -> None:
    try:
        await asyncio.Event().wait()
    finally:
        calls.append("cleaned up")


@task()
def until_interrupted() -> None:
    calls.append("started")
    current_job().wait_for_interruption()
