"""The job of the running task."""

from __future__ import annotations

from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, cast

from .. import _handling, _native
from .._async.job import Job as AsyncJob
from .._local_job import LocalDelivery
from .._sync.job import Job
from .._types import Duration, Interruption

if TYPE_CHECKING:
    from ._execution import Execution

execution: ContextVar[Execution] = ContextVar("restante_execution")


def _notice(interruption: Interruption | None) -> Interruption | None:
    if interruption and (current := execution.get(None)):
        current.has_noticed = True
    return interruption


class _TaskJob(Job):
    """Records that a task has seen its interruption, so that `TaskInterrupted` does not disturb its cleanup."""

    __slots__ = ()

    @property
    def interruption(self) -> Interruption | None:
        return _notice(super().interruption)

    def wait_for_interruption(self, timeout: Duration | None = None) -> Interruption | None:
        return _notice(super().wait_for_interruption(timeout))


def _delivery() -> _native.Delivery:
    running = execution.get(None)
    return _handling.current.get(None) or (running.job if running else cast(Any, LocalDelivery()))


def current_job() -> Job:
    """Returns the job of the running task, for its `id`, `attempt`, `progress` and `interruption`, or to settle it.

    Outside a worker, as when a task is called directly, it returns a job in its first attempt that is never interrupted
    and on which nothing has an effect. A test can supply its own with `restante.testing.FakeJob.as_current`.

    The job is kept in a context variable. `asyncio.to_thread` passes that on, but a thread that the task starts has
    none.
    """
    return _TaskJob(_delivery())


def current_async_job() -> AsyncJob:
    """Like `current_job`, with methods that are awaited where they can wait."""
    return AsyncJob(_delivery())
