"""Warns of jobs that run unusually long, and shows where their code is."""

from __future__ import annotations

import logging
import sys
import time
import traceback
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from types import FrameType
from typing import Any, Protocol

from . import _native

# A job is reported once it has made no progress for this long, and for `_USUAL_FACTOR` times its task's usual duration.
SILENT_SECONDS = 60.0
_USUAL_FACTOR = 3
# The weight of the latest job in the usual duration, which is a moving average.
_LATEST_WEIGHT = 0.2
CHECK_SECONDS = 1.0
# Any sender chooses a task's name, so the number of tasks with a usual duration is bounded.
_TASKS_MAX = 1000
_FRAMES_MAX = 10


class Run(Protocol):
    """A running job.

    Attributes:
        name: Its task, if it has one.
        started: When it has started, by `time.monotonic`.
    """

    job: _native.Delivery
    name: str | None
    started: float

    def stack(self) -> list[FrameType]:
        """Where its code is now, from the outermost frame."""


def thread_stack(thread: int | None) -> list[FrameType]:
    return stack_of(sys._current_frames().get(thread or 0))


def stack_of(innermost: FrameType | None) -> list[FrameType]:
    return [frame for frame, _ in traceback.walk_stack(innermost)][::-1] if innermost else []


def coroutine_stack(coroutine: Any, loop_thread: int | None) -> list[FrameType]:
    """Follows the chain of awaits, of which `asyncio.Task.get_stack` has only the first frame."""
    if getattr(coroutine, "cr_running", False):
        return thread_stack(loop_thread)
    frames = []
    while frame := getattr(coroutine, "cr_frame", None) or getattr(coroutine, "gi_frame", None):
        frames.append(frame)
        coroutine = getattr(coroutine, "cr_await", None) or getattr(coroutine, "gi_yieldfrom", None)
    return frames


def _format(frames: list[FrameType]) -> str:
    """Leaves out the worker's own frames. Of a deep stack it keeps both ends: the task, and what it waits in."""
    modules = [str(frame.f_globals.get("__name__")).partition(".")[0] for frame in frames]
    first = next((index for index, name in enumerate(modules) if name not in ("restante", "asyncio", "threading")), 0)
    lines = traceback.StackSummary.extract((frame, frame.f_lineno) for frame in frames[first:]).format()
    if len(lines) > 2 * _FRAMES_MAX:
        lines[_FRAMES_MAX:-_FRAMES_MAX] = [f"  [{len(lines) - 2 * _FRAMES_MAX} more frames]\n"]
    return "".join(lines).rstrip()


@dataclass(slots=True)
class _Silence:
    """The time since a job has started or last reported progress."""

    since: float
    reports: int
    # How long it had lasted at the last warning, in seconds.
    warned_after: float = 0.0


class SlowJobs:
    """Knows how long the tasks of one worker usually take. Any thread may `record`, and one at a time may `check`."""

    def __init__(self, log: logging.Logger) -> None:
        self._log = log
        self._usual: dict[tuple[str, str | None], float] = {}
        self._silences: dict[Run, _Silence] = {}
        self._next_check = 0.0

    def record(self, run: Run) -> None:
        """Counts the duration of a job that has succeeded."""
        seconds = time.monotonic() - run.started
        key = run.job.queue, run.name
        if (usual := self._usual.get(key)) is not None:
            self._usual[key] = usual + (seconds - usual) * _LATEST_WEIGHT
        elif len(self._usual) < _TASKS_MAX:
            self._usual[key] = seconds

    def check(self, running: Callable[[], Iterable[Run]]) -> None:
        """Logs the jobs that are due, each again when its silence has doubled. It may be called often."""
        now = time.monotonic()
        if now < self._next_check:
            return
        self._next_check = now + CHECK_SECONDS
        self._silences = {run: self._silence(run, now) for run in running() if not run.job.interruption}
        for run, silence in self._silences.items():
            usual = self._usual.get((run.job.queue, run.name))
            if now - silence.since >= max(SILENT_SECONDS, _USUAL_FACTOR * (usual or 0), 2 * silence.warned_after):
                silence.warned_after = now - silence.since
                self._warn(run, now, silence, usual)

    def _silence(self, run: Run, now: float) -> _Silence:
        known = self._silences.get(run) or _Silence(run.started, 0)
        reports = run.job.progress_reports
        return known if reports == known.reports else _Silence(now, reports)

    def _warn(self, run: Run, now: float, silence: _Silence, usual: float | None) -> None:
        job = run.job
        name = f"job {job.id} of queue {job.queue}"
        if job.group is not None:
            name += f", group {job.group[:200]!r}"
        if run.name is not None:
            # Any sender chooses the header, which must not add lines to a log.
            name = f"task {repr(run.name[:200])[1:-1]} ({name})"
        progress = "without progress"
        if silence.reports:
            progress = f"and last reported progress {now - silence.since:.0f} s ago"
        comparison = "" if usual is None else f"; it usually takes {usual:.3f} s"
        message = "%s has run for %.0f s %s%s\n%s"
        self._log.warning(message, name, now - run.started, progress, comparison, _format(run.stack()))


class HandlerRun:
    """A job of a queue's handler, which has no task worker around it."""

    def __init__(self, job: _native.Delivery, stack: Callable[[], list[FrameType]]) -> None:
        self.job = job
        self.name = job.header("task")
        self.started = time.monotonic()
        self._stack = stack

    def stack(self) -> list[FrameType]:
        return self._stack()
