"""Gives the jobs of the Rust worker threads and an event loop. The Rust worker decides what to hold and to start."""

from __future__ import annotations

import contextvars
import math
import sys
import threading
import time
import traceback
from collections.abc import Callable, Coroutine
from contextlib import ExitStack, suppress
from types import TracebackType
from typing import Any, Literal

from .. import _arguments, _native
from .._errors import OutcomeUnknownError, RestanteError, is_temporary, naming
from .._polling import poller, wait
from . import _current, _greenlets, _subprocesses
from ._declarations import Declarations
from ._execution import Execution, WorkerState
from ._log import log
from ._loop import drive
from ._plan import Plan
from ._stopping import Stop

# How long the tasks get to clean up after the grace has ended.
CLEANUP_SECONDS = 2.0
# How long a forced shutdown waits for the cluster.
CLOSE_SECONDS = 3.0
TICK_SECONDS = 0.05
# While interrupted jobs remain, listing the processes takes at most this share of the time.
_LISTING_SHARE = 0.2
# How long the hooks may take for hung jobs, which may hold a lock that they need.
_REPORT_SECONDS = 8.0
# The pause before a step of the start is repeated.
_RETRY_SECONDS = 1.0
# The pause between two warnings that no server answers.
_OUTAGE_WARNING_SECONDS = 10.0
_NO_CONTEXT = contextvars.Context()


