"""The backend for Django's Tasks API. CI runs this with the backport, and again with Django's own."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import nullcontext, suppress
from contextvars import ContextVar
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import django
import pytest
from asgiref.sync import async_to_sync
from django.conf import settings
from django.core import checks
from django.db import connections, transaction
from django.test import override_settings
from django.utils import timezone
from django_project import settings as project_settings
from support import eventually

import restante
from restante._outbox import relay
from restante.django import RestanteBackend, prepare, step, with_options
from restante.django._api import TaskResult, TaskResultDoesNotExist, signals, task_backends
from restante.pytest_plugin import Server
from restante.tasks import Call, Flow, TaskRun

settings.configure(**{name: value for name, value in vars(project_settings).items() if name.isupper()})
django.setup()

from django_project.api import task  # noqa: E402
from django_project.tasks import (  # noqa: E402
    add,
    anything,
    calls,
    decorated,
    endless,
    endless_async,
    flaky,
    hopeless,
    note,
    poll,
    until_interrupted,
)

pytestmark = pytest.mark.usefixtures("restante_server")
BACKEND = "restante.django.RestanteBackend"


def backend() -> RestanteBackend:
    found = task_backends["default"]
    assert isinstance(found, RestanteBackend)
    return found


def options(**given: object) -> override_settings:
    """Also gives the backend a new `Tasks`, without the hooks and schedules of other tests."""
    entry = project_settings.TASKS["default"]
    return override_settings(TASKS={"default": {**entry, "OPTIONS": {**entry["OPTIONS"], **given}}})


@pytest.fixture
def work(restante_worker: Callable[..., None]) -> Callable[[], None]:
    calls.clear()
    return lambda: restante_worker(backend().tasks, concurrency=1)


@pytest.fixture
def events() -> Iterator[list[tuple[str, str]]]:
    seen: list[tuple[str, str]] = []
    names = {signals.task_enqueued: "enqueued", signals.task_started: "started", signals.task_finished: "finished"}

    def receive(signal: Any, sender: type, task_result: TaskResult[Any], **_: object) -> None:
        assert sender is RestanteBackend
        seen.append((names[signal], task_result.status))

    for signal in names:
        signal.connect(receive)
    yield seen
    for signal in names:
        signal.disconnect(receive)


def finished(result: TaskResult[Any]) -> TaskResult[Any]:
    def is_finished() -> bool:
        result.refresh()
        return result.is_finished

    eventually(is_finished)
    return result


def received(queue: str = "default") -> int:
    with suppress(restante.NotFoundError):
        return backend().tasks.client.queue(queue).info().stats.counters.received
    return 0


def test_result_follows_its_task(work: Callable[[], None], events: list[tuple[str, str]]) -> None:
    result = note.enqueue({"n": (1, 2)})
    waiting = note.get_result(result.id)
    assert (waiting.status, waiting.args, waiting.kwargs, waiting.attempts) == ("READY", [{"n": [1, 2]}], {}, 0)
    work()
    assert finished(result).return_value == {"n": [1, 2]}
    assert (result.attempts, result.errors, note.get_result(result.id).args) == (1, [], waiting.args)
    assert result.enqueued_at and result.started_at and result.last_attempted_at and result.finished_at
    eventually(lambda: len(events) == 3)
    assert events == [("enqueued", "READY"), ("started", "RUNNING"), ("finished", "SUCCESSFUL")]


@pytest.mark.parametrize("value", [None, "", "text", 0, False])
def test_return_value_keeps_its_type(work: Callable[[], None], value: object) -> None:
    work()
    assert repr(finished(note.enqueue(value)).return_value) == repr(value)


def test_async_task_and_async_api(work: Callable[[], None]) -> None:
    work()
    result = finished(asyncio.run(add.aenqueue(1, b=2)))
    again: TaskResult[Any] = asyncio.run(add.aget_result(result.id))
    assert (again.return_value, again.args, again.kwargs, again.task.queue_name) == (3, [1], {"b": 2}, "mail")


def test_every_kind_of_parameter(work: Callable[[], None]) -> None:
    work()
    assert finished(anything.enqueue(1)).return_value == [1, 2, 3, [], 4, {}]
    assert finished(anything.enqueue(1, third=7, self_=8)).return_value == [1, 2, 7, [], 4, {"self_": 8}]
    assert finished(anything.enqueue(5, 6, 7, 8, 9, last=0)).return_value == [5, 6, 7, [8, 9], 0, {}]
    assert finished(anything.enqueue(1, first=5)).return_value == [1, 2, 3, [], 4, {"first": 5}]


def test_decorator_supplies_and_consumes_arguments(work: Callable[[], None]) -> None:
    work()
    assert finished(decorated.enqueue(7)).return_value == ["smtp", 7, "en"]
    assert finished(decorated.enqueue(user=7, mailer="ses")).return_value == ["ses", 7, "en"]
    assert finished(decorated.enqueue(7, "fr")).return_value == ["smtp", 7, "fr"]
    assert prepare(decorated, 7, "fr").enqueue().result() == ["smtp", 7, "fr"]
    assert backend().tasks.declare(decorated.module_path).enqueue(user=7).result() == ["smtp", 7, "en"]


def test_wrong_arguments_raise_before_the_commit() -> None:
    with transaction.atomic():
        with pytest.raises(TypeError, match="tasks.add: missing a required argument: 'b'"):
            add.enqueue(1)  # type: ignore[call-arg]
        with pytest.raises(TypeError, match="argument 'value' is not JSON"):
            note.enqueue(object())
        with pytest.raises(ValueError, match="argument 'value' is not JSON"):
            note.enqueue(float("nan"))
    assert received() == received("mail") == 0


def test_task_is_enqueued_at_the_commit_under_the_id_it_had(events: list[tuple[str, str]]) -> None:
    value = ["before"]
    with transaction.atomic():
        result = note.enqueue(value)
        id = result.id
        value[0] = "after"
        assert (received(), len(events), bool(result.enqueued_at)) == (0, 0, False)
        with pytest.raises(TaskResultDoesNotExist):
            result.refresh()
    assert (received(), len(events), bool(result.enqueued_at)) == (1, 1, True)
    assert note.get_result(id).args == [["before"]]
    assert [job.json() for job in backend().tasks.client.queue("default").peek()] == [{"value": ["before"]}]


def test_rejected_enqueue_skips_no_callback() -> None:
    backend().tasks.queue("mail").create(max_messages=1)
    to_mail = note.using(queue_name="mail")
    to_mail.enqueue("fills the queue")
    ran: list[str] = []
    with pytest.raises(restante.RejectedError), transaction.atomic():
        to_mail.enqueue("rejected")
        transaction.on_commit(lambda: ran.append("callback"))
        note.enqueue("later")
    assert (ran, received()) == (["callback"], 1)


def test_failed_callback_skips_no_enqueue() -> None:
    with pytest.raises(ZeroDivisionError), transaction.atomic():
        note.enqueue("earlier")
        transaction.on_commit(lambda: 1 / 0)
        note.enqueue("later")
    assert received() == 2


def test_commit_waits_only_once_for_an_unreachable_cluster(restante_server: Server) -> None:
    restante_server.stop()
    ran: list[str] = []
    with (
        options(CLIENT={"timeout": 0.2}),
        pytest.raises(restante.OutcomeUnknownError, match=r"2 later enqueue\(s\)"),
        transaction.atomic(),
    ):
        for value in range(3):
            note.enqueue(value)
        transaction.on_commit(lambda: ran.append("callback"))
    assert ran == ["callback"]


@pytest.mark.parametrize(("outer", "inner"), [("default", "default"), ("default", "other"), ("other", "default")])
def test_rollback_enqueues_nothing(outer: str, inner: str) -> None:
    with transaction.atomic(outer):
        with transaction.atomic(inner):
            note.enqueue("the inner block rolls back")
            transaction.set_rollback(True, inner)
    with transaction.atomic(outer):
        with transaction.atomic(inner):
            note.enqueue("the outer block rolls back")
        transaction.set_rollback(True, outer)
    with transaction.atomic(outer), transaction.atomic(inner):
        note.enqueue("both commit")
    assert [job.json()["value"] for job in backend().tasks.client.queue("default").peek()] == ["both commit"]


@pytest.mark.parametrize(("negative", "order"), [(False, [50, 1, -100, 0]), (True, [50, 1, 0, -100])])
def test_priorities(work: Callable[[], None], negative: bool, order: list[int]) -> None:
    with options(NEGATIVE_PRIORITIES=negative):
        results = [note.using(priority=priority).enqueue(priority) for priority in [-100, 0, 1, 50]]
        work()
        assert [note.get_result(finished(result).id).task.priority for result in results] == [-100, 0, 1, 50]
    assert calls == order


def test_job_of_another_program_keeps_its_place(work: Callable[[], None]) -> None:
    note.enqueue(1)
    backend().tasks.declare(note.module_path).enqueue(value=2)
    last = note.enqueue(3)
    work()
    assert finished(last) and calls == [1, 2, 3]


def test_options_of_a_job() -> None:
    keyed = with_options(note, key="k", headers={"tenant": "7"}, idempotency_key="once").using(priority=50)
    first = keyed.enqueue(1)
    second = keyed.enqueue(1)
    (job,) = backend().tasks.client.queue("default").peek()
    assert (job.key, job.headers["tenant"], note.get_result(first.id).id) == ("k", "7", second.id)


def test_wrong_options_are_named(work: Callable[[], None]) -> None:
    for wrong in list[dict[str, Any]]([{"time_limit": 3}, {"timeout": "3"}, {"discard_on": [1]}, {"key": 1}]):
        with pytest.raises(TypeError, match=f"tasks.note: .*'{min(wrong)}'"):
            task(**wrong)(note.func)
    with options(TASK_OPTIONS={"no.such": {}}), pytest.raises(ValueError, match="'no.such'. matches no task"):
        work()
    with (
        options(TASK_OPTIONS={"*": {"own_queue_only": True}}),
        pytest.raises(ValueError, match="only in queue default"),
    ):
        note.using(queue_name="mail").enqueue(1)


@pytest.mark.parametrize(
    ("given", "status", "attempts"),
    [
        ({"max_attempts": 4}, "FAILED", 4),
        ({"no_retry_on": [KeyError]}, "FAILED", 1),
        ({"discard_on": [LookupError]}, "SUCCESSFUL", 1),
    ],
)
def test_retry_settings(
    work: Callable[[], None], events: list[tuple[str, str]], given: object, status: str, attempts: int
) -> None:
    with options(TASK_OPTIONS={"*.flaky": given}):
        result = flaky.enqueue(9)
        work()
        assert (finished(result).status, result.attempts) == (status, attempts)
    assert events[1:] == [("started", "RUNNING")] * attempts + [("finished", status)]


@pytest.mark.parametrize("slow", [endless, endless_async], ids=["sync", "async"])
def test_timeout_stops_the_code_first(work: Callable[[], None], slow: Any) -> None:
    work()
    assert (finished(slow.enqueue()).status, calls) == ("FAILED", ["cleaned up"])


def test_only_the_last_timeout_finishes_a_task(work: Callable[[], None], events: list[tuple[str, str]]) -> None:
    with options(TASK_OPTIONS={"*.until_interrupted": {"timeout": 1, "max_attempts": 2}}):
        work()
        assert finished(until_interrupted.enqueue()).attempts == 2
    assert [status for name, status in events if name == "finished"] == ["FAILED"]


def test_cancellation_finishes_a_running_task(events: list[tuple[str, str]]) -> None:
    calls.clear()
    handle = prepare(until_interrupted).enqueue()
    with backend().tasks.background_worker():
        eventually(lambda: calls)
        handle.cancel()
        eventually(lambda: len(events) == 2)
    assert events == [("started", "RUNNING"), ("finished", "FAILED")]


def test_requeue_does_not_finish_a_running_task(events: list[tuple[str, str]]) -> None:
    calls.clear()
    handle = prepare(until_interrupted).enqueue()
    with backend().tasks.background_worker(grace=0):
        eventually(lambda: calls)
        assert handle.requeue()
        eventually(lambda: len(calls) == 2)
        assert events == [("started", "RUNNING"), ("started", "RUNNING")]


def test_schedules(work: Callable[[], None], restante_client: restante.Client) -> None:
    with options():
        backend().tasks.schedule("bare", endless, every=3600)
        backend().tasks.schedule("prepared", prepare(note, 7), every=3600)
        work()
        restante_client.schedule("prepared").run_now()
        eventually(lambda: calls == [7])
    assert len(restante_client.schedules()) == 2


def test_schedule_has_the_zone_of_the_project(work: Callable[[], None], restante_client: restante.Client) -> None:
    with options(), override_settings(TIME_ZONE="Asia/Tokyo"):
        backend().tasks.schedule("local", prepare(note, 7), cron="0 9 * * *")
        backend().tasks.schedule("given", prepare(note, 7), cron="0 9 * * *", zone="UTC")
        work()
    assert {it.name: it.zone for it in restante_client.schedules()} == {"local": "Asia/Tokyo", "given": "UTC"}


def test_hook_that_fails_after_the_task_fails_the_attempt(work: Callable[[], None]) -> None:
    def commit(run: TaskRun) -> Iterator[None]:
        yield
        if run.job.attempt == 1:
            raise OSError

    with options():
        backend().tasks.around_task(commit)
        work()
        result = finished(note.enqueue(1))
    assert (result.return_value, calls, [it.exception_class for it in result.errors]) == (1, [1, 1], [OSError])


@pytest.fixture
def outbox(tmp_path: Path, restante_server: Server, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    for alias in connections:
        monkeypatch.setitem(connections[alias].settings_dict, "NAME", str(tmp_path / alias))
    connections.close_all()
    with options(OUTBOX=True):
        yield
        relay.close_all()
    connections.close_all()


def drained() -> list[object]:
    eventually(lambda: backend().outbox_status()["default"].waiting == 0)
    return [job.json()["value"] for job in backend().tasks.client.queue("default").peek()]


@pytest.mark.parametrize("has_outbox", [False, True])
def test_tenants_do_not_share_keys(request: pytest.FixtureRequest, has_outbox: bool) -> None:
    """The tenant of a call counts, and not that of its transaction's commit."""
    tenant: ContextVar[str] = ContextVar("tenant", default="none")
    if has_outbox:
        request.getfixturevalue("outbox")
    with options(OUTBOX=has_outbox):
        tasks = backend().tasks
        tasks.key_scope(lambda: tenant.get())
        tasks.before_enqueue(lambda call, headers: headers.update(tenant=tenant.get()))
        ids = set()
        with transaction.atomic():
            for each in ["north", "south", "north"]:
                entered = tenant.set(each)
                with_options(note, unique="until_started").enqueue("unique")
                prepare(with_options(note, unique="until_started"), "prepared").enqueue()
                ids.add(with_options(note, idempotency_key="once").enqueue("keyed").id)
                tenant.reset(entered)
        if has_outbox:
            drained()
        jobs = [(job.json()["value"], job.headers["tenant"]) for job in tasks.client.queue("default").peek()]
    assert sorted(jobs) == [(kind, each) for kind in ["keyed", "prepared", "unique"] for each in ["north", "south"]]
    assert len(ids) == 2


