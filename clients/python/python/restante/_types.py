"""The values that both APIs take and return."""

import json
import os
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Annotated, Any, Final, Literal, Self, TypeAlias, TypedDict

from ._decode import hexadecimal, variant

Duration: TypeAlias = timedelta | float
"""A `timedelta`, or a number of seconds."""

Overflow: TypeAlias = Literal["reject", "drop_oldest"]
"""What happens to a message that is sent to a full inbox or queue."""

WhenFull: TypeAlias = Literal["skip", "reject"]
"""What a publish does if a subscriber is full: it skips that subscriber, or it is rejected and no one gets it."""

JobState: TypeAlias = Literal[
    "waiting",
    "delayed",
    "ready",
    "blocked",
    "in_flight",
    "retrying",
    "acked",
    "dead_lettered",
    "cancelled",
    "expired",
    "forwarded",
    "forgotten",
]
"""Where a job is, or how it ended.

A `"waiting"` job waits for its dependencies, and a `"blocked"` one for an earlier job with its key, for the limit of
its group, or for a pause of its task or group. A `"retrying"` one has failed or was postponed. An `"acked"` one has
succeeded. A `"forgotten"` one has left no record: the queue has no `result_ttl`, that time is over, or the job was
dropped, purged or redriven. A bridge has taken a `"forwarded"` one to another cluster, and its result does not return.
"""

ENDED_STATES: Final[tuple[JobState, ...]] = ("acked", "dead_lettered", "cancelled", "expired", "forwarded", "forgotten")

Interruption: TypeAlias = Literal["lease_lost", "cancelled", "timed_out", "shutdown"]
"""Why a handler should stop. Unless the lease was lost, a worker keeps it until the handler has ended.

`"cancelled"` means that the cluster has ended the attempt: by a cancel, a requeue, the queue's `job_timeout`, or a
disconnect of the worker. Only a cancel ends the job too.
"""

MissedPolicy: TypeAlias = Literal["latest", "all", "skip"]
"""Which of a schedule's missed occurrences are sent: the latest, all of them in order, or none."""

OverlapPolicy: TypeAlias = Literal["allow", "wait", "skip"]
"""While a schedule's previous job has not ended, the next one runs beside it, waits for it, or is not sent."""


@dataclass(frozen=True, slots=True)
class Address:
    """A destination, by kind and name."""

    kind: Literal["inbox", "queue", "topic", "broadcast"]
    name: str = ""

    @property
    def address(self) -> Self:
        """This address, so that it can be used wherever an inbox, a queue or a topic can."""
        return self

    def __str__(self) -> str:
        return f"{self.kind} {self.name}".rstrip()

    @classmethod
    def _decode(cls, data: Any) -> Self:
        kind: Any
        kind, name = variant(data)
        return cls(kind, name or "")


BROADCAST: Final = Address("broadcast")
"""Every registered client, including the sender. Full inboxes are skipped."""


@dataclass(frozen=True, slots=True)
class Bookmark:
    """A position in a retained topic, a queue or an inbox.

    It is safe to store. If its log was deleted or restored from a backup, it is rejected instead of being applied to
    other messages.
    """

    log: int
    """The id of the topic's log, the queue or the registration."""
    after: int
    """The last offset that was passed."""


Start: TypeAlias = Literal["earliest", "latest"] | int | datetime | Bookmark
"""Where to read a retained topic from: either end, an offset, an instant, or where an earlier read ended."""


@dataclass(frozen=True, slots=True)
class Tls:
    """How to use TLS. `bytes` are PEM text. Anything else names a PEM file, which is read for each connection."""

    ca: str | os.PathLike[str] | bytes | None = None
    """The only CAs to trust. Default: those of the operating system."""
    cert: str | os.PathLike[str] | bytes | None = None
    """A client certificate to authenticate with."""
    key: str | os.PathLike[str] | bytes | None = field(default=None, repr=False)
    """The certificate's unencrypted private key, in the same form as `cert`."""
    server_name: str | None = None
    """The name that every server's certificate must list. Default: the host that is dialed."""


