"""The exceptions, arranged by what they say about the outcome."""

import re
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from ._decode import snake_case
from ._types import Duration, JobInfo, PublishAck


class RestanteError(Exception):
    """The base of this package's exceptions.

    Attributes:
        code: The cause in snake case, such as `"no_such_queue"` or `"queue_full"`.
    """

    code: str = ""


class RejectedError(RestanteError):
    """The cluster rejected the request or the message. Nothing was changed."""


class NotFoundError(RejectedError):
    """The client, queue, job, schedule, topic, cursor, message, server, user, role, token or namespace is missing."""


class AlreadyExistsError(RejectedError):
    """The name is taken."""


class LimitExceededError(RejectedError):
    """An inbox, a queue or the disk is full, or a quota is used up."""


class AuthenticationError(RejectedError):
    """The credentials are missing, wrong, expired or revoked.

    The client's open producers, consumers and workers have ended. Its next request tries to log in again.
    """


class PermissionDeniedError(RejectedError):
    """The user lacks a permission, which the text names."""


class LeaseEndedError(RejectedError):
    """An ack, nack or extension had no effect, because the job was settled or cancelled, or its lease expired."""


class FencedError(RejectedError):
    """Another consumer took over the inbox or the cursor."""


class NotSentError(RestanteError):
    """The message was not stored, although the cluster has not rejected it. Sending it again creates no duplicate."""


class OutcomeUnknownError(RestanteError):
    """The request may or may not have taken effect.

    Repeating a send can create a duplicate, unless the message has an `idempotency_key`.
    """


class TimedOutError(OutcomeUnknownError, TimeoutError):
    """The connected server did not answer in time."""


class UnreachableError(OutcomeUnknownError, ConnectionError):
    """No server was reachable when the timeout expired. A request may have reached one before that."""


class NoReplyError(OutcomeUnknownError, TimeoutError):
    """A request was stored, but got no reply in time. A responder may have processed it."""


class BatchError(RestanteError):
    """At least one message of a batch got no publish ack. The others were stored.

    Attributes:
        outcomes: The publish ack or the error of each message, in the order of the batch.
    """

    outcomes: Sequence[PublishAck | RestanteError] = ()


class InvalidArgumentError(RestanteError, ValueError):
    """A name, a size or an option is not valid. Nothing was sent."""


class TlsError(RestanteError, ConnectionError):
    """A certificate is not valid, or the client and the servers disagree about TLS. The request had no effect."""


class ClosedError(RestanteError):
    """The client, producer, consumer or reader has ended. A request that was in progress may have taken effect."""


class BackupError(RestanteError):
    """A backup is damaged or could not be written. No file is left behind."""


class ForkError(RestanteError, RuntimeError):
    """The consumer, worker, message or pending result belongs to the parent process. Open one after the `fork`."""


class JobError(RestanteError):
    """A job has ended without a result. `code` is its state.

    Attributes:
        job: What the queue knows of it. For a failed dependency, that is only its id, state and error.
        queue: The name of that queue.
    """

    job: JobInfo
    queue: str


class JobFailedError(JobError):
    """The job has failed permanently, and is in the dead-letter queue."""


class JobCancelledError(JobError):
    """The job was cancelled."""


class JobExpiredError(JobError):
    """The job's TTL ended before it was completed."""


class JobForwardedError(JobError):
    """A bridge has taken the job to another cluster. It may run there, but its result does not return."""


class JobForgottenError(JobError):
    """The queue has no record of how the job ended. It may have succeeded."""


class Postpone(Exception):
    """A handler raises this to have its job delivered again after `delay`, without spending an attempt."""

    def __init__(self, delay: Duration) -> None:
        super().__init__(delay)
        self.delay = delay


class Decline(Exception):
    """A handler raises this to leave a job that its code cannot run to another worker. See `Job.decline`."""


class Retry(Exception):
    """A handler raises this to fail its attempt, with a `delay` that replaces the backoff.

    Unlike `Postpone`, it counts towards `max_attempts`.
    """

    def __init__(self, reason: object = "the handler has asked for a retry", *, delay: Duration | None = None) -> None:
        super().__init__(reason)
        self.delay = delay


class TaskInterrupted(BaseException):
    """Raised in a sync task whose job has timed out, was cancelled or has lost its lease, or whose worker must stop.

    `current_job().interruption` says which. The task can clean up, but not change the job's outcome. Like
    `asyncio.CancelledError`, it passes through `except Exception`.
    """


class PermanentFailure(Exception):
    """A handler raises this to have its job dead-lettered at once, because another attempt would fail too."""


_BY_KIND: dict[str, type[RestanteError]] = {
    "backup": BackupError,
    "batch": BatchError,
    "closed": ClosedError,
    "forked": ForkError,
    "invalid": InvalidArgumentError,
    "lease_ended": LeaseEndedError,
    "no_reply": NoReplyError,
    "not_sent": NotSentError,
    "timed_out": TimedOutError,
    "tls": TlsError,
    "unknown": OutcomeUnknownError,
    "unreachable": UnreachableError,
}