class Worker(WorkerState):
    """The worker of one process. Call `prepare`, `declare`, `attach`, `start` or `serve`, `wait`, `close` and `finish`.

    Attributes:
        mode: Whether the process is the worker's own, and whether it can be replaced.
        was_forced: Whether it has interrupted jobs in order to stop.
        hung: The jobs that have outlasted their interruption by `kill_after`.
    """

    def __init__(self, plan: Plan, owner: str, mode: Literal["background", "alone", "supervised"]) -> None:
        super().__init__(plan, owner)
        self.mode = mode
        self.created = time.monotonic()
        self.was_forced = False
        self.hung: list[Execution] = []
        self._running: set[Execution] = set()
        # Those of the running tasks that occupy a thread.
        self._on_threads: set[Execution] = set()
        self._threads = 0
        self._lock = threading.Lock()
        self._error: BaseException | None = None
        self._stopping = False
        # Set once the Rust worker yields no more jobs.
        self._drained = threading.Event()
        self._deadline = math.inf
        self._next_listing = 0.0
        self._next_outage_warning = 0.0
        self._native: _native.Worker | None = None
        self._declarations = ExitStack()
        self._is_prepared = False
        self._reports: list[threading.Thread] = []

    @property
    def native(self) -> _native.Worker:
        assert self._native is not None
        return self._native

    @property
    def is_stopping(self) -> bool:
        return self._stopping or self._drained.is_set()

    @property
    def is_ready(self) -> bool:
        """Whether it is connected and takes jobs."""
        return self._native is not None and not self.is_stopping and self._native.healthy()

    def prepare(self) -> None:
        _subprocesses.mark_subprocesses()
        for hook in self.plan.on_start:
            drive(hook.call(self.loop))
        self._is_prepared = True

    def declare(self, tick: Callable[[], object] = lambda: None) -> bool:
        """Declares the queues and schedules. Returns `False` if it is stopped first. For `tick`, see `wait`."""
        plan = self.plan
        return self._retry(lambda: self._declarations.callback(Declarations(plan.tasks, plan.queues).close), tick)

    def attach(self, tick: Callable[[], object] = lambda: None) -> bool:
        """Begins to consume the queues. Returns `False` if it is stopped first."""
        plan = self.plan
        if not self._retry(self._open, tick):
            return False
        if self._stopping:
            self.native.stop()
        log.info("worker ready: queues %s, concurrency %d", ", ".join(plan.queues), plan.concurrency)
        if plan.on_ready:
            drive(plan.on_ready.call(self.loop))
        return True

    def _open(self) -> None:
        plan = self.plan
        options = _arguments.without_none(
            {"name": plan.name, "max_jobs": plan.max_jobs, "lease": plan.lease, "weights": plan.weights or None}
        )
        with naming("queue", " or ".join(plan.queues)):
            self._native = wait(plan.tasks._connection.native.worker(plan.queues, plan.concurrency, options))

    def _retry(self, step: Callable[[], object], tick: Callable[[], object]) -> bool:
        """Repeats a step of the start through an outage. Returns `False` if the worker is stopped first."""
        while not self._stopping:
            try:
                if self._connect(tick):
                    step()
                    return True
            except RestanteError as error:
                # A background worker starts on its caller's thread, where nothing could stop it.
                if self.mode == "background" or not (is_temporary(error) or error.code == "unknown"):
                    raise
                log.warning("the worker cannot start yet, and will keep trying: %s", error)
            due = time.monotonic() + _RETRY_SECONDS
            while not self._stopping and time.monotonic() < due:
                time.sleep(TICK_SECONDS)
                tick()
        return False

    def _connect(self, tick: Callable[[], object]) -> bool:
        """A request would connect too, but would not notice a stop before its timeout."""
        connecting = self.plan.tasks._connection.native.connect()
        try:
            poll = poller(connecting)
            while not self._stopping and poll(TICK_SECONDS) is ...:
                tick()
        finally:
            connecting.cancel()
        return not self._stopping

    def start(self) -> None:
        """Adds a thread. Threads start as they are needed, so that a high concurrency of async tasks costs none."""
        with self._lock:
            if self._threads < self.plan.concurrency:
                threading.Thread(target=self._serve, name=f"restante-worker-{self._threads}", daemon=True).start()
                self._threads += 1

    def serve(self) -> None:
        """Like `start`, on the calling thread. Another thread must `wait`."""
        self._threads += 1
        self._serve()

    def stop(self, grace: float = math.inf) -> None:
        """Starts no more jobs, and interrupts the running ones after `grace` seconds. Safe in a signal handler."""
        self._deadline = min(time.monotonic() + grace, self._deadline)
        self._stopping = True
        if self._native:
            self._native.stop()

    def wait(self, tick: Callable[[], object] = lambda: None) -> bool:
        """Watches the jobs until the worker has stopped, and returns whether all of them have ended.

        Args:
            tick: Called several times a second.
        """
        while not self.is_stopping:
            self._warn_of_outage()
            self._watch(tick)
            self._drained.wait(TICK_SECONDS)
        tick()
        self._declarations.close()
        log.info("starting no more jobs; %d are running", self.native.running())
        self._watch_until(self._is_out_of_grace, tick)
        for execution in self._running.copy():
            if not execution.job.settled and not execution.job.interruption:
                log.warning("interrupting %s, which is still running", execution)
                self.was_forced = True
        self.native.interrupt_running()
        deadline = time.monotonic() + min(CLEANUP_SECONDS, self.plan.kill_after)
        return self._watch_until(lambda: time.monotonic() >= deadline or self._has_only_hung_jobs(), tick)

    def linger(self) -> None:
        """Keeps the leases of the jobs that `wait` has left, until they have ended."""
        self._watch_until(lambda: False, lambda: time.sleep(TICK_SECONDS))

    def _warn_of_outage(self) -> None:
        if time.monotonic() < self._next_outage_warning or self.native.healthy():
            return
        # The application may have closed the client.
        with suppress(RestanteError):
            if cause := self.plan.tasks._connection.native.disconnect_cause():
                log.warning("the worker has no server, and will keep trying: %s", cause)
                self._next_outage_warning = time.monotonic() + _OUTAGE_WARNING_SECONDS

    def _has_only_hung_jobs(self) -> bool:
        return self.native.running() <= len(self.hung)

    def _is_out_of_grace(self) -> bool:
        if time.monotonic() >= self._deadline or self._has_only_hung_jobs():
            return True
        if self.mode != "supervised" or not self.hung:
            return False
        # Jobs that wait for a blocked event loop cannot use their grace.
        is_blocked = self._blocker() in self.hung and self._on_threads.copy() <= set(self.hung)
        return is_blocked or any(it.slot.overdue() >= self.plan.kill_after + self.plan.grace for it in self.hung)

    def _watch_until(self, condition: Callable[[], bool], tick: Callable[[], object]) -> bool:
        while self.native.running() and not condition():
            time.sleep(TICK_SECONDS / 5)
            self._watch(tick)
        return not self.native.running()

    def _watch(self, tick: Callable[[], object]) -> None:
        self.native.heartbeat()
        if self.plan.max_memory and self.jobs:
            self._check_memory(self.plan.max_memory)
        if self.plan.max_jobs and self.jobs >= self.plan.max_jobs and not self._stopping:
            # The Rust worker would first wait whether its last job is declined, which delays the successor.
            self.stop()
        interrupted = [it for it in self._running.copy() if it.job.interruption]
        if interrupted and time.monotonic() >= self._next_listing:
            self._stop_jobs(interrupted)
        self.hung = [it for it in interrupted if it.stop and it.stop.is_hung and it in self._running]
        self.slow_jobs.check(self._running.copy)
        tick()

    def _blocker(self) -> Execution | None:
        context = self.loop.blocker()
        execution = context.get(_current.execution) if context else None
        return execution if isinstance(execution, Execution) else None

    def _stop_jobs(self, interrupted: list[Execution]) -> None:
        # This precedes the listing, because code that still runs can start a subprocess after it.
        ended = {it for it in interrupted if it.has_ended and all(call.done() for call in it.thread_calls)}
        started = time.thread_time()
        table = _subprocesses.processes(self.created)
        self._next_listing = time.monotonic() + (time.thread_time() - started) / _LISTING_SHARE
        is_alone = self.mode != "background" and self._running.copy() <= set(interrupted)
        is_supervised = self.mode == "supervised"
        blocker = self._blocker()
        for execution in interrupted:
            stop = execution.stop = execution.stop or Stop()
            was_hung = stop.is_hung
            has_subprocesses = stop.advance(execution, table, self.plan.kill_after, is_alone)
            is_blocked = blocker is not execution and execution.thread is None and not execution.was_interrupted
            if blocker and is_blocked and (blocker.stop or stop.is_hung) and execution.job.interruption == "timed_out":
                stop.is_excused = True
                execution.slot.excuse()
            # Later jobs might rely on a subprocess that was ended, such as a member of a pool.
            if is_supervised and (stop.signalled or stop.is_hung):
                self.stop()
            if execution in ended and not has_subprocesses:
                self._free(execution)
            elif stop.is_hung and not was_hung and not stop.is_excused:
                self._report_hung(execution)

    def _report_hung(self, execution: Execution) -> None:
        thread = None if execution.has_ended else execution.thread or self.loop.thread.ident
        frame = sys._current_frames().get(thread or 0)
        stack = None
        if execution.greenlet and thread and thread == execution.thread:
            frame = execution.greenlet.gr_frame
        while frame:
            stack = TracebackType(stack, frame, frame.f_lasti, frame.f_lineno or 0)
            frame = frame.f_back
        is_supervised = self.mode == "supervised"
        log.error(
            "%s still runs %g s after its interruption (%s); %s\n%s",
            execution,
            self.plan.kill_after,
            execution.job.interruption,
            "replacing this process" if is_supervised else "it keeps its lease. Use --processes to have it killed",
            "".join(traceback.format_tb(stack, limit=-10)).rstrip(),
        )
        arguments = [execution.report_interruption, stack]
        report = threading.Thread(target=execution.context.copy().run, args=arguments, daemon=True)
        report.start()
        self._reports = [*filter(threading.Thread.is_alive, self._reports), report]

    def _check_memory(self, limit: int) -> None:
        if not self._stopping and (used := _subprocesses.resident_bytes()) > limit:
            self.stop()
            log.warning("this process uses %d MiB, which exceeds its max_memory of %d MiB", used >> 20, limit >> 20)

    def close(self) -> None:
        """Waits until the acks are durable, but not for long after the grace. Raises what has stopped the worker."""
        unconfirmed = "the cluster has not confirmed the worker's last acks, so their jobs may run again"
        started = time.monotonic()
        closed = self.native.closing()
        while time.monotonic() < max(self._deadline, started + CLOSE_SECONDS):
            self.native.heartbeat()
            try:
                wait(closed.wait(), TICK_SECONDS)
                break
            except OutcomeUnknownError as error:
                error.args = (f"{unconfirmed}: {error}",)
                raise
            except TimeoutError:
                continue
        else:
            log.warning(unconfirmed)
        if self._error:
            raise self._error

    def await_reports(self) -> None:
        """Lets the hooks learn of the hung jobs, before an exit handler closes the error tracker that they use."""
        reports = self._reports
        self._reports = []
        deadline = time.monotonic() + _REPORT_SECONDS
        for report in reports:
            while report.is_alive() and time.monotonic() < deadline:
                self.native.heartbeat()
                report.join(TICK_SECONDS)

    def finish(self) -> None:
        """Runs the hooks for the end of the process, if those for its start have run."""
        self._declarations.close()
        self.await_reports()
        for hook in self.plan.tasks._on_stop if self._is_prepared else []:
            hook.notify(self.loop)
        self.loop.close(0 if self._running else CLEANUP_SECONDS)

    def _serve(self) -> None:
        native = self.native
        plan = self.plan
        on_threads = self._on_threads
        thread = threading.get_ident()
        greenlet = _greenlets.current()
        try:
            while started := wait(native.next()):
                execution = Execution(self, started[0], started[1], thread, greenlet)
                self._running.add(execution)
                on_threads.add(execution)
                context = execution.context
                coroutine = None
                try:
                    if len(on_threads) >= self._threads < plan.concurrency:
                        self.start()
                    coroutine = context.run(execution.start)
                finally:
                    on_threads.discard(execution)
                    if coroutine is None:
                        self._end(execution)
                if coroutine is not None:
                    execution.thread = None
                    self.loop.start(self._complete(execution, coroutine), context)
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
        if self.plan.max_memory:
            self._check_memory(self.plan.max_memory)
        if execution.was_interrupted:
            # `_stop_jobs` frees it once its threads and subprocesses have ended too.
            execution.has_ended = True
        else:
            self._free(execution)

    def _free(self, execution: Execution) -> None:
        self._running.discard(execution)
        execution.slot.free()
        # The context refers to the execution, and the cycle would keep the payload until a garbage collection.
        execution.context = _NO_CONTEXT