def test_own_queue_only_for_a_project(work: Callable[[], None]) -> None:
    with options(OWN_QUEUE_ONLY=True):
        with pytest.raises(restante.InvalidArgumentError, match="own_queue_only"):
            note.using(queue_name="mail").enqueue("routed")
        mail = backend().tasks.queue("mail")
        job = mail.job(mail.send('{"value": "forged"}', headers={"task": note.module_path}).id)
        work()
        eventually(lambda: "only in its own queue" in (job.info().error or ""))
    assert calls == []


@pytest.mark.usefixtures("outbox")
def test_what_bypasses_the_outbox_is_reported_once(caplog: pytest.LogCaptureFixture) -> None:
    for is_atomic in [False, True, True]:
        with transaction.atomic() if is_atomic else nullcontext():
            note.enqueue(1)
            prepare(note, 2).enqueue()
            prepare(note, 3).then(step(note)).enqueue()
        subjects = [it.partition(" does not go through the outbox")[0] for it in caplog.messages if "outbox" in it]
        assert subjects == ([f"a prepared call of task {note.module_path}", "a flow"] if is_atomic else [])


@pytest.mark.usefixtures("outbox")
def test_outbox_sends_only_committed_tasks() -> None:
    for alias in ["default", "other"]:
        with transaction.atomic(alias):
            with transaction.atomic(alias):
                undone = note.enqueue("the transaction rolls back")
            transaction.set_rollback(True, alias)
        with transaction.atomic(alias):
            note.enqueue(alias)
            with transaction.atomic(alias):
                note.enqueue("the savepoint rolls back")
                transaction.set_rollback(True, alias)
        with pytest.raises(TaskResultDoesNotExist):
            undone.refresh()
    note.enqueue("no transaction")
    assert drained() == ["default", "other", "no transaction"]


