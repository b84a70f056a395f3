"""Hooks around tasks, enqueueing and worker processes."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from contextvars import ContextVar
from typing import Any

import pytest

from restante import Client, Tasks
from restante.tasks import TaskRun, current_job

tenant: ContextVar[str] = ContextVar("tenant")


@pytest.fixture
def tasks(client: Client, name: str) -> Tasks:
    tasks = Tasks(client)
    tasks.queue(name, max_attempts=2, backoff=0.01)
    return tasks


def blocking(number: int) -> str:
    return f"{tenant.get()} {number}"


async def awaiting(number: int) -> str:
    await asyncio.sleep(0)
    return blocking(number)


@pytest.mark.parametrize("function", [blocking, awaiting, lambda number: awaiting(number)])
def test_sync_and_async_hooks_run_in_order(tasks: Tasks, name: str, function: Any) -> None:
    events = []
    loops = set()

    async def note(event: object) -> None:
        await asyncio.sleep(0)
        events.append(event)
        loops.add(asyncio.get_running_loop())

    @tasks.around_task
    async def outer(run: TaskRun) -> AsyncIterator[None]:
        await note("enter")
        yield
        await note((run.result, run.job.settled))

    @tasks.around_task
    def inner(run: TaskRun) -> Iterator[None]:
        token = tenant.set(run.job.headers["tenant"])
        run.arguments["number"] += 1
        yield
        tenant.reset(token)

    tasks.before_enqueue(lambda call, headers: headers.update(tenant="acme"))
    tasks.on_process_start(lambda: note("start"))
    tasks.before_task(lambda run: note(tenant.get()))
    tasks.on_failure(lambda run: note(run.error))
    tasks.after_task(lambda run: note(run.outcome))
    tasks.on_process_stop(lambda: note("stop"))
    task = tasks.task(queue=name)(function)
    with tasks.background_worker():
        assert tasks.enqueue_many([task.prepare(1)])[0].result() == "acme 2"
    assert events == ["start", "enter", "acme", ("acme 2", False), "succeeded", "stop"]
    assert len(loops) == 1


def test_enqueue_hook_sees_the_idempotency_key(tasks: Tasks, name: str) -> None:
    keys = []
    tasks.before_enqueue(lambda call, headers: keys.append(call.idempotency_key))
    task = tasks.declare("other", queue=name)
    task.enqueue()
    task.options(idempotency_key="call").enqueue()
    tasks.chain(task.prepare()).enqueue(idempotency_key="flow")
    assert keys == [None, "call", "flow/0"]


@pytest.mark.parametrize("culprit", ["before", "enter", "task", "exit"])
def test_failing_hook_loses_no_job(tasks: Tasks, name: str, culprit: str, caplog: pytest.LogCaptureFixture) -> None:
    def step(place: str) -> int:
        if (place, current_job().attempt) == (culprit, 1):
            raise KeyError(place)
        return current_job().attempt

    @tasks.around_task
    def swallow(run: TaskRun) -> Iterator[None]:
        step("enter")
        with suppress(KeyError):
            yield
        step("exit")

    @tasks.after_task
    @tasks.on_failure
    @tasks.on_process_stop
    def broken(*_: object) -> None:
        raise SystemExit

    tasks.before_task(lambda run: step("before"))
    task = tasks.task(queue=name)(step)
    with tasks.background_worker():
        assert task.enqueue("task").result() == 2
    for kind in ["after_task", "on_failure", "on_process_stop"]:
        assert f"the {kind} hook {broken.__qualname__} has failed" in caplog.text


def test_failing_start_hook_is_named(tasks: Tasks, name: str) -> None:
    tasks.task(queue=name)(blocking)
    tasks.on_process_start(tenant.get)
    with pytest.raises(LookupError, match="on_process_start hook ContextVar.get"), tasks.background_worker():
        pass


async def async_hook(call: object, headers: object) -> None: ...


def generator(run: object) -> Iterator[None]:
    yield


@pytest.mark.parametrize(
    ("kind", "hook", "text"),
    [
        ("before_task", "audit", "'audit': expected a function"),
        ("after_task", async_hook, r"async_hook must take the arguments \(run\)"),
        ("before_task", generator, "generator must not yield"),
        ("around_task", blocking, "blocking must be a generator"),
        ("before_enqueue", async_hook, "async_hook must not be async"),
    ],
)
def test_wrong_hook_is_named(kind: str, hook: object, text: str) -> None:
    with pytest.raises(TypeError, match=f"{kind} hook {text}"):
        getattr(Tasks(), kind)(hook)
