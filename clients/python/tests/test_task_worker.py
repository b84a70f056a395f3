"""`restante-worker`: signals, processes and hung tasks."""

import os
import signal
import sysconfig
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path
from types import SimpleNamespace
from typing import Any, TypeAlias

import pytest
from harness import free_port
from support import Cluster, Program, eventually, is_alive

import restante
from restante.tasks import TaskHandle, _process

WORKER = Path(sysconfig.get_path("scripts"), "restante-worker")
MODES = pytest.mark.parametrize("mode", [["--processes", "0"], ["--processes", "1"]], ids=["alone", "supervised"])
Start: TypeAlias = Callable[..., Program]
Enqueue: TypeAlias = Callable[..., TaskHandle[Any]]


@pytest.fixture
def start(cluster: Cluster, name: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[Start]:
    monkeypatch.setitem(cluster.environment, "PYTHONPATH", str(Path(__file__).parent))
    with ExitStack() as stack:
        yield lambda *options: stack.enter_context(
            cluster.python(WORKER, "worker_app:tasks", "--queue", name, "--kill-after", "500ms", *options)
        )


@pytest.fixture
def enqueue(client: restante.Client, name: str) -> Enqueue:
    tasks = restante.Tasks(client)
    tasks.queue(name, max_attempts=2, backoff=0.01)
    return lambda task, **arguments: tasks.declare(task, queue=name).enqueue(**arguments)


@pytest.fixture
def gate(tmp_path: Path) -> Path:
    """The file that the waiting tasks wait for."""
    return tmp_path / "gate"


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
def test_end_of_grace_or_forced_stop_gives_jobs_back(
    start: Start, enqueue: Enqueue, gate: Path, mode: list[str], grace: str
) -> None:
    running = [enqueue(task, path=gate) for task in ("wait", "async_wait")]
    worker = start("--grace", grace, *mode)
    (pid,) = {int(worker.line()) for _ in running}

    worker.process.terminate()
    if grace == "1h":
        worker.await_error("got SIGTERM")
        worker.process.send_signal(signal.SIGQUIT)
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
    worker = start("--processes", "1", "--concurrency", "2", "--grace", "1h")
    first = int(worker.line())
    hung = enqueue("hang", hold_gil=False)
    assert enqueue("wait", path="/").result() != first, "the replacement does not wait for the neighbour"
    assert hung.info().state == "in_flight"
    gate.touch()
    assert neighbour.result() == first
    with pytest.raises(restante.JobFailedError, match="timed out after 100ms"):
        hung.result()
    assert not is_alive(first)
    for text in ["in hang", f"hang timed_out in {first}", f"inherited exit handler in {first}"]:
        worker.await_error(text)


@pytest.mark.parametrize("hold_gil", [False, True])
def test_neighbour_that_is_killed_with_a_hung_task_loses_no_attempt(
    start: Start, enqueue: Enqueue, gate: Path, hold_gil: bool
) -> None:
    neighbour = enqueue("wait", path=gate)
    worker = start("--processes", "1", "--grace", "1h" if hold_gil else "0s")
    first = int(worker.line())
    with pytest.raises(restante.JobFailedError, match="timed out after 100ms"):
        enqueue("hang", hold_gil=hold_gil).result()
    assert not is_alive(first)
    gate.touch()
    assert neighbour.result() != first
    assert neighbour.info().attempts == 0


def test_timeout_behind_a_blocked_event_loop_costs_no_attempt(start: Start, enqueue: Enqueue) -> None:
    handle = enqueue("impatient")
    worker = start("--processes", "1", "--grace", "1h", "--kill-after", "2s")
    assert (handle.wait().state, handle.info().attempts) == ("acked", 0)
    worker.await_error("block_loop timed_out")


def test_shutdown_gives_back_a_job_that_holds_the_gil(start: Start, enqueue: Enqueue) -> None:
    handle = enqueue("hold_gil")
    worker = start("--processes", "1", "--grace", "0s")
    worker.line()
    worker.process.terminate()
    worker.finish(status=1)
    assert (handle.info().state, handle.info().attempts) == ("ready", 0)


def test_soft_limit_ends_a_sleep_on_the_main_thread(start: Start, enqueue: Enqueue) -> None:
    worker = start("--processes", "1", "--concurrency", "1", "--kill-after", "1h")
    assert enqueue("sleep").wait().state == "dead_lettered"
    assert int(worker.line()) == enqueue("wait", path="/").result()


@pytest.mark.parametrize("cause", ["timeout", "cancel", "crash", "shutdown", "shutdown alone", "orphaned"])
def test_key_stays_taken_until_the_process_and_its_subprocesses_are_gone(
    start: Start, enqueue: Enqueue, client: restante.Client, name: str, cause: str
) -> None:
    enqueue("wait", path="/").cancel()
    queue = client.queue(name)
    job = queue.job(queue.send({"crash": cause == "crash"}, headers={"task": "spawn"}, key="k").id)
    successor = queue.job(queue.send({"path": "/"}, headers={"task": "wait"}, key="k").id)
    mode = ["--processes", "0"] if cause == "shutdown alone" else []
    worker = start("--grace", "0s", "--timeout", "2s" if cause == "timeout" else "1h", *mode)
    pids = [int(pid) for pid in worker.line().split()]
    if cause == "cancel":
        job.cancel()
        eventually(lambda: successor.info().state != "blocked")
    else:
        if cause not in ("timeout", "crash"):
            worker.process.send_signal(signal.SIGKILL if cause == "orphaned" else signal.SIGTERM)
        eventually(lambda: job.info().state != "in_flight")
    # Without a supervisor, the process itself gives the job back as its last step.
    assert not any(map(is_alive, pids[1:] if cause in ("shutdown alone", "orphaned") else pids))
    assert cause == "crash" or job.info().attempts == (cause == "timeout")


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM])
def test_queue_with_one_attempt_starts_no_job_twice(
    start: Start, client: restante.Client, name: str, gate: Path, number: int
) -> None:
    tasks = restante.Tasks(client)
    tasks.queue(name, max_attempts=1)
    running = [tasks.declare(task, queue=name).enqueue(path=gate) for task in ("wait", "async_wait")]
    worker = start("--processes", "1", "--grace", "0s")
    (pid,) = {int(worker.line()) for _ in running}
    os.kill(pid, number)
    assert [handle.wait().state for handle in running] == ["dead_lettered"] * 2