class ConnectOptions(TypedDict, total=False):
    """The rarely needed keyword arguments of `connect`."""

    timeout: Duration
    """The timeout of requests other than a producer's sends, including failovers. Default: 10 s."""
    send_timeout: Duration | None
    """A producer's send fails with `TimedOutError` after this long, although it is still retried. Default: never."""
    preferred_server: str | None
    """The name of the server to connect to first."""
    cluster: str | None
    """The only `Status.cluster` to accept. Default: the first that is reached, or one that was restored from it."""
    agent: str
    """The name and version of the application, for the servers' logs."""
    allow_plaintext_credentials: bool
    """Whether to send credentials to other machines without TLS. Set it only if something else encrypts the traffic.
    Default: `RESTANTE_ALLOW_PLAINTEXT`."""
    heartbeat_timeout: Duration
    """The client fails over when its server is silent for this long, or longer on a slow link. Default: 1 s."""
    connect_timeout: Duration
    """The client also tries the next server when connecting takes this long. Default: 500 ms."""
    backoff_min: Duration
    """The first delay between rounds of connection attempts. Default: 10 ms."""
    backoff_max: Duration
    """The longest such delay. Default: 2 s."""
    close_timeout: Duration
    """How long closing the client waits for outstanding operations. Default: 2 s."""
    confirm_after: Duration
    """An idle producer lets the cluster discard its outcomes after this long. Default: 200 ms."""
    max_in_flight: int
    """The most sends without a publish ack, per producer. Default: 3,840."""
    max_pending_bytes: int
    """The most bytes of such sends, over all producers. Default: 32 MiB."""


class RetryOptions(TypedDict, total=False):
    """How a queue or an inbox retries failed messages. What is left out keeps its default or current value."""

    max_attempts: int | None
    """A message is dead-lettered after this many failed attempts. Default: 5 in a queue, and no limit in an inbox."""
    backoff: Duration
    """The delay after the first failed attempt, which doubles with each further one. Default: 1 s."""
    max_backoff: Duration
    """The longest delay that the backoff reaches. Default: 5 minutes."""
    jitter_percent: int
    """Each delay is shortened by a random part of up to this many percent, from 0 to 100. Default: 25."""
    dead_letter_queue: str | None
    """An existing queue. Default: `NAME.dlq`, or `NAME.inbox.dlq` for an inbox, which is created when it is needed."""


@dataclass(frozen=True, slots=True)
class RateLimit:
    """How fast a queue starts jobs, across all workers: `RateLimit(100, per=60)` is 100 a minute. Retries count too."""

    count: int
    """The number of jobs in each period, from 1 to a million."""
    per: Duration = timedelta(seconds=1)
    """The period, from 1 ms to 31 days."""
    burst: int | None = None
    """How many jobs an idle queue may start at once. Default: what the rate allows in 200 ms, and at least 1."""


class QueueOptions(RetryOptions, total=False):
    """The settings of a queue. What is left out keeps its default or current value."""

    lease: Duration
    """How long a lease lasts unless it is extended: at most 12 hours. Default: 30 s."""
    grace: Duration
    """How long a consumer keeps its leases after its server has failed. Default: 10 s."""
    ttl: Duration | None
    """A message expires this long after it entered the queue. Default: never."""
    max_messages: int | None
    """The most messages, including leased and delayed ones. Default: the cluster's quota."""
    max_bytes: int | None
    """The most bytes. Each message counts 256 bytes more than its content. Default: the cluster's quota."""
    overflow: Overflow
    """Default: `"reject"`."""
    paused: bool
    """A paused queue accepts messages but leases none."""
    rate_limit: RateLimit | int | None
    """A `RateLimit`, or a number of jobs per second. Default: no limit."""
    concurrency_limit: int | None
    """The most jobs that are leased at once, across all workers. Default: no limit."""
    result_ttl: Duration | None
    """How long to keep each job's result and how it ended. Default: `None`, which keeps neither."""
    max_result_bytes: int | None
    """The queue leases nothing while its results have this size. Default: the cluster's quota."""
    decline_timeout: Duration | None
    """A declined job is dead-lettered once no worker has been able to take it for this long. Default: one day."""
    group_concurrency_limit: int | None
    """The most jobs with the same `group` that are leased at once, across all workers. Default: no limit."""
    private_jobs: bool
    """Whether a user who may only send sees just its own jobs. Default: `True`."""
    default_task: str | None
    """The task that workers call with the payload and the topic of a message that names no task. Default: none."""
    unique_per_user: bool
    """Whether each user has its own unique keys, so that the calls of two users never merge. Default: `False`."""
    drop_oldest_results: bool
    """Whether the queue deletes its oldest results at `max_result_bytes`, instead of stopping. Default: `False`."""
    job_timeout: Duration | None
    """An attempt that runs for this long fails, and its worker is told to stop it. Default: no limit."""
    cancelled_ttl: Duration | None
    """How long the queue keeps a cancelled job, so that it can be retried. Default: one hour."""