@pytest.mark.usefixtures("outbox")
def test_outbox_outlasts_an_outage(
    restante_server: Server, work: Callable[[], None], events: list[tuple[str, str]]
) -> None:
    restante_server.stop()
    with transaction.atomic():
        result = note.enqueue("100%")
    assert (note.get_result(result.id).args, events) == (["100%"], [("enqueued", "READY")])
    restante_server.start()
    assert (drained(), note.get_result(result.id).status) == (["100%"], "READY")
    work()
    assert finished(result).return_value == "100%"


@pytest.mark.parametrize("use_tz", [True, False])
def test_run_after(work: Callable[[], None], use_tz: bool) -> None:
    with override_settings(USE_TZ=use_tz):
        instant = datetime.now(UTC) + timedelta(hours=1)
        due = instant if use_tz else timezone.make_naive(instant)
        later = note.using(run_after=due).enqueue("later")
        work()
        finished(note.using(run_after=due - timedelta(hours=2)).enqueue("overdue"))
        later = note.get_result(later.id)
        assert (calls, later.status, later.task.run_after) == (["overdue"], "READY", due)
        (delayed,) = backend().tasks.client.delayed()
        assert abs(delayed.due - instant) < timedelta(minutes=1)
        assert isinstance(later.enqueued_at, datetime) and timezone.is_aware(later.enqueued_at) == use_tz


