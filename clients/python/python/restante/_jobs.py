"""The values of searches, task statistics, unique jobs and dependencies."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Annotated, Any, Literal, Protocol, TypeAlias, TypedDict

from . import _native
from ._decode import hexadecimal
from ._explanation import WaitReason
from ._types import Duration, JobInfo, JobResult, JobState

JobAction: TypeAlias = Literal["retry", "requeue", "cancel", "delete", "run_now"]
"""What a bulk action does to each job. See the method of `JobHandle` with that name."""

OnFailure: TypeAlias = Literal["wait", "fail", "run"]
"""What a waiting job does when a dependency is dead-lettered, expired, cancelled or purged.

With `"wait"` it waits for as long as the failed job can be retried, and fails otherwise. With `"fail"` it fails at
once. With `"run"` it runs when all dependencies have ended. A job that has failed for a dependency cannot be retried.
"""


class JobReference(Protocol):
    """A `JobHandle`, a `TaskHandle`, a `Job` or a `JobRef`."""

    @property
    def queue(self) -> str:
        """The name of the job's queue."""

    @property
    def id(self) -> int:
        """The job's id."""


@dataclass(frozen=True, slots=True)
class JobRef:
    """A job, by its queue and its id."""

    queue: str
    id: int


class UniqueOptions(TypedDict, total=False):
    """The options that merge the jobs of one queue that have the same unique key. Retries are never merged."""

    unique: Literal["until_started", "until_ended"] | None
    """Nothing is stored while an earlier job with the key has not started, or has not ended."""
    debounce: Duration | None
    """The job is delayed by this long, and replaces an earlier one with the key that has not started."""
    max_wait: Duration | None
    """A debounced job is due at most this long after the first that it replaces. Default: 10 times `debounce`, and
    at least a minute."""
    unique_key: str | None
    """The key. A message needs one. For a task it counts within that task, and its default is the arguments."""


class WaitOptions(TypedDict, total=False):
    """The options that make a job wait for others. A unique job cannot have them."""

    depends_on: Iterable[JobReference] | None
    """Up to 1,000 jobs of any queues, which must be acked first. Ended ones must still have their results."""
    on_failure: OnFailure | None
    """What the failure of a dependency does. Default: `"wait"`."""


class JobFilter(TypedDict, total=False):
    """The conditions of a search or a bulk action, which a job must all meet."""

    state: JobState | Iterable[JobState] | None
    """One or more states. Acked and expired jobs are found only while the queue keeps their results. A bulk action
    changes cancelled jobs only if this names that state."""
    task: str | None
    """The task's name."""
    since: datetime | None
    """The earliest time at which it has ended, or else was sent."""
    until: datetime | None
    """The instant which that time must precede."""
    error: str | None
    """Text in the last error, or a `JobCount.error`. Case is ignored."""
    text: str | None
    """Text in the payload, likewise. An ended job keeps only its first KiB."""
    group: str | None
    """The group. Like the conditions below, it matches no job that the queue has only a record of."""
    key: str | None
    """The ordering key."""
    unique_key: str | None
    """A `JobDetails.unique_key`, which is a hash."""
    priority: int | None
    reason: WaitReason | None
    """The reason for which the job waits."""


@dataclass(frozen=True, slots=True)
class Attempt:
    """One run of a job."""

    worker: str | None
    """The worker, as `NAME@HOST:PID`."""
    started_at: datetime
    ended_at: datetime | None
    error: str | None
    """The first 256 bytes of its error, if it has failed."""


@dataclass(frozen=True, slots=True)
class WaitProgress:
    """How far the dependencies of one job have come."""

    total: int
    """Their number, including those that it still expects."""
    sent: int
    acked: int
    failed: int
    """How many have failed, or themselves wait for a dead letter."""
    on_failure: OnFailure
    is_barrier: bool
    """Whether the job is acked without a worker."""