class RetentionOptions(TypedDict, total=False):
    """The keyword arguments of `Topic.retain`. What is left out keeps its default or current value."""

    max_age: Duration | None
    """A message is removed this long after it was published. Default: never."""
    max_messages: int | None
    """The most messages. Default: the cluster's quota for inboxes."""
    max_bytes: int | None
    """The most bytes. Default: the cluster's quota for inboxes."""
    last_per_key: bool
    """Whether a message replaces the previous one with its key. Default: `False`."""


class WorkerOptions(TypedDict, total=False):
    """The keyword arguments of `Client.worker` and `Queue.work`."""

    job_timeout: Duration | None
    """A job that runs for this long has failed, and its handler is interrupted. Default: no limit."""
    name: str | None
    """The name under which `Queue.consumers` and the console list the worker, beside its host and pid."""
    max_jobs: int | None
    """The worker stops after it has started this many jobs, not counting declined ones. Default: no limit."""
    weights: dict[str, int] | None
    """Each queue's share of the starts while several have jobs waiting: 1 to 1,000. Default: 1 for each."""
    max_prefetch: int | None
    """The most leases per queue. Below that, the worker holds only as many jobs as it can start soon."""
    lease: Duration | None
    """How long a lease lasts after the worker's last extension. Default: the queue's setting."""
    sender: str | None
    """The registered client that replies and the results of `ack_and_send` come from. Default: `anonymous`."""


class ScheduleOptions(TypedDict, total=False):
    """The keyword arguments of `Schedule.put`. For the first five, see `MessageOptions`."""

    headers: Mapping[str, str] | Iterable[tuple[str, str]] | None
    """The cluster adds `schedule-name`, and `schedule-time` with the occurrence in RFC 3339."""
    key: str | None
    group: str | None
    priority: int | None
    ttl: Duration | None
    missed: MissedPolicy
    """Default: `"latest"`."""
    missed_after: Duration
    """An occurrence that is later than this, as after an outage, is missed. At least 1 s. Default: 1 minute."""
    overlap: OverlapPolicy
    """Default: `"allow"`. `"skip"` needs a queue."""


class QuotaOptions(TypedDict, total=False):
    """Changes to the `NamespaceQuotas`. `None` removes a limit."""

    storage_bytes: int | None
    connections: int | None
    messages_per_second: int | None


@dataclass(frozen=True, slots=True)
class PublishAck:
    """The cluster's confirmation that a message is durable on a majority of servers."""

    id: int
    """The message's id. In a queue it is the job's id, which `Queue.job` takes."""
    duplicate: bool
    """Whether an earlier send had the same `idempotency_key`. If so, nothing was stored, and `id` is that send's."""
    sequence: int
    """The message's number within its producer."""
    offset: int
    """Its offset in the inbox, queue or retained topic. 0 for any other destination, and if it is delayed."""
    retained: bool
    """Whether a retained topic stored it."""
    inboxes: int
    """The number of inboxes and queues that received it, or 0 if it is delayed."""
    skipped_full: int
    """The number of subscribers or broadcast recipients that were skipped because they were full."""
    due: datetime | None
    """When a delayed message is due."""
    merged: bool = False
    """Whether a job with the same unique key exists. If so, nothing was stored, and `id` is that job's."""
    replaced: int | None = None
    """The id of the job that this debounced one has replaced."""
    waiting: bool = False
    """Whether the job enters its queue only when its dependencies allow."""