@pytest.mark.parametrize(("failures", "status"), [(2, "SUCCESSFUL"), (3, "FAILED")])
def test_retries(work: Callable[[], None], events: list[tuple[str, str]], failures: int, status: str) -> None:
    result = flaky.enqueue(failures)
    work()
    assert (finished(result).status, result.attempts) == (status, 3)
    assert [error.exception_class for error in result.errors] == [KeyError] * failures
    assert "KeyError: 'attempt 2'" in result.errors[1].traceback
    if status == "SUCCESSFUL":
        assert result.return_value == [3, result.id, "RUNNING", 2]
    eventually(lambda: events[-1][0] == "finished")
    assert events[1:] == [("started", "RUNNING")] * 3 + [("finished", status)]


@pytest.mark.parametrize("how", ["permanent", "large", "set", "call"])
def test_hopeless_task_runs_once(work: Callable[[], None], events: list[tuple[str, str]], how: str) -> None:
    result = hopeless.enqueue(how)
    work()
    assert (finished(result).status, calls, events[-1]) == ("FAILED", [how], ("finished", "FAILED"))
    assert [error.exception_class for error in result.errors] == [restante.PermanentFailure]


def test_only_declared_tasks_run(work: Callable[[], None], restante_client: restante.Client) -> None:
    work()
    queue = restante_client.queue("default")
    for name in ["django_project.tasks.undecorated", "django_project.trap.x", "os.abort", "note", ".", "sys.modules"]:
        queue.send({}, headers={"task": name})
    for name in [note.module_path, decorated.module_path]:
        queue.send({"newer": 1}, headers={"task": name})
    for payload, headers in [({"*": 1}, {}), ({"value": 1}, {"django-task": "["})]:
        with pytest.raises(restante.JobFailedError, match="malformed"):
            queue.job(queue.send(payload, headers={"task": note.module_path, **headers}).id).result()
    eventually(lambda: queue.info().declined == 8)
    assert calls == [] and "django_project.trap" not in sys.modules


