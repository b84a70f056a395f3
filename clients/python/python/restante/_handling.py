"""What the workers of both APIs do when a handler ends."""

from . import _native
from ._background import log
from ._errors import invalid


def check_concurrency(concurrency: int) -> None:
    if concurrency < 1:
        raise invalid(f"concurrency must be at least 1, not {concurrency}")


def describe(error: object) -> str:
    return f"{type(error).__name__}: {error}" if isinstance(error, BaseException) else str(error)


def settle(job: _native.Delivery, error: BaseException | None) -> None:
    """Settles a job by how its handler ended, unless the handler has done so."""
    if job.settled:
        return
    if error is None:
        job.ack()
    elif isinstance(error, Exception):
        job.retry(describe(error), None)
    else:
        # A cancellation or an exit is not the job's fault.
        job.release()


def log_failure(queue: str, job: _native.Delivery, error: Exception) -> None:
    log.error("the job at offset %d of queue %s failed in attempt %d", job.offset, queue, job.attempt, exc_info=error)