@pytest.mark.parametrize("limit", ["--max-jobs=2", "--max-memory=200MiB"])
def test_replacement_costs_no_capacity_and_runs_exit_handlers(
    start: Start, enqueue: Enqueue, gate: Path, limit: str
) -> None:
    long = enqueue("wait", path=gate)
    worker = start("--processes", "1", "--concurrency", "2", "--grace", "0s", limit)
    first = int(worker.line())
    assert enqueue("leak", size=200 << 20 if "memory" in limit else 0).result() == first
    worker.await_error("starting no more jobs")
    assert enqueue("wait", path="/").result() != first
    gate.touch()
    assert long.result() == first
    for text in ["start hook", "stop hook", "own exit handler", "inherited exit handler"]:
        worker.await_error(f"{text} in {first}")
    eventually(lambda: not is_alive(first))
    assert enqueue("leak", size=0).result(), "the supervisor's temporary folder is still there"


def probe(port: int) -> list[int]:
    statuses = []
    for path in ["/health/live", "/health/ready"]:
        with closing(HTTPConnection("127.0.0.1", port)) as connection:
            connection.request("GET", path)
            with connection.getresponse() as response:
                statuses.append(response.status)
    return statuses


@MODES
def test_outage_fails_only_the_readiness_probe(mode: list[str]) -> None:
    with Cluster("a") as cluster:
        cluster.environment["PYTHONPATH"] = str(Path(__file__).parent)
        port = free_port()
        with cluster.python(WORKER, "worker_app", "--health", f"127.0.0.1:{port}", *mode) as worker:
            worker.await_error("worker ready")
            eventually(lambda: probe(port) == [200, 200])
            cluster.kill("a")
            eventually(lambda: probe(port) == [200, 503])
            cluster.start("a")
            eventually(lambda: probe(port) == [200, 200])
            worker.await_error("the worker has no server")


def write_application(cluster: Cluster, timeout: float) -> None:
    (cluster.directory / "early.py").write_text(
        f"import restante\ntasks = restante.Tasks(restante.connect(timeout={timeout}))\n"
        "tasks.task(name='get')(lambda: 7)\n"
        "tasks.on_process_start(lambda: print('start'))\ntasks.on_process_stop(lambda: print('stop'))"
    )


@MODES
def test_worker_that_starts_in_an_outage_keeps_trying(mode: list[str]) -> None:
    with Cluster("a") as cluster:
        cluster.kill("a")
        write_application(cluster, timeout=1)
        port = free_port()
        with cluster.python(WORKER, "early", "--health", f"127.0.0.1:{port}", *mode) as worker:
            worker.await_error(f"will keep trying: cannot reach any of {cluster.servers}")
            assert probe(port) == [200, 503]
            cluster.start("a")
            with cluster.connect() as client:
                assert restante.Tasks(client).declare("get").enqueue().result() == 7
            worker.process.terminate()
            assert worker.finish() == ["start", "stop"]


