"""Queues, jobs and the blocking worker."""

import ctypes
import signal
import threading
from datetime import timedelta
from typing import Any

import pytest
from support import Cluster, eventually

import restante
from restante import Client, Job, Queue


def test_queue_management(client: Client, name: str) -> None:
    queue = client.queue(name)
    assert queue.create(lease=5, grace=2, ttl=timedelta(days=1), max_bytes=1 << 20, overflow="drop_oldest")
    assert not queue.create(lease=5)
    with pytest.raises(restante.AlreadyExistsError):
        queue.create(lease=6)
    queue.update(ttl=None, max_attempts=None)
    queue.pause()
    settings = queue.info().settings
    assert (settings.lease, settings.ttl, settings.retry.max_attempts) == (timedelta(seconds=5), None, None)
    assert (settings.overflow, settings.paused) == ("drop_oldest", True)
    queue.resume()
    for payload in "abcd":
        queue.send(payload, key="k" if payload in "bc" else None)
    with queue.consume(1) as jobs:
        jobs.receive().retry(delay=3600).result()
        job = jobs.receive()
        found = list(queue.peek())
        assert [message.state for message in found] == ["retrying", "in_flight", "blocked", "ready"]
        assert found[0].retry_at and not found[1].retry_at
        assert [(info.id, info.in_flight) for info in queue.consumers()] == [(jobs.id, 1)]
        queue.delete_message(found[3])
        job.ack()
    assert queue.purge() == 2
    assert name in [info.name for info in client.queues()]
    with queue.consume() as jobs:
        assert queue.delete() == 0
        with pytest.raises(restante.NotFoundError):
            jobs.receive()


def test_failed_job_is_dead_lettered_and_redriven(client: Client, queue: Queue) -> None:
    queue.send("x")
    with queue.consume() as jobs:
        with pytest.raises(KeyboardInterrupt), jobs.receive():
            raise KeyboardInterrupt
        assert jobs.receive().attempt == 1, "an interruption is not an attempt, but dropping this job is"
        with pytest.raises(OSError), jobs.receive() as job:
            assert (job.attempt, job.delivery_count, job.last_error) == (2, 3, "dropped without an ack")
            raise OSError("broken")
    failed = client.queue(queue.info().dead_letter_queue)
    dead = next(failed.peek()).dead_letter_info
    assert dead and (dead.origin, dead.attempts, dead.error) == (queue.address, 2, "OSError: broken")
    assert failed.redrive() == restante.Redriven(moved=1, skipped=0)


def test_job_is_settled_once_and_returns_after_a_rejected_result(client: Client, queue: Queue) -> None:
    results = client.queue(queue.name + "-results")
    queue.send("x")
    with queue.consume() as jobs:
        job = jobs.receive()
        with pytest.raises(restante.NotFoundError):
            job.ack_and_send((results, "early"))
        was_settled = job.settled
        results.create()
        job.ack_and_send((results, "one"), (results, {"two": 2}))
        assert (was_settled, job.settled) == (False, True)
        with pytest.raises(restante.LeaseEndedError):
            job.ack()
    assert (queue.info().stats.held, results.info().stats.ready) == (0, 2)


def test_ack_after_the_lease_has_expired_fails(queue: Queue) -> None:
    queue.send("x")
    with queue.consume(1, lease=3600, auto_extend=False) as jobs:
        job = jobs.receive()
        queue.pause()
        job.extend(0.001).result()
        eventually(lambda: queue.info().stats.in_flight == 0)
        with pytest.raises(restante.LeaseEndedError) as late:
            job.ack().result()
    assert late.value.code == "expired"


def test_leases_are_extended_while_the_gil_is_held(queue: Queue) -> None:
    queue.send("x")
    with queue.consume(lease=2) as jobs:
        job = jobs.receive()
        ctypes.PyDLL(None).sleep(3)
        job.ack().result()


def test_worker_runs_jobs_concurrently_and_logs_failures(queue: Queue, caplog: pytest.LogCaptureFixture) -> None:
    together = threading.Barrier(3)
    for payload in ["a", "b", "c", "poison"]:
        queue.send(payload)

    def handle(job: Job) -> None:
        if job.text != "poison":
            together.wait()
            return
        if job.attempt == 2:
            consumer.stop()
        raise ValueError("poison")

    with queue.consume() as consumer:
        consumer.work(handle, concurrency=3)
    counters = queue.info().stats.counters
    assert (counters.acked, counters.dead_lettered) == (3, 1)
    assert [record.exc_info[0] for record in caplog.records if record.exc_info] == [ValueError] * 2


def test_worker_reports_misuse_and_the_end_of_its_queue(queue: Queue) -> None:
    async def never_runs(job: Any) -> None: ...

    with pytest.raises(TypeError, match="restante.aio"):
        queue.work(never_runs)
    with pytest.raises(ValueError, match="concurrency"):
        queue.work(print, concurrency=0)
    queue.send("x")
    with pytest.raises(restante.NotFoundError):
        queue.work(lambda job: queue.delete(), concurrency=2)


WORKER = """
import logging, sys, restante
logging.basicConfig(stream=sys.stdout, level="INFO", format="%(message)s")
def handle(job):
    print("started")
    open(0, closefd=False).read()
with restante.connect() as client:
    client.queue(sys.argv[1]).work(handle)
"""


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_signal_finishes_the_running_job_and_returns_the_rest(cluster: Cluster, queue: Queue, number: int) -> None:
    queue.send("running")
    queue.send("prefetched")
    with cluster.python("-c", WORKER, queue.name) as worker:
        eventually(lambda: worker.line() == "started")
        worker.process.send_signal(number)
        assert "finishing the running jobs" in worker.line()
        assert "started" not in worker.finish()
    assert [(left.text, left.state, left.attempt) for left in queue.peek()] == [("prefetched", "ready", 1)]


def test_second_ctrl_c_abandons_the_running_job(cluster: Cluster, queue: Queue) -> None:
    queue.send("stuck")
    with cluster.python("-c", WORKER, queue.name) as worker:
        eventually(lambda: worker.line() == "started")
        worker.process.send_signal(signal.SIGINT)
        worker.line()
        worker.process.send_signal(signal.SIGINT)
        assert worker.process.wait() == -signal.SIGINT
    assert [left.text for left in queue.peek()] == ["stuck"]
