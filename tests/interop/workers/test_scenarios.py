"""What every worker must do, whatever its language. `tests/interop/workers.sh` runs this."""

import signal
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from driver import COMMANDS, Queue, Run, Worker, throughout
from harness import TIMEOUT_SECONDS, Cluster, wait_until

# Short enough to wait for, and long enough that a loaded machine extends it in time.
LEASE_SECONDS = 4


@pytest.fixture(scope="session")
def servers() -> Iterator[Cluster]:
    with Cluster(arguments=["--segment=1MiB"]) as cluster:
        yield cluster


@pytest.fixture
def cluster(servers: Cluster) -> Iterator[Cluster]:
    """Restarts the server that an earlier scenario has killed."""
    try:
        servers.start()
        servers.wait_until_ready()
        yield servers
    finally:
        # pytest shows this output only for a failure.
        print(servers.logs())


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
    short = worker.started("short")
    long = worker.started("long")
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
    queue.wait_until_running("job")

    worker.signal(signal.SIGSTOP)
    wait_until("the lease has expired", lambda: queue.job("job")["error"])
    worker.signal(signal.SIGCONT)
    wait_until("the handler is told", lambda: first.interrupted)

    def has_no_overlap() -> None:
        assert worker.overlaps == []

    throughout(1.5, has_no_overlap)
    first.finish("late")
    worker.started("job", 2).finish("second")
    state, _, result = queue.outcome("job")
    assert (state, result, len(worker.runs)) == ("acked", "second", 2)


def test_cancelled_job(cluster: Cluster, worker: Worker) -> None:
    """The handler is told, its key stays taken until it has ended, and its result is discarded."""
    queue = Queue(cluster, lease_ms=3_600_000)
    queue.send("job", "quick", key="shared")
    worker.start(queue, concurrency=2)
    run = worker.started("job")
    queue.cancel("job")
    wait_until("the handler is told", lambda: run.interrupted)

    def keeps_its_key() -> None:
        assert queue.job("quick")["state"] == "blocked" or not run.running

    throughout(0.5, keeps_its_key)
    run.finish("late")
    assert [queue.outcome(name) for name in ["quick", "job"]] == [("acked", 0, "quick"), ("cancelled", 0, None)]


@pytest.mark.parametrize("queue_count", [1, 2])
def test_crash(cluster: Cluster, worker: Worker, queue_count: int) -> None:
    """After one death all jobs run together again. Only the job that goes on killing the process loses attempts."""
    queues = [Queue(cluster, max_attempts=2) for _ in range(queue_count)]
    # With two queues, "good-1" is the only job that the worker holds of its queue.
    jobs = {"good-1": queues[0], "fatal": queues[-1], "good-2": queues[-1]}
    for name, queue in jobs.items():
        queue.send(name)
    for death in (1, 2):
        worker.start(*queues, concurrency=4)
        for name in jobs:
            worker.started(name, death)
        # A worker reports a first start in the background. This job's ack comes after those reports.
        for number, queue in enumerate(queues):
            queue.send(f"quick-{death}-{number}")
            queue.outcome(f"quick-{death}-{number}")
        worker.kill()

    def running() -> list[str]:
        return [run.name for run in worker.runs if run.running]

    def is_isolated() -> None:
        names = running()
        assert len(names) < len(jobs) and len({jobs[name] for name in names}) == 1, names

    def has_ended() -> bool:
        return all(queue.job(name)["ended"] for name, queue in jobs.items())

    while not has_ended():
        if worker.process is None:
            worker.start(*queues, concurrency=4)
        wait_until("a job runs again", lambda: running() or has_ended())
        if running():
            throughout(0.3, is_isolated)
            if "fatal" in (names := running()):
                worker.kill()
            else:
                worker.runs_of(names[0])[-1].finish(names[0])

    assert {name: queue.outcome(name) for name, queue in jobs.items()} == {
        "good-1": ("acked", 0, "good-1"),
        "good-2": ("acked", 0, "good-2"),
        "fatal": ("dead_lettered", 2, None),
    }


def test_single_attempt(cluster: Cluster, worker: Worker) -> None:
    """Jobs that have started are dead-lettered, however soon their worker dies. The others wait."""
    queue = Queue(cluster, max_attempts=1)
    queue.send("first", "second", "waiting")
    worker.start(queue, concurrency=2)
    wait_until("two jobs start", lambda: len(worker.runs) == 2)
    worker.kill()
    assert [queue.outcome(run.name)[0] for run in worker.runs] == ["dead_lettered"] * 2
    assert queue.call("GET", "")["stats"]["ready"] == 1


def test_unknown_task(cluster: Cluster, worker: Worker) -> None:
    """Old code leaves the job alone and goes on with others. New code runs it in its first attempt."""
    queue = Queue(cluster, max_attempts=1)
    queue.send("quick-added", task="added")
    queue.send("quick")
    worker.start(queue, concurrency=1)
    assert queue.outcome("quick") == ("acked", 0, "quick")
    wait_until("the job is declined", lambda: queue.call("GET", "")["declined_by_all"] == 1)
    worker.kill()
    worker.start(queue, concurrency=1, BUILD="new")
    assert queue.outcome("quick-added") == ("acked", 0, "quick-added")


def test_weights(cluster: Cluster, worker: Worker) -> None:
    """The heavy queue starts most of the jobs, and the light one some. A late lease may cost a queue its turn."""
    heavy = Queue(cluster)
    light = Queue(cluster)
    heavy.send(*(f"heavy-{number}" for number in range(24)))
    light.send(*(f"light-{number}" for number in range(24)))
    worker.start(heavy, light, concurrency=1, WEIGHT="5")
    for _ in range(24):
        wait_until("a job starts", lambda: [run for run in worker.runs if run.running])[0].finish(None)
    assert 15 <= sum(run.name.startswith("heavy") for run in worker.runs[:24]) <= 22, [run.name for run in worker.runs]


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

    running = wait_until("two slow jobs start", two_slow_runs)
    started = [run.name for run in worker.runs]
    waiting = [name for name in names if name not in started]

    assert worker.process
    worker.process.terminate()
    wait_until("the worker stops", lambda: [(c["prefetch"], c["in_flight"]) for c in queue.consumers()] == [(0, 2)])
    assert [queue.job(name)["state"] for name in waiting] == ["ready"] * len(waiting)

    for run in running:
        assert run.running and not run.interrupted
        run.finish(run.name)
    assert worker.process.wait(TIMEOUT_SECONDS) == 0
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
    run = worker.started("job")
    result = "x" * 100_000

    def is_held() -> None:
        assert (queue.job("job")["state"], len(worker.runs)) == ("in_flight", 1)

    cluster.api("PATCH", "quotas", {"storage_bytes": 50_000})
    try:
        run.finish(result)
        throughout(LEASE_SECONDS + 1, is_held)
    finally:
        cluster.api("PATCH", "quotas", {"storage_bytes": None})
    assert queue.outcome("job") == ("acked", 0, result)
    assert len(worker.runs) == 1
