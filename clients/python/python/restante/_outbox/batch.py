"""Sends the rows that a relay has leased."""

from __future__ import annotations

import functools
import json
import logging
import time
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from .. import AuthenticationError, InvalidArgumentError, NotFoundError, Producer, RejectedError
from ..tasks import Tasks
from .records import RecordTopic
from .table import LEASE_SECONDS, Entry, Row

log = logging.getLogger("restante.outbox")

# A producer retries without end. The relay gives its rows back after this long without a publish ack.
_ACK_SECONDS_MAX = 30


class Batch:
    """The outcomes of one lease.

    Attributes:
        sent: The ids of the rows that may be deleted.
        rejected: Why each of the other rows was rejected, unless its outcome is unknown or it was not tried.
    """

    def __init__(self, tasks: Tasks, producer: Producer, records: RecordTopic | None) -> None:
        self._tasks = tasks
        self._producer = producer
        self._records = records
        self.sent: set[int] = set()
        self.rejected: dict[int, str] = {}
        self._unrecorded: list[tuple[Row, str]] = []

    def send(self, rows: Sequence[Row]) -> None:
        """A key has one row in flight. Otherwise a full queue could reject one, and then have room for the next."""
        deadline = time.monotonic() + LEASE_SECONDS / 3
        by_key: dict[object, deque[Row]] = {}
        for row in rows:
            by_key.setdefault(row.order_key or row.id, deque()).append(row)
        keys = list(by_key.values())
        while keys and time.monotonic() < deadline:
            heads = [key.popleft() for key in keys]
            self._send_together(heads)
            keys = [key for key, head in zip(keys, heads, strict=True) if key and head.id not in self.rejected]
        if self._records and self._unrecorded:
            self._write_records(self._records)
        for id, error in list(self.rejected.items())[:1]:
            log.error("%d jobs were rejected, and stay in the outbox; row %d: %s", len(self.rejected), id, error)

    def _send_together(self, rows: Sequence[Row]) -> None:
        for queue in {row.queue for row in rows} - self._tasks._declared:
            with self._catch_rejection(*(row for row in rows if row.queue == queue)):
                self._tasks._enqueuer.declare(queue)
        in_flight = []
        for row in rows:
            if row.id not in self.rejected:
                with self._catch_rejection(row):
                    entry = Entry.model_validate_json(row.entry)
                    ack = self._producer.send(self._tasks.client.queue(row.queue), entry.message())
                    in_flight.append((row, entry.record, ack))
        for row, record, ack in in_flight:
            with self._catch_rejection(row):
                job = ack.result(_ACK_SECONDS_MAX).id
                if self._records and record is not None:
                    self._unrecorded.append((row, json.dumps({**record, "queue": row.queue, "job": job})))
                else:
                    self.sent.add(row.id)

    @contextmanager
    def _catch_rejection(self, *rows: Row) -> Iterator[None]:
        """A row that this version cannot read counts as rejected too."""
        try:
            yield
        except AuthenticationError:
            raise
        except (RejectedError, KeyError, TypeError, ValueError) as error:
            for row in rows:
                if isinstance(error, RejectedError) and error.code == "key_reused":
                    # The key has its job. Keeping the row would make a second one once the key has expired.
                    log.error("dropping job %s for queue %s from the outbox: %s", row.uid, row.queue, error)
                    self.sent.add(row.id)
                    continue
                self.rejected[row.id] = f"{type(error).__name__}: {error}"
                if isinstance(error, NotFoundError):
                    self._tasks._declared.discard(row.queue)

    def _write_records(self, records: RecordTopic) -> None:
        """A rejected record does not keep its row, which would be sent again after the idempotency window."""
        acks = []
        problems = list[str | None]()
        for row, record in self._unrecorded:
            try:
                records.declare()
                acks.append(self._producer.send(records.topic, record, key=f"enqueued:{row.uid}"))
            except (RejectedError, InvalidArgumentError) as error:
                problems.append(str(error))
        problems += (records.confirm(functools.partial(ack.result, _ACK_SECONDS_MAX)) for ack in acks)
        self.sent.update(row.id for row, _ in self._unrecorded)
        if problem := next(filter(None, problems), None):
            log.warning("cannot record the ids of some jobs in topic %s: %s", records.topic.name, problem)
