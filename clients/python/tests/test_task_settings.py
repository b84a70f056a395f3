"""Which worker runs a job, and how it is retried."""

from typing import Any

import pytest
from support import Cluster, eventually

import restante
from restante import Client, Tasks, _native
from restante.tasks import current_job
from restante.tasks._settings import Settings


def test_old_worker_leaves_new_tasks_and_arguments_to_a_new_one(client: Client, name: str) -> None:
    old = Tasks(client)
    new = Tasks(client)
    queue = new.queue(name, max_attempts=1)

    @old.task(name="mail", queue=name)
    def old_mail(to: int) -> None: ...

    @new.task(name="mail", queue=name)
    def mail(to: int | str = 0, language: str = "en") -> None: ...

    @new.task(queue=name)
    def index() -> None: ...

    handles = new.enqueue_many([index.prepare(), mail.prepare(), mail.prepare("kim"), mail.prepare(1, "fr")] * 25)
    with old.background_worker():
        assert mail.enqueue(1).wait().state == "acked"
        eventually(lambda: queue.info().declined_by_all == len(handles))
        with new.background_worker():
            assert {(job.state, job.attempts) for job in (it.wait() for it in handles)} == {("acked", 0)}


def test_build_is_equal_across_processes_and_follows_imported_types(cluster: Cluster, name: str) -> None:
    program = f"""
import restante, {name}
from restante.tasks._plan import Plan
tasks = restante.Tasks()
@tasks.task
def run(first: {name}.Order, second: {name}.Order): ...
print(Plan(tasks, None, {{}}).build)
"""
    builds = []
    for limit in [1, 1, 20]:
        field = f"count: typing.Annotated[int, pydantic.AfterValidator(lambda it: range({limit}).index(it))]"
        source = f"import pydantic, typing\nclass Order(pydantic.BaseModel):\n  {field}"
        (cluster.directory / f"{name}.py").write_text(source)
        with cluster.python("-c", program) as process:
            builds += process.finish()
    assert builds[0] == builds[1] != builds[2]


def test_only_a_restricted_task_cannot_be_routed(client: Client, name: str) -> None:
    tasks = Tasks(client)
    other = tasks.queue(f"{name}-other", decline_timeout=1).name
    free = tasks.task(name="free", queue=name)(lambda: 1)
    restricted = tasks.task(name="restricted", queue=name, own_queue_only=True)(lambda: 2)
    with pytest.raises(restante.InvalidArgumentError, match="own_queue_only"):
        restricted.options(queue=other)
    with tasks.background_worker([name, other]):
        assert (free.options(queue=other).enqueue().result(), restricted.enqueue().result()) == (1, 2)
        with pytest.raises(restante.JobFailedError, match="only in its own queue"):
            tasks.declare("restricted", queue=other).enqueue().result()


@pytest.mark.parametrize(
    ("settings", "error", "attempts"),
    [
        ({"max_attempts": 4, "backoff": 0}, KeyError(), 4),
        ({"max_attempts": 1}, KeyError(), 1),
        ({"max_attempts": 3, "backoff": 0, "timeout": 0.01}, None, 3),
        ({"retry_on": OSError}, KeyError(), 1),
        ({"retry_on": [OSError], "max_backoff": 0.01}, PermissionError(), 2),
        ({"retry_on": OSError, "no_retry_on": PermissionError}, PermissionError(), 1),
        ({"retry_on": ()}, restante.Retry(delay=0.01), 2),
    ],
)
def test_task_replaces_the_retry_settings_of_its_queue(
    client: Client, name: str, settings: dict[str, Any], error: Exception | None, attempts: int
) -> None:
    tasks = Tasks(client)
    tasks.queue(name, max_attempts=2, backoff=300)
    announced: list[bool] = []
    tasks.on_failure(lambda run: announced.append(run.will_retry))

    def fail() -> None:
        if error:
            raise error
        current_job().wait_for_interruption()

    task = tasks.task(queue=name, **settings)(fail)
    with tasks.background_worker(concurrency=1):
        job = task.enqueue().wait()
    assert (job.state, job.attempts) == ("dead_lettered", attempts)
    assert announced == [True] * (attempts - 1) + [False]


def test_backoff_doubles_up_to_its_limit() -> None:
    settings = Settings("task", {"backoff": 2, "max_backoff": 60})
    for attempt, longest in [(1, 2), (3, 8), (100_000, 60)]:
        assert longest * 0.75 <= (settings.delay_after(attempt) or 0) <= longest


def test_weights_reach_the_scheduler(client: Client, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The shares depend on latency, so the Rust session's tests check them, without a real clock."""
    tasks = Tasks(client)
    other = f"{name}-other"
    start = _native.Client.worker
    task = tasks.task(queue=name)(lambda: current_job().queue)
    given = []

    def worker(native: _native.Client, queues: list[str], concurrency: int, options: dict[str, Any]) -> object:
        given.append(options["weights"])
        return start(native, queues, concurrency, options)

    monkeypatch.setattr(_native.Client, "worker", worker)
    with tasks.background_worker([name, other], weights={other: 9}, concurrency=1):
        assert [task.options(queue=queue).enqueue().result() for queue in [name, other]] == [name, other]
    assert given == [{other: 9}]


@pytest.mark.parametrize(
    "wrong",
    [{"max_retries": 1}, {"max_attempts": 0}, {"max_attempts": 2}, {"backoff": "1s"}, {"retry_on": "OSError"}],
)
def test_wrong_task_setting_is_named(client: Client, name: str, wrong: dict[str, Any]) -> None:
    tasks = Tasks(client)
    tasks.queue(name, max_attempts=1)
    with pytest.raises((TypeError, restante.InvalidArgumentError), match=f"task mail: .*'{min(wrong)}'"):
        tasks.task(name="mail", queue=name, **wrong)(lambda: None)
        with tasks.background_worker():
            pass


@pytest.mark.parametrize(
    "wrong",
    [{"weights": {"default": 0}}, {"health": "web"}, {"max_memory": "1GB"}, {"kill_after": -1}, {"on_start": 3}],
)
def test_wrong_worker_option_is_named(client: Client, wrong: dict[str, Any]) -> None:
    tasks = Tasks(client)
    tasks.task(lambda: None)
    with pytest.raises((TypeError, restante.InvalidArgumentError), match=min(wrong)), tasks.background_worker(**wrong):
        pass
