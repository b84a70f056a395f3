"""The job of the running task."""

from typing import Any, cast

from .. import _handling, _native
from .._async.job import Job as AsyncJob
from .._local_job import LocalDelivery
from .._sync.job import Job


def _delivery() -> _native.Delivery:
    return _handling.current.get(None) or cast(Any, LocalDelivery())


def current_job() -> Job:
    """Returns the job of the running task, for its `id`, `attempt`, `progress` and `interruption`, or to settle it.

    Outside a worker, as when a task is called directly, it returns a job in its first attempt that is never interrupted
    and on which nothing has an effect. A test can supply its own with `restante.testing.FakeJob.as_current`.

    The job is kept in a context variable. `asyncio.to_thread` passes that on, but a thread that the task starts has
    none.
    """
    return Job(_delivery())


def current_async_job() -> AsyncJob:
    """Like `current_job`, with methods that are awaited where they can wait."""
    return AsyncJob(_delivery())
