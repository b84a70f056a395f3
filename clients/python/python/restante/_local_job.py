"""A job that lives in this process, for unit tests and for tasks that are called directly."""

from __future__ import annotations

import threading
from collections.abc import Callable
from dataclasses import asdict, dataclass, field
from datetime import UTC, datetime, timedelta
from types import EllipsisType
from typing import Any, Literal

from . import _errors, _native
from ._jobs import Dependency
from ._types import Address, Duration, Interruption


@dataclass(frozen=True, slots=True)
class Settlement:
    """How a job was settled."""

    kind: Literal["ack", "retry", "postpone", "release", "dead_letter", "decline"]
    result: bytes | None = None
    """The result or the reply that an ack came with."""
    error: str | None = None
    """The error of a retry, or the reason for a dead letter or a decline."""
    delay: timedelta | None = None
    """The delay of a retry or a postponement, if one was given."""
    sent: tuple[tuple[Address, bytes], ...] = ()
    """The destination and the payload of each message of an `ack_and_send`."""


class _Done:
    """An `Operation` or an `Outcome` that has succeeded."""

    def __init__(self, result: object = None) -> None:
        self._result = result

    def poll(self) -> object:
        return self._result

    def cancel(self) -> None: ...

    def succeeded(self) -> bool:
        return True

    def wait(self) -> _Done:
        return self


class _Interrupted:
    """The `Operation` that waits for a job's interruption."""

    def __init__(self, job: LocalDelivery) -> None:
        self._job = job

    def poll(self) -> Interruption | EllipsisType:
        return self._job.interruption or ...

    def poll_or_sleep(self, seconds: float) -> Interruption | EllipsisType:
        self._job.woken.wait(seconds)
        return self.poll()

    def poll_or_notify(self, notifier: _native.Notifier, token: int) -> Interruption | EllipsisType:
        self._job.wakers[self] = lambda: notifier.wake(token)
        return self.poll()

    def cancel(self) -> None:
        self._job.wakers.pop(self, None)


def _delay(delay: Duration) -> timedelta:
    delay = delay if isinstance(delay, timedelta) else timedelta(seconds=delay)
    if delay < timedelta():
        raise _errors.invalid(f"a duration must be finite and not negative, but is {delay.total_seconds()} seconds")
    return delay


def _payload(message: bytes | _native.Message) -> bytes:
    return message if isinstance(message, bytes) else message.payload


@dataclass(eq=False, kw_only=True)
class LocalDelivery:
    """Has the interface of `_native.Delivery`, and records what is done with it."""

    payload: bytes = b""
    headers: list[tuple[str, str]] = field(default_factory=list)
    queue: str = "default"
    id: int = 1
    attempt: int = 1
    delivery_count: int = 1
    key: str | None = None
    group: str | None = None
    priority: int = 0
    history: dict[str, Any] | None = None
    timestamp: datetime = field(default_factory=lambda: datetime.now(UTC))
    awaited: list[Dependency] = field(default_factory=list)

    interruption: Interruption | None = None
    settlement: Settlement | None = None
    reports: list[str] = field(default_factory=list)
    pauses: list[timedelta] = field(default_factory=list)
    woken: threading.Event = field(default_factory=threading.Event)
    wakers: dict[object, Callable[[], None]] = field(default_factory=dict)

    offset = producer = sequence = 1
    missed = 0
    sender = "anonymous"
    suspect = starts_once = malformed = False
    ttl_ms = topic = reply_to = receipt = None

    @property
    def redelivered(self) -> bool:
        return self.delivery_count > 1

    @property
    def settled(self) -> bool:
        return self.settlement is not None

    def interrupt(self, interruption: Interruption) -> None:
        self.interruption = interruption
        self.woken.set()
        for wake in list(self.wakers.values()):
            wake()

    def interrupted(self) -> _Interrupted:
        return _Interrupted(self)

    def _settle(self, settlement: Settlement) -> _Done:
        if self.settled:
            raise _errors.build("lease_ended", "Settled", "the job was already acked or nacked", [])
        # The cluster ignores the settlement of a job whose lease has ended.
        if self.interruption is None:
            self.settlement = settlement
        return _Done()

    def ack(self) -> _Done:
        return self._settle(Settlement("ack"))

    def complete(self, result: bytes | _native.Message) -> _Done:
        if (size := len(_payload(result))) > _native.RESULT_BYTES_MAX:
            raise _errors.invalid(f"the result has {size} bytes; the limit is {_native.RESULT_BYTES_MAX}")
        return self._settle(Settlement("ack", result=_payload(result)))

    def reply(self, reply: bytes | _native.Message) -> _Done:
        return self._settle(Settlement("ack", result=_payload(reply)))

    def as_reply(self, reply: bytes | _native.Message) -> _native.Message:
        return _native.Message(reply, {}) if isinstance(reply, bytes) else reply

    def ack_and_send(self, results: list[tuple[Any, bytes | _native.Message]], wait_if_full: bool) -> _Done:
        return self._settle(Settlement("ack", sent=tuple((Address(*to), _payload(sent)) for to, sent in results)))

    def release(self) -> _Done:
        return self._settle(Settlement("release"))

    def retry(self, error: str | None, delay: Duration | None, max_attempts: int | None = None) -> _Done:
        if max_attempts is not None and self.attempt >= max_attempts:
            return self._settle(Settlement("dead_letter", error=error))
        return self._settle(Settlement("retry", error=error, delay=None if delay is None else _delay(delay)))

    def decline(self, reason: str, build: str | None) -> _Done:
        return self._settle(Settlement("decline", error=reason))

    def give_up(self, reason: str) -> _Done:
        return self.release()

    def postpone(self, delay: Duration) -> _Done:
        return self._settle(Settlement("postpone", delay=_delay(delay)))

    def dead_letter(self, reason: str) -> _Done:
        return self._settle(Settlement("dead_letter", error=reason))

    def progress(self, text: str) -> _Done:
        self.reports.append(text)
        return _Done()

    def pause_queue(self, duration: Duration) -> _Done:
        self.pauses.append(_delay(duration))
        return _Done()

    def dependencies(self, start: int, limit: int) -> _Done:
        items = [asdict(it) | {"result": it.result and it.result.payload} for it in self.awaited[start:]]
        return _Done({"items": items, "more": False})

    def extend(self, duration: Duration) -> _Done:
        _delay(duration)
        return _Done()