@dataclass(frozen=True, slots=True)
class JobResult:
    """What a job's handler has returned, or has passed to `Job.complete`."""

    payload: bytes
    """The stored bytes, which are empty for `None`."""

    @property
    def text(self) -> str:
        """The result of a handler that returned a `str`. Raises `UnicodeDecodeError` if it is not UTF-8."""
        return self.payload.decode()

    def json(self) -> Any:
        """The result of a handler that returned neither bytes nor a `str`. Raises `ValueError` if it is not JSON."""
        return json.loads(self.payload) if self.payload else None

    @classmethod
    def _decode(cls, data: bytes) -> Self:
        return cls(data)


@dataclass(frozen=True, slots=True)
class JobInfo:
    """What a queue knows of a job."""

    id: int
    state: JobState
    attempts: int
    """The number of attempts that have failed."""
    error: str | None
    """Why the last attempt failed. An ended job keeps the first 256 bytes, and its dead letter all of it."""
    progress: str | None
    """What its handler last passed to `Job.progress`, until the job ends."""
    due: datetime | None
    """When a delayed or retrying job becomes ready."""
    consumer: int | None
    """The `ConsumerInfo.id` of the consumer that holds it."""
    ended_at: datetime | None
    result: JobResult | None

    @property
    def ended(self) -> bool:
        """Whether the job has left its queue. Only a retry or a redrive brings it back."""
        return self.state in ENDED_STATES


def _definition(name: str) -> Any:
    return lambda data: data["schedule"][name]


def _timing(name: str) -> Any:
    return lambda data: variant(data["schedule"]["timing"])[1].get(name)


def _status(name: str) -> Any:
    return lambda data: data["status"][name]


def _release(role: str, field: str) -> Any:
    return lambda data: (data["status"][role] or {}).get(field)


def _last_run(index: int) -> Any:
    return lambda data: data["status"]["last"] and data["status"]["last"][index]


@dataclass(frozen=True, slots=True)
class ObjectOwner:
    """One owner of a subscription, a schedule or another shared object."""

    user: str | None
    """`None` for the namespace itself, which owns what was made without authentication."""
    is_active: bool
    """Whether the object can act for this owner now. It works while it can for any."""


@dataclass(frozen=True, slots=True)
class SharedObject:
    """Something that a user owns, and that others may depend on."""

    kind: str
    """Such as `subscription`, `binding`, `schedule` or `queue`."""
    description: str
    owners: list[ObjectOwner]
    ends_with_owners: bool
    """Whether it is deleted with its last owner."""


@dataclass(frozen=True, slots=True)
class ScheduleInfo:
    """A schedule: the arguments of `Schedule.put`, and what it has done so far."""

    name: str
    to: Annotated[Address, _definition("to")]
    cron: Annotated[str | None, _timing("expression")]
    zone: Annotated[str | None, _timing("zone")]
    every: Annotated[timedelta | None, _timing("every_ms")]
    payload: Annotated[bytes, _definition("payload")]
    """Like the headers, it is empty in a listing, and for a user who may only monitor the destination."""
    headers: Annotated[list[tuple[str, str]], _definition("headers")]
    priority: Annotated[int, _definition("priority")]
    ttl: Annotated[timedelta | None, _definition("ttl_ms")]
    missed: Annotated[MissedPolicy, _definition("missed")]
    missed_after: Annotated[timedelta, _definition("missed_after_ms")]
    overlap: Annotated[OverlapPolicy, _definition("overlap")]
    paused: Annotated[bool, _status("paused")]
    next: list[datetime]
    """The next occurrences, in UTC. Empty if it is paused."""
    owners: list[ObjectOwner]
    last_at: Annotated[datetime | None, _last_run(0)]
    """The occurrence for which it last sent a message."""
    last_id: Annotated[int | None, _last_run(1)]
    """The id of that message."""
    sent_count: Annotated[int, _status("sent")]
    missed_count: Annotated[int, _status("missed")]
    """The number of occurrences that the `missed` policy has left out."""
    overlapped_count: Annotated[int, _status("overlapped")]
    """The number of occurrences that the `overlap` policy has left out."""
    blocked: str | None
    """Why the occurrence that is due could not be sent, such as a full queue. It is tried again."""
    warnings: list[str]
    """Where `cron` means something else in other schedulers, and how to write it unambiguously."""
    application: Annotated[str | None, _release("declared_by", "application")]
    release: Annotated[str | None, _release("declared_by", "release")]
    """The release of `application` that last declared it."""
    omitted_by: Annotated[str | None, _release("omitted_by", "release")]
    """Set while it is paused because this release no longer declares it."""


