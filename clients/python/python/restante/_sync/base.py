# Generated from _async/base.py by generate_sync.py. Do not edit.
# fmt: off
"""What the handles have in common."""

from __future__ import annotations

from collections.abc import Iterator, Callable, Iterable
from contextlib import AbstractContextManager, suppress
from types import TracebackType
from typing import Any, ClassVar, Generic, Literal, Protocol, Self, TypeVar, Unpack

from .. import _arguments, _errors, _native
from .._arguments import Destination
from .._background import Connection
from .._decode import decode
from .._errors import AuthenticationError, ClosedError, ForkError, NotFoundError
from .._message import Delivery, Message, MessageOptions, Payload, StoredMessage, encode
from .._types import Address, Bookmark, Duration, PublishAck, QueueOptions, Subscription, WhenFull
from .waiting import wait

T = TypeVar("T")
Stored = TypeVar("Stored", bound=StoredMessage)

PAGE_SIZE = 500


def nothing(_: object) -> None:
    return None


def closed(what: str) -> Exception:
    return _errors.build("closed", "Closed", f"the {what} is closed", [])


def ended() -> Exception:
    return _errors.build("closed", "Closed", "there is nothing more to receive: it was stopped or closed", [])


class _Declarer(Protocol):
    def declare(self, queue: str, /) -> None: ...

    def defaults_if_missing(self, queue: str, /) -> QueueOptions | None: ...


class QueueOwner(Protocol):
    """An application, such as a `Tasks`, that declares each of its queues before the first send to it."""

    _declared: set[str]

    @property
    def _enqueuer(self) -> _Declarer: ...


def declare(to: Any, *, again: bool = False) -> bool:
    """Declares `to` as `enqueue` would, if it is a queue from a `Tasks`, and returns whether it is one."""
    tasks: QueueOwner | None = getattr(to, "_tasks", None)
    if tasks and (again or to.name not in tasks._declared):
        tasks._enqueuer.declare(to.name)
    return tasks is not None


