"""What every worker must do, whatever its language. `tests/interop/workers.sh` runs this."""

import shutil
import signal
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from harness import COMMANDS, TIMEOUT, Cluster, Queue, Run, Worker, eventually, throughout

# Short enough to wait for, and long enough that a loaded machine extends it in time.
LEASE_SECONDS = 4


@pytest.fixture(scope="session")
def servers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    cluster = Cluster(tmp_path_factory.mktemp("cluster"))
    yield cluster
    cluster.close()
    shutil.rmtree(cluster.directory)


@pytest.fixture
def cluster(servers: Cluster) -> Cluster:
    servers.heal()
    return servers


@pytest.fixture(params=COMMANDS)
def worker(request: pytest.FixtureRequest, cluster: Cluster) -> Iterator[Worker]:
    # The path of a Unix socket must be short, which that of `tmp_path` is not.
    with tempfile.TemporaryDirectory() as directory:
        worker = Worker(request.param, cluster, Path(directory, "driver"))
        yield worker
        worker.close()
    assert worker.overlaps == [], "these jobs ran twice at once"


@pytest.mark.parametrize("victim", ["leader", "own follower", "own leader"])
def test_killed_server(cluster: Cluster, worker: Worker, victim: str) -> None:
    """Running jobs keep their leases and run once, whether they end during the failover or long after it."""
    queue = Queue(cluster, lease_ms=LEASE_SECONDS * 1000)
    queue.send("short", "long")
    worker.start(queue, concurrency=2)
    short, long = worker.started("short"), worker.started("long")
    own = queue.consumers()[0]["server"]
    other = min(cluster.addresses.keys() - {own})
    cluster.make_leader(own if victim == "own leader" else other)

    cluster.kill(other if victim == "leader" else own)
    short.finish("short")
    assert queue.outcome("short") == ("acked", 0, "short")

    def is_undisturbed() -> None:
        assert long.running and not long.interrupted

    throughout(LEASE_SECONDS + 1, is_undisturbed)
    long.finish("long")
    queue.send("quick")
    assert [queue.outcome(name) for name in ["long", "quick"]] == [("acked", 0, "long"), ("acked", 0, "quick")]
    assert sorted(run.name for run in worker.runs) == ["long", "quick", "short"]


def test_lost_lease(cluster: Cluster, worker: Worker) -> None:
    """The handler is told, the job does not start again before it has ended, and its late ack is refused."""
    queue = Queue(cluster, lease_ms=LEASE_SECONDS * 1000)
    queue.send("job")
    worker.start(queue, concurrency=2)
    first = worker.started("job")

    worker.signal(signal.SIGSTOP)
    eventually(lambda: queue.job("job")["error"], "the lease has expired")
    worker.signal(signal.SIGCONT)
    eventually(lambda: first.interrupted, "the handler is told")

    def has_no_overlap() -> None:
        assert worker.overlaps == []

    throughout(1.5, has_no_overlap)
    first.finish("late")
    worker.started("job", 2).finish("second")
    state, _, result = queue.outcome("job")
    assert (state, result, len(worker.runs)) == ("acked", "second", 2)


def test_cancelled_job(cluster: Cluster, worker: Worker) -> None:
    """The handler is told, its result is discarded, and the worker goes on."""
    queue = Queue(cluster)
    queue.send("job", "quick")
    worker.start(queue, concurrency=1)
    run = worker.started("job")
    queue.cancel("job")
    eventually(lambda: run.interrupted, "the handler is told")
    run.finish("late")
    assert [queue.outcome(name) for name in ["quick", "job"]] == [("acked", 0, "quick"), ("cancelled", 0, None)]


