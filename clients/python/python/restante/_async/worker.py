"""Workers. The Rust worker decides which jobs to hold and when to start them, and this module calls their handlers."""

from __future__ import annotations

from collections.abc import Mapping

from .. import _arguments, _native
from .._background import Connection, log
from .._errors import invalid, naming
from .._message import encode_result
from .._types import WorkerOptions
from . import running
from .base import Handle, Resource
from .job import Job
from .waiting import wait


async def open_worker(
    connection: Connection, handlers: Mapping[str, running.Handler], concurrency: int, options: WorkerOptions
) -> Worker:
    if concurrency < 1:
        raise invalid(f"concurrency must be at least 1, not {concurrency}")
    for queue, handler in handlers.items():
        if not callable(handler):
            raise TypeError(f"the handler of queue {queue} must be a function, not {type(handler).__name__}")
        running.check(handler)
    with naming("queue", " or ".join(handlers)):
        given = _arguments.without_none(options)
        native = await Handle(connection)._run(lambda it: it.worker(list(handlers), concurrency, given))
    return Worker(connection, native, dict(handlers), concurrency)


class Worker(Resource):
    """Runs the jobs of one or more queues, each on a thread, or as a task in `restante.aio`.

    It extends their leases without the GIL, and holds no more jobs than it can start soon. It never runs one job or key
    twice at once, and isolates the jobs with which workers have repeatedly died.

    | The handler               | The job                                                                         |
    |---------------------------|---------------------------------------------------------------------------------|
    | returns `None`            | is acked.                                                                       |
    | returns another value     | gets it as its result; see `Job.complete`. A request gets it as its reply.      |
    | raises `Postpone`         | runs again later, without spending an attempt.                                  |
    | raises `Decline`          | is left to another worker, without spending an attempt.                         |
    | raises `Retry`            | is retried after the given delay, or dead-lettered after its last attempt.      |
    | raises `PermanentFailure` | is dead-lettered at once.                                                       |
    | raises another exception  | is retried or dead-lettered. The exception is logged, and stored with the job.  |
    | settles the job itself    | stays as the handler has settled it.                                            |

    A return value that cannot be stored dead-letters the job at once, since a retry would only repeat the work.

    If a job is cancelled or requeued, loses its lease or times out, a task is cancelled. A thread cannot be, so it
    should watch `Job.interruption`. Either keeps its slot, and the lease unless that is lost, until it has ended.
    A job that runs unusually long without a `Job.progress` is logged with its stack.
    """

    _inner: _native.Worker

    def __init__(
        self, connection: Connection, native: _native.Worker, handlers: dict[str, running.Handler], concurrency: int
    ) -> None:
        super().__init__(connection)
        self._inner = native
        self._handlers = handlers
        self._concurrency = concurrency

    def __repr__(self) -> str:
        return f"<Worker of {list(self._handlers)}>"

    @property
    def running(self) -> int:
        """The number of handlers that have started and not ended."""
        return self._inner.running()

    @property
    def connected(self) -> bool:
        """Whether the worker is connected to a server and attached to all of its queues, for a readiness probe."""
        return self._inner.healthy()

    def stop(self) -> None:
        """Starts no more jobs, and gives back the unstarted ones at once. Threads and signal handlers may call it."""
        self._inner.stop()

    async def run(self) -> None:
        """Runs jobs until the worker is stopped, then waits for the running ones and closes the worker.

        It is stopped by `stop`, by `max_jobs`, and:

        * when blocking the main thread, by the first SIGINT or SIGTERM, unless the program has its own handler for it.
          This then returns normally. A second signal has its usual effect.
        * in `restante.aio`, when its task is cancelled, as `asyncio.run` does on Ctrl-C. A second cancellation cancels
          the handlers and gives up their jobs; see `Job.give_up`.
        * in `restante.aio` on the main thread, by SIGTERM, unless the program has its own handler for it. The signal
          ends the process once all workers have finished their running jobs, and a second one does so at once.

        Raises:
            NotFoundError: One of the queues was deleted.
        """
        async with self:
            await running.run(self._inner, self._handle, self._concurrency)

    async def _handle(self, job: Job) -> bool:
        return await handle(self._handlers[job.queue], job)


async def handle(handler: running.Handler, job: Job) -> bool:
    """Calls the handler, and settles the job by how it has ended. Returns whether it has run to its end."""
    try:
        with job:
            try:
                value = await running.call(handler, job)
            finally:
                if interruption := job.interruption:
                    log.warning("job %d of queue %s was interrupted: %s", job.id, job.queue, interruption)
            if value is not None and not job.settled and not interruption:
                await _deliver(job, value)
            return not interruption
    except Exception:
        log.exception("job %d of queue %s failed in attempt %d", job.id, job.queue, job.attempt)
    return False


async def _deliver(job: Job, value: object) -> None:
    """Settles a job with the value that its handler has returned."""
    try:
        if job.reply_to is None:
            job.complete(value)
        else:
            await wait(job._inner.reply(encode_result(value)))
    except (TypeError, ValueError) as error:
        job.dead_letter(
            f"the handler has finished, but the {type(value).__name__} that it returned is no result: {error}"
        )
        raise
