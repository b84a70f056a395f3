# Generated from _async/queue.py by generate_sync.py. Do not edit.
# fmt: off
"""Work queues and their consumers."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import Unpack

from .. import _arguments, _native
from .._background import Connection
from .._decode import decode
from .._errors import RestanteError, invalid
from .._explanation import Explanation
from .._jobs import JobAction, JobCount, JobDetails, JobFilter, JobPage, TaskStats
from .._message import QueuedMessage
from .._types import Bookmark, ConsumerInfo, Duration, QueueInfo, QueueOptions, Redriven, WorkerOptions
from .base import PAGE_SIZE, Source, Subscriber
from .bulk import BulkAction
from .job import Job, JobHandle, job_details
from .running import Handler
from .waiting import wait
from .worker import open_worker


class Queue(Subscriber):
    """A queue that consumers share. Except for `create`, its methods raise `NotFoundError` if it is missing."""

    _kind = "queue"

    def create(self, **options: Unpack[QueueOptions]) -> bool:
        """Declares the queue, and returns whether it is new. Every program can call this at its start.

        If the queue exists, only the settings that differ from their last declaration are applied. So a change by
        `update` or by an operator lasts until the program declares another value for that setting. Settings that a
        task worker has declared for its release are left alone.
        """
        defaults = self._tasks._enqueuer.defaults_if_missing(self.name) if self._tasks else None
        is_new = self._call("create", {**(defaults or {}), **options})
        self._warn_if_backoff_is_capped(options)
        return bool(is_new)

    def update(self, **options: Unpack[QueueOptions]) -> None:
        """Changes all of the given settings, or none. They apply to the stored messages too."""
        self._call("update", options)
        self._warn_if_backoff_is_capped(options)

    def _warn_if_backoff_is_capped(self, options: QueueOptions) -> None:
        if _arguments.sets_only_backoff(options):
            # The change has succeeded, so a failure to read it back is not the caller's concern.
            with suppress(RestanteError):
                maximum = (self.info()).settings.retry.max_backoff
                _arguments.warn_if_backoff_is_capped(self.name, options, maximum.total_seconds())

    def pause(self) -> None:
        """Stops leasing messages. The queue still accepts them, and running leases continue."""
        self.update(paused=True)

    def pause_for(self, duration: Duration) -> None:
        """Like `pause`, for up to a day. It never shortens a pause, and needs only the permission to consume."""
        self._call("pause_for", duration)

    def resume(self) -> None:
        """Undoes `pause` and `pause_for`."""
        self.update(paused=False)

    def pause_jobs(self, *, task: str | None = None, group: str | None = None) -> None:
        """Stops leasing the jobs of either one task or one group. Running ones continue. Up to 64 can be paused."""
        self._call("pause_jobs", (task, group))

    def resume_jobs(self, *, task: str | None = None, group: str | None = None) -> None:
        """Undoes `pause_jobs`."""
        self._call("resume_jobs", (task, group))

    def why(self) -> Explanation:
        """Counts the messages by the cause of their wait, follows each cause to its root, and says what helps."""
        return decode(Explanation, self._call("why"))

    def mute(self, problem: str | None = None, *, duration: Duration | None = None) -> None:
        """Keeps the problem with this code, or else all of the queue's, from affecting the health and the alerts."""
        self._call("mute", problem, duration)

    def unmute(self, problem: str | None = None) -> None:
        """Undoes `mute`, for one code or for all."""
        self._call("unmute", problem)

    def disconnect(self, consumer: ConsumerInfo | int) -> int:
        """Ends one of the `consumers`, requeues the jobs that it holds, and returns their number.

        A worker whose process still runs stops those jobs, and continues as a new consumer.
        """
        return int(self._call("disconnect", consumer.id if isinstance(consumer, ConsumerInfo) else consumer))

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

    def dead_letters(self, after: Bookmark | None = None) -> Iterator[QueuedMessage]:
        """Like `peek`, for its dead-letter queue. It yields nothing before the first failure."""
        return self._pages("dead_letters", after, QueuedMessage)

    def job(self, id: int) -> JobHandle:
        """Returns a handle for the job with the `id` from a publish ack. It does not contact the cluster."""
        return JobHandle(self._connection, self.name, id)

    def jobs(self, **filter: Unpack[JobFilter]) -> Iterator[JobDetails]:
        """Iterates over the matching jobs, including dead letters. Searching needs the permission to consume.

        Delayed and waiting jobs come first, then queued ones and dead letters, each from the oldest, and then ended
        ones from the newest. A job that changes its state meanwhile can be missed or seen twice.
        """
        conditions = _arguments.job_filter(filter)
        cursor = None
        while True:
            jobs, cursor = self._call("search", conditions, cursor, PAGE_SIZE)
            for job in jobs:
                yield job_details(job)
            if cursor is None:
                return

    def search(self, *, limit: int = 100, cursor: str | None = None, **filter: Unpack[JobFilter]) -> JobPage:
        """Returns one page of `jobs`. For the next, pass its `cursor` with the same filter, in any process."""
        if limit == 0:
            raise invalid("argument 'limit': expected at least 1, not 0; see also count_jobs")
        jobs, cursor = self._call("search", _arguments.job_filter(filter), cursor, limit)
        return JobPage([job_details(job) for job in jobs], cursor)

    def count_jobs(self, **filter: Unpack[JobFilter]) -> list[JobCount]:
        """Counts the matching jobs by task, state and kind of error."""
        return decode(list[JobCount], self._call("count", _arguments.job_filter(filter)))

    def bulk(self, action: JobAction, **filter: Unpack[JobFilter]) -> BulkAction:
        """Counts the matching jobs that `action` can change. Nothing changes until `BulkAction.run`.

            retry = queue.bulk("retry", task="send_receipt", state="dead_lettered")
            print(retry.total, retry.run())

        It needs `consume` and `manage` on the queue, and for dead letters `manage` on the dead-letter queue.
        """
        counts, steps = self._call("bulk", action, _arguments.job_filter(filter))
        return BulkAction(decode(list[JobCount], counts), steps)

    def task_stats(self) -> list[TaskStats]:
        """Returns each task's counts, failure rate, and waiting and running times, sorted by name."""
        return decode(list[TaskStats], self._call("tasks"))

    def run_retries_now(self) -> int:
        """Ends the wait of all jobs that have failed or were postponed, and returns their number."""
        return int(self._call("run_retries_now"))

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
        self,
        prefetch: int = 16,
        *,
        lease: Duration | None = None,
        auto_extend: bool = True,
        sender: str | None = None,
        name: str | None = None,
    ) -> QueueConsumer:
        """Starts a consumer, which competes with the queue's other consumers. To run a handler, prefer `work`.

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
            name: The name under which `consumers` and the console list it, beside its host and pid.
        """
        with self._naming():
            native = self._run(lambda it: it.consume_queue(self.name, prefetch, lease, auto_extend, sender, name))
        return QueueConsumer(self._connection, native, self.name)

    def work(self, handler: Handler, concurrency: int = 1, **options: Unpack[WorkerOptions]) -> None:
        """Runs a `Worker` that calls `handler` with each job of this queue, until it is stopped; see `Worker.run`."""
        worker = open_worker(self._connection, {self.name: handler}, concurrency, options)
        worker.run()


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

    def set_prefetch(self, prefetch: int) -> None:
        """Changes the most leases that it may hold. With 0 it gets no more, and keeps those that it has."""
        self._inner.set_prefetch(prefetch)

    def return_prefetched(self) -> None:
        """Gives back the jobs that it holds but has not yielded, as if they had never been delivered."""
        self._inner.return_prefetched()
