"""What an operator does about a job that hangs, and what its worker logs."""

import asyncio
import logging
import re
import threading
from collections.abc import Callable
from datetime import timedelta
from queue import SimpleQueue
from types import SimpleNamespace
from typing import Any

import pytest
from support import Cluster, eventually

import restante
import restante.aio
from restante import Client, Job, Mute, PauseTarget, Queue, Tasks, _slow_jobs
from restante.tasks import Call, current_job

ACTIONS = ["requeue", "timeout", "disconnect"]


def end_attempt(action: str, queue: Queue, job: int) -> None:
    if action == "requeue":
        assert queue.job(job).requeue()
    elif action == "timeout":
        queue.update(job_timeout=0.001)
        eventually(lambda: queue.job(job).details().cause == "stopping")
        queue.update(job_timeout=None)
    else:
        (consumer,) = queue.consumers()
        assert queue.disconnect(consumer) == 1


@pytest.mark.parametrize("is_async", [False, True], ids=["sync", "async"])
@pytest.mark.parametrize("action", ACTIONS)
def test_job_runs_again_only_after_its_stopped_attempt_has_ended(
    client: Client, queue: Queue, action: str, is_async: bool
) -> None:
    # The lease outlasts the test, so only the worker's confirmation can return the job.
    queue.update(lease=3600)
    tasks = Tasks(client)
    seen = SimpleQueue[object]()
    cleaned = threading.Event()

    def blocking() -> int:
        if current_job().delivery_count == 1:
            try:
                seen.put("started")
                eventually(lambda: False)
            except restante.TaskInterrupted:
                seen.put(current_job().interruption)
                cleaned.wait()
        return current_job().attempt

    async def awaiting() -> int:
        if current_job().delivery_count == 1:
            try:
                seen.put("started")
                await asyncio.Event().wait()
            finally:
                seen.put(current_job().interruption)
                await asyncio.to_thread(cleaned.wait)
        return current_job().attempt

    function: Callable[[], Any] = awaiting if is_async else blocking
    hang = tasks.task(queue=queue.name)(function)
    other = tasks.task(queue=queue.name, name="other")(lambda: 1)
    with tasks.background_worker(concurrency=2, kill_after=100):
        handle = hang.enqueue()
        assert seen.get() == "started"
        end_attempt(action, queue, handle.id)
        assert seen.get() == "cancelled"
        assert other.enqueue().result() == 1
        details = handle.details()
        cleaned.set()
        assert (details.state, details.cause) == ("in_flight", "stopping")
        assert handle.result() == (2 if action == "timeout" else 1)


def test_worker_does_not_start_a_job_whose_hung_attempt_has_outlasted_its_lease(client: Client, queue: Queue) -> None:
    queue.update(lease=1)
    gate = threading.Event()
    events: list[str] = []

    def handler(job: Job) -> None:
        events.append("start")
        gate.wait()
        events.append("end")

    handle = queue.job(queue.send("hang").id)
    with client.worker({queue.name: handler}, 2) as worker:
        threading.Thread(target=worker.run, daemon=True).start()
        eventually(lambda: events)
        assert handle.requeue()
        # The worker has been offered the job again, and has given it back.
        eventually(lambda: handle.info().state == "retrying" or len(events) > 1)
        gate.set()
        assert handle.wait().state == "acked"
    assert events == ["start", "end", "start", "end"]


def test_requeue_keeps_the_call_that_the_stopped_attempt_has_returned(
    client: Client, queue: Queue, monkeypatch: pytest.MonkeyPatch
) -> None:
    tasks = Tasks(client)
    enqueue_after = Call._enqueue_after

    @tasks.task(queue=queue.name)
    def second() -> int:
        return 7

    @tasks.task(queue=queue.name)
    def first() -> Call[int]:
        return second.prepare()

    def requeue_meanwhile(call: Call[int], delivery: Any) -> bytes:
        result = enqueue_after(call, delivery)
        if delivery.delivery_count == 1:
            assert queue.job(delivery.id).requeue()
            Job(delivery).wait_for_interruption()
        return result

    monkeypatch.setattr(Call, "_enqueue_after", requeue_meanwhile)
    with tasks.background_worker(concurrency=1):
        assert first.enqueue().result() == 7


def test_jobs_show_and_are_filtered_by_what_decides_their_turn(queue: Queue) -> None:
    first = queue.send("a", key="k", group="acme", priority=2).id
    second = queue.send("b", key="k", group="acme", priority=2).id
    unique = queue.send("c", unique="until_ended", unique_key="u").id
    details = queue.job(second).details()
    assert (details.reason, details.cause, details.group, details.key) == ("key", "ordering_key", "acme", "k")

    def found(**filter: Any) -> set[int]:
        return {job.id for job in queue.jobs(**filter)}

    assert found(group="acme") == found(key="k") == found(priority=2) == {first, second}
    assert found(reason="key") == {second}
    assert found(unique_key=queue.job(unique).details().unique_key or "") == {unique}
    with pytest.raises(restante.InvalidArgumentError, match="choose one of no_consumer"):
        found(reason="bored")

    assert {wait.reason: wait.messages for wait in queue.why().waits} == {"no_consumer": 2, "key": 1}
    (wait,) = queue.job(second).why().waits
    assert [(step.job, step.cause) for step in wait.steps[:2]] == [(second, "ordering_key"), (first, "no_consumer")]
    assert wait.advice[0].text


def test_inbox_explains_its_backlog(inbox: restante.Inbox) -> None:
    inbox.send("hello")
    assert [(wait.reason, wait.messages) for wait in inbox.why().waits] == [("no_consumer", 1)]


