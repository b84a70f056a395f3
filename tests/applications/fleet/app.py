"""The fleet's application in Python. `app.mjs` has the same tasks, and serves the same queues.

Release 2 adds a task, an argument and a schedule. Each run appends its events to the file in `EVENTS`.
"""

import os
import signal
import socket
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import restante
from restante.tasks import current_job

RELEASE = os.environ["RESTANTE_RELEASE"]
tasks = restante.Tasks(application="python")


def note(event: str, number: int) -> None:
    with open(os.environ["EVENTS"], "a") as events:
        events.write(f"{time.time()} {event} {number} {os.environ['WORKER']} {os.getpid()}\n")


@contextmanager
def running(number: int) -> Iterator[None]:
    """Holds a socket that is named after the job's key. The kernel frees that name exactly when the process dies."""
    with socket.socket(socket.AF_UNIX) as lock:
        try:
            # Some versions of Node pad the name to its greatest length.
            lock.bind(f"\0fleet-{current_job().key or number}".ljust(108, "."))
        except OSError:
            note("overlap", number)
        note("start", number)
        yield
        note("end", number)


def sleep(number: int, seconds: float) -> None:
    with running(number):
        time.sleep(seconds)


def sleep_with_label(number: int, seconds: float, label: str = "") -> None:
    sleep(number, seconds)


@tasks.task(name="hung", queue="slow", timeout=2)
def hung(number: int) -> None:
    with running(number):
        while current_job().attempt == 1:
            with suppress(BaseException):
                time.sleep(3600)


@tasks.task(name="poison", queue="fast")
def poison(number: int) -> None:
    with running(number):
        time.sleep(0.1)
        os.kill(os.getpid(), signal.SIGKILL)


tasks.task(name="short", queue="fast")(sleep if RELEASE == "1" else sleep_with_label)
tasks.task(name="long", queue="slow")(sleep)
if RELEASE == "2":
    added = tasks.task(name="added", queue="fast")(sleep)
    tasks.schedule("python-yearly", added.prepare(-1, 0), every=365 * 86400)
