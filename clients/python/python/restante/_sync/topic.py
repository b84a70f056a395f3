# Generated from _async/topic.py by generate_sync.py. Do not edit.
# fmt: off
"""Topics and the readers of retained topics."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import asdict
from typing import Unpack

from .. import _arguments, _native
from .._background import Connection, log
from .._decode import decode
from .._errors import NotFoundError, RejectedError
from .._message import Delivery, Message, MessageOptions, Payload
from .._types import (
    Bookmark,
    CursorInfo,
    Duration,
    Missed,
    Moved,
    PublishAck,
    Retention,
    RetentionOptions,
    Start,
    TopicDetails,
)
from .base import Ackable, Named, Source, ended
from .waiting import wait


class Topic(Named):
    """A topic, such as `orders.new.eu`. Publishing needs no topic, and subscribing or retaining creates it.

    The methods that concern stored messages or cursors raise `RejectedError` unless `retain` was called.

    A handle for a filter, such as `orders.>`, is a family. Retaining it keeps the messages of all matching topics as
    one history, which has the same reads, cursors and limits. `create` and `publish` need a name without wildcards.
    """

    _kind = "topic"

    def publish(self, payload: Payload | Message, **options: Unpack[MessageOptions]) -> PublishAck:
        """Publishes one message as the anonymous sender, and waits until it is durable. For many, use a `Producer`.

        Raises:
            RejectedError: The message was not stored.
            OutcomeUnknownError: It may have been stored. So it may if the wait is interrupted.
        """
        return self._send(payload, options)

    def create(self) -> None:
        """Creates the topic, so that it is listed before it has a subscriber.

        Raises:
            AlreadyExistsError: It exists.
        """
        self._call("create")

    def delete(self) -> None:
        """Deletes the topic with its messages, its cursors, and the subscriptions that name it without wildcards."""
        self._call("delete")

    def info(self) -> TopicDetails:
        """Returns the retention, the offsets and the statistics, if the topic is retained."""
        return decode(TopicDetails, self._call("info"))

    def retain(self, **limits: Unpack[RetentionOptions]) -> None:
        """Keeps the messages that are published from now on. The oldest are removed first.

        If the topic is retained already, the limits that are left out keep their values, and `None` removes a limit.
        The old values are read first, so of two concurrent calls one may undo the other.
        """
        if unknown := limits.keys() - RetentionOptions.__optional_keys__:
            raise TypeError(f"unexpected keyword argument '{min(unknown)}'")
        old = Retention(None, None, None, False)
        if limits.keys() != RetentionOptions.__optional_keys__:
            with suppress(NotFoundError):
                stored = (self.info()).log
                old = stored.retention if stored else old
        self._call("retain", *{**asdict(old), **limits}.values())

    def last_with_key(self, key: str) -> Delivery | None:
        """Returns the last retained message that has `key`, or `None` if there is none."""
        message = self._call("last_with_key", key)
        return None if message is None else Delivery(message)

    def stop_retaining(self) -> None:
        """Deletes the stored messages and the cursors, and keeps no more. Subscriptions stay."""
        self._call("stop_retaining")

    def read(self, start: Start = "earliest") -> TopicReader:
        """Reads the topic from `start`. To continue later, store `TopicReader.bookmark`, or use `cursor`."""
        return self._open(None, start)

    def cursor(self, name: str, start: Start = "earliest") -> TopicReader:
        """Reads the topic through a durable cursor, which acks advance. It is created at `start` if it does not exist.

        A cursor has one reader, so the previous one gets `FencedError`.
        """
        return self._open(name, start)

    def _open(self, cursor: str | None, start: Start) -> TopicReader:
        with self._naming():
            native = self._run(lambda it: it.read_topic(self.name, cursor, _arguments.start(start)))
        return TopicReader(self._connection, native, self.name)

    def cursors(self) -> list[CursorInfo]:
        """Lists the cursors, sorted by name."""
        return decode(list[CursorInfo], self._call("cursors"))

    def cursor_info(self, name: str) -> CursorInfo:
        """Returns a cursor's position and lag."""
        return decode(CursorInfo, self._call("cursor_info", name))

    def move_cursor(self, name: str, to: Start) -> Bookmark:
        """Moves or creates a cursor, and returns its position. Its reader, if it has one, continues from there."""
        return decode(Bookmark, self._call("move_cursor", name, _arguments.start(to)))

    def delete_cursor(self, name: str) -> None:
        """Deletes a cursor. Its reader, if it has one, gets `NotFoundError`."""
        self._call("delete_cursor", name)


class TopicMessage(Ackable):
    """A message from a retained topic. Through a cursor, wait for each `ack_and_send` before the next."""

    __slots__ = ()

    def ack(self) -> None:
        """Advances the cursor past this message and all before it. It returns at once, and needs a cursor to matter."""
        self._inner.ack()


class TopicReader(Source[TopicMessage]):
    """Iterates over a retained topic's stored messages and then its new ones, each once, through failovers.

    Attributes:
        missed: How many offsets retention or a purge removed before they were read. Iterating logs a warning for each
            such gap; `receive_event` returns it instead.
    """

    _inner: _native.TopicReader

    def __init__(self, connection: Connection, native: _native.TopicReader, topic: str) -> None:
        super().__init__(connection)
        self._inner = native
        self._topic = topic
        self.missed = 0

    def _event(self, timeout: Duration | None, follow: bool) -> TopicMessage | Missed | Moved | None:
        event = wait(self._inner.next(follow), timeout)
        if isinstance(event, int):
            self.missed += event
            return Missed(event)
        if isinstance(event, dict):
            return Moved(decode(Bookmark, event))
        return None if event is None else TopicMessage(event)

    def _next(self, timeout: Duration | None, follow: bool = True) -> TopicMessage | None:
        while True:
            event = self._event(timeout, follow)
            if isinstance(event, Missed):
                log.warning("%d messages of topic %s were removed before they were read", event.count, self._topic)
            elif isinstance(event, Moved):
                log.info("the cursor of topic %s was moved; continuing after offset %d", self._topic, event.to.after)
            else:
                return event

    def receive_event(self, timeout: Duration | None = None) -> TopicMessage | Missed | Moved:
        """Like `receive`, and also returns gaps and moves of the cursor."""
        event = self._event(timeout, follow=True)
        if event is None:
            raise ended()
        return event

    def history(self) -> Iterator[TopicMessage]:
        """Iterates until the reader has caught up, instead of waiting for new messages."""
        while (message := self._next(None, follow=False)) is not None:
            yield message

    @property
    def bookmark(self) -> Bookmark:
        """The position after the last message that was returned."""
        return Bookmark(**self._inner.position()[0])

    @property
    def end(self) -> int:
        """The topic's last offset at the time of the latest read."""
        return self._inner.position()[1]

    @property
    def caught_up(self) -> bool:
        """Whether everything up to `end` was returned."""
        return self._inner.position()[2]

    def commit(self) -> None:
        """Acks everything that was returned so far, and waits until the cursor's new position is durable."""
        wait(self._inner.commit())

    def close(self) -> None:
        """Commits the acks so far, and closes the reader. Unacked messages go to the cursor's next reader. Idempotent.

        It also succeeds if the cursor was moved, taken or deleted, although the last acks were then ignored. Call
        `commit` first to find out.
        """
        try:
            super().close()
        except RejectedError as error:
            if error.code not in ("cursor_moved", "cursor_taken", "no_such_cursor"):
                raise
