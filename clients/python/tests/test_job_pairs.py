"""Takes every pair of job features through a worker. Each pair works, or is refused at the call.

A pair is two trials, each in a queue of its own. In one, all jobs use the second feature while the promise of the first
is checked. The other swaps them. `job-pairs.test.ts` does the same for TypeScript.
"""

import asyncio
import itertools
import traceback
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any

import harness
import pytest
import sqlalchemy as sa

import restante
from restante import Client, RateLimit, Tasks
from restante.sqlalchemy import Outbox
from restante.tasks import Call, Task, TaskHandle, current_job

HOUR = 3600
# Only a trial that fails waits this long.
TIMEOUT = 45
REFUSED = {
    ("delay", "debounce"),
    ("delay", "schedule"),
    ("unique", "debounce"),
    ("unique", "dependency"),
    ("unique", "schedule"),
    ("debounce", "dependency"),
    ("debounce", "schedule"),
    ("dependency", "schedule"),
    ("schedule", "outbox"),
}


class Refused(Exception):
    """A call has raised, and has named an option or what it expects instead."""


def until(what: str, condition: Callable[[], object]) -> None:
    harness.wait_until(what, condition, timeout=TIMEOUT)


class App:
    def __init__(self, client: Client, name: str, database: Path) -> None:
        self.client = client
        self.name = name
        self.trials: dict[str, Trial] = {}
        self.tasks = tasks = Tasks(client)
        self.engine = sa.create_engine(f"sqlite:///{database}", connect_args={"timeout": TIMEOUT})
        self.outbox = Outbox(tasks, self.engine, sa.MetaData(), records=f"{name}.outbox", relay=False)
        self.outbox.table.create(self.engine)
        self.ping = tasks.task(name="ping", queue=name)(lambda: None)

        @tasks.task(name="rest", queue=name)
        async def rest(name: str, version: int) -> str:
            return await self.trials[current_job().queue].finish(name, version)

        @tasks.task(name="work", queue=name, backoff=0.01)
        async def work(name: str, version: int) -> Call[str] | str:
            job = current_job()
            trial = self.trials[job.queue]
            trial.started.append(name)
            trial.headers[name] = job.headers
            if "retry" in trial.features and job.attempt == 1:
                raise restante.Retry(0.01)
            if "continuation" in trial.features:
                # A returned call inherits no options.
                options: dict[str, Any] = {**trial.options(name), "key": job.key, "group": job.group}
                return rest.options(**options).prepare(name, version)
            return await trial.finish(name, version)

        self.work: Task[..., Any] = work


