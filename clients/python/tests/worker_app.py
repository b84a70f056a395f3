"""The application that the tests of `restante-worker` run. Each task prints its process's id when it starts."""

import asyncio
import atexit
import ctypes
import multiprocessing
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import restante
from restante.tasks import TaskRun, current_job

tasks = restante.Tasks()
leaked: list[bytes] = []


def note(text: str) -> None:
    os.write(2, f"{text} in {os.getpid()}\n".encode())


tasks.on_process_start(lambda: note("start hook"))
tasks.on_process_stop(lambda: note("stop hook"))
atexit.register(note, "inherited exit handler")
shared = tempfile.TemporaryDirectory(dir=".")


@tasks.on_failure
def note_failure(run: TaskRun) -> None:
    note(f"{run.name} {run.outcome}")


def announce() -> None:
    os.write(1, b"%d\n" % os.getpid())


@tasks.task(name="wait")
def wait(path: str) -> int:
    """Ends once the file exists."""
    announce()
    while not Path(path).exists():
        time.sleep(0.01)
    return os.getpid()


@tasks.task(name="async_wait")
async def async_wait(path: str) -> int:
    announce()
    while not Path(path).exists():
        await asyncio.sleep(0.01)
    return os.getpid()


@tasks.task(name="crash")
def crash() -> None:
    os._exit(3)


@tasks.task(name="hang", timeout=0.1, max_attempts=1)
def hang(hold_gil: bool) -> None:
    announce()
    (ctypes.PyDLL if hold_gil else ctypes.CDLL)(None).sleep(3600)


@tasks.task(name="hold_gil")
def hold_gil() -> None:
    announce()
    ctypes.PyDLL(None).sleep(3600)


@tasks.task(name="block_loop", timeout=0.1, max_attempts=1)
async def block_loop() -> None:
    time.sleep(3600)


@tasks.task(name="impatient", timeout=1)
async def impatient() -> None:
    if current_job().delivery_count == 1:
        tasks.declare("block_loop", queue=current_job().queue).enqueue()
        await asyncio.Event().wait()


@tasks.task(name="sleep", timeout=0.1, max_attempts=1)
def sleep() -> None:
    try:
        time.sleep(3600)
    except restante.TaskInterrupted:
        announce()


@tasks.task(name="spawn")
def spawn(crash: bool) -> None:
    """Prints its process's id and those of subprocesses that are hard to find or to end, and then never ends."""
    if current_job().delivery_count > 1:
        return
    forked = multiprocessing.get_context("fork").Process(target=time.sleep, args=[600])
    forked.start()
    unmarked = subprocess.Popen(["env", "-i", "sleep", "600"], start_new_session=True)
    script = "trap '' TERM; sleep 600 >/dev/null & echo $!"
    orphan = int(subprocess.check_output(script, shell=True, start_new_session=True))
    sys.stdout.write(f"{os.getpid()} {forked.pid} {unmarked.pid} {orphan}\n")
    if crash:
        os._exit(3)
    time.sleep(3600)


@tasks.task(name="leak")
def leak(size: int) -> int:
    assert os.path.isdir(shared.name)
    atexit.register(note, "own exit handler")
    leaked.append(b"x" * size)
    return os.getpid()