@dataclass(frozen=True, slots=True)
class DeliveryOutcome:
    """How many copies of a message ended in each way."""

    acked: int
    ended: int
    """The recipient deregistered, or the queue was deleted."""
    expired: int
    dropped: int
    """Dropped from a full destination, purged, deleted, redriven or cancelled."""
    dead_lettered: int

    @property
    def delivered(self) -> bool:
        """Whether every copy was acked."""
        return not (self.ended or self.expired or self.dropped or self.dead_lettered)


@dataclass(frozen=True, slots=True)
class DeliveryReceipt:
    """A delivery receipt that went to the sender's inbox, because its producer had been closed."""

    producer: int
    sequence: int
    outcome: DeliveryOutcome


@dataclass(frozen=True, slots=True)
class DeadLetter:
    """Where a dead-lettered message came from, and why."""

    origin: Address
    attempts: int
    error: str | None
    at: datetime


@dataclass(frozen=True, slots=True)
class Missed:
    """Retention or a purge removed this many offsets before a reader got to them."""

    count: int


@dataclass(frozen=True, slots=True)
class Moved:
    """A reader's cursor was moved. Acks of the messages before this event are ignored."""

    to: Bookmark


@dataclass(frozen=True, slots=True)
class Registration:
    """A registered name."""

    name: str
    id: int
    """Distinguishes this registration from earlier and later ones of the name."""
    server: str


@dataclass(frozen=True, slots=True)
class ClientInfo:
    """A registered client."""

    name: str
    registration: int
    server: str
    """The server where it is, or was last, attached."""
    online: bool
    """Whether its inbox has a connected consumer."""
    last_seen: timedelta
    """When it last attached, detached, sent or acked, on the clock of `Status.time`."""
    backlog: int
    backlog_bytes: int
    producers: int


@dataclass(frozen=True, slots=True)
class PresenceChange:
    """A change in a client's presence."""

    kind: Literal["registered", "online", "offline", "reassigned", "deregistered"]
    client: ClientInfo
    previous_server: str | None
    """Set if the client was reassigned."""


@dataclass(frozen=True, slots=True)
class Counters:
    """How many messages came in, and how many ended in each way."""

    received: int
    acked: int
    expired: int
    dropped: int
    dead_lettered: int
    redriven: int
    purged: int
    skipped: int
    cancelled: int
    replaced: int
    merged: int
    unroutable: int
    forwarded: int


@dataclass(frozen=True, slots=True)
class Rates:
    """Averages over the last 5 to 10 seconds."""

    received_per_minute: int
    acked_per_minute: int


@dataclass(frozen=True, slots=True)
class Stats:
    """The messages of an inbox, a queue, a retained topic or a cursor."""

    ready: int
    in_flight: int
    """Leased, or within the prefetch of an inbox's consumer."""
    blocked: int
    """Waiting for an earlier message with the same key, for their group's limit, or for a pause of a task or group."""
    retrying: int
    delayed: int
    bytes: int
    oldest_age: timedelta | None
    consumers: int
    pollers: int
    """How many of the consumers are workers that poll a queue over HTTP."""
    counters: Counters
    rates: Annotated[Rates, lambda data: data]
    suspended: int = 0
    """Undelivered while the owners of their route are disabled or their JWTs have expired. Not yet received."""

    @property
    def held(self) -> int:
        """The number of messages that were received and have not ended."""
        return self.ready + self.in_flight + self.blocked + self.retrying