def test_another_program_enqueues(work: Callable[[], None], restante_client: restante.Client) -> None:
    work()
    handle = restante.Tasks(restante_client).declare(anything.module_path).enqueue(first=1, rest=[9])
    assert handle.result() == anything.get_result(f"job-{handle.id}").return_value == [1, 2, 3, [9], 4, {}]


def test_another_program_serves(restante_client: restante.Client) -> None:
    results = [add.enqueue(1, 2), add.enqueue(0, 0), add.enqueue(3, 4)]
    with restante_client.queue("mail").consume() as jobs:
        first = jobs.receive()
        second = jobs.receive()
        third = jobs.receive()
        assert (first.headers["task"], first.json()) == ("django_project.tasks.add", {"a": 1, "b": 2})
        assert add.get_result(results[0].id).status == "RUNNING"
        first.complete(3)
        second.dead_letter("out of paper")
        restante_client.queue("mail").job(third.id).cancel()
        done, failed, cancelled = map(finished, results)
    assert (done.return_value, done.attempts) == (3, 1)
    assert [(it.exception_class, it.traceback) for it in failed.errors] == [(restante.JobFailedError, "out of paper")]
    assert (cancelled.status, cancelled.errors[0].exception_class) == ("FAILED", restante.JobCancelledError)


def test_missing_results(work: Callable[[], None], restante_client: restante.Client) -> None:
    for _ in ["before the topic exists", "and afterwards"]:
        for id in ["nothing", "", "x" * 5000, "\0", "\udc80"]:
            with pytest.raises(TaskResultDoesNotExist):
                note.get_result(id)
        result = note.enqueue(1)
    work()
    finished(result)
    restante_client.queue("default").update(result_ttl=None)
    with pytest.raises(TaskResultDoesNotExist):
        result.refresh()


