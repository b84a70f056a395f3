"""Schedules."""

from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

import restante
from restante import Client, Queue


def test_cron_schedule_is_managed(client: Client, queue: Queue, name: str) -> None:
    schedule = client.schedule(name)
    options = restante.ScheduleOptions(group="g", priority=2, ttl=3600, missed="all", missed_after=5, overlap="skip")
    assert schedule.put(queue, {"kind": "leap"}, cron="0 9 29 2 *", zone="Asia/Tokyo", **options)
    info = schedule.info()
    assert (info.to, info.cron, info.zone, info.every) == (queue.address, "0 9 29 2 *", "Asia/Tokyo", None)
    assert (info.payload, info.priority, info.ttl) == (b'{"kind":"leap"}', 2, timedelta(hours=1))
    assert (info.missed, info.missed_after, info.overlap) == ("all", timedelta(seconds=5), "skip")
    assert {(at.month, at.day, at.hour, at.tzinfo) for at in info.next} == {(2, 29, 0, UTC)}
    assert (info.last_at, info.last_id, info.sent_count, info.blocked) == (None, None, 0, None)

    schedule.pause()
    assert not schedule.put(queue, {"kind": "leap"}, cron="0 9 29 2 *", zone=UTC, **options)
    sent = schedule.run_now()
    (info,) = (info for info in client.schedules() if info.name == name)
    assert (info.paused, info.next, info.zone, info.last_id, info.sent_count) == (True, [], "UTC", sent, 1)
    (job,) = queue.peek()
    assert (job.id, job.json(), job.group, job.priority) == (sent, {"kind": "leap"}, "g", 2)
    schedule.resume()
    assert schedule.info().next
    schedule.delete()
    with pytest.raises(restante.NotFoundError, match=name):
        schedule.info()


def test_interval_schedule_sends_each_occurrence(client: Client, queue: Queue, name: str) -> None:
    schedule = client.schedule(name)
    schedule.put(queue, every=1, missed="all")
    assert (schedule.info().every, schedule.info().cron) == (timedelta(seconds=1), None)
    with queue.consume() as jobs:
        first = jobs.receive()
        second = jobs.receive()
    schedule.delete()
    earlier, later = (datetime.fromisoformat(job.headers["schedule-time"]) for job in [first, second])
    assert (first.headers["schedule-name"], later - earlier) == (name, timedelta(seconds=1))


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"cron": "61 * * * *"}, "61"),
        ({"cron": "* * * * *", "zone": "Mars/Olympus"}, "Mars/Olympus"),
        ({"every": 0.5}, "500 ms"),
        ({"every": 60, "overlap": "never"}, "never"),
        ({"every": 60, "zone": "UTC"}, "zone"),
        ({"every": 60, "cron": "* * * * *"}, "either"),
        ({}, "either"),
    ],
)
def test_bad_schedule_is_named_and_not_stored(client: Client, queue: Queue, options: Any, text: str) -> None:
    with pytest.raises((restante.RejectedError, restante.InvalidArgumentError), match=text):
        client.schedule(queue.name).put(queue, **options)
    assert queue.name not in [info.name for info in client.schedules()]
