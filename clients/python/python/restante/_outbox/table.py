"""The outbox's rows, and the statements on them. The SQL is common to PostgreSQL, MySQL and SQLite.

| Column | Meaning |
|---|---|
| `id` | The order of the rows. It must never be reused, because a stalled relay may still delete by it. |
| `uid` | The id that the application knows. |
| `order_key` | A hash of the queue and the ordering or debounce key, or empty. |
| `entry`, `size` | The `Entry` as JSON, and its length. |
| `created_ms`, `retry_ms` | Unix times. Until `retry_ms`, the row is leased to a relay or waits after a rejection. |
| `rejections`, `error` | How often the cluster has rejected the job, and the last reason. |
"""

from __future__ import annotations

import hashlib
import json
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any, NamedTuple, Protocol, TypeAlias, TypeVar

import pydantic

from .. import Message, _arguments, _native
from ..tasks import _spans
from ..tasks._task import Call

T = TypeVar("T")

BATCH_ROWS = 500
BATCH_BYTES = 2 << 20
LEASE_SECONDS = 15
_BACKOFF_SECONDS_MAX = 60
# A pass has the database skip the rows of about this many blocked keys, and reads those of further ones.
_BLOCKED_KEYS_MAX = 400
_ERROR_CHARACTERS_MAX = 1000

Execute: TypeAlias = Callable[[str, Mapping[str, Any]], Any]
"""Runs a statement with parameters like `:name`. Returns the rows of a query, or else how many rows it has matched."""


class Transact(Protocol):
    def __call__(self, work: Callable[[Execute], T], /) -> T:
        """Calls `work` in a transaction, which rolls back if that raises."""


@dataclass(frozen=True)
class OutboxStatus:
    """The jobs that are committed, but not yet in their queues."""

    waiting: int
    """Their number."""
    rejected: int
    """How many of them the cluster has rejected. The table's column `error` has the reasons."""
    oldest: timedelta | None
    """The age of the oldest one."""


class Entry(pydantic.BaseModel):
    """A job. Every relay must make the same message of it, or the cluster would not recognize a duplicate."""

    payload: str
    options: dict[str, Any]
    idempotency_key: str
    """In hexadecimal."""
    deliver_at: datetime | None
    record: dict[str, Any] | None
    """What the relay publishes to the `RecordTopic`, with the members `queue` and `job` added."""

    def message(self) -> Message:
        options = {
            **self.options,
            "headers": [tuple(header) for header in self.options["headers"]],
            "idempotency_key": bytes.fromhex(self.idempotency_key),
            "deliver_at": self.deliver_at,
        }
        return Message._wrap(_native.Message(self.payload.encode(), _arguments.without_none(options)))


class Row(NamedTuple):
    id: int
    uid: str
    queue: str
    order_key: str
    entry: str
    rejections: int


def new_row(uid: str, call: Call[Any], record: dict[str, Any] | None) -> dict[str, Any]:
    """Returns the values to insert. Hooks and tracing add their headers now, in the caller's context."""
    with _spans.messages([call]) as (message,):
        options = {**call._options, "headers": message.headers}
    for name in options.keys() & {"delay", "ttl", "debounce", "max_wait"}:
        options[name] = _arguments.seconds(options[name])
    key = options.pop("idempotency_key", None)
    deliver_at = options.pop("deliver_at", None)
    # Two calls with the application's own key must make equal messages, so their delay stays relative.
    if key is None:
        key = f"outbox-{uid}"
        if delay := options.pop("delay", None):
            deliver_at = datetime.now(UTC) + timedelta(seconds=delay)
    entry = Entry(
        payload=call.payload.decode(),
        options=options,
        idempotency_key=(key.encode() if isinstance(key, str) else key).hex(),
        deliver_at=deliver_at,
        record=record,
    )
    # Of debounced jobs, the one that was written last must be sent last.
    order_key = options.get("key", options["unique_key"] if "debounce" in options else None)
    # ASCII fits every character set that the database may have.
    text = json.dumps(entry.model_dump(mode="json"), separators=(",", ":"))
    return {
        "uid": uid,
        "queue": call.queue,
        "order_key": "" if order_key is None else digest(call.queue, order_key),
        "entry": text,
        "size": len(text),
        "created_ms": _now_ms(),
        "retry_ms": 0,
        "rejections": 0,
    }


def digest(queue: str, key: str | bytes) -> str:
    return hashlib.sha256(queue.encode() + b"\0" + (key.encode() if isinstance(key, str) else key)).hexdigest()[:32]


def _now_ms() -> int:
    return time.time_ns() // 1_000_000


def _among(ids: Iterable[int]) -> str:
    return f"id IN ({', '.join(f'{id:d}' for id in ids)})"


