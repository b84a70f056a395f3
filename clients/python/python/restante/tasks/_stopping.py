"""Ends the code and the subprocesses of a job that was interrupted. Its lease lasts until they are gone."""

from __future__ import annotations

import ctypes
import os
import signal
import threading

from .._errors import TaskInterrupted
from . import _greenlets, _subprocesses
from ._current import RunningJob
from ._subprocesses import Process

# Raises `TaskInterrupted` on the main thread, where it also ends a sleep or a blocking read. Debuggers, profilers and
# timeout libraries use SIGUSR1, SIGUSR2 and SIGALRM.
SOFT_LIMIT_SIGNAL = signal.SIGURG
# A task has this long to notice its job's interruption by itself.
_NOTICE_SECONDS = 0.25
# A task has this long to end after its subprocesses were killed.
_AFTER_KILL_SECONDS = 1.0


class Stop:
    """The progress of stopping one job.

    Attributes:
        is_hung: Whether the job has outlasted the worker's `kill_after`.
        is_excused: Whether it has timed out while another task blocked the event loop.
        signalled: The subprocesses that were told to end.
    """

    def __init__(self) -> None:
        self.is_hung = self.is_excused = False
        self.signalled: set[int] = set()
        self._subprocesses: set[int] = set()
        self._has_raised = False
        self._raising = threading.Lock()

    def advance(self, execution: RunningJob, table: list[Process], kill_after: float, is_alone: bool) -> bool:
        """Takes the steps that are due, and returns whether the job has subprocesses left.

        Args:
            is_alone: Whether the process runs nothing but interrupted jobs.
        """
        overdue = execution.slot.overdue()
        owner = execution.owner
        self._subprocesses |= {it.pid for it in table if it.pid in execution.forks and it.parent == os.getpid()}
        left = _subprocesses.trees(table, lambda it: it.owner == owner or it.pid in self._subprocesses)
        self._subprocesses = left = left | _unattributed(execution, table) if is_alone else left
        if overdue >= min(_NOTICE_SECONDS, kill_after / 2) or execution.has_ended:
            # The exception comes first, so that a task does not continue after a subprocess that it was waiting for.
            self._raise(execution)
            # A task's cleanup may start further subprocesses, which may run until it has ended.
            if not self._has_raised or execution.has_ended:
                _subprocesses.send(left - self.signalled, signal.SIGTERM)
                self.signalled |= left
            self._has_raised = True
        if overdue >= kill_after:
            _subprocesses.send(left, signal.SIGKILL)
            self.signalled |= left
        self.is_hung |= overdue >= kill_after + (_AFTER_KILL_SECONDS if self.signalled else 0)
        return bool(left)

    def _raise(self, execution: RunningJob) -> None:
        if self._has_raised or execution.has_noticed:
            return
        with self._raising:
            thread = execution.thread
            if thread is None or not execution.is_in_function:
                return
            if execution.greenlet:
                _greenlets.call_from_hub(lambda: _raise_in_greenlet(execution))
            elif thread == threading.main_thread().ident:
                signal.pthread_kill(thread, SOFT_LIMIT_SIGNAL)
            else:
                ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread), ctypes.py_object(TaskInterrupted))

    def receive_exception(self) -> None:
        """Called by a task's thread after its function. An exception that is on its way is raised here, not later."""
        with self._raising:
            pass
        # The interpreter checks for a pending exception when it enters a function.
        (lambda: None)()


def _raise_in_greenlet(execution: RunningJob) -> None:
    # The function may have returned since this call was scheduled.
    if execution.is_in_function:
        execution.greenlet.throw(TaskInterrupted)


def _unattributed(execution: RunningJob, table: list[Process]) -> set[int]:
    """The subprocesses that have started during a job and name no job, as those of `os.system` or `os.fork`."""
    this = os.getpid()
    worker = execution.worker_owner
    pids = {it.pid for it in table}

    def is_root(it: Process) -> bool:
        is_ours = it.parent == this or (it.owner == worker and it.parent not in pids)
        return is_ours and it.started >= execution.started and not it.owner.startswith(f"{worker}/")

    return _subprocesses.trees(table, is_root)