@pytest.mark.parametrize("queue_count", [1, 2])
def test_crash(cluster: Cluster, worker: Worker, queue_count: int) -> None:
    """Only the job that kills the process is dead-lettered, although a single attempt would be the end of any."""
    queues = [Queue(cluster, max_attempts=1) for _ in range(queue_count)]
    # With two queues, "good-1" is the only job that the worker holds of its queue.
    jobs = {"good-1": queues[0], "fatal": queues[-1], "good-2": queues[-1]}
    for name, queue in jobs.items():
        queue.send(name)
    worker.start(*queues, concurrency=4)
    for name in jobs:
        worker.started(name)
    # A worker reports a first start in the background. This job's ack comes after those reports.
    for number, queue in enumerate(queues):
        queue.send(f"quick-{number}")
        queue.outcome(f"quick-{number}")
    worker.kill()

    def running() -> list[str]:
        return [run.name for run in worker.runs if run.running]

    def runs_alone() -> None:
        assert len(running()) == 1, running()

    def has_ended() -> bool:
        return all(queue.job(name)["ended"] for name, queue in jobs.items())

    crashes = 1
    while not has_ended():
        if worker.process is None:
            worker.start(*queues, concurrency=4)
        eventually(lambda: running() or has_ended(), "a job runs again")
        for name in running():
            throughout(0.3, runs_alone)
            if name == "fatal":
                worker.kill()
                crashes += 1
            else:
                worker.runs_of(name)[-1].finish(name)

    assert {name: queue.outcome(name) for name, queue in jobs.items()} == {
        "good-1": ("acked", 0, "good-1"),
        "good-2": ("acked", 0, "good-2"),
        "fatal": ("dead_lettered", 1, None),
    }
    assert crashes == 2


def test_shutdown(cluster: Cluster, worker: Worker) -> None:
    """Running jobs finish, and unstarted ones go back before that, without an attempt or a delivery."""
    queue = Queue(cluster)
    # Quick jobs make a worker prefetch the ones behind them.
    names = [*(f"quick-{number}" for number in range(20)), *(f"slow-{number}" for number in range(6))]
    queue.send(*names)
    worker.start(queue, concurrency=2)

    # A worker that stalls returns jobs, so any two may start first.
    def two_slow_runs() -> list[Run]:
        runs = [run for run in worker.runs if run.name.startswith("slow")]
        return runs if len(runs) == 2 else []

    running = eventually(two_slow_runs, "two slow jobs start")
    started = [run.name for run in worker.runs]
    waiting = [name for name in names if name not in started]

    assert worker.process
    worker.process.terminate()
    eventually(lambda: [(c["prefetch"], c["in_flight"]) for c in queue.consumers()] == [(0, 2)], "the worker stops")
    assert [queue.job(name)["state"] for name in waiting] == ["ready"] * len(waiting)

    for run in running:
        assert run.running and not run.interrupted
        run.finish(run.name)
    assert worker.process.wait(TIMEOUT) == 0
    assert [queue.job(run.name).get("result_json") for run in running] == [run.name for run in running]
    assert queue.consumers() == []
    assert [run.name for run in worker.runs] == started
    returned = queue.call("POST", "/receive", {"max_messages": len(names)})["messages"]
    assert [(job["payload_json"]["name"], job["attempt"], job["delivery_count"]) for job in returned] == [
        (name, 1, 1) for name in waiting
    ]


def test_backpressure(cluster: Cluster, worker: Worker) -> None:
    """A result without room keeps its lease and costs no attempt, and is stored once there is room."""
    queue = Queue(cluster, lease_ms=LEASE_SECONDS * 1000, max_attempts=1)
    queue.send("job")
    worker.start(queue, concurrency=2)
    run, result = worker.started("job"), "x" * 100_000

    def is_held() -> None:
        assert (queue.job("job")["state"], len(worker.runs)) == ("in_flight", 1)

    cluster.call("PATCH", "quotas", {"storage_bytes": 50_000})
    try:
        run.finish(result)
        throughout(LEASE_SECONDS + 1, is_held)
    finally:
        cluster.call("PATCH", "quotas", {"storage_bytes": None})
    assert queue.outcome("job") == ("acked", 0, result)
    assert len(worker.runs) == 1
