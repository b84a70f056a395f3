"""How the asyncio API waits."""

from __future__ import annotations

import asyncio
import functools
import itertools
import weakref
from collections.abc import Callable, Coroutine, Generator
from contextlib import AbstractAsyncContextManager
from types import EllipsisType, TracebackType
from typing import Any, Generic, ParamSpec, TypeVar

from .. import _arguments, _native
from .._errors import RestanteError
from .._types import Duration

T = TypeVar("T")
P = ParamSpec("P")
Resource = TypeVar("Resource", bound=AbstractAsyncContextManager[Any])

# `wait` yields after this many consecutive operations that were ready, or a busy loop could never be cancelled.
_READY_IN_A_ROW_MAX = 256


class _Wakeups:
    """Resolves the futures of one event loop when their operations are woken."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.notifier = _native.Notifier()
        self.waiting: dict[int, asyncio.Future[None]] = {}
        loop.add_reader(self.notifier.fileno(), self._wake)

    def _wake(self) -> None:
        for token in self.notifier.take():
            woken = self.waiting.get(token)
            if woken is not None and not woken.done():
                woken.set_result(None)


_wakeups: weakref.WeakKeyDictionary[asyncio.AbstractEventLoop, _Wakeups] = weakref.WeakKeyDictionary()
_tokens = itertools.count()
_ready_in_a_row = 0


async def wait(operation: _native.Operation[T], timeout: Duration | None = None) -> T:
    """Returns the result. A timeout or a cancellation cancels the operation.

    Nothing is awaited after the poll that yields the result, so a cancellation cannot lose one.
    """
    global _ready_in_a_row
    try:
        if _ready_in_a_row >= _READY_IN_A_ROW_MAX:
            # The count is reset afterwards, so that the tasks that run meanwhile yield too and keep their order.
            await asyncio.sleep(0)
            _ready_in_a_row = 0
        result = operation.poll()
        if not isinstance(result, EllipsisType):
            _ready_in_a_row += 1
            return result
        _ready_in_a_row = 0
        return await _wait_until_woken(operation, _arguments.seconds(timeout))
    except BaseException:
        operation.cancel()
        raise


async def _wait_until_woken(operation: _native.Operation[T], timeout: float | None) -> T:
    loop = asyncio.get_running_loop()
    token = next(_tokens)
    wakeups = _wakeups.get(loop) or _wakeups.setdefault(loop, _Wakeups(loop))
    try:
        async with asyncio.timeout(timeout):
            while isinstance(result := operation.poll_or_notify(wakeups.notifier, token), EllipsisType):
                woken = wakeups.waiting[token] = loop.create_future()
                await woken
        return result
    finally:
        wakeups.waiting.pop(token, None)


class Pending(Generic[T]):
    """The result of something that is already queued, and that proceeds whether or not anyone awaits it."""

    __slots__ = ("_convert", "_outcome", "_reported")

    def __init__(self, outcome: _native.Outcome, convert: Callable[[Any], T]) -> None:
        self._outcome = outcome
        self._convert = convert
        self._reported = False

    def __await__(self) -> Generator[Any, None, T]:
        return self.result().__await__()

    def done(self) -> bool:
        """Whether `result` would return or raise at once."""
        return self._outcome.succeeded() is not None

    async def result(self, timeout: Duration | None = None) -> T:
        """Waits for the result, as awaiting this object does. It can be called any number of times, from any task.

        Raises:
            TimeoutError: There is no result yet. Nothing is cancelled.
            RestanteError: The operation failed.
        """
        try:
            return self._convert(await wait(self._outcome.wait(), timeout))
        except RestanteError:
            self._reported = True
            raise


class Opening(Generic[Resource]):
    """A handle that is being opened. Either await it, or use it in `async with`, which also closes the handle."""

    def __init__(self, opening: Coroutine[Any, Any, Resource]) -> None:
        self._opening = opening

    def __await__(self) -> Generator[Any, None, Resource]:
        return self._opening.__await__()

    async def __aenter__(self) -> Resource:
        self._handle = await self._opening
        return self._handle

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self._handle.__aexit__(kind, error, traceback)


def opening(function: Callable[P, Coroutine[Any, Any, Resource]]) -> Callable[P, Opening[Resource]]:
    @functools.wraps(function)
    def wrapper(*arguments: P.args, **keywords: P.kwargs) -> Opening[Resource]:
        return Opening(function(*arguments, **keywords))

    return wrapper
