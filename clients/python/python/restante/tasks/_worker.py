"""Gives the jobs of the Rust worker threads and an event loop. The Rust worker decides what to hold and to start."""

from __future__ import annotations

import asyncio
import contextvars
import difflib
import sys
import threading
import time
import traceback
from collections.abc import Callable, Coroutine, Iterable
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from .. import _arguments, _native
from .._errors import OutcomeUnknownError, invalid, naming
from .._polling import wait
from . import _options
from ._execution import Execution, log
from ._options import TaskWorkerOptions
from ._task import Implemented

if TYPE_CHECKING:
    from ._registry import Tasks

CONCURRENCY_DEFAULT = 8
# Kubernetes and ECS kill a process 30 s after SIGTERM.
GRACE_SECONDS_DEFAULT = 25.0
# A task that runs for this long after its timeout is hung.
HUNG_SECONDS = 5.0
# How long the tasks get to clean up after their jobs were given back.
CLEANUP_SECONDS = 1.0
# How long a forced shutdown waits for the cluster.
CLOSE_SECONDS = 3.0
TICK_SECONDS = 0.05


class Plan:
    """The checked arguments of a worker. Each of its processes makes a `Worker` of them."""

    def __init__(self, tasks: Tasks, queues: Iterable[str] | None, options: TaskWorkerOptions) -> None:
        _options.check_names(options, TaskWorkerOptions)
        given = _arguments.without_none(options)
        registered = [task.queue for task in tasks._implemented.values()]
        self.tasks = tasks
        self.queues = list(dict.fromkeys(registered if queues is None else _arguments.names(queues)))
        self.concurrency = _options.count("concurrency", given.get("concurrency", CONCURRENCY_DEFAULT))
        self.grace = _options.seconds("grace", given.get("grace", GRACE_SECONDS_DEFAULT), may_be_zero=True)
        self.timeout = _options.seconds("timeout", given["timeout"]) if "timeout" in given else None
        self.max_jobs = _options.count("max_jobs", given["max_jobs"]) if "max_jobs" in given else None
        self.name, self.lookup = options.get("name"), options.get("lookup")
        self.on_start, self.on_ready = options.get("on_start"), options.get("on_ready")
        if not registered and self.lookup is None:
            raise invalid("no task is registered; import the modules that define the tasks before the worker starts")
        if not self.queues:
            raise invalid("argument 'queues': name at least one queue")
        for queue in self.queues:
            _native.check_queue(queue, {})
        for task in tasks._implemented.values():
            task._codec.check()
        # These are only warnings, because a job can be sent to another queue than that of its task.
        if self.lookup is None:
            known = ", ".join(sorted(set(registered)))
            for queue in sorted(set(self.queues) - set(registered)):
                log.warning("serving queue %s, which no task names; the tasks use %s", queue, known)
            for queue in sorted(tasks._settings.keys() - tasks._named_queues - set(self.queues)):
                log.warning("queue %s has settings, but no task names it; the tasks use %s", queue, known)


