"""An interrupted job keeps its lease until its code and subprocesses have ended. These workers have no supervisor."""

import asyncio
import subprocess
import threading
import time
from queue import SimpleQueue

import pytest
from support import eventually, is_alive

import restante
from restante import Client, Tasks
from restante.tasks import _subprocesses, current_job

# Leaves an orphan that ignores SIGTERM, and prints its pid.
DAEMON = "trap '' TERM; sleep 600 >/dev/null & echo $!"


@pytest.mark.parametrize("cause", ["timed_out", "cancelled", "shutdown"])
def test_soft_limit_lets_a_sync_task_clean_up_under_its_lease(client: Client, name: str, cause: str) -> None:
    tasks = Tasks(client)
    seen = SimpleQueue[object]()
    cleaned = threading.Event()

    @tasks.task(queue=name, timeout=0.05 if cause == "timed_out" else None, max_attempts=1)
    def compute() -> None:
        try:
            seen.put("started")
            eventually(lambda: False)
        except restante.TaskInterrupted:
            seen.put(current_job().interruption)
            cleaned.wait()

    first, second = (compute.options(key="k").enqueue() for _ in range(2))
    with tasks.background_worker(grace=0, kill_after=0.1, max_jobs=1):
        assert seen.get() == "started"
        if cause == "cancelled":
            first.cancel()
        eventually(lambda: cause == "shutdown" or not seen.empty())
    assert seen.get() == cause
    assert (first.info().state, second.info().state) == (
        "cancelled" if cause == "cancelled" else "in_flight",
        "blocked",
    )
    cleaned.set()
    eventually(lambda: (first if cause == "shutdown" else second).info().state == "ready")
    eventually(lambda: not tasks.queue(name).consumers())


def test_async_task_keeps_its_lease_until_its_threads_have_ended(
    client: Client, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    tasks = Tasks(client)
    gate = threading.Event()

    @tasks.task(queue=name, timeout=0.5, max_attempts=1)
    async def offload() -> None:
        await asyncio.to_thread(gate.wait, 100)

    with tasks.background_worker(kill_after=0.1):
        handle = offload.enqueue()
        eventually(lambda: "it keeps its lease" in caplog.text or handle.info().ended)
        state = handle.info().state
        gate.set()
        assert (state, handle.wait().state) == ("in_flight", "dead_lettered")


@pytest.mark.parametrize("has_proc", [True, False], ids=["proc", "ps"])
def test_only_the_subprocesses_of_the_interrupted_job_are_killed(
    client: Client, name: str, monkeypatch: pytest.MonkeyPatch, has_proc: bool
) -> None:
    monkeypatch.setattr(_subprocesses, "_HAS_PROC", has_proc and _subprocesses._HAS_PROC)
    tasks = Tasks(client)
    pids = SimpleQueue[int]()

    @tasks.task(queue=name)
    def blocking() -> None:
        pids.put(int(subprocess.check_output(DAEMON, shell=True, start_new_session=True, env={})))
        while True:
            time.sleep(0.01)

    @tasks.task(queue=name)
    async def awaiting() -> None:
        shell = await asyncio.create_subprocess_shell(DAEMON, stdout=subprocess.PIPE, start_new_session=True)
        pids.put(int((await shell.communicate())[0]))
        await asyncio.Event().wait()

    check = tasks.task(queue=name)(is_alive)
    with tasks.background_worker(kill_after=0.3, grace=0):
        running = [(it.name, it.options(key=it.name).enqueue(), pids.get()) for it in (blocking, awaiting)]
        for key, handle, pid in running:
            successor = check.options(key=key).enqueue(pid)
            assert is_alive(pid)
            handle.cancel()
            assert successor.result() is False
