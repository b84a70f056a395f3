# Generated from _async/queue.py by generate_sync.py. Do not edit.
# fmt: off
"""Work queues, their consumers and their jobs."""

from __future__ import annotations

from collections.abc import Iterator
from types import TracebackType
from typing import Self, Unpack

from .. import _handling, _native
from .._background import Connection
from .._decode import decode
from .._message import QueuedMessage
from .._types import Bookmark, ConsumerInfo, Duration, QueueInfo, QueueOptions, Redriven
from . import worker
from .base import Source, Subscriber, nothing
from .nacking import Nackable
from .waiting import Pending, wait

_PREFETCH_MAX = 65_536


class Queue(Subscriber):
    """A queue that consumers share. Except for `create`, its methods raise `NotFoundError` if it is missing."""

    _kind = "queue"

    def create(self, **options: Unpack[QueueOptions]) -> bool:
        """Creates the queue, and returns whether it is new. Every program can call this at its start.

        Raises:
            AlreadyExistsError: The queue exists and disagrees with `options`.
        """
        return bool(self._call("create", options))

    def update(self, **options: Unpack[QueueOptions]) -> None:
        """Changes all of the given settings, or none. They apply to the stored messages too."""
        self._call("update", options)

    def pause(self) -> None:
        """Stops leasing messages. The queue still accepts them, and running leases continue."""
        self.update(paused=True)

    def resume(self) -> None:
        """Undoes `pause`."""
        self.update(paused=False)

    def delete(self) -> int:
        """Deletes the queue, but not its dead-letter queue, and returns the number of its messages."""
        return int(self._call("delete"))

    def info(self) -> QueueInfo:
        """Returns the settings and the statistics."""
        return decode(QueueInfo, self._call("info"))

    def consumers(self) -> list[ConsumerInfo]:
        """Lists the consumers, oldest first."""
        return decode(list[ConsumerInfo], self._call("consumers"))

    def peek(self, after: Bookmark | None = None) -> Iterator[QueuedMessage]:
        """Iterates over the messages in offset order, without leasing them."""
        return self._pages("peek", after, QueuedMessage)

    def delete_message(self, message: QueuedMessage | Bookmark) -> None:
        """Removes a message that `peek` has found.

        Raises:
            RejectedError: It is gone or leased.
        """
        self._call("delete_message", message if isinstance(message, Bookmark) else message.bookmark)

    def redrive(self, to: Queue | str | None = None) -> Redriven:
        """Moves this dead-letter queue's messages to the queue `to`, or each to its origin, and resets their attempts.

        Each message moves atomically. After an error, call this again to move the rest.
        """
        return Redriven(*self._call("redrive", to.name if isinstance(to, Queue) else to))

    def consume(
        self, prefetch: int = 16, *, lease: Duration | None = None, auto_extend: bool = True, sender: str | None = None
    ) -> QueueConsumer:
        """Starts a consumer, which competes with the queue's other consumers.

            with queue.consume() as jobs:
                for job in jobs:
                    with job:  # acks it, or retries it after an exception
                        print(job.text)

        Args:
            prefetch: The most leases, including those of running jobs: 1 to 65,536. Choose about the concurrency for
                slow jobs, and hundreds for quick ones.
            lease: How long a lease lasts. Default: the queue's setting.
            auto_extend: Whether to extend the leases in the background, which does not need the GIL. Without that, a
                job that hangs loses its lease, and one that takes long must call `Job.extend`.
            sender: The registered client that results and replies come from. Default: `anonymous`.
        """
        native = wait(self._connection.native.consume_queue(self.name, prefetch, lease, auto_extend, sender))
        return QueueConsumer(self._connection, native, self.name)

    def work(self, handler: worker.Handler, concurrency: int = 1, *, sender: str | None = None) -> None:
        """Runs `QueueConsumer.work` on a new consumer with a prefetch of twice `concurrency`, and then closes that."""
        _handling.check_concurrency(concurrency)
        with self.consume(min(2 * concurrency, _PREFETCH_MAX), sender=sender) as consumer:
            consumer.work(handler, concurrency)


class Job(Nackable):
    """A queue's message that is leased to this consumer. It can be settled once, from any thread or task.

    As a context manager, it is acked at the end of the block, retried after an exception, and released after a
    cancellation or an exit. A job that is garbage collected unsettled is retried.
    """

    __slots__ = ()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        _handling.settle(self._inner, error)

    @property
    def settled(self) -> bool:
        """Whether this process has acked or nacked the job."""
        return self._inner.settled

    def ack(self) -> Pending[None]:
        """Removes the message from the queue. The ack is queued at once, and is resent across failovers.

        Waiting for the result is optional. It raises `LeaseEndedError` if the lease had expired.
        """
        return Pending(self._inner.ack(), nothing)

    def extend(self, duration: Duration) -> Pending[None]:
        """Moves the lease's deadline to `duration` from now. Only a consumer without `auto_extend` needs this."""
        return Pending(self._inner.extend(duration), nothing)


class QueueConsumer(Source[Job]):
    """Iterates over the jobs that are leased to it, and keeps their leases through failovers.

    Closing it returns the prefetched messages as if they had never been delivered, and counts an attempt for each
    unsettled job. Receiving raises `NotFoundError` if the queue is deleted.

    Attributes:
        queue: The queue's name.
    """

    _inner: _native.QueueConsumer

    def __init__(self, connection: Connection, native: _native.QueueConsumer, queue: str) -> None:
        super().__init__(connection)
        self._inner = native
        self.queue = queue

    def _next(self, timeout: Duration | None) -> Job | None:
        job = wait(self._inner.next(), timeout)
        return None if job is None else Job(job)

    @property
    def id(self) -> int | None:
        """The id under which `Queue.consumers` lists it. That changes after an outage beyond the grace period."""
        return self._inner.id()

    def work(self, handler: worker.Handler, concurrency: int = 1) -> None:
        """Calls `handler` with each job, on up to `concurrency` threads, or tasks in `restante.aio`.

        A job is acked when the handler returns, unless the handler has settled it. An exception is logged and retries
        the job, which is dead-lettered after the queue's last attempt.

        To shut down, this takes no more jobs and waits for the running ones. It does so after `stop`, and:

        * when blocking the main thread, after the first SIGINT or SIGTERM, unless the program has its own handler for
          it. It then returns normally. A second signal has its usual effect.
        * in `restante.aio`, when its task is cancelled, as `asyncio.run` does on Ctrl-C. A second cancellation cancels
          the handlers and releases their jobs.
        """
        _handling.check_concurrency(concurrency)
        worker.work(self, handler, concurrency)