def test_without_records(work: Callable[[], None], restante_client: restante.Client) -> None:
    with override_settings(TASKS={"default": {"BACKEND": BACKEND, "OPTIONS": {"RECORDS": None}}}):
        work()
        result = note.enqueue(1)
        eventually(lambda: calls)
        assert not backend().supports_get_result and restante_client.topics() == []
        with pytest.raises(NotImplementedError):
            result.refresh()


@pytest.mark.parametrize(
    ("entry", "message"),
    [
        ({"QUEUES": "mail"}, "TASKS['default']['QUEUES']: Input should be a valid list"),
        ({"QUEUES": [""]}, "TASKS['default']['QUEUES']: "),
        ({"OPTIONS": {"SERVERS": "a:1"}}, "['OPTIONS']['SERVERS']: unknown key"),
        ({"OPTIONS": {"CLIENT": {"servers": "http://a"}}}, "['CLIENT']: argument 'servers'"),
        ({"OPTIONS": {"CLIENT": {"server": "a:1"}}}, "'server'"),
        ({"OPTIONS": {"QUEUE_SETTINGS": {"mail": {}}}}, "['mail']: add this queue to QUEUES"),
        ({"OPTIONS": {"QUEUE_SETTINGS": {"default": {"retries": 1}}}}, "'retries'"),
        ({"OPTIONS": {"RECORDS": {"max_age": 0}}}, "['RECORDS']['max_age']"),
        ({"OPTIONS": {"OUTBOX": ["third"]}}, "['OUTBOX']: there is no database 'third'"),
        ({"OPTIONS": {"TASK_OPTIONS": {"a.*": {"retries": 1}}}}, "task a.*: unexpected keyword argument 'retries'"),
        ({"OPTIONS": {"IMPORTS": ["no.such"]}}, "there is no module 'no.such'"),
    ],
)
def test_system_checks(entry: dict[str, object], message: str) -> None:
    assert list(backend().check()) == []
    with override_settings(TASKS={"default": {"BACKEND": BACKEND, **entry}}):
        (error,) = backend().check()
    assert isinstance(error, checks.Error) and message in error.msg


def test_worker_rejects_an_unlisted_queue(restante_worker: Callable[..., None]) -> None:
    with pytest.raises(restante.InvalidArgumentError, match="queue male is not in TASKS"):
        restante_worker(backend().tasks, ["male"])


def test_worker_command_shares_no_database_connection(tmp_path: Path, restante_client: restante.Client) -> None:
    command = [sys.executable, "-m", "restante.tasks", "restante.django.worker", "--processes=1", "--concurrency=1"]
    failed = subprocess.run(command, capture_output=True, text=True)
    assert failed.returncode == 1 and "set DJANGO_SETTINGS_MODULE" in failed.stderr

    variables = {"DJANGO_SETTINGS_MODULE": "django_project.settings", "TEST_DATABASE": str(tmp_path / "database")}
    use = restante.Tasks(restante_client).declare("django_project.tasks.database.use_database")
    with subprocess.Popen(command, cwd=Path(__file__).parent, env={**os.environ, **variables}) as worker:
        try:
            for handle in [use.enqueue(), use.enqueue()]:
                assert handle.result() == {"supervisor": worker.pid, "inherited": False}
                assert handle.info().attempts == 0
            assert finished(add.enqueue(1, 2)).return_value == 3
        finally:
            worker.terminate()
    assert worker.returncode == 0


