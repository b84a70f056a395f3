"""Tasks, with a worker in this process."""

import asyncio
import sys
import threading
from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

import pytest
from support import Cluster, eventually

import restante
import restante.aio
from restante import Client, Queue, Tasks
from restante.tasks import Call, current_async_job, current_job
from restante.testing import FakeJob


@pytest.fixture
def tasks(client: Client, name: str) -> Tasks:
    tasks = Tasks(client)
    tasks.queue(name, max_attempts=2, backoff=0.01, decline_timeout=1)
    return tasks


def add(a: int, b: int = 10) -> int:
    return a + b


def test_message_format_and_options(client: Client, name: str) -> None:
    task = Tasks(client).task(queue=name)(add)
    first = task.options(key="k", group="g", headers={"h": "v"}).options(priority=2, ttl=60).enqueue(1, b=2)
    (message,) = client.queue(name).peek()
    assert (message.id, message.payload) == (first.id, b'{"a":1,"b":2}')
    assert (message.key, message.group, message.priority) == ("k", "g", 2)
    assert {"task": "test_tasks.add", "content-type": "application/json", "h": "v"}.items() <= message.headers.items()
    assert client.queue(name).info().settings.result_ttl == timedelta(hours=1)

    once = task.options(idempotency_key="once", delay=3600)
    delayed = once.enqueue(1)
    again = once.enqueue(1)
    assert (again.id, delayed.duplicate, again.duplicate) == (delayed.id, False, True)
    assert task.handle(delayed.id).info().state == "delayed"
    delayed.cancel()
    with pytest.raises(restante.JobCancelledError):
        delayed.result()
    with pytest.raises(TimeoutError):
        first.result(timeout=0.01)


def test_sync_and_async_tasks_run_side_by_side(cluster: Cluster, name: str) -> None:
    tasks = Tasks(restante.aio.connect(cluster.servers, timeout=60))
    everyone = threading.Barrier(4)

    @tasks.task(queue=name)
    def blocking() -> int:
        everyone.wait()
        return current_job().id

    @tasks.task(queue=f"{name}-2")
    async def awaiting() -> int:
        await asyncio.to_thread(everyone.wait)
        return current_async_job().id

    async def main() -> None:
        handles = [await blocking.aenqueue(), await awaiting.aenqueue()]
        handles += await tasks.aenqueue_many([awaiting.prepare(), blocking.prepare()])
        assert [await handle.aresult() for handle in handles] == [handle.id for handle in handles]

    with tasks.client, tasks.background_worker(concurrency=4):
        asyncio.run(main())


def test_how_a_task_ends(tasks: Tasks, name: str) -> None:
    @tasks.task(queue=name, name="end")
    def end(how: str) -> int:
        job = current_job()
        if how == "postpone" and job.delivery_count < 4:
            raise restante.Postpone(0.01)
        if how == "raise" or (how == "flaky" and job.attempt == 1):
            raise KeyError("boom")
        if how == "permanent":
            raise restante.PermanentFailure("no such user")
        if how == "exit":
            sys.exit(3)
        return "one" if how == "wrong" else job.attempt  # type: ignore[return-value]

    with tasks.background_worker():
        assert [end.enqueue(how).result() for how in ("postpone", "flaky")] == [1, 2]
        for how, text in {
            "raise": "attempt 2: KeyError: 'boom'",
            "permanent": "attempt 1: PermanentFailure: no such user",
            "exit": "attempt 2: SystemExit: 3",
            "wrong": "attempt 1: task end has finished, but the str that it returned is no result",
        }.items():
            with pytest.raises(restante.JobFailedError, match=text):
                end.enqueue(how).result()


@dataclass(frozen=True)
class Frozen(Exception):
    code: int


class Later(restante.Postpone):
    def __init__(self) -> None: ...


