# Generated from _async/inbox.py by generate_sync.py. Do not edit.
# fmt: off
"""Inboxes and their consumers."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Unpack

from .. import _native
from .._background import Connection
from .._decode import decode
from .._explanation import Explanation
from .._message import StoredMessage
from .._types import Bookmark, Duration, InboxInfo, InboxSettings, Overflow, RetryOptions
from .base import Source, Subscriber, ended
from .nacking import Nackable
from .waiting import wait


class Inbox(Subscriber):
    """The private queue of a registered client. Its methods raise `NotFoundError` if the name is not registered."""

    _kind = "inbox"

    def consume(self, prefetch: int = 256) -> Consumer:
        """Attaches as the inbox's only consumer. The previous one gets `FencedError`; to share work, use a queue.

            with client.inbox("bob").consume() as messages:
                for message in messages:
                    print(message.sender, message.text)
                    message.ack()

        Args:
            prefetch: The most unacked messages, from 1 to 65,536. All of them may be in memory.
        """
        with self._naming():
            return Consumer(self._connection, self._run(lambda it: it.consume_inbox(self.name, prefetch)))

    def info(self) -> InboxInfo:
        """Returns the retry policy and the statistics."""
        return decode(InboxInfo, self._call("info"))

    def why(self) -> Explanation:
        """Counts the messages by the cause of their wait, and says what helps."""
        return decode(Explanation, self._call("why"))

    def settings(self) -> InboxSettings:
        """Returns what `configure` has set."""
        settings, retained = self._call("settings")
        return decode(InboxSettings, {**settings, "retained": retained})

    def configure(
        self,
        *,
        overflow: Overflow = "reject",
        max_bytes: int | None = None,
        retain_messages: int = 0,
        retain_for: Duration | None = None,
    ) -> None:
        """Replaces all four settings. Idempotent.

        Args:
            overflow: What happens when the inbox is full.
            max_bytes: The size at which it is full. Default: the cluster's quota.
            retain_messages: How many acked messages to keep for `retained`.
            retain_for: How long to keep each after its ack. Default: no limit.
        """
        self._call("configure", overflow, max_bytes, retain_messages, retain_for)

    def set_retry(self, **options: Unpack[RetryOptions]) -> None:
        """Changes how often and how soon failed messages are retried, and where they go afterwards."""
        self._call("set_retry", options)

    def peek(self, after: Bookmark | None = None) -> Iterator[StoredMessage]:
        """Iterates over the unacked messages without consuming them."""
        return self._pages("peek", after, StoredMessage)

    def retained(self, after: Bookmark | None = None) -> Iterator[StoredMessage]:
        """Iterates over the acked messages that the inbox retains. See `configure`."""
        return self._pages("retained", after, StoredMessage)


class InboxMessage(Nackable):
    """A message from an inbox's consumer. Unless it is acked or nacked, the next consumer gets it again."""

    __slots__ = ()

    def ack(self) -> None:
        """Acks this message and no other. It returns at once; `Consumer.flush` waits until the ack is durable."""
        self._inner.ack()


class Consumer(Source[InboxMessage]):
    """Iterates over an inbox's messages in order, through failovers. They can be acked in any order.

    Receiving raises `FencedError` if another consumer takes over, and `NotFoundError` if the name is deregistered.
    """

    _inner: _native.Consumer

    def __init__(self, connection: Connection, native: _native.Consumer) -> None:
        super().__init__(connection)
        self._inner = native

    def _next(self, timeout: Duration | None) -> InboxMessage | None:
        message = wait(self._inner.next(), timeout)
        return None if message is None else InboxMessage(message)

    @property
    def registration(self) -> int | None:
        """The id of the registration that owns the inbox."""
        return self._inner.registration()

    def receive_batch(self, limit: int = 1000, timeout: Duration | None = None) -> list[InboxMessage]:
        """Like `receive`, and also returns the messages that have arrived after the first, up to `limit` in all."""
        batch = wait(self._inner.next_batch(limit), timeout)
        if batch is None:
            raise ended()
        return [InboxMessage(message) for message in batch]

    def ack_up_to(self, offset: int) -> None:
        """Acks every received message up to and including `offset`. It returns at once."""
        self._inner.ack_up_to(offset)

    def flush(self) -> None:
        """Waits until all acks so far are durable.

        Raises:
            FencedError: They can no longer take effect.
        """
        wait(self._inner.flush())