@dataclass(frozen=True, slots=True)
class Totals:
    """The counters and settings of the whole cluster."""

    counters: Counters
    idempotency_keys: int
    idempotency_window: timedelta


@dataclass(frozen=True, slots=True)
class RetryPolicy:
    """The current values of the `RetryOptions`."""

    max_attempts: int | None
    backoff: timedelta
    max_backoff: timedelta
    jitter_percent: int
    dead_letter_queue: str | None


@dataclass(frozen=True, slots=True)
class QueueSettings:
    """The current values of the `QueueOptions`."""

    lease: timedelta
    grace: timedelta
    retry: Annotated[RetryPolicy, lambda data: data]
    ttl: timedelta | None
    max_messages: int | None
    max_bytes: int | None
    overflow: Overflow
    paused: bool
    rate_limit: RateLimit | None
    concurrency_limit: int | None
    result_ttl: timedelta | None
    max_result_bytes: int | None
    decline_timeout: timedelta | None
    group_concurrency_limit: int | None
    private_jobs: bool
    default_task: str | None
    unique_per_user: bool
    drop_oldest_results: bool
    job_timeout: timedelta | None
    cancelled_ttl: timedelta | None


@dataclass(frozen=True, slots=True)
class PauseTarget:
    """A task or a group whose jobs are paused in one queue."""

    kind: Literal["task", "group"]
    name: str

    @classmethod
    def _decode(cls, data: Any) -> Self:
        kind: Any
        kind, name = variant(data)
        return cls(kind, name)


@dataclass(frozen=True, slots=True)
class Mute:
    """A problem of a queue that is muted."""

    problem: str
    """Its code, such as `"no_consumer"`."""
    remaining: timedelta | None
    """The time until the mute ends, or `None` if it lasts until it is removed."""


def _label(name: str) -> Any:
    return lambda data: data["label"][name]


@dataclass(frozen=True, slots=True)
class Poller:
    """A worker that polls a queue over HTTP. It is listed while it holds leases, and for 10 s after its last poll."""

    name: Annotated[str | None, _label("name")]
    host: Annotated[str | None, _label("host")]
    pid: Annotated[int | None, _label("pid")]
    servers: list[str]
    """The servers that it has polled recently."""
    polls: int
    """The number of its polls that are waiting for a message."""
    in_flight: int


@dataclass(frozen=True, slots=True)
class QueueInfo:
    """A queue."""

    name: str
    id: int
    """0 for a dead-letter queue that is not created yet."""
    settings: QueueSettings
    dead_letter_queue: str
    """The name of its dead-letter queue, which reads as empty until the first failure creates it."""
    stats: Stats
    dead_letters: int
    """The number of messages in its dead-letter queue, wherever they came from."""
    suspects: int
    """The number of jobs that wait to be isolated, because workers have repeatedly died with them."""
    results: int
    """The number of ended jobs whose record it keeps."""
    result_bytes: int
    limited_by: Literal["rate", "concurrency", "results"] | None
    """The limit that keeps it from leasing its ready jobs, if there is one."""
    pollers: list[Poller]
    """The workers that poll it over HTTP. Empty in `Client.queues`."""
    declined: int
    """The number of ready jobs that a worker has declined."""
    declined_by_all: int
    """How many of those every connected worker has declined."""
    dead_letter_percent: int
    """How much of the dead-letter queue's limits its dead letters take. What exceeds 100 counts against its own."""
    waiting: int
    """How many of `stats.delayed` wait for other jobs."""
    paused_for: timedelta | None
    """The time until it leases again, if it is paused for a time."""
    pauses: list[PauseTarget]
    paused_jobs: int
    """How many of `stats.blocked` wait for one of the `pauses`."""
    mutes: list[Mute]
    cancelled_jobs: int
    """The number of cancelled jobs that it keeps for a retry."""


