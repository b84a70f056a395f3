"""Producers and requesters."""

from __future__ import annotations

import threading
from collections import Counter, deque
from collections.abc import Iterable
from contextlib import suppress
from typing import Any, NamedTuple, TypeVar, Unpack

from .. import _native, _polling
from .._arguments import Recipients, recipients
from .._background import Connection
from .._decode import decode
from .._errors import RestanteError, count_outcomes
from .._message import Delivery, Message, MessageOptions, Payload, encode
from .._types import DeliveryOutcome, Duration, PublishAck
from .base import Resource, closed, declare
from .waiting import Pending, wait

T = TypeVar("T")

# A producer forgets its completed sends whenever it has tracked this many more.
_PRUNE_EVERY = 64
_FAILURES_MAX = 10_000


def _publish_ack(fields: Any) -> PublishAck:
    return PublishAck(*fields)


def _count_failure(pending: Pending[Any]) -> Counter[str]:
    """Counts the outcomes of a send that has already failed, without marking its failure as seen."""
    try:
        _polling.wait(pending._outcome.wait())
    except RestanteError as error:
        return count_outcomes(error)
    return Counter()


class TrackedSend(NamedTuple):
    """A send that asked for a delivery receipt."""

    ack: Pending[PublishAck]
    """Completes when the message is durable."""
    receipt: Pending[DeliveryOutcome]
    """Completes when the message has left every inbox and queue. Keep it, or the receipt is lost."""


