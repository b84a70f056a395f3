"""The blocking worker."""

import signal
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from queue import SimpleQueue
from typing import Any

import pytest
from support import Cluster, eventually

import restante
from restante import Client, Job, Queue, Worker


@contextmanager
def in_background(worker: Worker) -> Iterator[Worker]:
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(worker.run)
        try:
            yield worker
        finally:
            worker.stop()
        running.result()


def test_jobs_run_concurrently_and_failures_are_logged(queue: Queue, caplog: pytest.LogCaptureFixture) -> None:
    together = threading.Barrier(3)
    for payload in ["a", "b", "c", "poison"]:
        queue.send(payload)

    def handle(job: Job) -> None:
        if job.text == "poison":
            raise ValueError("poison")
        together.wait()

    queue.work(handle, concurrency=3, max_jobs=5)
    counters = queue.info().stats.counters
    assert (counters.acked, counters.dead_lettered) == (3, 1)
    assert [record.exc_info[0] for record in caplog.records if record.exc_info] == [ValueError] * 2
    dead = next(queue.dead_letters()).dead_letter_info
    assert dead and dead.error and dead.error.startswith("ValueError: poison\n") and "in handle" in dead.error


def test_return_value_is_the_result(queue: Queue) -> None:
    values = [None, b"\xff", "josé", {"a": 1}, 0, False, (1, 2), object(), bytes(1 << 20)]
    handles = [queue.job(queue.send(str(index)).id) for index in range(len(values))]
    queue.work(lambda job: values[int(job.text)], max_jobs=len(values))
    nothing, raw, text, *documents = (handle.result() for handle in handles[:-2])
    assert (nothing.payload, nothing.json(), raw.payload, text.text) == (b"", None, b"\xff", "josé")
    assert [document.json() for document in documents] == [{"a": 1}, 0, False, [1, 2]]
    for handle in handles[-2:]:
        with pytest.raises(restante.JobFailedError, match="attempt 1: the handler has finished"):
            handle.result()


def test_return_value_is_the_reply_to_a_request(client: Client, queue: Queue) -> None:
    with in_background(client.worker({queue.name: lambda job: job.json()["n"] * 2})), client.requester() as requester:
        assert requester.request(queue, {"n": 21}, timeout=60).json() == 42


def test_one_worker_serves_several_queues(client: Client, queue: Queue) -> None:
    other = client.queue(queue.name + "-other")
    other.create(result_ttl=3600)
    handlers = {queue.name: lambda job: job.text.upper(), other.name: lambda job: job.text * 2}
    with in_background(client.worker(handlers, name="both")):
        assert [each.job(each.send("a").id).result().text for each in [queue, other]] == ["A", "aa"]
        assert [consumer.name for consumer in queue.consumers() + other.consumers()] == ["both", "both"]


def test_postponed_job_is_not_a_failure(queue: Queue, caplog: pytest.LogCaptureFixture) -> None:
    def handle(job: Job) -> int:
        if job.delivery_count < 5:
            raise restante.Postpone(0.001)
        return job.attempt

    job = queue.job(queue.send("x").id)
    queue.work(handle, max_jobs=5)
    assert (job.result().json(), caplog.text) == (1, "")


def test_full_destination_costs_no_attempt(client: Client, queue: Queue) -> None:
    full = client.queue(queue.name + "-full")
    waiting = threading.Event()
    full.create(max_messages=1)
    full.send("in the way")

    def handle(job: Job) -> None:
        with pytest.raises(restante.LimitExceededError):
            job.ack_and_send((full, "result"), wait_if_full=False)
        waiting.set()
        job.ack_and_send((full, "result"))

    with in_background(client.worker({queue.name: handle})):
        job = queue.job(queue.send("x").id)
        waiting.wait()
        assert job.info().state == "in_flight"
        full.purge()
        assert (job.wait().state, job.wait().attempts) == ("acked", 0)
    assert [message.text for message in full.peek()] == ["result"]


def test_handler_learns_of_a_cancellation(client: Client, queue: Queue) -> None:
    seen = SimpleQueue[str | None]()

    def handle(job: Job) -> str:
        seen.put(job.wait_for_interruption(timeout=0.001))
        seen.put(job.wait_for_interruption())
        seen.put(job.interruption)
        return "too late"

    with in_background(client.worker({queue.name: handle})) as worker:
        job = queue.job(queue.send("x").id)
        assert (seen.get(), worker.running) == (None, 1)
        job.cancel()
        assert [seen.get(), seen.get()] == ["cancelled"] * 2
    assert (job.info().state, job.info().result, worker.running) == ("cancelled", None, 0)


def test_job_timeout_fails_the_attempt_and_waits_for_the_thread(client: Client, queue: Queue) -> None:
    events = list[str | None]()
    may_end = threading.Event()

    def handle(job: Job) -> None:
        events.append("started")
        events.append(job.wait_for_interruption())
        may_end.wait()

    with in_background(client.worker({queue.name: handle}, concurrency=2, job_timeout=0.05)):
        job = queue.job(queue.send("x").id)
        eventually(lambda: "timed_out" in events)
        held = job.info()
        may_end.set()
        assert (held.state, held.attempts) == ("in_flight", 0)
        with pytest.raises(restante.JobFailedError, match="timed out"):
            job.result()
    assert events == ["started", "timed_out"] * 2


