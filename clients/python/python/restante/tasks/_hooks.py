"""The functions that an application runs around its tasks."""

from __future__ import annotations

import contextvars
import inspect
from collections.abc import Awaitable, Callable
from contextlib import asynccontextmanager, contextmanager
from typing import Any

from .._sync.job import Job
from . import _spans
from ._codec import signature
from ._log import log
from ._loop import EventLoop, drive
from ._outcome import Outcome


class TaskRun:
    """One attempt of a task, as its hooks see it.

    Attributes:
        name: The task's name.
        job: The job, with its `id`, `queue`, `attempt` and `headers`.
        arguments: The decoded arguments by name. A hook that runs before the task may change them.
        result: What the task has returned, or `None`.
        error: What the attempt has raised, or `None`. After an interruption it is a `TaskInterrupted`.
        outcome: `"succeeded"`, `"failed"`, `"postponed"`, `"declined"` or the job's `interruption`, such as
            `"timed_out"`. It is set for `Tasks.after_task` and `Tasks.on_failure`, and `None` before.
        will_retry: Whether the attempt has failed or timed out and another follows. It is set with `outcome`.
    """

    __slots__ = ("arguments", "error", "job", "name", "outcome", "result", "will_retry")

    def __init__(self, name: str, job: Job, arguments: dict[str, Any]) -> None:
        self.name = name
        self.job = job
        self.arguments = arguments
        self.result: Any = None
        self.error: BaseException | None = None
        self.outcome: Outcome | None = None
        self.will_retry = False

    def __repr__(self) -> str:
        return f"<TaskRun of {self.name!r}, job {self.job.id}>"


class Hook:
    """Raises `TypeError` unless `function` suits the `kind` of hook, which passes `parameters`."""

    def __init__(self, kind: str, function: Callable[..., Any], *parameters: str) -> None:
        self.kind = kind
        self.function = function
        self.name = f"{kind} hook {getattr(function, '__qualname__', repr(function))}"
        if not callable(function):
            raise TypeError(f"{self.name}: expected a function, not {type(function).__name__}")
        try:
            signature(function, follow_wrapped=False).bind(*parameters)
        except TypeError:
            expected = ", ".join(parameters)
            found = signature(function, follow_wrapped=False)
            raise TypeError(f"{self.name} must take the arguments ({expected}), but takes {found}") from None
        except ValueError:
            # Some built-in functions have no signature.
            pass
        self.is_async_generator = inspect.isasyncgenfunction(function)
        is_generator = self.is_async_generator or inspect.isgeneratorfunction(function)
        if is_generator != (kind == "around_task"):
            advice = "must not yield; use around_task" if is_generator else "must be a generator that yields once"
            raise TypeError(f"{self.name} {advice}")
        if is_generator:
            self.function = asynccontextmanager(function) if self.is_async_generator else contextmanager(function)
        if kind in ("before_enqueue", "key_scope") and inspect.iscoroutinefunction(function):
            raise TypeError(f"{self.name} must not be async, because enqueue calls it too")

    async def call(self, loop: EventLoop, *arguments: object) -> None:
        try:
            if inspect.isawaitable(result := self.function(*arguments)):
                await loop.call(result)
        except Exception as error:
            # Unlike `add_note`, this works if the exception is a frozen dataclass.
            vars(error).setdefault("__notes__", []).append(f"raised by the {self.name}")
            raise

    def notify(self, loop: EventLoop, *arguments: object) -> None:
        """Calls the hook from another thread than the loop's, and only logs its failure."""
        try:
            drive(self.call(loop, *arguments))
        except BaseException as error:
            log.exception("the %s has failed", self.name)
            if _spans.sentry:
                _spans.sentry.capture(error)


async def run_within(hooks: list[Hook], loop: EventLoop, run: TaskRun, task: Callable[[], Awaitable[None]]) -> None:
    """Runs `task` after each `before_task` and inside each `around_task` of `hooks`."""
    if not hooks:
        return await task()
    hook = hooks[0]
    if hook.kind == "before_task":
        await hook.call(loop, run)
        return await run_within(hooks[1:], loop, run, task)
    manager = hook.function(run)
    context = contextvars.copy_context()

    async def step(name: str, *arguments: object) -> None:
        if hook.is_async_generator:
            await loop.call(getattr(manager, f"__a{name}__")(*arguments), context)
        else:
            getattr(manager, f"__{name}__")(*arguments)

    await step("enter")
    try:
        await run_within(hooks[1:], loop, run, task)
    except BaseException as error:
        run.error = error
        # The error is raised even if the hook swallows it, or a job whose work was not done would be acked.
        await step("exit", type(error), error, error.__traceback__)
        raise
    await step("exit", None, None, None)