class Trial:
    """The methods that are named after a feature check its promise.

    Attributes:
        started: The name of each attempt of a job that the trial has sent.
        finished: The name of each job whose work is done, which includes its continuation.
    """

    def __init__(self, app: App, checked: str, other: str) -> None:
        self.app = app
        self.checked = checked
        self.other = other
        self.features = {checked, other}
        self.queue = app.client.queue(f"{app.name}-{checked}-{other}")
        self.started: list[str] = []
        self.finished: list[str] = []
        self.headers: dict[str, Any] = {}
        self._holds: dict[str, Future[None]] = {}
        self._holding: set[str] = set()
        self._numbers = itertools.count()
        limits: dict[str, Any] = {
            "rate": {"rate_limit": 50},
            "concurrency": {"concurrency_limit": 2},
            "group_concurrency": {"group_concurrency_limit": 2},
        }
        self.queue.create(result_ttl=HOUR, **limits.get(other, {}))

    async def finish(self, name: str, version: int) -> str:
        if hold := self._holds.get(name):
            self._holding.add(name)
            await asyncio.shield(asyncio.wrap_future(hold))
        self.finished.append(name)
        return f"{name}{version}"

    def options(self, name: str) -> dict[str, Any]:
        """The options with which a job uses the other feature."""
        by_feature: dict[str, dict[str, Any]] = {
            "priority": {"priority": 1},
            "delay": {"delay": 0.02},
            "key": {"key": name},
            "group": {"group": name},
            "group_concurrency": {"group": name},
            "unique": {"unique": "until_ended"},
            "debounce": {"debounce": 0.02},
        }
        options = by_feature.get(self.other, {})
        if self.other == "dependency":
            options["depends_on"] = [self.app.ping.enqueue()]
        return {"queue": self.queue.name, **options}

    def send(self, name: str, version: int = 1, **given: Any) -> TaskHandle[Any]:
        if self.other == "cancel" and name not in self.started and version == 1:
            self._cancel_one_like(given)
        options = self.options(name) | given
        try:
            return self._submit(self.app.work.options(**options).prepare(name, version))
        except (restante.InvalidArgumentError, TypeError) as error:
            assert any(word in str(error) for word in [*options.keys() - {"queue"}, "task.prepare"]), error
            raise Refused from error

    def _cancel_one_like(self, given: dict[str, Any]) -> None:
        was_paused = self.queue.info().settings.paused
        self.queue.pause()
        handle = self._submit(self.app.work.options(queue=self.queue.name, **given).prepare("cancelled", 0))
        handle.cancel()
        assert handle.wait(TIMEOUT).state == "cancelled"
        self.queue.update(paused=was_paused)

    def _submit(self, call: Call[Any]) -> TaskHandle[Any]:
        app = self.app
        if "schedule" in self.features:
            schedule = app.client.schedule(f"{self.queue.name}-{next(self._numbers)}")
            if "outbox" in self.features:
                with app.engine.begin() as connection:
                    app.outbox.enqueue(connection, schedule)  # type: ignore[arg-type]
            scheduler = Tasks(app.client)
            scheduler.schedule(schedule.name, call, every=HOUR)
            with scheduler.background_worker([f"{app.name}-idle"], lookup=lambda _: None, concurrency=1):
                return call.task.handle(schedule.run_now())
        if "outbox" not in self.features:
            return call.enqueue()
        with app.engine.begin() as connection:
            id = app.outbox.enqueue(connection, call)
        app.outbox.flush()
        return harness.wait_until("the row is sent", lambda: app.outbox.handle(call.task, id), timeout=TIMEOUT)

    def send_due(self, name: str, **given: Any) -> TaskHandle[Any]:
        """Returns once only a limit, a key or a pause keeps the job from starting."""
        handle = self.send(name, **given)
        until(f"{name} is due", lambda: handle.info().state not in ("waiting", "delayed"))
        return handle

    def send_held(self, name: str, **given: Any) -> TaskHandle[Any]:
        """Returns once the job runs its last part, which lasts until `release`."""
        self._holds[name] = Future()
        handle = self.send(name, **given)
        until(f"{name} runs", lambda: name in self._holding)
        return handle

    def release(self) -> None:
        while self._holds:
            self._holds.popitem()[1].set_result(None)

    def assert_not_started(self, name: str, handle: TaskHandle[Any], state: str) -> None:
        self.app.ping.enqueue().result(TIMEOUT)
        assert (handle.info().state, name in self.started) == (state, False)

    def start_in_turn(self, jobs: dict[str, dict[str, Any]]) -> list[str]:
        """Returns the order in which jobs start that were all due at once."""
        self.queue.update(paused=True, concurrency_limit=1)
        handles = [self.send_due(name, **options) for name, options in jobs.items()]
        self.queue.resume()
        assert [handle.result(TIMEOUT) for handle in handles] == [f"{name}1" for name in jobs]
        return list(dict.fromkeys(self.started))

    def run(self) -> None:
        try:
            getattr(self, self.checked)()
        finally:
            self.release()
        assert "cancelled" not in self.started

    def priority(self) -> None:
        assert self.start_in_turn({"low": {"priority": 0}, "high": {"priority": 3}}) == ["high", "low"]

    def delay(self) -> None:
        handle = self.send("late", delay=HOUR)
        until("it is delayed", lambda: handle.info().state != "waiting")
        self.assert_not_started("late", handle, "delayed")
        assert handle.run_now()
        assert handle.result(TIMEOUT) == "late1"

    def key(self) -> None:
        first = self.send_held("first", key="k")
        second = self.send_due("second", key="k")
        assert self.send("other", key="other").result(TIMEOUT) == "other1"
        self.assert_not_started("second", second, "blocked")
        self.release()
        assert (first.result(TIMEOUT), second.result(TIMEOUT)) == ("first1", "second1")

    def group(self) -> None:
        order = self.start_in_turn({name: {"group": name[0]} for name in ["a1", "a2", "a3", "b1"]})
        assert order.index("b1") < order.index("a3")

    def rate(self) -> None:
        starts = 2 if self.other in ("retry", "continuation") else 1
        self.queue.update(rate_limit=RateLimit(1, per=HOUR, burst=starts))
        assert self.send("first").result(TIMEOUT) == "first1"
        second = self.send_due("second")
        self.assert_not_started("second", second, "ready")
        self.queue.update(rate_limit=None)
        assert second.result(TIMEOUT) == "second1"

    def concurrency(self) -> None:
        self.queue.update(concurrency_limit=1)
        first = self.send_held("first")
        second = self.send_due("second")
        self.assert_not_started("second", second, "ready")
        self.release()
        assert (first.result(TIMEOUT), second.result(TIMEOUT)) == ("first1", "second1")

    def group_concurrency(self) -> None:
        self.queue.update(group_concurrency_limit=1)
        first = self.send_held("first", group="g")
        second = self.send_due("second", group="g")
        assert self.send("other", group="other").result(TIMEOUT) == "other1"
        assert "second" not in self.started
        self.release()
        assert (first.result(TIMEOUT), second.result(TIMEOUT)) == ("first1", "second1")

    def unique(self) -> None:
        options = {"unique": "until_ended", "unique_on": "name"}
        first = self.send_held("job", **options)
        assert self.send("job", 2, **options).id == first.id
        self.release()
        assert first.result(TIMEOUT) == "job1"
        assert self.send("job", 3, **options).result(TIMEOUT) == "job3"
        assert self.finished == ["job", "job"]

    def debounce(self) -> None:
        first, second = (self.send("job", version, debounce=HOUR, unique_on="name") for version in (1, 2))
        self.assert_not_started("job", second, "delayed")
        assert second.run_now()
        assert first.result(TIMEOUT) == second.result(TIMEOUT) == "job2"
        assert self.finished == ["job"]

    def dependency(self) -> None:
        second = self.send("second", depends_on=[self.send_held("first")])
        self.assert_not_started("second", second, "waiting")
        self.release()
        assert second.result(TIMEOUT) == "second1"
        assert self.finished == ["first", "second"]

    def continuation(self) -> None:
        handle = self.send_held("job")
        until("the job is acked", lambda: handle.info().state == "acked")
        pytest.raises(TimeoutError, handle.wait, 0)
        self.release()
        assert handle.result(TIMEOUT) == "job1"

    def retry(self) -> None:
        assert self.send("job").result(TIMEOUT) == "job1"
        assert (self.started, self.finished) == (["job", "job"], ["job"])

    def cancel(self) -> None:
        handle = self.send_held("job")
        if self.other == "continuation":
            until("the job is acked", lambda: handle.info().state == "acked")
        handle.cancel()
        pytest.raises(restante.JobCancelledError, handle.result, TIMEOUT)
        assert self.send("next").result(TIMEOUT) == "next1"
        assert self.finished == ["next"]

    def schedule(self) -> None:
        assert self.send("job").result(TIMEOUT) == "job1"
        assert self.headers["job"]["schedule-name"].startswith(self.queue.name)

    def outbox(self) -> None:
        with self.app.engine.connect() as connection:
            call = self.app.work.options(**self.options("rolled back")).prepare("rolled back", 1)
            self.app.outbox.enqueue(connection, call)
        assert self.send("job").result(TIMEOUT) == "job1"
        assert self.finished == ["job"]


