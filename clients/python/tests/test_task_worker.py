"""`restante-worker`: signals, processes and hung tasks."""

import os
import signal
import sysconfig
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any, TypeAlias

import pytest
from support import Cluster, Program, eventually, free_ports

import restante
from restante.tasks import TaskHandle

WORKER = Path(sysconfig.get_path("scripts"), "restante-worker")
MODES = pytest.mark.parametrize("mode", [[], ["--processes", "1"]], ids=["alone", "supervised"])
Start: TypeAlias = Callable[..., Program]
Enqueue: TypeAlias = Callable[..., TaskHandle[Any]]


@pytest.fixture
def start(cluster: Cluster, name: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[Start]:
    monkeypatch.setitem(cluster.environment, "PYTHONPATH", str(Path(__file__).parent))
    with ExitStack() as stack:
        yield lambda *options: stack.enter_context(
            cluster.python(WORKER, "worker_app:tasks", "--queue", name, *options)
        )


@pytest.fixture
def enqueue(client: restante.Client, name: str) -> Enqueue:
    tasks = restante.Tasks(client)
    tasks.queue(name, max_attempts=1, backoff=0.01)
    return lambda task, **arguments: tasks.declare(task, queue=name).enqueue(**arguments)


@pytest.fixture
def gate(tmp_path: Path) -> Path:
    """The file that the waiting tasks wait for."""
    return tmp_path / "gate"


def is_alive(pid: int) -> bool:
    try:
        return "State:\tZ" not in Path(f"/proc/{pid}/status").read_text()
    except (FileNotFoundError, ProcessLookupError):
        return False


@MODES
def test_signal_finishes_the_running_jobs_and_starts_no_more(
    start: Start, enqueue: Enqueue, gate: Path, mode: list[str]
) -> None:
    running = [enqueue(task, path=gate) for task in ("wait", "async_wait")]
    worker = start("--concurrency", "2", "--grace", "1h", *mode)
    (pid,) = {int(worker.line()) for _ in running}
    unstarted = enqueue("wait", path=gate)
    # A terminal signals the whole group, so a supervised process gets this signal as well as its supervisor's.
    os.killpg(worker.process.pid, signal.SIGINT)
    worker.await_error("got SIGINT")
    worker.await_error("starting no more jobs")
    gate.touch()
    assert worker.finish() == []
    assert [handle.result() for handle in running] == [pid, pid]
    assert unstarted.info().state == "ready"
    assert f"task wait (job {running[0].id} of queue {running[0].queue}) finished in" in worker.errors


@MODES
@pytest.mark.parametrize("grace", ["100ms", "1h"])
def test_end_of_grace_or_second_signal_gives_jobs_back(
    start: Start, enqueue: Enqueue, gate: Path, mode: list[str], grace: str
) -> None:
    running = [enqueue(task, path=gate) for task in ("wait", "async_wait")]
    worker = start("--grace", grace, *mode)
    (pid,) = {int(worker.line()) for _ in running}
    worker.process.terminate()
    if grace == "1h":
        worker.await_error("got SIGTERM")
        worker.process.terminate()
    worker.finish(status=1)
    eventually(lambda: all(handle.info().state != "in_flight" for handle in running))
    assert [(job.state, job.attempts) for job in (handle.info() for handle in running)] == [("ready", 0)] * 2
    assert not is_alive(pid)


def test_supervisor_replaces_processes_and_leaves_no_orphans(start: Start, enqueue: Enqueue, gate: Path) -> None:
    crash = enqueue("crash")
    worker = start("--processes", "2", "--concurrency", "1", "--max-jobs", "2", "--grace", "0s")
    worker.await_error("exited with status 3; replacing it")
    assert crash.wait().state == "dead_lettered"
    assert len({enqueue("wait", path="/").result() for _ in range(5)}) >= 3, "--max-jobs replaces processes"
    for _ in range(5):
        worker.line()

    for _ in range(2):
        enqueue("wait", path=gate)
    children = {int(worker.line()), int(worker.line())}
    assert len(children) == 2
    worker.process.kill()
    eventually(lambda: not any(map(is_alive, children)))


def test_hung_task_costs_its_neighbour_nothing(start: Start, enqueue: Enqueue, gate: Path) -> None:
    neighbour = enqueue("wait", path=gate)
    worker = start("--processes", "1", "--concurrency", "2", "--grace", "0s")
    first = int(worker.line())
    with pytest.raises(restante.JobFailedError, match="timed out after 100ms"):
        enqueue("hang", hold_gil=False).result()
    assert enqueue("wait", path="/").result() != first, "the replacement does not wait for the neighbour"
    gate.touch()
    assert neighbour.result() == first
    eventually(lambda: not is_alive(first))
    worker.await_error("in hang")


def test_hung_task_that_holds_the_gil_costs_its_neighbour_no_attempt(
    start: Start, enqueue: Enqueue, gate: Path
) -> None:
    neighbour = enqueue("wait", path=gate)
    worker = start("--processes", "1")
    first = int(worker.line())
    with pytest.raises(restante.JobFailedError, match="timed out after 100ms"):
        enqueue("hang", hold_gil=True).result()
    eventually(lambda: not is_alive(first))
    gate.touch()
    assert neighbour.result() != first


@pytest.mark.parametrize(
    ("arguments", "status", "text"),
    [
        (["nowhere.app:tasks"], 2, "there is no module nowhere.app"),
        (["app.py"], 2, "'app.py' is not MODULE:NAME"),
        (["worker_app:app"], 2, "has no attribute app; try worker_app:tasks"),
        (["worker_app:announce"], 2, "is a function, not a restante.Tasks"),
        (["worker_app", "--timeout", "soon"], 2, "--timeout: 'soon' is not a duration"),
        (["broken"], 1, "No module named 'missing_dependency'"),
        (["unreachable"], 1, "restante-worker: error: "),
        (["unreachable", "--processes", "2"], 1, "before it was ready"),
    ],
)
@pytest.mark.usefixtures("start")
def test_worker_that_cannot_start_says_why(cluster: Cluster, arguments: list[str], status: int, text: str) -> None:
    (cluster.directory / "broken.py").write_text("import missing_dependency")
    client = f"restante.connect('127.0.0.1:{free_ports(1)[0]}', timeout=0.1)"
    (cluster.directory / "unreachable.py").write_text(
        f"import restante\ntasks = restante.Tasks({client})\ntasks.task(lambda: 1)"
    )
    with cluster.python("-m", "restante.tasks", *arguments) as worker:
        worker.finish(status)
    assert text in worker.errors
    assert ("Traceback" in worker.errors) == (arguments == ["broken"])
