import asyncio

import restante
from restante.django._api import TaskContext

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
    return {"large": "x" * 300_000, "set": {1}}[how]
