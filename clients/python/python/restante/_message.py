"""Messages to send, and what can be read from received ones."""

import json
from collections.abc import Iterable, Mapping
from datetime import datetime, timedelta
from typing import Any, Literal, Self, TypeAlias, Unpack

from . import _arguments, _native
from ._decode import decode, variant
from ._errors import invalid
from ._jobs import JobReference, UniqueOptions, WaitOptions
from ._types import Address, Bookmark, DeadLetter, DeliveryReceipt, Duration

Payload: TypeAlias = bytes | bytearray | memoryview | str | Mapping[str, Any] | list[Any]
"""Bytes are sent as they are, a `str` as UTF-8, and a mapping or a list as JSON with a `content-type` header."""


class MessageOptions(UniqueOptions, WaitOptions, total=False):
    """The keyword arguments of `Message` and of the methods that send one."""

    headers: Mapping[str, str] | Iterable[tuple[str, str]] | None
    """As pairs, names may repeat. The order is kept."""
    key: str | None
    """A queue runs the messages of one key one at a time and in order. A retained topic can keep only the last."""
    group: str | None
    """A queue serves its groups in turn, so that one customer's backlog does not delay another's jobs."""
    priority: int | None
    """From 0, the default, to 3. A queue leases higher priorities first, but never reorders a key."""
    ttl: Duration | None
    """The message is discarded if it has not been delivered this long after it was due."""
    delay: Duration | None
    """The message is durable at once, and is delivered after this long."""
    deliver_at: datetime | None
    """Like `delay`, for an instant with a time zone."""
    idempotency_key: str | bytes | None
    """Within 24 hours by default, a sender's same message with this key is stored only once per destination."""
    mandatory: bool | None
    """Rejects a publish that matches no subscription, unless the topic is retained."""
    expects: int | None
    """The job also waits for this many jobs that are sent later as `awaited_by` it: at most a million."""
    expect_timeout: Duration | None
    """It is dead-lettered if some of those are missing and none has arrived for this long. Default: 5 minutes."""
    barrier: bool | None
    """The job needs no worker: it is acked when its dependencies are."""
    awaited_by: JobReference | None
    """The job that `expects` this one as its next dependency."""


class Message:
    """A payload with options. Batches and `ack_and_send` need this; the other methods take options as keywords.

    A payload may have up to 4 MiB, unless the server sets another ``--max-payload``.
    """

    __slots__ = ("_inner",)

    def __init__(self, payload: Payload, **options: Unpack[MessageOptions]) -> None:
        self._inner = _build(payload, options)

    @classmethod
    def json(cls, value: object, **options: Unpack[MessageOptions]) -> Self:
        """Makes a JSON message of any value, including a string, a number or `None`."""
        return cls._wrap(_build(value, options, as_json=True))

    @classmethod
    def _wrap(cls, native: _native.Message) -> Self:
        message = cls.__new__(cls)
        message._inner = native
        return message


def native_options(options: MessageOptions) -> dict[str, Any]:
    """The options as `_native.Message` takes them, with the headers as a new list."""
    given = _arguments.without_none(options)
    headers = given.get("headers", ())
    if isinstance(headers, str | bytes) or not isinstance(headers, Iterable):
        raise TypeError(f"argument 'headers': expected a dict or a list of pairs, not {type(headers).__name__}")
    given["headers"] = list(headers.items() if isinstance(headers, Mapping) else map(tuple, headers))
    if "deliver_at" in given:
        _arguments.instant(given["deliver_at"], "deliver_at")
    if "debounce" in given and given.keys() & {"delay", "deliver_at"}:
        raise invalid("a job with debounce cannot have delay or deliver_at, because debounce is its delay")
    if "depends_on" in given:
        if not isinstance(jobs := given["depends_on"], Iterable):
            raise TypeError(f"argument 'depends_on': expected a list of handles, not {type(jobs).__name__}")
        given["depends_on"] = [_arguments.job("depends_on", job) for job in jobs]
    if "awaited_by" in given:
        given["awaited_by"] = _arguments.job("awaited_by", given["awaited_by"])
    return given


def _build(payload: object, options: MessageOptions, as_json: bool = False) -> _native.Message:
    given = native_options(options)
    headers = given["headers"]
    if as_json or isinstance(payload, Mapping | list):
        value = dict(payload) if isinstance(payload, Mapping) else payload
        payload = json.dumps(value, separators=(",", ":"), ensure_ascii=False, allow_nan=False)
        if all(name.lower() != "content-type" for name, _ in headers):
            headers.append(("content-type", "application/json"))
    if isinstance(payload, str):
        return _native.Message(payload.encode(), given)
    if isinstance(payload, bytes | bytearray | memoryview):
        return _native.Message(bytes(payload), given)
    raise TypeError(f"a payload is bytes, a str, a dict or a list, not {type(payload).__name__}; see Message.json")


def encode(payload: Payload | Message, options: MessageOptions) -> bytes | _native.Message:
    if options:
        if isinstance(payload, Message):
            raise TypeError("a Message has its own options; pass them to Message()")
    elif isinstance(payload, bytes):
        return payload
    elif isinstance(payload, str):
        return payload.encode()
    elif isinstance(payload, Message):
        return payload._inner
    return _build(payload, options)


def encode_result(value: object) -> bytes | _native.Message:
    """Like `encode`, but `None` is empty, and any other value is JSON."""
    if value is None:
        return b""
    if isinstance(value, bytes | bytearray | memoryview | str | Message):
        return encode(value, {})
    return _build(value, {}, as_json=True)