_REJECTIONS: list[tuple[str, type[RejectedError]]] = [
    (r"no_such_\w+|not_found|not_registered|registration_ended", NotFoundError),
    (r"already_\w+|\w+_exists|address_taken", AlreadyExistsError),
    (r"too_many\w*|\w+_full|(?:quota|share)_exceeded|storage_quota|no_capacity_for_receipt", LimitExceededError),
    (r"payload_too_large", LimitExceededError),
    (r"unauthenticated", AuthenticationError),
    (r"permission_denied|not_owner", PermissionDeniedError),
    (r"delivery_ended", LeaseEndedError),
    (r"fenced|cursor_taken", FencedError),
]


_TLS_SETTINGS = "Set RESTANTE_CA to the file of the cluster's CA, or pass tls=restante.Tls(ca=...) to connect"
_CREDENTIAL_SETTINGS = (
    "Check RESTANTE_TOKEN or RESTANTE_TOKEN_FILE, or the argument token, or user and password, of connect"
)
# By error code, the settings to correct. The native module knows neither the arguments nor the variables.
_SETTINGS = {
    "unauthenticated": _CREDENTIAL_SETTINGS,
    "tls_required": _TLS_SETTINGS,
    "plaintext_credentials": f"{_TLS_SETTINGS}; or set RESTANTE_ALLOW_PLAINTEXT, or pass allow_plaintext_credentials",
    **dict.fromkeys(
        ["tls", "invalid_tls"],
        "Check RESTANTE_CA, RESTANTE_CERT, RESTANTE_CERT_KEY and RESTANTE_TLS, or the argument tls of connect",
    ),
}


def build(kind: str, variant: str, message: str, batch: list[Any]) -> RestanteError:
    """Makes the exception for an error of the native module."""
    code = snake_case(variant)
    if code in _SETTINGS:
        message = f"{message}. {_SETTINGS[code]}"
    if kind == "rejected":
        matches = (error_type for pattern, error_type in _REJECTIONS if re.fullmatch(pattern, code))
        error: RestanteError = next(matches, RejectedError)(message)
    else:
        error = _BY_KIND[kind](message)
    error.code = code
    if isinstance(error, BatchError):
        error.outcomes = [PublishAck(*item) if isinstance(item, tuple) else item for item in batch]
    return error


def invalid(message: str) -> RestanteError:
    """Makes the exception for an argument that is rejected in Python."""
    return build("invalid", "InvalidArgument", message, [])


def is_temporary(error: Exception) -> bool:
    """Whether a read may succeed if it is repeated."""
    is_unavailable = isinstance(error, RejectedError) and error.code in ("busy", "disk_full")
    return is_unavailable or isinstance(error, TimeoutError | UnreachableError)


_MISSING = {"inbox": ("not_registered", "no_such_client"), "queue": ("no_such_queue",), "topic": ("no_such_topic",)}


@contextmanager
def naming(kind: str, name: str) -> Iterator[None]:
    """Adds the name to the error for a missing inbox, queue or topic, which the cluster reports without it."""
    try:
        yield
    except NotFoundError as error:
        if error.code in _MISSING.get(kind, ()):
            error.args = (f"{kind} {name}: {error}",)
        raise


def job_error(queue: str, job: JobInfo, task: str | None = None) -> JobError:
    """Makes the exception for a job that has ended in another way than by an ack."""
    subject = f"job {job.id} of queue {queue}" + (f" (task {task})" if task else "")
    error: JobError
    if job.state == "dead_lettered":
        attempt = f" in attempt {job.attempts}" if job.attempts else ""
        error = JobFailedError(f"{subject} failed{attempt}: {job.error or 'no error was stored'}")
    elif job.state == "cancelled":
        error = JobCancelledError(f"{subject} was cancelled")
    elif job.state == "expired":
        error = JobExpiredError(f"{subject} has expired")
    elif job.state == "forwarded":
        error = JobForwardedError(f"{subject} was forwarded by a bridge, and its result does not return")
    else:
        advice = "set or raise the queue's result_ttl, or its max_result_bytes if it drops its oldest results"
        error = JobForgottenError(f"{subject} has left no record; {advice}")
    error.code = job.state
    error.job = job
    error.queue = queue
    return error


def count_outcomes(outcome: PublishAck | RestanteError) -> Counter[str]:
    """Counts the messages of a send or a batch as "accepted", "unknown", "rejected" or "not sent"."""
    if isinstance(outcome, BatchError):
        return Counter(kind for item in outcome.outcomes for kind in count_outcomes(item))
    kinds = {PublishAck: "accepted", RejectedError: "rejected", NotSentError: "not sent"}
    return Counter([next((kind for base, kind in kinds.items() if isinstance(outcome, base)), "unknown")])