@MODES
def test_signal_stops_a_worker_that_waits_to_start(tmp_path: Path, mode: list[str]) -> None:
    cluster = Cluster("a", directory=tmp_path)
    write_application(cluster, timeout=0.1)
    with cluster.python(WORKER, "early", "--grace", "1h", *mode) as worker:
        worker.await_error("will keep trying")
        worker.process.terminate()
        assert worker.finish() == ["start", "stop"]


def test_hung_task_without_a_supervisor_keeps_its_lease_and_fails_the_probe(start: Start, enqueue: Enqueue) -> None:
    hung = enqueue("hang", hold_gil=False)
    port = free_port()
    worker = start("--processes", "0", "--health", f"127.0.0.1:{port}", "--grace", "1h")
    worker.await_error("it keeps its lease")
    eventually(lambda: probe(port) == [503, 503])
    assert hung.info().state == "in_flight"
    worker.process.terminate()
    worker.finish(status=1)
    assert "timed out" in str(hung.wait().error)


def test_reloading_survives_a_syntax_error(cluster: Cluster, enqueue: Enqueue, name: str) -> None:
    def write(result: str) -> None:
        task = f"tasks.task(name='get', queue='{name}')(lambda: {result})"
        (cluster.directory / f"{name}.py").write_text(f"import os, restante\ntasks = restante.Tasks()\n{task}")

    write("0")
    with cluster.python(WORKER, name, "--reload") as reloader:
        assert enqueue("get").result() == 0
        write("(")
        reloader.await_error("waiting for a change")
        write("os.getpid()")
        pid = enqueue("get").result()
        assert is_alive(pid)
    eventually(lambda: not is_alive(pid))


@pytest.mark.parametrize(
    ("arguments", "status", "text"),
    [
        (["nowhere.app:tasks"], 2, "there is no module nowhere.app"),
        (["app.py"], 2, "'app.py' is not MODULE:NAME"),
        (["worker_app:app"], 2, "has no attribute app; try worker_app:tasks"),
        (["worker_app:announce"], 2, "is a function, not a restante.Tasks"),
        (["worker_app", "--timeout", "soon"], 2, "--timeout: 'soon' is not a duration"),
        (["worker_app", "--max-memory", "500"], 2, "--max-memory: '500' is not a size"),
        (["worker_app", "--grace=5min", "--weight", "typo=2"], 1, "--weight: the worker does not serve queue typo"),
        (["worker_app", "--queue=default", "--weight", "default=1001"], 1, "argument --weight: "),
        (["worker_app", "--health", "web"], 1, "--health: expected PORT or HOST:PORT"),
        (["worker_app", "--health", "192.0.2.1:80"], 1, "--health: cannot listen"),
        (["broken"], 1, "No module named 'missing_dependency'"),
        (["rejected", "--processes", "0"], 1, "restante-worker: error: "),
        (["rejected", "--processes", "2"], 1, "before it was ready"),
    ],
)
@pytest.mark.usefixtures("start")
def test_worker_that_cannot_start_says_why(cluster: Cluster, arguments: list[str], status: int, text: str) -> None:
    (cluster.directory / "broken.py").write_text("import missing_dependency")
    (cluster.directory / "rejected.py").write_text(
        "import restante\ntasks = restante.Tasks()\ntasks.schedule('wrong', tasks.task(lambda: 1), cron='61 * * * *')"
    )
    with cluster.python("-m", "restante.tasks", *arguments) as worker:
        worker.finish(status)
    assert text in worker.errors
    assert ("Traceback" in worker.errors) == (arguments == ["broken"])


def test_silent_process_loses_its_lease_and_then_ends_the_task(
    start: Start, client: restante.Client, name: str
) -> None:
    tasks = restante.Tasks(client)
    tasks.queue(name, lease=2)
    handle = tasks.declare("spawn", queue=name).enqueue(crash=False)
    worker = start()
    pids = [int(pid) for pid in worker.line().split()]
    os.kill(pids[0], signal.SIGSTOP)
    eventually(lambda: handle.info().state != "in_flight")
    os.kill(pids[0], signal.SIGCONT)
    worker.await_error("(lease_lost)")
    eventually(lambda: not any(map(is_alive, pids)))
    assert handle.wait().state == "acked"


def test_signal_that_interrupts_the_handler_of_another_is_the_same_request(monkeypatch: pytest.MonkeyPatch) -> None:
    requests = _process.StopRequests()
    pending = [signal.SIGTERM]

    def monotonic() -> float:
        if requests.is_stopping and pending:
            requests.add(pending.pop())
        return 1000.0

    monkeypatch.setattr(_process, "time", SimpleNamespace(monotonic=monotonic))
    requests.add(signal.SIGTERM)
    requests.add(signal.SIGTERM)
    assert (requests.is_stopping, requests.is_forced, pending) == (True, False, [])