class Handle:
    """Something that uses a client's connection."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    def _run(self, start: Callable[[_native.Client], _native.Operation[T]]) -> T:
        native = self._connection.native
        try:
            return wait(start(native))
        except AuthenticationError:
            # A module-level client would otherwise fail until its process ends, although its credentials work again.
            self._connection.forget(native)
            raise

    def _request(self, name: str, *arguments: object) -> Any:
        return self._run(lambda it: it.request(name, *arguments))

    def _send_to(self, to: _arguments.Recipients, message: bytes | _native.Message) -> PublishAck:
        declare(to)
        try:
            return PublishAck(*self._request("send", _arguments.recipients(to), message))
        except NotFoundError:
            # The queue may have been deleted after its declaration.
            if not declare(to, again=True):
                raise
        return PublishAck(*self._request("send", _arguments.recipients(to), message))


class Named(Handle):
    """An inbox, a queue or a topic. Creating the handle does not contact the cluster."""

    _kind: ClassVar[Literal["inbox", "queue", "topic"]]
    _tasks: QueueOwner | None = None

    def __init__(self, connection: Connection, name: str) -> None:
        super().__init__(connection)
        self.name = _arguments.text("name", name)
        self.address = Address(self._kind, name)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name!r}>"

    def _naming(self) -> AbstractContextManager[None]:
        return _errors.naming(self._kind, self.name)

    def _call(self, request: str, *arguments: object) -> Any:
        with self._naming():
            return self._request(f"{self._kind}_{request}", self.name, *arguments)

    def _send(self, payload: Payload | Message, options: MessageOptions) -> PublishAck:
        return self._send_to(self, encode(payload, options))

    def purge(self) -> int:
        """Removes all messages that are neither leased nor delayed, and returns their number."""
        return int(self._call("purge"))

    def subscriptions(self) -> list[Subscription]:
        """Lists the subscriptions of this inbox or queue, or those that match this topic."""
        return decode(list[Subscription], self._call("subscriptions"))


class Subscriber(Named):
    """An inbox or a queue."""

    def send(self, payload: Payload | Message, **options: Unpack[MessageOptions]) -> PublishAck:
        """Sends one message as the anonymous sender, and waits until it is durable. For many, use a `Producer`.

        Raises:
            RejectedError: The message was not stored, for example because the destination is missing or full.
            OutcomeUnknownError: It may have been stored. So it may if the wait is interrupted.
        """
        return self._send(payload, options)

    def subscribe(self, filter: str, *, when_full: WhenFull | None = None) -> None:
        """Copies the messages that are published to a topic from now on to here. Idempotent.

        In `filter`, `*` stands for one level and a trailing `>` for one or more, as in `orders.*.eu` or `orders.>`.
        A message that matches several subscriptions arrives once.

        Without `when_full`, an existing subscription keeps its policy, and a new one of an inbox skips. A full queue
        rejects publishes if the user may manage the topic, and otherwise keeps messages beyond its own limits.
        """
        self._call("subscribe", filter, when_full)

    def unsubscribe(self, filter: str) -> None:
        """Removes the subscription to a topic or a filter, if there is one."""
        self._call("unsubscribe", filter)

    def _pages(self, request: str, after: Bookmark | None, wrap: Callable[..., Stored]) -> Iterator[Stored]:
        more = True
        while more:
            page, more = self._call(request, after, PAGE_SIZE)
            for fields in page:
                message = wrap(*fields)
                after = message.bookmark
                yield message


class _Closable(Protocol):
    def close(self) -> _native.Operation[object]: ...


class _Stoppable(_Closable, Protocol):
    def stop(self) -> None: ...


class Resource(Handle):
    """A handle that is closed at the end of a `with` block, or else in the background when it is garbage collected."""

    _inner: _Closable
    _closed = False

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if error is None:
            self.close()
        else:
            self._close_in_background()

    def _close_in_background(self) -> None:
        self._closed = True
        with suppress(ForkError):
            self._inner.close().detach()

    def close(self) -> None:
        """Closes the handle once its acks and nacks are durable. Unacked messages go to the next consumer. Idempotent.

        A `with` block that ends with an exception closes it in the background instead.
        """
        self._closed = True
        # A forked child leaves its parent's handles alone.
        with suppress(ClosedError, ForkError):
            wait(self._inner.close())


class Source(Resource, Generic[T]):
    """An iterator whose items arrive over time. Several threads or tasks may share it."""

    _inner: _Stoppable

    def _next(self, timeout: Duration | None) -> T | None:
        raise NotImplementedError

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> T:
        item = self._next(None)
        if item is None:
            raise StopIteration
        return item

    def receive(self, timeout: Duration | None = None) -> T:
        """Waits for the next item. A wait that is interrupted, cancelled or timed out takes none.

        Raises:
            TimeoutError: Nothing arrived within `timeout`.
            ClosedError: The iterator has ended.
        """
        item = self._next(timeout)
        if item is None:
            raise ended()
        return item

    def stop(self) -> None:
        """Ends the iteration, but leaves what was received to be acked. Any thread or signal handler may call this."""
        self._inner.stop()


class Ackable(Delivery):
    """A message from a consumer or a cursor."""

    __slots__ = ()

    def ack_and_send(self, *results: tuple[Destination, Payload | Message]) -> None:
        """Acks this message and sends `results` atomically, so that they appear exactly once, and waits for that.

        Each result is a destination and a message. There may be 32 without idempotency keys, which together must fit
        the payload limit. They come from the inbox's client, from the `sender` of a queue's consumer, or else from
        `anonymous`. The operation proceeds even if the wait is interrupted.

            job.ack_and_send((totals, {"sum": 7}), (progress, "done"))

        Raises:
            LeaseEndedError: The message is no longer this consumer's. Nothing was sent.
            RejectedError: A result was rejected. Nothing was sent, and the message is still unacked.
        """
        self._ack_and_send(results, wait_if_full=False)

    def _ack_and_send(self, results: Iterable[tuple[Destination, Payload | Message]], wait_if_full: bool) -> None:
        results = list(results)
        encoded = [(_arguments.destination(to), encode(sent, {})) for to, sent in results]
        # A fake job needs no cluster.
        destinations = [to for to, _ in results] if isinstance(self._inner, _native.Delivery) else []
        declared = [to for to in destinations if declare(to)]
        try:
            wait(self._inner.ack_and_send(encoded, wait_if_full))
        except NotFoundError:
            # A queue may have been deleted after its declaration.
            if not declared:
                raise
            for to in declared:
                declare(to, again=True)
            wait(self._inner.ack_and_send(encoded, wait_if_full))
