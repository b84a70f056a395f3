"""What both APIs do when a job's handler ends, and which job is the current one."""

from contextvars import ContextVar
from traceback import TracebackException

from . import _native
from ._errors import Decline, PermanentFailure, Postpone, Retry

_ERROR_BYTES_MAX = 8 << 10
# Bounds the text of each exception, so that a long one leaves room for the frames.
_PART_BYTES_MAX = 2 << 10
_OMISSION = b"[...]\n"

# The job that a test has made the current one in this context.
current: ContextVar[_native.Delivery] = ContextVar("restante_job")


def describe(error: object) -> str:
    """The text to store for an error.

    An exception's class and message come first, because an ended job keeps only the start. Its traceback follows, and
    loses its outer frames if it is too long.
    """
    if not isinstance(error, BaseException):
        return _encode(str(error)).decode()
    report = TracebackException.from_exception(error)
    text = _shorten(f"{type(error).__name__}: {report}")
    if error.__traceback__ is not None:
        text += b"\n"
        trace = b"".join(map(_shorten, report.format())).rstrip()
        room = _ERROR_BYTES_MAX - len(text)
        text += trace if len(trace) <= room else _OMISSION + trace[len(_OMISSION) - room :]
    return text.decode(errors="ignore")


def _encode(text: str) -> bytes:
    """A file name in an error can hold lone surrogates, which are not valid UTF-8."""
    return text.encode(errors="backslashreplace")


def _shorten(text: str) -> bytes:
    encoded = _encode(text)
    return encoded if len(encoded) <= _PART_BYTES_MAX else encoded[:_PART_BYTES_MAX] + _OMISSION


def settle(job: _native.Delivery, error: BaseException | None) -> None:
    """Settles a job by how its handler ended, unless the handler has done so."""
    if job.settled:
        return
    if error is None:
        job.ack()
    elif isinstance(error, Postpone | Retry):
        try:
            if isinstance(error, Postpone):
                job.postpone(error.delay)
            else:
                job.retry(describe(error), error.delay)
        except (TypeError, ValueError) as invalid:
            job.retry(describe(invalid), None)
            raise
    elif isinstance(error, Decline):
        job.decline(describe(str(error)), None)
    elif isinstance(error, PermanentFailure):
        job.dead_letter(describe(error))
    elif isinstance(error, Exception):
        job.retry(describe(error), None)
    else:
        # A cancellation or an exit is not the job's fault.
        job.give_up(f"the handler was stopped by {type(error).__name__}")