def _has_key(keys: set[str]) -> tuple[str, dict[str, str]]:
    """Returns a condition and its parameters."""
    values = {f"key{number}": key for number, key in enumerate(keys)}
    return f"order_key IN (:{', :'.join(values)})" if keys else "1 = 0", values


class _Taken(Exception):
    """Another relay was faster."""


class Table:
    """The table with the quoted name `name`, through one connection."""

    def __init__(self, name: str, transact: Transact) -> None:
        self._name = name
        self._transact = transact

    def _run(self, statement: str, **parameters: object) -> Any:
        return self._transact(lambda execute: execute(statement, parameters))

    def last_id(self) -> int | None:
        ((last,),) = self._run(f"SELECT MAX(id) FROM {self._name}")
        return None if last is None else int(last)

    def status(self) -> OutboxStatus:
        ((waiting, rejected, created),) = self._run(f"SELECT COUNT(*), COUNT(error), MIN(created_ms) FROM {self._name}")
        return OutboxStatus(waiting, rejected, timedelta(milliseconds=max(0, _now_ms() - created)) if waiting else None)

    def batches(self, last: int) -> Iterator[list[int]]:
        """Yields the ids of the rows up to `last` that are due, except those that wait for another row of their key.

        One query with `NOT EXISTS` would do, but takes quadratic time while a sudden backlog has no statistics.
        """
        after = 0
        blocked = set[str]()
        while after < last and (page := self._page(after, last, blocked)):
            after = max(page)
            left_behind = {}
            if keys := set(page.values()) - {""}:
                has_key, values = _has_key(keys)
                others = f"{has_key} AND id < :after AND NOT ({_among(page)})"
                query = f"SELECT order_key, MIN(id) FROM {self._name} WHERE {others} GROUP BY order_key"
                left_behind = dict(self._run(query, after=after, **values))
            if len(blocked) < _BLOCKED_KEYS_MAX:
                blocked.update(left_behind)
            if ids := [id for id, key in page.items() if id <= left_behind.get(key, id)]:
                yield ids

    def _page(self, after: int, last: int, blocked: set[str]) -> dict[int, str]:
        """Returns the `order_key` of the next due rows, by id."""
        is_blocked, values = _has_key(blocked)
        due = f"id > :after AND id <= :last AND retry_ms <= :now AND NOT ({is_blocked})"
        query = f"SELECT id, order_key, size FROM {self._name} WHERE {due} ORDER BY id LIMIT {BATCH_ROWS}"
        page = dict[int, str]()
        total = 0
        for id, key, size in self._run(query, after=after, last=last, now=_now_ms(), **values):
            if (total := total + size) > BATCH_BYTES and page:
                break
            page[id] = key
        return page

    def lease(self, ids: Sequence[int]) -> list[Row]:
        """Leases all of the rows or none, because a part could overtake the other rows of its key."""

        def take(execute: Execute) -> list[Row]:
            times = {"now": _now_ms(), "until": _now_ms() + LEASE_SECONDS * 1000}
            update = f"UPDATE {self._name} SET retry_ms = :until WHERE {_among(ids)} AND retry_ms <= :now"
            if execute(update, times) != len(ids):
                raise _Taken
            query = f"SELECT {', '.join(Row._fields)} FROM {self._name} WHERE {_among(ids)} ORDER BY id"
            return [Row(*row) for row in execute(query, {})]

        try:
            return self._transact(take)
        except _Taken:
            return []

    def settle(self, rows: Sequence[Row], sent: set[int], rejected: Mapping[int, str]) -> None:
        """Deletes the rows that were sent, defers those that were rejected, and releases the others."""
        alike: dict[tuple[int, str], list[int]] = {}
        for row in rows:
            if row.id in rejected:
                backoff = min(2 ** min(row.rejections, 10), _BACKOFF_SECONDS_MAX)
                error = rejected[row.id].encode("unicode_escape").decode()[:_ERROR_CHARACTERS_MAX]
                alike.setdefault((backoff, error), []).append(row.id)

        def write(execute: Execute) -> None:
            if sent:
                execute(f"DELETE FROM {self._name} WHERE {_among(sent)}", {})
            for (backoff, error), ids in alike.items():
                changes = "retry_ms = :retry, rejections = rejections + 1, error = :error"
                values = {"retry": _now_ms() + backoff * 1000, "error": error}
                execute(f"UPDATE {self._name} SET {changes} WHERE {_among(ids)}", values)
            if others := {row.id for row in rows} - sent - rejected.keys():
                execute(f"UPDATE {self._name} SET retry_ms = 0 WHERE {_among(others)}", {})

        self._transact(write)