@dataclass(frozen=True, slots=True)
class ConsumerInfo:
    """A consumer of a queue. The cluster does not verify its name, host and pid."""

    id: int
    name: Annotated[str | None, _label("name")]
    host: Annotated[str | None, _label("host")]
    pid: Annotated[int | None, _label("pid")]
    server: str | None
    prefetch: int
    in_flight: int
    delivered: int
    stalled: timedelta
    """How long it has held leases without acking or nacking one."""


@dataclass(frozen=True, slots=True)
class Workers:
    """The workers of all queues, each with the name of its queue. A process has one consumer for each of its queues."""

    consumers: list[tuple[str, ConsumerInfo]]
    """Sorted by queue, and then from the oldest."""
    pollers: list[tuple[str, Poller]]
    """The workers that poll over HTTP and hold no lease."""


@dataclass(frozen=True, slots=True)
class Redriven:
    """The result of a redrive."""

    moved: int
    skipped: int
    """Messages that stay, because they have no origin or their destination is missing or full."""


@dataclass(frozen=True, slots=True)
class InboxInfo:
    """An inbox."""

    retry: RetryPolicy
    dead_letter_queue: str
    """The name of its dead-letter queue, which may not exist yet."""
    stats: Stats


@dataclass(frozen=True, slots=True)
class InboxSettings:
    """The arguments of `Inbox.configure`, and the number of acked messages that the inbox retains now."""

    overflow: Overflow
    max_bytes: int | None
    retain_messages: int
    retain_for: Annotated[timedelta | None, lambda data: data["retain_ms"] or None]
    retained: int


@dataclass(frozen=True, slots=True)
class Subscription:
    """A subscription of an inbox or a queue."""

    subscriber: Address
    subscriber_id: int
    filter: str
    when_full: WhenFull
    suspended: bool
    """Whether it delivers nothing, because none of its owners may subscribe to the filter now."""
    owners: list[ObjectOwner]
    is_stated: bool = False
    """Whether a request has stated `when_full`. Otherwise a queue that skips keeps messages beyond its own limits."""


@dataclass(frozen=True, slots=True)
class TopicInfo:
    """A topic in a listing."""

    name: str
    subscribers: int
    """The number of subscriptions without wildcards."""
    retained: int | None
    """The number of messages, if the topic is retained."""


@dataclass(frozen=True, slots=True)
class Retention:
    """The limits of a retained topic. See `RetentionOptions`."""

    max_age: timedelta | None
    max_messages: int | None
    max_bytes: int | None
    last_per_key: bool


@dataclass(frozen=True, slots=True)
class TopicLog:
    """The log of a retained topic."""

    id: int
    retention: Retention
    first: int
    """The offset of the oldest message, or one past `end` if there is none."""
    end: int
    """The last assigned offset."""
    stats: Stats
    tiered_messages: int
    """How many of its messages are in the object store."""
    tiered_bytes: int
    """The size of their contents."""


@dataclass(frozen=True, slots=True)
class TopicDetails:
    """A topic, with its log if it is retained."""

    name: str
    log: TopicLog | None


@dataclass(frozen=True, slots=True)
class CursorInfo:
    """A named cursor of a retained topic."""

    name: str
    bookmark: Bookmark
    missed: int
    """The number of offsets after the bookmark that retention has already removed."""
    idle: timedelta
    stats: Stats
    """`stats.ready` is the lag."""


@dataclass(frozen=True, slots=True)
class ServerAddress:
    """A server's name and its `host:port`."""

    name: str
    address: str


@dataclass(frozen=True, slots=True)
class ServerInfo:
    """A server, as the connected server sees it."""

    server: ServerAddress
    replica_id: int | None
    voter: bool
    zone: str | None
    reachable: bool
    lag: int | None
    """How many log entries it is behind. Only the leader reports this."""
    problem: str | None
    drained: bool
    clock_skew: timedelta | None
    """How far its wall clock is ahead of the cluster's. Only the leader reports this."""