def test_worker_reports_misuse_and_the_end_of_its_queue(client: Client, queue: Queue) -> None:
    async def never_runs(job: Any) -> None: ...

    with pytest.raises(TypeError, match="restante.aio"):
        queue.work(never_runs)
    with pytest.raises(ValueError, match="concurrency"):
        queue.work(print, concurrency=0)
    with pytest.raises(restante.NotFoundError):
        client.worker({queue.name: print, "missing": print})
    queue.send("x")
    with pytest.raises(restante.NotFoundError):
        queue.work(lambda job: queue.delete(), concurrency=2)


WORKER = """
import logging, sys, restante
logging.basicConfig(stream=sys.stdout, level="INFO", format="%(message)s")
def handle(job):
    if job.text != "quick":
        print("started")
        open(0, closefd=False).read()
with restante.connect() as client:
    client.queue(sys.argv[1]).work(handle)
"""


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_signal_returns_the_unstarted_jobs_at_once(cluster: Cluster, client: Client, queue: Queue, number: int) -> None:
    with client.producer() as producer:
        # Quick jobs make the worker prefetch.
        producer.send_batch(queue, ["quick"] * 100 + ["long", "urgent"])
    with cluster.python("-c", WORKER, queue.name) as worker:
        eventually(lambda: worker.line() == "started")
        worker.process.send_signal(number)
        assert "finishing the running jobs" in worker.line()
        with queue.consume() as idle, idle.receive() as job:
            assert (job.text, job.attempt, job.delivery_count) == ("urgent", 1, 1)
        assert "started" not in worker.finish()
    assert queue.info().stats.counters.acked == 102


def test_second_ctrl_c_abandons_the_running_job(cluster: Cluster, queue: Queue) -> None:
    queue.send("stuck")
    with cluster.python("-c", WORKER, queue.name) as worker:
        eventually(lambda: worker.line() == "started")
        worker.process.send_signal(signal.SIGINT)
        worker.line()
        worker.process.send_signal(signal.SIGINT)
        assert worker.process.wait() == -signal.SIGINT
    assert [left.text for left in queue.peek()] == ["stuck"]


def test_job_that_kills_its_process_takes_no_other_along(cluster: Cluster, queue: Queue) -> None:
    program = """
import os, signal, sys, threading, restante
together = threading.Barrier(4)
def handle(job):
    job.progress("started").result()
    if not job.suspect:
        together.wait()
    if job.text == "crash":
        os.kill(os.getpid(), signal.SIGKILL)
    if not job.suspect:
        threading.Event().wait()
restante.connect().queue(sys.argv[1]).work(handle, concurrency=4)
"""
    queue.update(grace=0.1, lease=3600)
    jobs = [queue.job(queue.send(payload).id) for payload in ["good", "good", "good", "crash"]]
    while queue.info().stats.held:
        with cluster.python("-c", program, queue.name) as worker:
            eventually(lambda: worker.process.poll() == -signal.SIGKILL or not queue.info().stats.held)
    ends = [(job.info().state, job.info().attempts) for job in jobs]
    assert ends == [("acked", 0)] * 3 + [("dead_lettered", 2)]


def test_declined_job_costs_no_attempt_and_goes_to_another_worker(queue: Queue) -> None:
    def old(job: restante.Job) -> None:
        if job.text == "new":
            raise restante.Decline("unknown task")

    queue.update(decline_timeout=3600)
    new, known = (queue.job(queue.send(payload).id) for payload in ["new", "known"])
    queue.work(old, max_jobs=1)
    assert (known.info().state, new.info().attempts, queue.info().declined) == ("acked", 0, 1)
    # The queue itself allows two attempts.
    queue.work(lambda job: job.retry("failed", delay=0, max_attempts=3), max_jobs=3)
    assert (new.info().state, new.info().attempts) == ("dead_lettered", 3)


def test_handler_learns_that_its_lease_is_lost(cluster: Cluster, queue: Queue) -> None:
    program = """
import sys, restante
def handle(job):
    print("started")
    print(job.wait_for_interruption())
restante.connect().queue(sys.argv[1]).work(handle, lease=1, max_jobs=1)
"""
    queue.update(grace=0.1)
    job = queue.job(queue.send("x").id)
    with cluster.python("-c", program, queue.name) as worker:
        assert worker.line() == "started"
        worker.process.send_signal(signal.SIGSTOP)
        eventually(lambda: job.info().state != "in_flight")
        worker.process.send_signal(signal.SIGCONT)
        assert worker.finish() == ["lease_lost"]


def test_outage_longer_than_the_lease_does_not_repeat_a_job() -> None:
    runs = SimpleQueue[int]()
    may_end = threading.Event()
    lease = 4

    def handle(job: Job) -> str:
        runs.put(job.id)
        may_end.wait()
        return "transferred"

    with Cluster("a") as cluster, cluster.connect(backoff_max=0.05) as client:
        queue = client.queue("transfers")
        queue.create(lease=lease, grace=lease, result_ttl=3600)
        with in_background(client.worker({queue.name: handle}, concurrency=2)):
            try:
                job = queue.job(queue.send("x", key="account-7").id)
                assert runs.get() == job.id
                cluster.kill("a")
                time.sleep(lease + 1)  # the outage
                cluster.start("a")
                cluster.wait_until_ready()
                # The worker has a free slot, in which it could have started the first job again.
                later = queue.send("x").id
                assert runs.get() == later
            finally:
                may_end.set()
            assert (job.result().text, job.info().attempts) == ("transferred", 0)
    assert runs.empty()