FEATURES = [
    *("priority", "delay", "key", "group", "rate", "concurrency", "group_concurrency", "unique", "debounce"),
    *("dependency", "continuation", "retry", "cancel", "schedule", "outbox"),
]


@pytest.fixture
def app(client: Client, name: str, tmp_path: Path) -> Iterator[App]:
    app = App(client, name, tmp_path / "outbox.db")
    yield app
    app.outbox.close()
    app.engine.dispose()


def outcome_of(trial: Trial) -> str:
    try:
        trial.run()
    except Refused:
        return "refused"
    except BaseException:
        return f"failed with the attempts {trial.started}: {traceback.format_exc()}"
    return "works"


@pytest.mark.parametrize("checked", FEATURES)
def test_every_pair_works_or_is_refused(app: App, checked: str) -> None:
    others = [feature for feature in FEATURES if feature != checked]
    with ThreadPoolExecutor(len(others)) as pool:
        trials = list(pool.map(lambda other: Trial(app, checked, other), others))
        app.trials = {trial.queue.name: trial for trial in trials}
        with app.tasks.background_worker([app.name, *app.trials], concurrency=64):
            outcomes = list(pool.map(outcome_of, trials))
    wrong = []
    for trial, outcome in zip(trials, outcomes, strict=True):
        is_refused = any(trial.features == set(pair) for pair in REFUSED)
        if outcome != ("refused" if is_refused else "works"):
            wrong.append(f"{trial.checked} with {trial.other}: {outcome}")
    assert not wrong, "\n".join(wrong)
