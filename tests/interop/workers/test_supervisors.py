"""The programs `restante-worker` of Python and Node have the same options, signals and log lines."""

import re
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from driver import SUPERVISORS, Queue, Run, Worker, throughout
from harness import TIMEOUT_SECONDS, Cluster, wait_until

# `docs/reference/workers.md` says why Python has neither.
ONLY_IN_NODE = {"--import", "--max-blocked"}
LINE = re.compile(r"(?m)^\d{4}-\d\d-\d\d \d\d:\d\d:\d\d,\d{3} (\w+) \[\d+\] restante\.tasks: (.*)")


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster("a") as cluster:
        yield cluster


@pytest.fixture(params=SUPERVISORS)
def worker(request: pytest.FixtureRequest, cluster: Cluster) -> Iterator[Worker]:
    # If the tests run under `nohup`, a worker would inherit that SIGHUP is ignored.
    signal.signal(signal.SIGHUP, signal.SIG_DFL)
    with tempfile.TemporaryDirectory() as directory:
        worker = Worker(request.param, cluster, Path(directory, "driver"), log=Path(directory, "log"))
        yield worker
        worker.close()
        print(worker.output())


def lines(worker: Worker) -> set[str]:
    """Returns the log's lines without ids, names of queues, durations and reasons."""
    variable = r"(?<=job )\d+|(?<=process )\d+|\bq[0-9a-f]+\b|(?<=finished in )[\d.]+|(?<=another worker: ).*"
    return {f"{level} {re.sub(variable, '_', text)}" for level, text in LINE.findall(worker.output())}


def exit_status(worker: Worker) -> int:
    assert worker.process
    return worker.process.wait(TIMEOUT_SECONDS)


def start_with_job(cluster: Cluster, worker: Worker, *options: str) -> tuple[Queue, Run]:
    queue = Queue(cluster)
    queue.send("job")
    worker.start(queue, concurrency=1, options=options)
    return queue, worker.started("job")


def test_options() -> None:
    def read(name: str, option: str) -> str:
        return subprocess.check_output([SUPERVISORS[name]()[0], option], text=True)

    python, node = (set(re.findall(r"(?<![\w-])--?[a-z][a-z-]*", read(name, "--help"))) for name in SUPERVISORS)
    assert (python - node, node - python) == (set(), ONLY_IN_NODE)
    reference = (Path(__file__).parents[3] / "docs/reference/workers.md").read_text()
    assert {option for option in node if f"`{option}" not in reference} == set()
    assert len({read(name, "--version") for name in SUPERVISORS}) == 1


def test_log_lines(cluster: Cluster, worker: Worker) -> None:
    queue, _ = start_with_job(cluster, worker)
    for number, answer in enumerate(["postpone", "fail", "exit", "give up"], 1):
        worker.started("job", number).finish(answer)
    queue.send("unknown", task="unknown")
    wait_until("the job is declined", lambda: queue.call("GET", "")["declined_by_all"])
    queue.send("cancelled")
    run = worker.started("cancelled")
    queue.cancel("cancelled")
    wait_until("the handler is told", lambda: run.interrupted)
    run.finish(None)
    queue.send("last")
    run = worker.started("last")
    assert worker.process
    worker.process.terminate()
    wait_until("the worker stops", lambda: "no more jobs" in worker.output())
    run.finish(None)
    assert exit_status(worker) == 0
    assert lines(worker) == {
        "INFO tasks: run",
        "INFO supervising 1 worker processes",
        "INFO worker ready: queues _, concurrency 1",
        "INFO task run (job _ of queue _) was postponed by 0.01 s",
        "ERROR task run (job _ of queue _) failed in attempt 1",
        "ERROR worker process _ exited with status 3; replacing it",
        "ERROR task run (job _ of queue _) failed permanently",
        "WARNING leaving job _ of queue _ to another worker: _",
        "WARNING task run (job _ of queue _) was interrupted in attempt 1: cancelled",
        "INFO got SIGTERM; waiting up to 25 s for the running jobs. Repeat it to stop at once",
        "INFO starting no more jobs; 1 are running",
        "INFO task run (job _ of queue _) finished in _ s",
        "INFO worker stopped",
    }


def test_hung_job(cluster: Cluster, worker: Worker) -> None:
    queue, run = start_with_job(cluster, worker, "--kill-after=100ms", "--log-level=error")
    queue.cancel("job")
    wait_until("the process is killed", lambda: not run.running)
    hung = (
        "ERROR task run (job _ of queue _) still runs 0.1 s after its interruption (cancelled); replacing this process"
    )
    assert hung in lines(worker) and all(line.startswith("ERROR") for line in lines(worker))


@pytest.mark.parametrize("signals", ["SIGINT SIGTERM", "SIGHUP"])
def test_one_request_keeps_the_grace(cluster: Cluster, worker: Worker, signals: str) -> None:
    queue, run = start_with_job(cluster, worker, "--grace=1h")
    # A stopped process gets the signals together. They differ, because the kernel would merge equal ones.
    for name in ["SIGSTOP", *signals.split(), "SIGCONT"]:
        worker.signal(signal.Signals[name])
    wait_until("the worker stops", lambda: "no more jobs" in worker.output())

    def is_undisturbed() -> None:
        worker.signal(signal.SIGHUP)
        assert run.running and not run.interrupted

    throughout(1, is_undisturbed)
    run.finish("done")
    assert (exit_status(worker), queue.outcome("job")) == (0, ("acked", 0, "done"))


@pytest.mark.parametrize("name", ["SIGTERM", "SIGQUIT"])
def test_forced_stop(cluster: Cluster, worker: Worker, name: str) -> None:
    queue, run = start_with_job(cluster, worker, "--grace=1h")

    def is_interrupted() -> bool:
        assert worker.process
        worker.process.send_signal(signal.Signals[name])
        return run.interrupted

    wait_until("the handler is told", is_interrupted)
    run.finish(None)
    assert exit_status(worker) == 1
    assert (queue.job("job")["state"], queue.job("job")["attempts"]) == ("ready", 0)
    assert any("waiting up to" in line for line in lines(worker)) == (name == "SIGTERM")
    assert lines(worker) >= {
        f"WARNING got {name}; stopping at once",
        "WARNING interrupting task run (job _ of queue _), which is still running",
        "WARNING task run (job _ of queue _) was interrupted in attempt 1: shutdown",
    }


def test_max_jobs_replaces_the_process(cluster: Cluster, worker: Worker) -> None:
    queue, run = start_with_job(cluster, worker, "--max-jobs=1")
    run.finish(None)
    queue.send("next")
    worker.started("next")
    wait_until("a second process is ready", lambda: len(set(re.findall(r"\[(\d+)\].* ready", worker.output()))) >= 2)


def test_lease_replaces_that_of_the_queue(cluster: Cluster, worker: Worker) -> None:
    queue = Queue(cluster, lease_ms=3_600_000)
    queue.send("job")
    worker.start(queue, concurrency=1, options=["--lease=2s"])
    worker.started("job")
    queue.wait_until_running("job")
    worker.signal(signal.SIGSTOP)
    # A silent worker is also disconnected after a while, which gives another error.
    assert "lease" in wait_until("the lease has expired", lambda: queue.job("job")["error"])
