"""Job ids, states and results."""

import pickle
from datetime import UTC, datetime

import pytest

import restante
from restante import Client, Queue


def test_every_publish_ack_has_the_job_id(client: Client, queue: Queue) -> None:
    first, again = (queue.send("x", idempotency_key="k") for _ in range(2))
    assert (again.id, first.duplicate, again.duplicate) == (first.id, False, True)
    with client.producer() as producer:
        acks = [first, producer.send(queue, "x").result(), *producer.send_batch(queue, ["x", "x"]).result()]
    assert [ack.id for ack in acks] == [message.id for message in queue.peek()]


def test_job_is_followed_from_its_delay_to_its_result(queue: Queue) -> None:
    due = datetime(2100, 1, 1, tzinfo=UTC)
    handle = queue.job(queue.send("x", deliver_at=due).id)
    assert (handle.info().state, handle.info().due) == ("delayed", due)
    with pytest.raises(TimeoutError, match="still delayed"):
        handle.result(timeout=0.01)
    assert handle.run_now()
    with queue.consume() as jobs:
        jobs.receive().retry("busy", delay=3600).result()
        info = handle.info()
        assert (info.state, info.attempts, info.error, info.ended) == ("retrying", 1, "busy", False)
        assert queue.run_retries_now() == 1
        job = jobs.receive()
        job.progress("3 of 7").result()
        info = handle.info()
        assert (info.state, info.progress, info.consumer) == ("in_flight", "3 of 7", jobs.id)
        assert (job.id, job.queue, job.suspect, handle.run_now()) == (handle.id, queue.name, False, False)
        job.complete({"pages": 7})
        assert handle.result().json() == {"pages": 7}
    info = handle.wait(timeout=0)
    assert info.state == "acked" and info.ended_at and queue.info().results == 1


def test_postponing_costs_no_attempt(queue: Queue) -> None:
    handle = queue.job(queue.send("x").id)
    with queue.consume() as jobs:
        for _ in range(3):
            with jobs.receive():
                raise restante.Postpone(0.001)
        jobs.receive().postpone(3600).result()
    assert (handle.info().state, handle.info().attempts) == ("retrying", 0)


def test_job_without_a_result_raises_how_it_ended(queue: Queue) -> None:
    failed, cancelled, expired = (queue.job(queue.send("x", ttl=ttl).id) for ttl in [None, None, 0.001])
    cancelled.cancel()
    with pytest.raises(restante.JobCancelledError):
        cancelled.result()
    with pytest.raises(restante.JobExpiredError):
        expired.result()
    with queue.consume() as jobs:
        jobs.receive().dead_letter("no such customer")
    with pytest.raises(restante.JobFailedError, match="no such customer") as error:
        failed.result()
    copy = pickle.loads(pickle.dumps(error.value))
    assert (copy.code, copy.job) == ("dead_lettered", failed.info())
    with pytest.raises(restante.RejectedError, match="dead_lettered"):
        failed.cancel()
    queue.update(result_ttl=None)
    handle = queue.job(queue.send("x").id)
    with queue.consume() as jobs:
        jobs.receive().complete("discarded")
    with pytest.raises(restante.JobForgottenError, match="result_ttl"):
        handle.result()


def test_unknown_id_is_named(queue: Queue) -> None:
    with pytest.raises(restante.NotFoundError, match=str(1 << 62)):
        queue.job(1 << 62).info()


def test_invalid_result_leaves_the_job_unsettled(queue: Queue) -> None:
    handle = queue.job(queue.send("x").id)
    with queue.consume() as jobs:
        job = jobs.receive()
        with pytest.raises(restante.InvalidArgumentError, match="too large"):
            job.complete(bytes((256 << 10) + 1))
        with pytest.raises(TypeError):
            job.complete(object())
        job.complete(bytes(256 << 10)).result()
    assert handle.result().payload == bytes(256 << 10)


def test_long_error_keeps_its_first_line_and_its_innermost_frame(queue: Queue) -> None:
    def fail(depth: int) -> None:
        if depth == 0:
            raise KeyError("innermost")
        try:
            fail(depth - 1)
        except Exception as error:
            raise_long(error)

    def raise_long(cause: Exception) -> None:
        raise ValueError("\udcff" + "é" * 50_000) from cause

    queue.send("x")
    with queue.consume() as jobs:
        with pytest.raises(ValueError), jobs.receive():
            fail(10)
        with jobs.receive() as job:
            error = job.last_error
    assert error and error.startswith("ValueError: \\udcffé") and "in raise_long" in error
    assert error.endswith("[...]") and len(error.encode()) <= 8 << 10
