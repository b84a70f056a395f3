# Generated from _async/schedule.py by generate_sync.py. Do not edit.
# fmt: off
"""Schedules: messages that the cluster sends by a cron expression or at an interval."""

from __future__ import annotations

from datetime import tzinfo
from typing import Any, Unpack

from .. import _arguments
from .._arguments import Addressed
from .._background import Connection
from .._decode import decode
from .._errors import invalid, naming
from .._message import MessageOptions, Payload, encode
from .._types import Duration, ScheduleInfo, ScheduleOptions
from .base import Handle


def definition(
    to: Addressed, payload: Payload, cron: str | None, zone: str | tzinfo | None, every: Duration | None, **options: Any
) -> object:
    """The arguments of `Schedule.put`, as the native module takes them."""
    if (cron is None) == (every is None):
        raise invalid("give either cron or every")
    if cron is None and zone is not None:
        raise invalid("an interval has no time zone; use cron, or leave out zone")
    timing = every if cron is None else (cron, "UTC" if zone is None else str(zone))
    rest = _arguments.without_none(options)
    content = MessageOptions(
        headers=rest.pop("headers", None), key=rest.pop("key", None), group=rest.pop("group", None)
    )
    return timing, _arguments.destination(to), encode(payload, content), rest


class Schedule(Handle):
    """A message that the cluster sends once for each occurrence, through failovers and with no program running.

    It acts with the current permissions of the user who has put it. Except for `put`, its methods raise `NotFoundError`
    if it is missing.

    Attributes:
        name: The schedule's name.
    """

    def __init__(self, connection: Connection, name: str) -> None:
        super().__init__(connection)
        self.name = _arguments.text("name", name)

    def __repr__(self) -> str:
        return f"<Schedule {self.name!r}>"

    def _call(self, request: str, *arguments: object) -> Any:
        return self._request(f"schedule_{request}", self.name, *arguments)

    def put(
        self,
        to: Addressed,
        payload: Payload = b"",
        *,
        cron: str | None = None,
        zone: str | tzinfo | None = None,
        every: Duration | None = None,
        **options: Unpack[ScheduleOptions],
    ) -> bool:
        """Creates or replaces the schedule, and returns whether it is new. Every program can call this at its start.

        The schedule stays paused if it is, and keeps its place unless its timing changes.

            client.schedule("report").put(reports, {"kind": "daily"}, cron="0 9 * * MON-FRI", zone="Europe/Paris")

        Args:
            to: A `Queue` or a `Topic`.
            payload: With the headers, at most 12 KiB.
            cron: Five fields from the minute to the day of the week, or six with the second first. Check a
                line from another scheduler with the `warnings` and `next` of `info`.
            zone: The time zone of `cron`, as an IANA name or a `ZoneInfo`. Default: UTC.
            every: An interval of at least 1 s, in place of `cron`. The occurrences are its multiples since the Unix
                epoch, so an hourly schedule is due on the hour.

        Raises:
            InvalidArgumentError: There is not exactly one of `cron` and `every`.
            RejectedError: The expression, the zone or an option is not valid. Nothing was changed.
        """
        schedule = definition(to, payload, cron, zone, every, **options)
        with naming(*_arguments.destination(to)):
            return bool(self._call("put", schedule))

    def info(self) -> ScheduleInfo:
        """Returns the definition, the next occurrences and what it has done so far."""
        return decode(ScheduleInfo, self._call("info"))

    def pause(self) -> None:
        """Stops sending. The occurrences until `resume` do not count as missed. Idempotent."""
        self._call("pause")

    def resume(self) -> None:
        """Undoes `pause`. Idempotent."""
        self._call("resume")

    def run_now(self) -> int:
        """Sends the message now, even if the schedule is paused or its previous job is running, and returns its id."""
        return int(self._call("run_now"))

    def delete(self) -> None:
        """Deletes the schedule. The messages that it has sent stay."""
        self._call("delete")