def test_results_of_merged_and_replaced_tasks_follow_the_job_that_runs(work: Callable[[], None]) -> None:
    with options(TASK_OPTIONS={"*.add": {"unique": "until_started", "unique_on": "a"}}):
        merged = [add.enqueue(1, 2), add.enqueue(b=3, a=1), with_options(add, unique=None).enqueue(1, 4)]
        replaced = [with_options(note, debounce=3600, unique_key="k").enqueue(value) for value in "ab"]
        assert note.get_result(replaced[0].id).status == "READY"
        assert backend().tasks.queue().bulk("run_now").run() == 1
        work()
        assert [finished(result).return_value for result in merged] == [3, 3, 5]
        assert [finished(result).return_value for result in replaced] == ["b", "b"]
        with pytest.raises(ValueError, match="unique_on': the task has no parameter 'c'"):
            with_options(add, unique_on="c").enqueue(1, 2)


def test_unique_task_gets_its_own_next_run(work: Callable[[], None]) -> None:
    poll.enqueue()
    work()
    eventually(lambda: calls == ["poll"] * 3)


def test_step_waits_for_a_returned_flow_of_django_tasks(work: Callable[[], None]) -> None:
    with options():
        tasks = backend().tasks

        @tasks.task(name="spread")
        def spread() -> Flow[list[Any]]:
            members: list[Call[Any]] = [prepare(note, 1), prepare(note, 2)]
            flow: Flow[list[Any]] = tasks.group(members)
            return flow

        handle = spread.prepare().then(step(note)).enqueue()
        work()
        assert (handle.result(), calls) == ([1, 2], [1, 2, [1, 2]])


def test_tasks_in_a_flow(work: Callable[[], None]) -> None:
    work()
    members = [prepare(add, 1, 2).then(step(add, 10)), prepare(note, "x")]
    assert backend().tasks.chord(members, step(note)).enqueue().result() == [13, "x"]


@pytest.mark.parametrize("is_async", [False, True])
def test_flow_is_enqueued_at_the_commit(work: Callable[[], None], is_async: bool) -> None:
    flow = prepare(note, 1).then(step(note))
    enqueue = async_to_sync(flow.aenqueue) if is_async else flow.enqueue
    with transaction.atomic():
        enqueue()
        transaction.set_rollback(True)
    with transaction.atomic():
        handle = enqueue()
        assert received() == 0
        with pytest.raises(RuntimeError, match="until its transaction has committed"):
            _ = handle.id
    assert (received(), handle.progress().states) == (1, {"ready": 1, "waiting": 1})
    work()
    assert backend().tasks.flow(handle.id).result() == 1


@pytest.mark.parametrize("method", ["enqueue", "aenqueue", "enqueue_many", "aenqueue_many"])
def test_prepared_call_is_enqueued_at_the_commit(work: Callable[[], None], method: str) -> None:
    def enqueue() -> Any:
        call = prepare(note, 1)
        is_batch = method.endswith("many")
        function = getattr(backend().tasks if is_batch else call, method)
        function = async_to_sync(function) if method.startswith("a") else function
        return function([call]).pop() if is_batch else function()

    with transaction.atomic():
        enqueue()
        transaction.set_rollback(True)
    with transaction.atomic():
        handle = enqueue()
        assert received() == 0
        assert "not enqueued" in repr(handle)
        with pytest.raises(RuntimeError, match="until its transaction has committed"):
            handle.result()
    assert received() == 1
    work()
    assert handle.result() == enqueue().result() == 1


def test_declared_task_has_its_id_within_a_transaction() -> None:
    """Programs of release 0.2.0 may rely on this."""
    with transaction.atomic():
        assert backend().tasks.declare("other").enqueue().id


def test_unique_key_leaves_out_default_values() -> None:
    unique = with_options(anything, unique="until_ended")
    calls = [prepare(unique, 1), prepare(unique, 1, 2, last=4), prepare(unique, 1, last=5)]
    assert [call.enqueue().merged for call in calls] == [False, True, False]