@dataclass(frozen=True, slots=True)
class QuarantineInfo:
    """Damaged data that a server has moved aside."""

    directory: str
    at: Annotated[datetime | None, lambda data: data["unix_ms"]]
    reason: str


@dataclass(frozen=True, slots=True)
class DiskStatus:
    """A server's disk."""

    path: str
    free_bytes: int | None
    checkpoint_bytes: int
    segment_bytes: int
    segment_live_bytes: int
    condition: Literal["healthy", "full", "stalled", "damaged"]
    damage: Annotated[str | None, lambda data: variant(data["condition"])[1]]
    quarantine: list[QuarantineInfo]


@dataclass(frozen=True, slots=True)
class MemoryStatus:
    """A server's memory."""

    limit_bytes: int
    unflushed_bytes: int
    catalog_bytes: int


@dataclass(frozen=True, slots=True)
class InboxQuota:
    """The cluster's limits for each inbox."""

    max_bytes: int
    max_messages: int | None


@dataclass(frozen=True, slots=True)
class Status:
    """One server's view of the cluster."""

    server: str
    cluster: Annotated[str | None, lambda data: hexadecimal(data["cluster"], 32)]
    replica_id: int | None
    role: Literal["leader", "follower", "candidate", "non_voter", "joining", "bootstrapping"]
    leader: str | None
    term: int
    last_index: int
    committed_index: int
    applied_index: int
    digest: int | None
    """Equal on all servers at the same `applied_index`."""
    time: timedelta
    """The cluster's elapsed time."""
    clients: int
    backlog: int
    checkpoint_index: int
    log_bytes: int
    servers: list[ServerInfo]
    problems: list[str]
    sessions: int
    ready: bool
    disk: DiskStatus | None
    feature_level: int | None
    supported_feature_level: int
    inbox_quota: InboxQuota | None
    memory: MemoryStatus | None


@dataclass(frozen=True, slots=True)
class BackupSummary:
    """A complete backup."""

    cluster: Annotated[str, lambda data: hexadecimal(data["cluster"], 32)]
    server: str
    applied: int
    """The backup has the effects of exactly the log entries up to this index."""
    created_at: Annotated[datetime, lambda data: data["created_unix_ms"]]
    software: str
    records: int
    file_bytes: int
    digest: Annotated[str, lambda data: hexadecimal(data["digest"], 32)]


@dataclass(frozen=True, slots=True)
class Identity:
    """Who a client is, and what it may do."""

    user: str | None
    """`None` if authentication is off."""
    namespace: str
    roles: list[str]
    permissions: list[str]


@dataclass(frozen=True, slots=True)
class UserInfo:
    """A stored user."""

    name: str
    roles: list[str]
    disabled: bool
    has_password: bool
    created_at: datetime


@dataclass(frozen=True, slots=True)
class RoleInfo:
    """A role. A built-in one cannot be changed."""

    name: str
    permissions: list[str]
    built_in: bool


@dataclass(frozen=True, slots=True)
class TokenInfo:
    """An API token, without its secret."""

    id: Annotated[str, lambda data: hexadecimal(data["id"], 16)]
    user: str
    description: str
    created_at: datetime
    expires_at: datetime | None


@dataclass(frozen=True, slots=True)
class NewToken:
    """An API token that was just created. The cluster stores only its hash, so this is the only copy."""

    id: str
    secret: str = field(repr=False)


@dataclass(frozen=True, slots=True)
class NamespaceQuotas:
    """The limits of a namespace. `None` means no limit."""

    storage_bytes: int | None
    connections: int | None
    """Per server."""
    messages_per_second: int | None
    """Per server."""


@dataclass(frozen=True, slots=True)
class NamespaceInfo:
    """A namespace, with its usage."""

    name: str
    quotas: NamespaceQuotas
    stored_bytes: int
    clients: int
    queues: int
    topics: int
    users: int
    crosses_topics: bool
    """Whether its topics and the bindings of the exchange `amq.topic` get each other's messages."""
    unroutable: int
    """Number of its publishes and dead letters that reached no inbox, queue or retained topic."""
