"""What differs in the asyncio API. The rest is the same code as the blocking API."""

import asyncio
import gc
import os
import signal
import weakref
from collections.abc import Awaitable, Callable

import pytest
from support import Cluster

from restante import Inbox, JobFailedError, Postpone, Queue, aio


def run(cluster: Cluster, scenario: Callable[[aio.Client], Awaitable[None]], max_in_flight: int = 1000) -> None:
    async def main() -> None:
        async with aio.connect(cluster.servers, timeout=60, max_in_flight=max_in_flight) as client:
            await scenario(client)

    asyncio.run(main())


def test_concurrent_sends_keep_their_order(cluster: Cluster, inbox: Inbox) -> None:
    async def scenario(client: aio.Client) -> None:
        producer = await client.producer()
        pending = await asyncio.gather(*(producer.send(inbox.name, str(number)) for number in range(900)))
        acks, again = await asyncio.gather(asyncio.gather(*pending), asyncio.gather(*(p.result() for p in pending)))
        assert [ack.offset for ack in acks] == list(range(1, 901)) and acks == again
        await producer.close()
        assert len([message async for message in client.inbox(inbox.name).peek()]) == 900

    run(cluster, scenario)


def test_cancelled_receives_lose_nothing(cluster: Cluster, queue: Queue) -> None:
    async def scenario(client: aio.Client) -> None:
        jobs = client.queue(queue.name)
        received = []
        cancelled = 0
        async with jobs.consume() as consumer, client.producer() as producer:
            for number in range(200):
                receiving = asyncio.create_task(consumer.receive())
                await asyncio.sleep(0)
                stored = await producer.send(jobs, str(number))
                # The cancellation comes before, with or after the job's arrival.
                if number % 3:
                    await stored
                    await asyncio.sleep(number % 3 * 0.0005)
                cancelled += receiving.cancel()
                await asyncio.wait([receiving])
                with await consumer.receive() if receiving.cancelled() else receiving.result() as job:
                    received.append((job.text, job.delivery_count))
            with pytest.raises(TimeoutError):
                await consumer.receive(timeout=0.01)
        assert cancelled and received == [(str(number), 1) for number in range(200)]

    run(cluster, scenario)


def test_cancelled_send_queues_nothing_and_cancelled_wait_keeps_the_send(cluster: Cluster, inbox: Inbox) -> None:
    server = cluster.processes["a"]

    async def scenario(client: aio.Client) -> None:
        async with client.producer() as producer:
            server.send_signal(signal.SIGSTOP)
            try:
                os.waitid(os.P_PID, server.pid, os.WSTOPPED)
                first = await producer.send(inbox.name, "first")
                with pytest.raises(TimeoutError):
                    await asyncio.wait_for(producer.send(inbox.name, "cancelled"), 0.02)
                with pytest.raises(TimeoutError):
                    await asyncio.wait_for(first, 0.02)
            finally:
                server.send_signal(signal.SIGCONT)
            assert (await first).offset == 1
            await producer.send(inbox.name, "last")

    run(cluster, scenario, max_in_flight=1)
    assert [message.text for message in inbox.peek()] == ["first", "last"]


def test_loop_of_ready_operations_lets_other_tasks_run(cluster: Cluster, inbox: Inbox) -> None:
    async def scenario(client: aio.Client) -> None:
        async with client.producer() as producer:
            other = asyncio.create_task(asyncio.sleep(0))
            for _ in range(900):
                await producer.send(inbox.name, "x")
            assert other.done()

    run(cluster, scenario)


@pytest.mark.parametrize("cancellations", [[1], [1, 1], [2]], ids=["once", "twice", "twice_before_it_runs"])
def test_cancelled_worker_finishes_or_releases_its_jobs(
    cluster: Cluster, queue: Queue, cancellations: list[int]
) -> None:
    for payload in "abc":
        queue.send(payload)

    async def scenario(client: aio.Client) -> None:
        started = asyncio.Barrier(3)
        may_finish = asyncio.Event()

        async def handle(job: aio.Job) -> None:
            await started.wait()
            await may_finish.wait()

        worker = asyncio.create_task(client.queue(queue.name).work(handle, concurrency=2))
        await started.wait()
        for count in cancellations:
            for _ in range(count):
                worker.cancel()
            # A request does not yield to the worker's task if its reply is already there.
            await asyncio.sleep(0)
            await client.queues()
        may_finish.set()
        await asyncio.wait([worker])
        assert worker.cancelled()

    run(cluster, scenario)
    left = [(message.text, message.attempt) for message in queue.peek()]
    assert left == [(payload, 1) for payload in ("c" if cancellations == [1] else "abc")]


def test_handler_is_cancelled_with_its_job_and_at_its_timeout(cluster: Cluster, queue: Queue) -> None:
    async def scenario(client: aio.Client) -> None:
        jobs = client.queue(queue.name)
        events = asyncio.Queue[str | None]()

        async def hang(job: aio.Job) -> None:
            events.put_nowait("started")
            try:
                await asyncio.Event().wait()
            finally:
                events.put_nowait(job.interruption)

        job = jobs.job((await jobs.send("x")).id)
        worker = asyncio.create_task(jobs.work(hang, max_jobs=1))
        assert await events.get() == "started"
        await job.cancel()
        assert await events.get() == "cancelled"
        await worker

        job = jobs.job((await jobs.send("x")).id)
        await jobs.work(hang, job_timeout=0.01, max_jobs=2)
        assert [events.get_nowait() for _ in range(4)] == ["started", "timed_out"] * 2
        with pytest.raises(JobFailedError, match="attempt 2: timed out"):
            await job.result()

    run(cluster, scenario)


def test_worker_stores_results_postpones_and_survives_a_stray_cancellation(cluster: Cluster, queue: Queue) -> None:
    async def handle(job: aio.Job) -> list[int]:
        if job.delivery_count == 1:
            raise Postpone(0.001)
        if job.delivery_count == 2:
            cancelled = asyncio.Future[None]()
            cancelled.cancel()
            await cancelled
        return [job.delivery_count, job.attempt]

    async def scenario(client: aio.Client) -> None:
        jobs = client.queue(queue.name)
        async with client.worker({queue.name: handle}, concurrency=4) as worker:
            running = asyncio.create_task(worker.run())
            acks = [await jobs.send("x") for _ in range(20)]
            results = await asyncio.gather(*(jobs.job(ack.id).result() for ack in acks))
            worker.stop()
            await running
        assert [result.json() for result in results] == [[3, 2]] * 20

    run(cluster, scenario)


def test_client_moves_between_event_loops_and_keeps_none_alive(cluster: Cluster, inbox: Inbox) -> None:
    loops = weakref.WeakSet[asyncio.AbstractEventLoop]()

    async def on_loop(awaitable: Awaitable[object]) -> None:
        loops.add(asyncio.get_running_loop())
        await awaitable

    async def connect() -> aio.Client:
        return await aio.connect(cluster.servers)

    client = asyncio.run(connect())
    asyncio.run(on_loop(client.send(inbox.name, "x")))
    asyncio.run(on_loop(client.close()))
    gc.collect()
    assert not loops
