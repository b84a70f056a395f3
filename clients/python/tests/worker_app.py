"""The application that the tests of `restante-worker` run. Each task prints its process's id when it starts."""

import asyncio
import ctypes
import os
import time
from pathlib import Path

import restante

tasks = restante.Tasks()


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


@tasks.task(name="hang", timeout=0.1)
def hang(hold_gil: bool) -> None:
    announce()
    (ctypes.PyDLL if hold_gil else ctypes.CDLL)(None).sleep(3600)
