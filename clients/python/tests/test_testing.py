"""Jobs for unit tests. Nothing here needs a server."""

import asyncio
import inspect
import threading
from datetime import timedelta
from typing import NoReturn

import pytest

import restante
import restante.aio
from restante.tasks import current_job
from restante.testing import FakeAsyncJob, FakeJob, Settlement


def fail(error: Exception) -> NoReturn:
    raise error


def test_fake_job_has_every_attribute_of_a_job() -> None:
    job = FakeJob({"a": 1}, headers={"h": "v"}, attempt=3, key="k", last_error="boom")
    assert isinstance(job, restante.Job)
    values = {
        name: getattr(job, name) for name, _ in inspect.getmembers(restante.Job, lambda it: isinstance(it, property))
    }
    assert [values[name] for name in ("attempt", "redelivered", "key", "last_error")] == [3, True, "k", "boom"]
    assert (job.json(), job.headers["h"]) == ({"a": 1}, "v")


def test_run_settles_as_a_worker_does() -> None:
    assert FakeJob().run(lambda job: None) == Settlement("ack")
    assert FakeJob([1, 2]).run(lambda job: sum(job.json())) == Settlement("ack", result=b"3")
    assert FakeJob().run(lambda job: fail(restante.Postpone(5))) == Settlement("postpone", delay=timedelta(seconds=5))
    assert FakeJob().run(lambda job: job.retry("later", delay=1)) == Settlement(
        "retry", None, "later", timedelta(seconds=1)
    )
    queue = restante.Address("queue", "next")
    assert FakeJob().run(lambda job: job.ack_and_send((queue, "x"))) == Settlement("ack", sent=((queue, b"x"),))
    for handler, kind, text in [
        (lambda job: fail(KeyError("x")), "retry", "KeyError: 'x'"),
        (lambda job: fail(restante.PermanentFailure("no such user")), "dead_letter", "no such user"),
        (lambda job: bytes(1 << 20), "dead_letter", "is no result"),
    ]:
        settlement = FakeJob().run(handler)
        assert settlement and settlement.kind == kind and text in str(settlement.error)


def test_job_is_settled_once() -> None:
    job = FakeJob()
    assert job.settlement is None
    assert job.release().done()
    with pytest.raises(restante.LeaseEndedError):
        job.ack()
    assert job.settlement == Settlement("release")


def test_interruption_ends_a_wait_and_cancels_an_async_handler() -> None:
    job = FakeJob()
    assert job.wait_for_interruption(0) is None
    threading.Timer(0.01, job.interrupt, ["timed_out"]).start()
    assert job.wait_for_interruption() == "timed_out"

    async def hang(job: restante.aio.Job) -> None:
        asyncio.get_running_loop().call_later(0.01, async_job.interrupt)
        await asyncio.Event().wait()

    async_job = FakeAsyncJob()
    assert asyncio.run(async_job.run(hang)) is None


def test_task_that_is_called_directly_sees_the_current_job() -> None:
    @restante.Tasks().task
    def report() -> int:
        current_job().progress("half")
        return current_job().attempt

    assert report() == 1
    with FakeJob(attempt=2).as_current() as job:
        assert report() == 2
    assert (report(), job.progress_reports) == (1, ["half"])
