"""The client, from which all other handles are made."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Generator, Iterable, Mapping
from types import TracebackType
from typing import Any, Self, Unpack

from .. import _arguments, _native
from .._arguments import Destination, Recipients
from .._background import Connection
from .._decode import decode
from .._message import DelayedMessage, Message, MessageOptions, Payload, encode
from .._types import (
    ClientInfo,
    ConnectOptions,
    ConsumerInfo,
    Counters,
    Duration,
    Poller,
    PresenceChange,
    PublishAck,
    QueueInfo,
    Registration,
    ScheduleInfo,
    ServerAddress,
    Tls,
    TopicInfo,
    Totals,
    WorkerOptions,
    Workers,
)
from .access import Access
from .admin import Admin
from .base import Handle, Source, closed
from .inbox import Inbox
from .job import JobHandle
from .producer import Producer, Requester
from .queue import Queue
from .running import Handler
from .schedule import Schedule
from .topic import Topic
from .waiting import opening, wait
from .worker import Worker, open_worker


def connect(
    servers: str | Iterable[str] | None = None,
    *,
    token: str | Callable[[], str] | None = None,
    user: str | None = None,
    password: str | None = None,
    tls: Tls | bool | None = None,
    namespace: str | None = None,
    **options: Unpack[ConnectOptions],
) -> Client:
    """Returns a client that connects when it is first used, and again in each forked process.

    This starts no thread and needs no event loop, so a module can create its client when it is imported. To find out at
    once whether the cluster is reachable, call `Client.connect` or enter the client, which also closes it at the end:

        async with restante.aio.connect("10.0.0.1:8080", tls=True, token=token) as client:
            await client.queue("jobs").send("hello")

    The environment variables are checked now, and are read again when a process first uses the client.

    Args:
        servers: The `host:port` of one or more servers, as a list or separated by commas. The others are discovered.
            Default: `RESTANTE_SERVERS`, or else the three local servers of `restante cluster`.
        token: An API token or a JWT. For one that expires, give a function; it is called on a thread of its own before
            each connection. Default: `RESTANTE_TOKEN`, or else the file `RESTANTE_TOKEN_FILE`, unless a password or a
            client certificate is given.
        user: `USER` or `NAMESPACE/USER`, for logging in with `password`.
        tls: A `Tls`, or whether to use TLS with the files `RESTANTE_CA`, `RESTANTE_CERT` and `RESTANTE_CERT_KEY`.
            Without a CA, the operating system's are trusted. Default: on with any of those, or with `RESTANTE_TLS`.
        namespace: The namespace to act in. Only administrators of the cluster may choose another than their own.
            Default: `RESTANTE_NAMESPACE`, or else that of the user.

    Raises:
        InvalidArgumentError: An address or an option is not valid, or the token file is missing or empty.
    """
    given = None if servers is None else _arguments.servers(servers)
    return Client(
        Connection(
            lambda: (_arguments.servers(given), _arguments.settings(token, user, password, tls, namespace, options))
        )
    )


class Client(Handle):
    """A connection to a cluster that fails over between its servers. One client can serve all threads or tasks.

    Requests raise `TimedOutError` or `UnreachableError` after the client's `timeout`, 10 s by default. Only a
    producer's sends, acks and nacks, and receiving wait through longer outages.

    After a `fork`, the child has its own connection. The handles of inboxes, queues, topics, schedules and jobs keep
    working there, and so do producers and requesters. Consumers, workers, messages and pending results raise
    `ForkError`.

    Attributes:
        admin: Status, membership and backups.
        access: Users, roles, tokens and namespaces.
    """

    def __init__(self, connection: Connection) -> None:
        super().__init__(connection)
        self.admin = Admin(connection)
        self.access = Access(connection)

    def __await__(self) -> Generator[Any, None, Self]:
        return self.connect().__await__()

    async def __aenter__(self) -> Self:
        return await self.connect()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.close()

    async def connect(self) -> Self:
        """Connects now unless this process has, and returns the client.

        Otherwise the first request connects, and raises these errors. After any of them, the next request tries again.

        Raises:
            UnreachableError: No server answered within the timeout.
            AuthenticationError: The credentials were not accepted.
            TlsError: A certificate is not valid, or TLS is required.
        """
        if self._connection.closed:
            raise closed("client")
        await self._run(lambda it: it.connect())
        return self

    async def close(self) -> None:
        """Closes the client with all its handles. This also happens when the interpreter exits. Idempotent.

        It waits up to `close_timeout` for queued sends and acks. To be sure of a producer's sends, close that first.
        """
        if closing := self._connection.close():
            await wait(closing)

    @property
    def server(self) -> ServerAddress | None:
        """The connected server, or `None` before the first use and during a failover."""
        server = self._connection.native.server()
        return None if server is None else ServerAddress(**server)

    def inbox(self, name: str) -> Inbox:
        """Returns a handle for the inbox of a registered client."""
        return Inbox(self._connection, name)

    def queue(self, name: str) -> Queue:
        """Returns a handle for a queue."""
        return Queue(self._connection, name)

    def topic(self, name: str) -> Topic:
        """Returns a handle for a topic, or for the family of topics that match a filter such as `orders.>`."""
        return Topic(self._connection, name)

    def schedule(self, name: str) -> Schedule:
        """Returns a handle for a schedule."""
        return Schedule(self._connection, name)

    @opening
    async def worker(
        self, handlers: Mapping[str, Handler], concurrency: int = 1, **options: Unpack[WorkerOptions]
    ) -> Worker:
        """Opens a worker for one or more queues. Call `Worker.run` next.

            async with client.worker({"emails": send_email, "images": resize}, 8, job_timeout=60) as worker:
                await worker.run()

        Args:
            handlers: The name of each queue, and the function to call with each of its jobs.
            concurrency: The most jobs that run at once, over all of the queues.

        Raises:
            NotFoundError: One of the queues is missing.
        """
        return await open_worker(self._connection, handlers, concurrency, options)

    async def register(self, name: str) -> Registration:
        """Registers a name and creates its inbox. Both last until `deregister`, also while no program is connected.

        Raises:
            AlreadyExistsError: The name is taken.
        """
        return Registration(*await self._request("register", name))

    async def ensure_registered(self, name: str) -> Inbox:
        """Registers a name unless it is registered, and returns its inbox. Call this at the start of a program."""
        await self._request("ensure_registered", name)
        return self.inbox(name)

    async def deregister(self, client: str | Registration) -> None:
        """Ends a registration and discards its inbox. Given a `Registration`, it never ends a newer one."""
        if isinstance(client, Registration):
            await self._request("deregister_exactly", client.name, client.id, client.server)
        else:
            await self._request("deregister", client)

    async def send(self, to: Recipients, payload: Payload | Message, **options: Unpack[MessageOptions]) -> PublishAck:
        """Sends one message as the anonymous sender, and waits until it is durable. For many, use `producer`.

        Args:
            to: A client's name, an `Inbox`, a `Queue`, a `Topic`, `BROADCAST`, or a list of clients' names.

        Raises:
            RejectedError: The message was not stored.
            OutcomeUnknownError: It may have been stored. So it may if the wait is interrupted.
        """
        return await self._send_to(to, encode(payload, options))

    @opening
    async def producer(self, sender: str = "anonymous") -> Producer:
        """Opens a producer that sends as a registered client. Reuse it, because opening is a replicated write."""
        return Producer(self._connection, await self._run(lambda it: it.producer(sender)), sender)

    @opening
    async def requester(self, sender: str = "anonymous") -> Requester:
        """Opens a requester that sends as a registered client. If it is not closed, its inboxes last for an hour."""
        return Requester(self._connection, await self._run(lambda it: it.requester(sender)), sender)

    def presence(self) -> Presence:
        """Watches clients register, connect and leave. The existing clients are reported first."""
        return Presence(self._connection, self._connection.native.presence())

    async def clients(self) -> list[ClientInfo]:
        """Lists the registered clients, sorted by name."""
        return decode(list[ClientInfo], await self._request("clients"))

    async def queues(self) -> list[QueueInfo]:
        """Lists the queues, sorted by name."""
        return decode(list[QueueInfo], await self._request("queues"))

    async def workers(self) -> Workers:
        """Lists the workers of all queues that the user may monitor."""
        consumers, pollers = await self._request("workers")
        return Workers(
            [(queue, decode(ConsumerInfo, consumer)) for queue, consumer in consumers],
            [(queue, decode(Poller, poller)) for queue, poller in pollers],
        )

    async def find_job(self, id: int) -> list[JobHandle]:
        """Finds a job without its queue. The list is empty if the id is unknown. A publish can make several jobs."""
        return [JobHandle(self._connection, job["queue"], id) for job in await self._request("find_job", id)]

    async def topics(self) -> list[TopicInfo]:
        """Lists the topics, sorted by name."""
        return decode(list[TopicInfo], await self._request("topics"))

    async def schedules(self) -> list[ScheduleInfo]:
        """Lists the schedules that the user owns or whose destination it may monitor, sorted by name."""
        return decode(list[ScheduleInfo], await self._request("schedules"))

    async def delayed(self, to: Destination | None = None) -> AsyncIterator[DelayedMessage]:
        """Iterates over the delayed messages that are not due yet, for one destination or for all."""
        messages = self._connection.native.delayed(None if to is None else _arguments.destination(to))
        while fields := await wait(messages.next()):
            yield DelayedMessage(*fields)

    async def cancel_delayed(self, what: DelayedMessage | Destination) -> int:
        """Cancels one delayed message, or all for a destination, and returns their number.

        Raises:
            NotFoundError: The message is no longer delayed.
        """
        to, only = (what.to, what.delay_id) if isinstance(what, DelayedMessage) else (what, None)
        return int(await self._request("cancel_delayed", _arguments.destination(to), only))

    async def totals(self) -> Totals:
        """Returns how many messages the cluster has received and how they ended."""
        counters, keys, window = await self._request("totals")
        return Totals(decode(Counters, counters), keys, window)

    async def set_idempotency_window(self, window: Duration) -> None:
        """Sets how long the cluster remembers idempotency keys, including those that it has. Default: 24 hours."""
        await self._request("set_idempotency_window", window)


class Presence(Source[PresenceChange]):
    """Iterates over changes of presence in order. After a timeout of the client, it can be iterated again."""

    _inner: _native.Stream

    def __init__(self, connection: Connection, native: _native.Stream) -> None:
        super().__init__(connection)
        self._inner = native

    async def _next(self, timeout: Duration | None) -> PresenceChange | None:
        change = await wait(self._inner.next(), timeout)
        if change is None:
            return None
        kind, client, previous_server = change
        return PresenceChange(kind, decode(ClientInfo, client), previous_server)