class Delivery:
    """A message that was received or read."""

    __slots__ = ("_inner",)

    def __init__(self, native: _native.Delivery) -> None:
        self._inner = native

    def __repr__(self) -> str:
        return f"<{type(self).__name__} offset={self.offset} sender={self.sender!r} bytes={len(self.payload)}>"

    @property
    def payload(self) -> bytes:
        """The payload. Each access copies it."""
        return self._inner.payload

    @property
    def text(self) -> str:
        """The payload as UTF-8. Raises `UnicodeDecodeError` for anything else."""
        return self._inner.payload.decode()

    def json(self) -> Any:
        """Parses the payload as JSON. Raises `ValueError` for anything else."""
        return json.loads(self._inner.payload)

    @property
    def headers(self) -> dict[str, str]:
        """The first value of each header."""
        headers: dict[str, str] = {}
        for name, value in self._inner.headers:
            headers.setdefault(name, value)
        return headers

    @property
    def header_list(self) -> list[tuple[str, str]]:
        """All headers in order, including repeated ones."""
        return self._inner.headers

    @property
    def offset(self) -> int:
        """The message's place in its inbox, queue or retained topic, counting from 1."""
        return self._inner.offset

    @property
    def id(self) -> int:
        """The message's id in the cluster, as in its publish ack. In a queue it is the job's id."""
        return self._inner.id

    @property
    def sender(self) -> str:
        """The name of the client that sent it, or `"anonymous"`."""
        return self._inner.sender

    @property
    def producer(self) -> int:
        """The id of the producer that sent it."""
        return self._inner.producer

    @property
    def sequence(self) -> int:
        """Its number within that producer."""
        return self._inner.sequence

    @property
    def timestamp(self) -> datetime:
        """When the cluster accepted it, in UTC. Clocks can be corrected, so use `offset` for order."""
        return self._inner.timestamp

    @property
    def topic(self) -> str | None:
        """The topic that it was published to, if any."""
        return self._inner.topic

    @property
    def key(self) -> str | None:
        """The key that it was sent with, if any."""
        return self._inner.key

    @property
    def group(self) -> str | None:
        """The group that it was sent with, if any."""
        return self._inner.group

    @property
    def priority(self) -> int:
        """Its priority, from 0 to 3."""
        return self._inner.priority

    @property
    def ttl(self) -> timedelta | None:
        """The time that it had left when it was received, if it has a TTL or is a request."""
        left = self._inner.ttl_ms
        return None if left is None else decode(timedelta, left)

    @property
    def redelivered(self) -> bool:
        """Whether an earlier consumer may have received it."""
        return self._inner.redelivered

    @property
    def missed(self) -> int:
        """How many publishes its inbox or queue has missed just before or after it. One message reports each gap."""
        return self._inner.missed

    @property
    def delivery_count(self) -> int:
        """Which delivery this is, counting from 1. Releases count too. In an inbox it is a lower bound."""
        return self._inner.delivery_count

    @property
    def attempt(self) -> int:
        """Which attempt this is in the current queue or inbox, counting from 1."""
        return self._inner.attempt

    @property
    def last_error(self) -> str | None:
        """Why the previous attempt failed, if that is known. For an exception, the traceback follows its first line."""
        error: str | None = (self._inner.history or {}).get("last_error")
        return error

    @property
    def dead_letter_info(self) -> DeadLetter | None:
        """Where it came from and why, if it is in a dead-letter queue."""
        dead_letter = (self._inner.history or {}).get("dead_letter")
        return None if dead_letter is None else decode(DeadLetter, dead_letter)

    @property
    def receipt(self) -> DeliveryReceipt | None:
        """Set if this is a delivery receipt instead of a message."""
        receipt = self._inner.receipt
        return None if receipt is None else decode(DeliveryReceipt, receipt)

    @property
    def malformed(self) -> bool:
        """Whether the sender encoded it incorrectly. If so, it has no headers, and `payload` holds the raw bytes."""
        return self._inner.malformed

    @property
    def reply_to(self) -> str | None:
        """The inbox to send a reply to, if it is a request."""
        return self._inner.reply_to

    def as_reply(self, payload: Payload | Message, **options: Unpack[MessageOptions]) -> Message:
        """Makes a reply to this request, for sending to `reply_to` later or through a producer."""
        return Message._wrap(self._inner.as_reply(encode(payload, options)))


class StoredMessage(Delivery):
    """A message that was read without being consumed.

    Attributes:
        bookmark: Its position, from which another read can continue.
    """

    __slots__ = ("bookmark",)

    def __init__(self, native: _native.Delivery, log: int) -> None:
        super().__init__(native)
        self.bookmark = Bookmark(log, native.offset)


class QueuedMessage(StoredMessage):
    """A message that `Queue.peek` or `Queue.dead_letters` has found.

    Attributes:
        state: `"blocked"` means that it waits for an earlier message with the same key.
        retry_at: When a `"retrying"` message becomes ready.
    """

    __slots__ = ("retry_at", "state")

    def __init__(self, native: _native.Delivery, log: int, state: Any) -> None:
        super().__init__(native, log)
        name: Any
        name, details = variant(state)
        self.state: Literal["ready", "in_flight", "blocked", "retrying"] = name
        self.retry_at = decode(datetime, details["at"]) if details else None


class DelayedMessage(Delivery):
    """A delayed message that is not due yet. It has no offset.

    Attributes:
        delay_id: Identifies it in `Client.cancel_delayed`. It is the id in the publish ack.
        to: Its destination. A message for several clients is listed once for each.
        due: When it is delivered.
    """

    __slots__ = ("delay_id", "due", "to")

    def __init__(self, native: _native.Delivery, delay_id: int, to: Any, due: datetime) -> None:
        super().__init__(native)
        self.delay_id = delay_id
        self.to = decode(Address, to)
        self.due = due
