"""Jobs for unit tests. They need no server, and record how they are settled.

    job = FakeJob({"image": "cat.png"}, attempt=3)
    assert job.run(resize) == Settlement("ack")

A task takes its arguments directly, and gets the job from `restante.tasks.current_job`:

    with FakeJob().as_current() as job:
        export(rows=2)
    assert job.progress_reports == ["1 of 2", "2 of 2"]

To test against a real server, see `restante.pytest_plugin`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from datetime import timedelta
from typing import Any, Self, cast

from . import _handling
from ._async import job as async_job
from ._async import running as async_running
from ._async import worker as async_worker
from ._jobs import Dependency
from ._local_job import LocalDelivery, Settlement
from ._message import Delivery, Message, Payload
from ._sync import job as sync_job
from ._sync import running as sync_running
from ._sync import worker as sync_worker
from ._types import Interruption

__all__ = ["FakeAsyncJob", "FakeJob", "Settlement"]


class _Fake(Delivery):
    def __init__(
        self,
        payload: Payload = b"",
        *,
        headers: Mapping[str, str] | Iterable[tuple[str, str]] | None = None,
        queue: str = "default",
        id: int = 1,
        attempt: int = 1,
        delivery_count: int | None = None,
        last_error: str | None = None,
        key: str | None = None,
        group: str | None = None,
        priority: int = 0,
        dependencies: Iterable[Dependency] = (),
    ) -> None:
        """The arguments become the attributes of the same name. By default, `delivery_count` is `attempt`."""
        message = Message(payload, headers=headers, key=key, group=group, priority=priority)._inner
        self._local = LocalDelivery(
            payload=message.payload,
            headers=message.headers,
            queue=queue,
            id=id,
            attempt=attempt,
            delivery_count=delivery_count or attempt,
            history={"last_error": last_error},
            key=key,
            group=group,
            priority=priority,
            awaited=list(dependencies),
        )
        super().__init__(cast(Any, self._local))

    @property
    def settlement(self) -> Settlement | None:
        """How the job was settled, or `None` if it was not. A settlement after an interruption has no effect."""
        return self._local.settlement

    @property
    def progress_reports(self) -> list[str]:
        """What was passed to `progress`, in order."""
        return self._local.reports

    @property
    def pauses(self) -> list[timedelta]:
        """What was passed to `pause_queue`, in order."""
        return self._local.pauses

    def interrupt(self, interruption: Interruption = "cancelled") -> None:
        """Sets `interruption`, and ends the waits in `wait_for_interruption`. Any thread may call this."""
        self._local.interrupt(interruption)

    @contextmanager
    def as_current(self) -> Iterator[Self]:
        """Makes this the job of `restante.tasks.current_job` and `current_async_job` within a `with` block."""
        token = _handling.current.set(self._inner)
        try:
            yield self
        finally:
            _handling.current.reset(token)


class FakeJob(_Fake, sync_job.Job):
    """A `restante.Job` without a server."""

    def run(self, handler: sync_running.Handler) -> Settlement | None:
        """Calls `handler` as a worker does, and returns the `settlement`. An exception settles the job."""
        with self.as_current():
            sync_worker.handle(handler, self)
        return self.settlement


class FakeAsyncJob(_Fake, async_job.Job):
    """A `restante.aio.Job` without a server."""

    async def run(self, handler: async_running.Handler) -> Settlement | None:
        """Like `FakeJob.run`. An interruption cancels the handler, as it does in a worker."""
        with self.as_current():
            task = asyncio.create_task(async_worker.handle(handler, self))
        try:
            await task
        except asyncio.CancelledError:
            if self.interruption is None:
                raise
        return self.settlement
