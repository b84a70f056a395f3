"""The event loop of a process's async tasks and hooks."""

from __future__ import annotations

import asyncio
import contextvars
import threading
import time
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from typing import Any, ParamSpec, TypeVar, cast

from . import _current

P = ParamSpec("P")
T = TypeVar("T")

# The loop counts as blocked if it has not run a callback within this time.
_BLOCKED_SECONDS = 0.25


def drive(coroutine: Coroutine[Any, Any, T]) -> T:
    """Runs a coroutine on the calling thread. It may await only `EventLoop.call`, which then does not suspend."""
    try:
        coroutine.send(None)
    except StopIteration as ended:
        return cast(T, ended.value)
    raise RuntimeError("the coroutine needs an event loop")


class _Executor(ThreadPoolExecutor):
    """Records each job's calls of `asyncio.to_thread`, because they continue after the job is cancelled."""

    def submit(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        future = super().submit(function, *args, **kwargs)
        if execution := _current.execution.get(None):
            execution.thread_calls = (*(it for it in execution.thread_calls if not it.done()), future)
        return future


class EventLoop:
    """Runs on a thread of its own from its first use."""

    def __init__(self) -> None:
        self._loop: asyncio.AbstractEventLoop | None = None
        self._lock = threading.Lock()
        self._tasks: dict[asyncio.Task[None], contextvars.Context] = {}
        self._is_closing = False
        self._probed: float | None = None
        # The tasks may occupy all threads of the default executor.
        self._own_threads = ThreadPoolExecutor(thread_name_prefix="restante-worker-finish")
        self.thread = threading.Thread(target=self._run, name="restante-worker-asyncio", daemon=True)

    def _open(self) -> asyncio.AbstractEventLoop:
        with self._lock:
            if self._loop is None:
                self._loop = asyncio.new_event_loop()
                self._loop.set_default_executor(_Executor(thread_name_prefix="asyncio"))
                self.thread.start()
            return self._loop

    def _run(self) -> None:
        with asyncio.Runner(loop_factory=self._open) as runner:
            while not self._is_closing:
                # asyncio raises these from any of its tasks here too, besides raising them where that task is awaited.
                with suppress(SystemExit, KeyboardInterrupt):
                    runner.get_loop().run_forever()

    def start(self, coroutine: Coroutine[Any, Any, None], context: contextvars.Context) -> None:
        self._open().call_soon_threadsafe(self._start, coroutine, context)

    def _start(self, coroutine: Coroutine[Any, Any, None], context: contextvars.Context) -> None:
        assert self._loop is not None
        task = self._loop.create_task(coroutine, context=context)
        self._tasks[task] = context
        task.add_done_callback(self._tasks.pop)

    async def call(self, awaitable: Awaitable[T], context: contextvars.Context | None = None) -> T:
        """Awaits on the loop. On another thread, this blocks until the loop has done so in `context`."""
        if threading.current_thread() is self.thread:
            return await awaitable
        result: Future[T] = Future()

        async def run() -> None:
            try:
                result.set_result(await awaitable)
            except BaseException as error:
                result.set_exception(error)

        self.start(run(), contextvars.copy_context() if context is None else context)
        return result.result()

    async def to_thread(self, function: Callable[[], None]) -> None:
        await asyncio.wrap_future(self._own_threads.submit(contextvars.copy_context().run, function))

    def blocker(self) -> contextvars.Context | None:
        """The context of the task that has blocked the loop since an earlier call, if `start` has created it."""
        probed = self._probed
        if self._loop is None:
            return None
        if probed is None:
            self._probed = time.monotonic()
            self._loop.call_soon_threadsafe(setattr, self, "_probed", None)
        elif time.monotonic() - probed >= _BLOCKED_SECONDS and (task := asyncio.current_task(self._loop)):
            return self._tasks.get(task)
        return None

    def _stop(self) -> None:
        self._is_closing = True
        self._open().stop()

    def close(self, timeout: float) -> None:
        """Cancels what the tasks have left running."""
        self._own_threads.shutdown(wait=False)
        if self._loop:
            self._loop.call_soon_threadsafe(self._stop)
            self.thread.join(timeout)