@dataclass(frozen=True, slots=True)
class JobDetails(JobInfo):
    """A job with its task, arguments and attempts. In a search it has no result, no dependents and a short error."""

    task: str | None
    arguments: bytes
    """The first 64 KiB of its payload, or the first KiB in a search and in the record of an ended job."""
    payload_bytes: int
    sent_at: datetime | None
    history: list[Attempt]
    """Its last 10 failed attempts, and then the running or acked one."""
    wait: WaitProgress | None
    dependents: list[JobRef]
    """The first 100 jobs that depend on it."""
    replaced_by: int | None
    """The id of the debounced job for which it was cancelled."""
    reason: WaitReason | None
    """Why it waits, if it does."""
    cause: str | None
    """The `WaitStep.cause` behind that, or `"running"` or `"stopping"`."""
    priority: int | None
    """This and the next three are `None` if its queue has only a record of the job."""
    group: str | None
    key: str | None
    unique_key: Annotated[str | None, lambda data: hexadecimal(data["unique_key"], 32)]
    """The hash of its unique key, while it holds or waits for that key."""
    retry_until: datetime | None
    """Until when it can be retried, if it is cancelled and its queue keeps it."""
    affected: int
    """How many other jobs a cancel would end too, or a retry would bring back, up to 1,000. 0 in a search."""


@dataclass(frozen=True, slots=True)
class JobPage:
    """Part of the result of a search."""

    jobs: list[JobDetails]
    cursor: str | None
    """Where the search continues, or `None` at its end."""


@dataclass(frozen=True, slots=True)
class JobCount:
    """The number of jobs with one task, state and kind of error."""

    task: str | None
    state: JobState
    error: str | None
    """The start of their last error, with `#` for each word that has a digit."""
    jobs: int


@dataclass(frozen=True, slots=True)
class Dependency:
    """A job that another waits for."""

    position: int
    """Its place among the dependencies, from 0."""
    queue: str | None
    """`None` if its queue was deleted."""
    id: int
    task: str | None = None
    state: JobState = "acked"
    error: str | None = None
    result: JobResult | None = None
    wait: WaitProgress | None = None
    """Its own dependencies, if it has any."""


@dataclass(frozen=True, slots=True)
class FlowProgress:
    """The jobs of a flow, without its barriers."""

    total: int
    acked: int
    failed: int
    """How many have ended in another way than by an ack."""
    states: Mapping[JobState, int]
    """The number in each state that has any."""


def _histogram(data: Any) -> dict[timedelta, int]:
    bounds = [timedelta(milliseconds=bound) for bound in _native.DURATION_BOUNDS_MS]
    return dict(zip([*bounds, timedelta.max], data["buckets"], strict=True))


@dataclass(frozen=True, slots=True)
class Durations:
    """A histogram of durations."""

    buckets: Annotated[dict[timedelta, int], _histogram]
    """The number in each bucket, by its upper bound. The numbers are not cumulative."""
    sum: timedelta

    @property
    def mean(self) -> timedelta | None:
        """The mean, if there are any durations."""
        count = sum(self.buckets.values())
        return self.sum / count if count else None


@dataclass(frozen=True, slots=True)
class TaskStats:
    """The statistics of one task in one queue, since its first attempt there."""

    task: str | None
    """`None` stands for all tasks after the queue's first 200."""
    acked: Annotated[int, lambda data: data["attempts"]["acked"]]
    failed: Annotated[int, lambda data: data["attempts"]["failed"]]
    """The number of failed attempts."""
    dead_lettered: int
    recently_acked: Annotated[int, lambda data: sum(period["acked"] for period in data["recent"])]
    """Like `acked`, for the last 5 to 10 minutes."""
    recently_failed: Annotated[int, lambda data: sum(period["failed"] for period in data["recent"])]
    waiting: Durations
    """The times from entering the queue to the first attempt."""
    running: Durations
    """The durations of the attempts."""

    @property
    def failure_rate(self) -> float | None:
        """The share of the recent attempts that have failed, from 0 to 1, if there were any."""
        attempts = self.recently_acked + self.recently_failed
        return self.recently_failed / attempts if attempts else None
