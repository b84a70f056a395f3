"""Searches, bulk actions, pauses, and the relations of plain jobs."""

import asyncio
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from support import Cluster

import restante
import restante.aio
from restante import Client, Dependency, JobRef, JobResult, Message, Queue, Tasks
from restante.testing import FakeJob


def test_search_and_bulk_action_in_pages(cluster: Cluster, queue: Queue) -> None:
    async def main() -> None:
        async with restante.aio.connect(cluster.servers, timeout=60) as client:
            jobs = client.queue(queue.name)
            async with client.producer() as producer:
                await producer.send_batch(jobs, [Message(str(n), headers={"task": "ab"[n < 5]}) for n in range(520)])
            assert [int(job.arguments) async for job in jobs.jobs(state=["ready"])] == list(range(520))
            first = await jobs.search(task="b", limit=3)
            rest = await jobs.search(task="b", cursor=first.cursor)
            assert (len(first.jobs), len(rest.jobs), rest.cursor) == (3, 2, None)
            action = await jobs.bulk("delete", task="a")
            await jobs.send("later", headers={"task": "a"})
            assert (action.total, await action.run(), await action.step()) == (515, 515, False)

    asyncio.run(main())
    assert {count.task: count.jobs for count in queue.count_jobs()} == {"a": 1, "b": 5}
    assert queue.count_jobs(since=datetime.now(UTC) + timedelta(days=1)) == []


@pytest.mark.parametrize("wrong", [{"state": "dead"}, {"state": []}, {"since": datetime.now()}, {"text": ""}, {"x": 1}])
def test_bad_filter_is_named(queue: Queue, wrong: dict[str, Any]) -> None:
    with pytest.raises((TypeError, restante.RestanteError), match=f"['`]{next(iter(wrong))}['`]"):
        queue.bulk("delete", **wrong)


def test_details_and_statistics(client: Client, queue: Queue) -> None:
    (job,) = client.find_job(queue.send("7", headers={"task": "divide"}).id)
    queue.work(lambda _: 1 / 0, max_jobs=2, name="divider")
    details = job.details()
    (stats,) = queue.task_stats()
    assert (details.task, details.arguments, details.state) == ("divide", b"7", "dead_lettered")
    assert [(str(it.worker)[:8], str(it.error)[:4]) for it in details.history] == [("divider@", "Zero")] * 2
    assert (stats.failed, stats.dead_lettered, sum(stats.running.buckets.values())) == (2, 1, 2)
    assert [job.retry(), job.retry(), job.delete(), queue.count_jobs()] == [True, False, True, []]


def test_pause_and_settings(queue: Queue) -> None:
    queue.update(group_concurrency_limit=2, private_jobs=False)
    queue.pause_for(timedelta(hours=1))
    info = queue.info()
    assert info.paused_for and (info.settings.group_concurrency_limit, info.settings.private_jobs) == (2, False)
    queue.resume()
    assert queue.info().paused_for is None


def test_bad_relation_is_named(queue: Queue) -> None:
    ack = queue.send("", expects=1, barrier=True)
    barrier = queue.job(ack.id)
    with pytest.raises(restante.NotFoundError, match="job 1 is unknown"):
        queue.send("", depends_on=[JobRef(queue.name, 1)])
    with pytest.raises(restante.RejectedError, match="cycle") as raised:
        queue.send("", depends_on=[barrier], awaited_by=barrier)
    assert (ack.waiting, raised.value.code, queue.info().waiting) == (True, "cycle", 1)


def test_unique_key_of_a_task(client: Client, name: str) -> None:
    tasks = Tasks(client)
    one, other = (tasks.declare(task, queue=name).options(unique="until_ended") for task in ["one", "other"])
    calls = [one.prepare(a=1, b="é"), one.prepare(b="é", a=1), one.prepare(a=2), other.prepare(a=2)]
    assert [handle.merged for handle in tasks.enqueue_many(calls)] == [False, True, False, False]
    assert client.queue(name).send("", unique="until_ended", unique_key='one\n{"a":1,"b":"é"}').merged
    with pytest.raises(ValueError, match="cannot have the option unique"):
        tasks.schedule(name, calls[0], every=60)


def test_unique_key_leaves_out_default_values(client: Client, name: str) -> None:
    tasks = Tasks(client)
    missing = object()

    @tasks.task(queue=name, unique="until_ended")
    def load(id: int, force: int | bool = False, ids: frozenset[int] = frozenset([8, 1]), extra: Any = missing) -> None:
        pass

    same = [load.prepare(1, force=False), load.prepare(1, ids=frozenset([1, 8]))]
    calls = [load.prepare(1), *same, load.prepare(1, force=True), load.prepare(1, force=0)]
    assert [handle.merged for handle in tasks.enqueue_many(calls)] == [False, True, True, False, False]


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"unique": True}, "argument 'unique'"),
        ({"unique": "until_ended", "debounce": 1}, "either unique or debounce"),
        ({"unique_on": "value"}, "either unique or debounce"),
        ({"debounce": 1, "unique_on": "valeu"}, "no parameter 'valeu'"),
        ({"debounce": 2, "max_wait": 1}, "argument 'max_wait'"),
    ],
)
def test_bad_unique_option_fails_at_the_definition(options: dict[str, Any], text: str) -> None:
    with pytest.raises(ValueError, match=f"task wrong: .*{text}"):
        Tasks().task(name="wrong", **options)(lambda value: None)


def test_fake_job_has_dependencies_and_records_pauses() -> None:
    dependencies = [Dependency(0, "default", 7, result=JobResult(b"1"))]
    job = FakeJob(dependencies=dependencies)
    job.pause_queue(5)
    assert (list(job.dependencies()), job.pauses) == (dependencies, [timedelta(seconds=5)])