@pytest.mark.parametrize(("error", "text"), [(Frozen(7), "Frozen: 7"), (Later(), "no attribute 'delay'")])
def test_unusual_exception_fails_only_its_job(tasks: Tasks, name: str, error: Exception, text: str) -> None:
    @tasks.task(queue=name)
    def fail() -> None:
        raise error

    task = tasks.task(queue=name)(add)
    with tasks.background_worker():
        with pytest.raises(restante.JobFailedError, match=f"attempt 2: .*{text}"):
            fail.enqueue().result()
        assert task.enqueue(1).result() == 11


def test_exit_in_a_child_of_an_async_task_spares_the_event_loop(tasks: Tasks, name: str) -> None:
    started = threading.Event()
    gate = asyncio.Event()

    @tasks.task(queue=name)
    async def neighbour() -> int:
        started.set()
        await gate.wait()
        return current_async_job().attempt

    @tasks.task(queue=name)
    async def parent() -> None:
        async def child() -> None:
            sys.exit(3)

        try:
            await asyncio.gather(child())
        finally:
            gate.set()

    with tasks.background_worker():
        waiting = neighbour.enqueue()
        started.wait()
        with pytest.raises(restante.JobFailedError, match="attempt 2: SystemExit: 3"):
            parent.enqueue().result()
        assert waiting.result() == 1


def test_malformed_jobs_are_dead_lettered_at_once_and_the_worker_goes_on(tasks: Tasks, name: str) -> None:
    task = tasks.task(queue=name, name="add")(add)
    queue = tasks.queue(name)
    reasons = {
        (None, b"{}"): "the message has no header 'task'",
        ("nope", b"{"): "task nope: the payload is not a JSON object",
        ("add", b"\xff"): "task add: the payload is not a JSON object",
        ("add", b"[1, 2]"): "task add: the payload is not a JSON object",
        ("add", b"null"): "task add: the payload is not a JSON object",
    }
    with tasks.background_worker(concurrency=1):
        for (header, payload), reason in reasons.items():
            job = queue.job(queue.send(payload, headers={"task": header} if header else {}).id).wait()
            assert (job.state, job.attempts) == ("dead_lettered", 1)
            assert str(job.error).startswith(reason)
        assert task.handle(queue.send(b'{"a": 1}', headers={"task": "add"}).id).result() == 11
        with tasks.client.requester() as requester:
            assert requester.request(queue, {"a": 2}, headers={"task": "add"}, timeout=60).json() == 12


def test_misspelt_names_get_hints(tasks: Tasks, name: str, caplog: pytest.LogCaptureFixture) -> None:
    task = tasks.task(queue=name)(add)
    tasks.queue(f"{name}-settings", max_attempts=1)
    with pytest.raises(TimeoutError, match="still waiting for a worker"):
        task.enqueue(1).result(timeout=0.01)
    with tasks.background_worker([name, f"{name}-served"]):
        with pytest.raises(restante.JobFailedError, match="but has test_tasks.add"):
            tasks.declare("test_task.add", queue=name).enqueue(a=1).result(timeout=60)
    assert f"serving queue {name}-served, which no task names" in caplog.text
    assert f"queue {name}-settings has settings, but no task names it" in caplog.text


def test_timeouts_and_cancellation_interrupt_tasks(tasks: Tasks, name: str) -> None:
    seen: list[str | None] = []

    def poll() -> None:
        current_job().progress("waiting")
        seen.append(current_job().wait_for_interruption())

    async def sleep() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            seen.append(current_async_job().interruption)

    own = tasks.task(queue=name, name="own", timeout=0.05)(poll)
    default = tasks.task(queue=name, name="default")(sleep)
    patient = tasks.task(queue=name, name="patient", timeout=3600)(poll)
    with tasks.background_worker(timeout=0.1):
        running = patient.enqueue()
        for task, text in [(own, "timed out after 50ms"), (default, "timed out after 100ms")]:
            with pytest.raises(restante.JobFailedError, match=f"attempt 2: {text}"):
                task.enqueue().result()
        eventually(lambda: running.info().progress == "waiting")
        running.cancel()
    assert sorted(map(str, seen)) == ["cancelled", *["timed_out"] * 4]