def test_retry_brings_back_a_cancelled_job_with_its_dependent(queue: Queue) -> None:
    queue.update(cancelled_ttl=600)
    first = queue.job(queue.send("a").id)
    second = queue.job(queue.send("b", depends_on=[first]).id)
    assert first.details().affected == 1
    first.cancel()
    eventually(lambda: second.info().state == "cancelled")
    assert first.details().retry_until
    assert (queue.info().cancelled_jobs, queue.info().settings.cancelled_ttl) == (2, timedelta(minutes=10))
    assert first.retry()
    eventually(lambda: (first.info().state, second.info().state) == ("ready", "waiting"))


def test_pauses_mutes_and_workers(client: Client, queue: Queue) -> None:
    queue.pause_jobs(group="acme")
    queue.pause_jobs(task="resize")
    with pytest.raises(restante.InvalidArgumentError, match="either a task or a group"):
        queue.pause_jobs()
    paused = queue.job(queue.send("a", group="acme").id)
    eventually(lambda: queue.info().paused_jobs == 1)
    assert set(queue.info().pauses) == {PauseTarget("group", "acme"), PauseTarget("task", "resize")}
    assert paused.why().waits[0].steps[0].pauses == [PauseTarget("group", "acme")]

    queue.mute("no_consumer")
    assert queue.info().mutes == [Mute("no_consumer", None)]
    queue.mute(duration=600)
    assert all(mute.remaining for mute in queue.info().mutes if mute.problem != "no_consumer")
    queue.unmute()
    assert queue.info().mutes == []

    with queue.consume(name="mailer") as jobs:
        queue.resume_jobs(group="acme")
        job = next(jobs)
        assert [it.name for name, it in client.workers().consumers if name == queue.name] == ["mailer"]
        assert queue.bulk("requeue", group="acme").run() == 1
        assert job.wait_for_interruption() == "cancelled"


@pytest.fixture
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_slow_jobs, "SILENT_SECONDS", 0.1)
    monkeypatch.setattr(_slow_jobs, "CHECK_SECONDS", 0.01)


def call_the_supplier(gate: threading.Event) -> None:
    gate.wait()


async def await_the_supplier(gate: threading.Event) -> None:
    await asyncio.to_thread(gate.wait)


@pytest.mark.usefixtures("impatient")
@pytest.mark.parametrize("kind", ["sync", "async", "blocked loop"])
def test_slow_task_is_logged_with_its_stack(
    client: Client, name: str, caplog: pytest.LogCaptureFixture, kind: str
) -> None:
    tasks = Tasks(client)
    gate = threading.Event()

    async def awaiting() -> None:
        await await_the_supplier(gate)

    async def blocking() -> None:
        call_the_supplier(gate)

    functions: dict[str, Callable[[], Any]] = {
        "sync": lambda: call_the_supplier(gate),
        "async": awaiting,
        "blocked loop": blocking,
    }
    task = tasks.task(queue=name, name="order")(functions[kind])
    with tasks.background_worker():
        handle = task.options(group="acme").enqueue()
        try:
            eventually(lambda: "_the_supplier" in caplog.text)
        finally:
            gate.set()
    assert f"task order (job {handle.id} of queue {name}, group 'acme') has run for" in caplog.text


@pytest.mark.usefixtures("impatient")
@pytest.mark.parametrize("is_async", [False, True], ids=["sync", "async"])
def test_slow_handler_is_logged_with_its_stack(
    cluster: Cluster, queue: Queue, caplog: pytest.LogCaptureFixture, is_async: bool
) -> None:
    gate = threading.Event()

    async def work() -> None:
        async with restante.aio.connect(cluster.servers) as client:
            await client.queue(queue.name).work(lambda _: await_the_supplier(gate), max_jobs=1)

    def run() -> None:
        asyncio.run(work()) if is_async else queue.work(lambda _: call_the_supplier(gate), max_jobs=1)

    job = queue.send("order").id
    worker = threading.Thread(target=run, daemon=True)
    worker.start()
    try:
        eventually(lambda: "_the_supplier" in caplog.text)
    finally:
        gate.set()
    worker.join()
    assert f"job {job} of queue {queue.name} has run for" in caplog.text


def test_progress_reports_are_counted(queue: Queue) -> None:
    queue.send("a")
    with queue.consume() as jobs, next(jobs) as job:
        job.progress("half")
        assert job._inner.progress_reports == 1


def test_warnings_double_and_allow_for_progress_and_the_usual_duration(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    clock = SimpleNamespace(now=0)
    monkeypatch.setattr(_slow_jobs, "time", SimpleNamespace(monotonic=lambda: clock.now))
    slow_jobs = _slow_jobs.SlowJobs(logging.getLogger(__name__))

    def warnings(seconds: int, reports_until: int = 0) -> list[int]:
        """Runs a job to its end, and returns its age at each warning."""
        caplog.clear()
        job: Any = SimpleNamespace(id=1, queue="q", group=None, interruption=None, progress_reports=0, header={}.get)
        run = _slow_jobs.HandlerRun(job, list)
        for second in range(1, seconds + 1):
            clock.now += 1
            if second <= reports_until:
                job.progress_reports += 1
            slow_jobs.check(lambda: [run])
        slow_jobs.record(run)
        return [int(age) for age in re.findall(r"has run for (\d+) s", caplog.text)]

    assert warnings(300) == [60, 120, 240]
    assert warnings(1000) == [900]
    assert "it usually takes 300.000 s" in caplog.text
    slow_jobs = _slow_jobs.SlowJobs(logging.getLogger(__name__))
    assert warnings(300, reports_until=200) == [260]
