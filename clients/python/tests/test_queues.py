"""Queues and their consumers."""

import ctypes
import os
import urllib.request
from datetime import timedelta

import pytest
from support import Cluster, eventually

import restante
from restante import Client, Queue, RateLimit


def test_queue_management(client: Client, name: str) -> None:
    queue = client.queue(name)
    assert queue.create(lease=5, grace=2, ttl=timedelta(days=1), max_bytes=1 << 20, overflow="drop_oldest")
    assert not queue.create(lease=5)
    queue.update(ttl=None, max_attempts=None)
    queue.pause()
    settings = queue.info().settings
    assert (settings.lease, settings.ttl, settings.retry.max_attempts) == (timedelta(seconds=5), None, None)
    assert (settings.overflow, settings.paused) == ("drop_oldest", True)
    queue.resume()
    for payload in "abcd":
        queue.send(payload, key="k" if payload in "bc" else None)
    with queue.consume(1, name="mailer") as jobs:
        jobs.receive().retry(delay=3600).result()
        job = jobs.receive()
        found = list(queue.peek())
        assert [message.state for message in found] == ["retrying", "in_flight", "blocked", "ready"]
        assert found[0].retry_at and not found[1].retry_at
        (consumer,) = queue.consumers()
        assert (consumer.id, consumer.in_flight, consumer.name, consumer.pid) == (jobs.id, 1, "mailer", os.getpid())
        assert consumer.host
        queue.delete_message(found[3])
        job.ack()
    assert queue.purge() == 2
    assert name in [info.name for info in client.queues()]
    with queue.consume() as jobs:
        assert queue.delete() == 0
        with pytest.raises(restante.NotFoundError):
            jobs.receive()


def test_failed_job_is_dead_lettered_and_redriven(client: Client, queue: Queue) -> None:
    failed = client.queue(queue.info().dead_letter_queue)
    assert (list(queue.dead_letters()), list(failed.peek()), failed.info().stats.held) == ([], [], 0)
    queue.send("x")
    with queue.consume() as jobs:
        with pytest.raises(KeyboardInterrupt), jobs.receive():
            raise KeyboardInterrupt
        assert jobs.receive().attempt == 1, "an interruption is not an attempt, but dropping this job is"
        with pytest.raises(OSError), jobs.receive() as job:
            assert (job.attempt, job.delivery_count, job.last_error) == (2, 3, "dropped without an ack")
            raise OSError("broken")
    dead = next(queue.dead_letters()).dead_letter_info
    assert dead and (dead.origin, dead.attempts, queue.info().dead_letters) == (queue.address, 2, 1)
    assert dead.error and dead.error.startswith("OSError: broken\nTraceback")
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


def test_declaration_keeps_an_operators_change(client: Client, name: str) -> None:
    queue = client.queue(name)
    assert queue.create(max_attempts=3, lease=5)
    queue.update(max_attempts=9, lease=9)
    assert not queue.create(max_attempts=3, lease=6)
    settings = queue.info().settings
    assert (settings.retry.max_attempts, settings.lease) == (9, timedelta(seconds=6))


@pytest.mark.parametrize(
    ("settings", "limit"),
    [({"rate_limit": RateLimit(1, per=timedelta(days=1), burst=2)}, "rate"), ({"concurrency_limit": 2}, "concurrency")],
)
def test_limit_holds_across_consumers(queue: Queue, settings: restante.QueueOptions, limit: str) -> None:
    queue.update(**settings)
    with queue.consume(), queue.consume():
        for payload in "abcde":
            queue.send(payload)
        info = queue.info()
    assert (info.stats.in_flight, info.limited_by) == (2, limit)
    assert {name: getattr(info.settings, name) for name in settings} == settings


def test_limits_are_set_checked_and_removed(queue: Queue) -> None:
    queue.update(rate_limit=50, max_result_bytes=1 << 20, jitter_percent=10)
    with pytest.raises(restante.RejectedError, match="count of rate_limit"):
        queue.update(max_result_bytes=None, rate_limit=0)
    settings = queue.info().settings
    assert (settings.rate_limit, settings.max_result_bytes) == (RateLimit(50, timedelta(seconds=1), 10), 1 << 20)
    assert (settings.result_ttl, settings.retry.jitter_percent) == (timedelta(hours=1), 10)
    queue.update(rate_limit=None)
    assert queue.info().settings.rate_limit is None


def test_groups_are_served_in_turn(client: Client, queue: Queue) -> None:
    with client.producer() as producer:
        producer.send_batch(queue, [restante.Message("x", group="large")] * 100)
        producer.send(queue, "x", group="small")
    with queue.consume(2) as jobs:
        assert {jobs.receive().group, jobs.receive().group} == {"large", "small"}


def test_consumer_returns_its_prefetched_jobs(queue: Queue) -> None:
    for payload in "ab":
        queue.send(payload)
    with queue.consume() as first, first.receive():
        first.set_prefetch(0)
        first.return_prefetched()
        with queue.consume() as second, second.receive() as job:
            assert (job.text, job.delivery_count) == ("b", 1)


def test_worker_that_polls_over_http_is_listed(cluster: Cluster, queue: Queue) -> None:
    queue.send("x")
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    url = f"http://{cluster.servers}/v1/queues/{queue.name}/receive"
    body = b'{"name": "node", "pid": 7}'
    opener.open(urllib.request.Request(url, body, {"Content-Type": "application/json"})).close()
    info = queue.info()
    assert [(poller.name, poller.pid, poller.in_flight) for poller in info.pollers] == [("node", 7, 1)]
    assert info.stats.pollers == 1