def test_enqueue_many_keeps_order_and_reports_each_failure(tasks: Tasks, name: str) -> None:
    task = tasks.task(queue=name)(add)
    small = f"{name}-small"
    tasks.queue(small, max_messages=1)
    handles = tasks.enqueue_many(task.prepare(number) for number in range(5000))
    assert [(it.id, it.json()["a"]) for it in tasks.queue(name).peek()] == [(it.id, n) for n, it in enumerate(handles)]
    assert tasks.enqueue_many([]) == []
    with pytest.raises(TypeError):
        tasks.enqueue_many(task.prepare(number) for number in [1, "2"])  # type: ignore[arg-type]
    with pytest.raises(restante.BatchError, match="1 of 3") as failed:
        tasks.enqueue_many(task.options(queue=queue).prepare(1) for queue in [small, small, name])
    kinds = [type(outcome) for outcome in failed.value.outcomes]
    assert kinds == [restante.PublishAck, restante.LimitExceededError, restante.PublishAck]
    assert tasks.queue(name).info().stats.ready == 5001


def test_queue_is_declared_with_its_settings_and_again_after_its_deletion(tasks: Tasks, name: str) -> None:
    queue = tasks.queue(name, result_ttl=None, dead_letter_queue=f"{name}-failed")
    task = tasks.declare("other", queue=name)
    call = task.prepare(width=3)
    for many in [False, False, True]:
        assert tasks.enqueue_many([call]) if many else call.enqueue()
        settings = queue.info().settings
        assert (settings.result_ttl, settings.retry.max_attempts) == (None, 2)
        assert queue.delete() == 1


def test_user_who_cannot_declare_uses_an_existing_queue(secure_cluster: Cluster, name: str) -> None:
    with secure_cluster.connect() as admin:
        admin.queue(name).create(result_ttl=60)
        admin.access.create_role(name, [f"send queue:{name}", f"consume queue:{name}"])
        admin.access.create_user(name, [name])
        token = admin.access.create_token(name, "test").secret
    with secure_cluster.connect(token=token) as client:
        tasks = Tasks(client)
        task = tasks.task(queue=name)(add)
        with tasks.background_worker():
            assert task.enqueue(1).result() == 11


def test_worker_declares_schedules(tasks: Tasks, name: str) -> None:
    ran = threading.Event()

    @tasks.task(queue=name)
    def report(kind: str) -> None:
        if (kind, current_job().priority) == ("sales", 1):
            ran.set()

    tasks.schedule(name, report.options(priority=1).prepare("sales"), every=1, overlap="skip")
    with tasks.background_worker():
        ran.wait()
    tasks.schedule("wrong", report.prepare("x"), cron="61 * * * *")
    with pytest.raises(restante.RejectedError, match="schedule wrong"), tasks.background_worker():
        pass
    tasks.client.schedule(name).delete()


def test_lookup_finds_the_tasks_of_a_framework(tasks: Tasks, name: str) -> None:
    def lookup(task: str) -> Callable[..., Any] | None:
        if task == "found" and current_job().attempt == 1:
            raise ConnectionError
        if task == "broken":
            raise ImportError("no module shop")
        return (lambda **arguments: [task, arguments]) if task == "found" else None

    with tasks.background_worker([name], lookup=lookup):
        assert tasks.declare("found", queue=name).enqueue(args=[1]).result() == ["found", {"args": [1]}]
        for task, text in [("broken", "task broken: ImportError: no module shop"), ("missing", "unknown task")]:
            with pytest.raises(restante.JobFailedError, match=text):
                tasks.declare(task, queue=name).enqueue().result()


def test_task_enqueues_its_successor_atomically(tasks: Tasks, queue: Queue) -> None:
    second = tasks.declare("second", queue=f"{queue.name}-next")

    @tasks.task(queue=queue.name)
    def first() -> None:
        current_job().ack_and_send(second.prepare(step=2).outgoing)

    with tasks.background_worker():
        assert first.enqueue().wait().state == "acked"
    assert [(it.headers["task"], it.json()) for it in tasks.queue(second.queue).peek()] == [("second", {"step": 2})]