class Worker:
    """The worker of one process. Call `prepare`, `attach`, `start` and `wait` in this order."""

    def __init__(self, plan: Plan) -> None:
        self._plan = plan
        self._found = dict(plan.tasks._implemented)
        self._running: set[Execution] = set()
        # Those of the running tasks that occupy a thread.
        self._on_threads: set[Execution] = set()
        self._threads = 0
        self._lock = threading.Lock()
        self._loop: _EventLoop | None = None
        self._error: BaseException | None = None
        # Set once the Rust worker yields no more jobs.
        self._drained = threading.Event()
        self._deadline: float | None = None
        self._native: _native.Worker | None = None

    def prepare(self) -> None:
        if self._plan.on_start:
            self._plan.on_start()
        self._plan.tasks._declare_all(self._plan.queues)

    def attach(self) -> _native.Worker:
        plan = self._plan
        options = _arguments.without_none({"name": plan.name, "max_jobs": plan.max_jobs})
        with naming("queue", " or ".join(plan.queues)):
            self._native = wait(plan.tasks._connection.native.worker(plan.queues, plan.concurrency, options))
        if self._deadline is not None:
            self._native.stop()
        log.info("worker ready: queues %s, concurrency %d", ", ".join(plan.queues), plan.concurrency)
        if plan.on_ready:
            plan.on_ready()
        return self._native

    def start(self) -> None:
        assert self._native is not None
        self._add_thread(self._native)

    def stop(self, grace: float | None) -> None:
        """Starts no more jobs, and gives up the running ones after `grace` seconds. A signal handler may call this."""
        deadline = float("inf") if grace is None else time.monotonic() + grace
        self._deadline = deadline if self._deadline is None else min(deadline, self._deadline)
        if self._native:
            self._native.stop()

    def wait(self, tick: Callable[[], object] = lambda: None, on_hung: Callable[[bool], object] | None = None) -> bool:
        """Waits until the worker has stopped, closes it, and returns whether all of its tasks have ended.

        Args:
            tick: Called several times a second.
            on_hung: Called when a task hangs, with whether it is async. Hung tasks are then not waited for.
        """
        native = self._native
        assert native is not None
        is_stopping = False
        while True:
            native.heartbeat()
            tick()
            if not is_stopping and (is_stopping := self._drained.is_set() or self._deadline is not None):
                log.info("starting no more jobs; %d are running", native.running())
            for execution in self._running.copy():
                if not execution.is_hung and execution.slot.overdue() >= HUNG_SECONDS:
                    self._report_hung(execution, on_hung)
            hung = sum(execution.is_hung for execution in self._running.copy()) if on_hung else 0
            if not self._drained.is_set() and self._deadline is None:
                self._drained.wait(TICK_SECONDS)
            elif native.running() <= hung or (self._deadline is not None and time.monotonic() >= self._deadline):
                return self._close(native)
            else:
                time.sleep(TICK_SECONDS / 5)

    def _report_hung(self, execution: Execution, on_hung: Callable[[bool], object] | None) -> None:
        execution.is_hung = True
        thread = execution.thread or (self._loop and self._loop.thread.ident)
        frame = sys._current_frames().get(thread or 0)
        stack = "".join(traceback.format_stack(frame, limit=10)).rstrip() if frame else ""
        effect = (
            "replacing this process" if on_hung else "it keeps its slot, unless the worker has processes to replace"
        )
        log.error("%s still runs %g s after its timeout; %s\n%s", execution, HUNG_SECONDS, effect, stack)
        if on_hung:
            on_hung(execution.thread is None)

    def _close(self, native: _native.Worker) -> bool:
        unfinished = [execution for execution in self._running.copy() if not execution.job.settled]
        for execution in unfinished:
            log.warning("giving back %s, which is still running", execution)
        native.release_running()
        deadline = time.monotonic() + (CLEANUP_SECONDS if unfinished else 0)
        while native.running() and time.monotonic() < deadline:
            time.sleep(TICK_SECONDS / 5)
        ended = not native.running()
        self._await_cluster(native)
        if self._loop:
            self._loop.close(CLEANUP_SECONDS if ended else 0)
        if self._error:
            raise self._error
        return ended and not unfinished

    def _await_cluster(self, native: _native.Worker) -> None:
        """Waits until the acks are durable, but not for long after the deadline."""
        unconfirmed = "the cluster has not confirmed the worker's last acks, so their jobs may run again"
        started, closed = time.monotonic(), native.closing()
        while self._deadline is None or time.monotonic() < max(self._deadline, started + CLOSE_SECONDS):
            native.heartbeat()
            try:
                wait(closed.wait(), TICK_SECONDS)
                return
            except OutcomeUnknownError as error:
                error.args = (f"{unconfirmed}: {error}",)
                raise
            except TimeoutError:
                continue
        log.warning(unconfirmed)

    def _add_thread(self, native: _native.Worker) -> None:
        """Threads start as they are needed, so that a high concurrency of async tasks costs none."""
        with self._lock:
            if self._threads < self._plan.concurrency:
                name = f"restante-worker-{self._threads}"
                threading.Thread(target=self._serve, args=[native], name=name, daemon=True).start()
                self._threads += 1

    def _serve(self, native: _native.Worker) -> None:
        plan, on_threads, thread = self._plan, self._on_threads, threading.get_ident()
        try:
            while started := wait(native.next()):
                execution = Execution(*started, thread)
                self._running.add(execution)
                on_threads.add(execution)
                coroutine = None
                try:
                    if len(on_threads) >= self._threads < plan.concurrency:
                        self._add_thread(native)
                    context = contextvars.Context()
                    coroutine = context.run(execution.start, self._find, plan.timeout)
                finally:
                    on_threads.discard(execution)
                    if coroutine is None:
                        self._end(execution)
                if coroutine is not None:
                    execution.thread = None
                    self._event_loop().start(self._complete(execution, coroutine), context)
        except BaseException as error:
            self._error = self._error or error
            native.stop()
        finally:
            self._drained.set()

    async def _complete(self, execution: Execution, coroutine: Coroutine[Any, Any, object]) -> None:
        try:
            await execution.complete(coroutine)
        finally:
            self._end(execution)

    def _end(self, execution: Execution) -> None:
        self._running.discard(execution)
        execution.slot.free()

    def _event_loop(self) -> _EventLoop:
        with self._lock:
            self._loop = self._loop or _EventLoop()
            return self._loop

    def _find(self, name: str) -> Implemented[..., Any]:
        if task := self._found.get(name):
            return task
        function = self._plan.lookup and self._plan.lookup(name)
        if function is None:
            similar = difflib.get_close_matches(name, self._plan.tasks._implemented, cutoff=0.5)
            advice = f", but has {', '.join(similar)}" if similar else ""
            raise ValueError(f"unknown task; this worker has none of that name{advice}")
        task = function if isinstance(function, Implemented) else self._plan.tasks._implement(function, name)
        self._found[name] = task
        return task


class _EventLoop:
    """The one event loop of a process's async tasks, on a thread of its own."""

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        self._tasks: set[asyncio.Task[None]] = set()
        self._is_closing = False
        self.thread = threading.Thread(target=self._run, name="restante-worker-asyncio", daemon=True)
        self.thread.start()

    def _run(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self._loop):
            while not self._is_closing:
                # asyncio raises these from any of its tasks here too, besides raising them where that task is awaited.
                with suppress(SystemExit, KeyboardInterrupt):
                    self._loop.run_forever()

    def _stop(self) -> None:
        self._is_closing = True
        self._loop.stop()

    def start(self, coroutine: Coroutine[Any, Any, None], context: contextvars.Context) -> None:
        self._loop.call_soon_threadsafe(self._start, coroutine, context)

    def _start(self, coroutine: Coroutine[Any, Any, None], context: contextvars.Context) -> None:
        task = self._loop.create_task(coroutine, context=context)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def close(self, timeout: float) -> None:
        """Cancels what the tasks have left running."""
        self._loop.call_soon_threadsafe(self._stop)
        self.thread.join(timeout)