class Producer(Resource):
    """Sends messages in order and without duplicates, through failovers. Several threads or tasks may share it.

    A send only queues its message, so that thousands can be on their way at once. `flush` and the end of a `with` block
    wait for all of them, and raise if there are failures that no one has seen.

        async with client.producer() as producer:
            for number in range(100_000):
                await producer.send(queue, {"number": number})

    Deduplication covers the client's own retries. For those of a restarted program, set an `idempotency_key`.

    Attributes:
        sender: The name that its messages come from.
    """

    _inner: _native.Producer

    def __init__(self, connection: Connection, native: _native.Producer, sender: str) -> None:
        super().__init__(connection)
        self._inner = native
        self.sender = sender
        self._forks = _native.forks()
        self._in_flight: deque[Pending[Any]] = deque()
        # Each list has its own limit, so that rejections cannot displace an unknown outcome.
        self._unknown: list[Pending[Any]] = []
        self._not_stored: list[Pending[Any]] = []
        self._until_prune = _PRUNE_EVERY
        self._pruning = threading.RLock()

    async def _reopen(self) -> None:
        """Gives a forked child a producer of its own. The parent's sends remain the parent's."""
        if self._closed:
            raise closed("producer")
        native = await self._run(lambda it: it.producer(self.sender))
        # Another thread or task may have been faster. One assignment replaces the whole state, so that none sees half.
        forks = _native.forks()
        fresh = Producer(self._connection, native, self.sender)
        if self._forks != forks:
            self.__dict__ = fresh.__dict__

    async def send(
        self, to: Recipients, payload: Payload | Message, **options: Unpack[MessageOptions]
    ) -> Pending[PublishAck]:
        """Queues a message, and returns its pending publish ack.

        It waits only while too many sends are in flight, and queues nothing if that wait is interrupted or cancelled.
        A queued message is retried until the cluster answers. The pending result raises `RejectedError` or
        `NotSentError` if the message was not stored, and `OutcomeUnknownError` if it may have been.

        Args:
            to: A client's name, an `Inbox`, a `Queue`, a `Topic`, `BROADCAST`, or a list of clients' names.

        Raises:
            InvalidArgumentError: A name, a size or an option is not valid.
            ClosedError: The producer or the client has ended.
        """
        if self._forks != _native.forks():
            await self._reopen()
        await declare(to)
        outcome = await wait(self._inner.send(recipients(to), encode(payload, options)))
        return self._track(Pending(outcome, _publish_ack))

    async def send_batch(self, to: Recipients, messages: Iterable[Payload | Message]) -> Pending[list[PublishAck]]:
        """Like one `send` per message, at a fraction of the cost.

        A batch is not a transaction. If some messages fail, the pending result raises a `BatchError` that says which.
        A wait that is interrupted or cancelled may leave the first messages queued.
        """
        if isinstance(messages, str | bytes | dict):
            raise TypeError(f"expected a list of messages, not one {type(messages).__name__}")
        if self._forks != _native.forks():
            await self._reopen()
        await declare(to)
        outcome = await wait(self._inner.send_batch(recipients(to), [encode(message, {}) for message in messages]))
        return self._track(Pending(outcome, lambda acks: [PublishAck(*fields) for fields in acks]))

    async def send_with_receipt(
        self, to: Recipients, payload: Payload | Message, **options: Unpack[MessageOptions]
    ) -> TrackedSend:
        """Like `send`, and also asks what becomes of the message. The producer needs a registered `sender`.

        If the producer is closed first, the receipt goes to the sender's inbox as a message with `receipt` set.
        """
        if self._forks != _native.forks():
            await self._reopen()
        await declare(to)
        ack, receipt = await wait(self._inner.send_with_receipt(recipients(to), encode(payload, options)))
        return TrackedSend(self._track(Pending(ack, _publish_ack)), Pending(receipt, self._delivery_outcome))

    def _delivery_outcome(self, data: Any) -> DeliveryOutcome:
        # As a bound method, this keeps the producer from being garbage collected before the receipt has arrived.
        return decode(DeliveryOutcome, data)

    def _track(self, pending: Pending[T]) -> Pending[T]:
        self._in_flight.append(pending)
        self._until_prune -= 1
        if self._until_prune <= 0:
            self._until_prune = _PRUNE_EVERY
            self._prune()
        return pending

    def _prune(self) -> None:
        with self._pruning:
            in_flight = self._in_flight
            while in_flight and (succeeded := in_flight[0]._outcome.succeeded()) is not None:
                pending = in_flight.popleft()
                if not succeeded and not pending._reported:
                    failed = self._unknown if _count_failure(pending)["unknown"] else self._not_stored
                    if len(failed) < _FAILURES_MAX:
                        failed.append(pending)

    async def flush(self) -> None:
        """Waits for the outcomes of all sends so far. It has no timeout, unless the client has a `send_timeout`.

        Raises:
            RestanteError: One of the failures since the last flush that no pending result has raised: the first with
                an unknown outcome, or else the first. Its text counts them all. It does not undo the other sends, whose
                pending results say which were stored.
        """
        if self._forks != _native.forks():
            return
        with self._pruning:
            sends = self._in_flight.copy()
        for pending in sends:
            if not pending.done():
                with suppress(RestanteError):
                    await wait(pending._outcome.wait())
        with self._pruning:
            self._prune()
            failed = [pending for pending in self._unknown + self._not_stored if not pending._reported]
            bound = "at least " if _FAILURES_MAX in (len(self._unknown), len(self._not_stored)) else ""
            self._unknown = []
            self._not_stored = []
        if not failed:
            return
        counts = sum(map(_count_failure, failed), Counter[str]())
        summary = ", ".join(f"{kind} {bound}{counts[kind]}" for kind in ("unknown", "rejected", "not sent"))
        try:
            await failed[0].result()
        except RestanteError as error:
            error.args = (f"{error} (failures in this flush: {summary}; messages that did not fail were stored)",)
            raise

    async def close(self) -> None:
        """Calls `flush`, and closes the producer even if that raises. Idempotent.

        A `with` block that ends with an exception lets the sends complete in the background instead.
        """
        try:
            await self.flush()
        except BaseException:
            self._close_in_background()
            raise
        await super().close()


class Requester(Resource):
    """Sends requests and waits for their replies. Opening it takes several round trips, so reuse it.

    Several threads or tasks may share it. It keeps one reply inbox for each concurrent request until it is closed.
    """

    _inner: _native.Requester

    def __init__(self, connection: Connection, native: _native.Requester, sender: str) -> None:
        super().__init__(connection)
        self._inner = native
        self._sender = sender
        self._forks = _native.forks()

    async def request(
        self, to: Recipients, payload: Payload | Message, *, timeout: Duration = 10, **options: Unpack[MessageOptions]
    ) -> Delivery:
        """Sends a request, and returns the first reply. No responder receives the request after `timeout`.

        Raises:
            NoReplyError: The request was stored, but no reply arrived in time.
            RejectedError: It was not stored.
        """
        if self._forks != _native.forks():
            await self._reopen()
        await declare(to)
        return Delivery(await wait(self._inner.request(recipients(to), encode(payload, options), timeout)))

    async def _reopen(self) -> None:
        """Gives a forked child reply inboxes of its own."""
        if self._closed:
            raise closed("requester")
        self._inner = await self._run(lambda it: it.requester(self._sender))
        self._forks = _native.forks()