def test_every_way_to_send_declares_the_queue(tasks: Tasks, name: str) -> None:
    def outgoing(queue: str) -> tuple[restante.Address, restante.Message]:
        return tasks.declare("other", queue=queue).prepare().outgoing

    @tasks.task(queue=name)
    async def forward(queue: str) -> None:
        await current_async_job().ack_and_send(outgoing(queue))

    with tasks.background_worker(), tasks.client.producer() as producer:
        ways: list[Callable[[str], object]] = [
            lambda queue: producer.send(*outgoing(queue)).result(),
            lambda queue: tasks.client.send(*outgoing(queue)),
            lambda queue: tasks.queue(queue).send(b"{}"),
            lambda queue: forward.enqueue(queue).result(),
        ]
        for index, send in enumerate(ways):
            queue = tasks.queue(f"{name}-{index}", max_attempts=7)
            # A producer does not wait for the publish ack, so it cannot notice a deletion.
            for _ in range(2 if index else 1):
                send(queue.name)
                assert (queue.info().settings.retry.max_attempts, queue.delete()) == (7, 1)
    assert outgoing(name)[0] == restante.Address("queue", name)


def test_result_follows_a_chain_whose_steps_wait_for_space(tasks: Tasks, name: str) -> None:
    last = tasks.task(queue=f"{name}-last")(add)
    returned = threading.Event()
    tasks.queue(last.queue, max_messages=1)

    @tasks.task(queue=name)
    async def second(number: int) -> Call[int]:
        assert not returned.is_set()
        returned.set()
        return last.prepare(number)

    @tasks.task(queue=name)
    def first() -> Call[int]:
        return second.prepare(1)

    last.enqueue(0)
    with tasks.background_worker([name]):
        handle = first.enqueue()
        returned.wait()
        with pytest.raises(TimeoutError):
            handle.result(timeout=0.2)
        with tasks.background_worker([last.queue]):
            assert handle.result() == asyncio.run(handle.aresult()) == 11


@pytest.mark.parametrize("headers_vary", [False, True])
def test_repeated_step_of_a_chain_enqueues_its_successor_once(tasks: Tasks, name: str, headers_vary: bool) -> None:
    task = tasks.task(queue=name)(add)
    job = FakeJob()._inner
    results: list[bytes] = []
    # Only the headers of the call itself must stay the same.
    tasks.before_enqueue(lambda call, headers: headers.update(request=str(len(results))))
    for attempt in range(2):
        call = task.options(headers={"given": str(headers_vary and attempt)}).prepare(1)
        results.append(call._enqueue_after(job))
    assert tasks.queue(name).info().stats.ready == 1
    assert (results[0] != results[1]) == headers_vary


def test_task_that_waits_without_a_timeout_is_warned_of_once(
    tasks: Tasks, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    inner = tasks.task(queue=name)(add)

    @tasks.task(name=name, queue=name)
    def outer(timeout: int | None) -> int:
        return inner.enqueue(1).result(timeout)

    with tasks.background_worker():
        for timeout, warnings in [(3600, 0), (None, 1), (None, 1)]:
            assert outer.enqueue(timeout).result() == 11
            assert caplog.text.count("without a timeout") == warnings
    assert f"task {name} waits" in caplog.text


@dataclass
class Reading:
    celsius: float


def test_default_task_gets_the_payload_and_the_topic_of_a_plain_message(client: Client, name: str) -> None:
    tasks = Tasks(client)
    tasks.queue(name, default_task="store")
    stored: list[tuple[Reading, str | None]] = []

    @tasks.task(queue=name, name="store")
    def store(reading: Reading, topic: str | None) -> None:
        stored.append((reading, topic))

    queue = client.queue(name)
    queue.create(default_task="store")
    queue.subscribe(f"{name}.>")
    for payload in ["not JSON", '{"celsius": 21.5}']:
        client.topic(f"{name}.7").publish(payload)
    with tasks.background_worker():
        eventually(lambda: stored and queue.info().dead_letters == 1)
    assert stored == [(Reading(21.5), f"{name}.7")]
