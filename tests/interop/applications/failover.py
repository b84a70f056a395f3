"""Sends requests to the applications in the given folder while the leader is killed, and checks every result.

The applications then go on for a while, and must raise no problem of work.
"""

import json
import os
import signal
import subprocess
import sys
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from itertools import count
from pathlib import Path
from typing import Any

from harness import TIMEOUT_SECONDS, Cluster, free_port, wait_until

WORK = Path(sys.argv[1])
# How many requests each sender makes before the leader's death, and after it.
REQUESTS = 20
SENDERS = 2
QUEUES = ["prices", "labels", "default"]
# A standstill is reported after a minute.
WATCH_SECONDS = 75


def request(address: str, path: str, body: str | None = None, kind: str = "application/json") -> Any:
    call = urllib.request.Request(f"http://{address}{path}", body and body.encode(), {"Content-Type": kind})
    with urllib.request.urlopen(call, timeout=TIMEOUT_SECONDS) as response:
        return json.load(response)


def is_listening(address: str) -> bool:
    try:
        request(address, "/missing")
    except OSError as error:
        return getattr(error, "code", None) == 404
    return False


@contextmanager
def running(project: str, command: str, servers: str) -> Iterator[None]:
    """Runs a command of a project, which must last until it is stopped, and must then exit gracefully."""
    environment = {name: value for name, value in os.environ.items() if name not in ("RESTANTE", "PYTHONPATH")}
    environment |= {"RESTANTE_SERVERS": servers, "DJANGO_SETTINGS_MODULE": "mysite.settings", "HOME": str(WORK)}
    environment["PATH"] = f"{WORK / project}/.venv/bin:{environment['PATH']}"
    path = WORK / f"{project}-{command.split()[0]}.log"
    with open(path, "w") as log:
        process = subprocess.Popen(
            command.split(), cwd=WORK / project, env=environment, stdout=log, stderr=log, start_new_session=True
        )
    try:
        yield
        assert process.poll() is None, f"`{command}` has exited"
        process.terminate()
        assert process.wait(TIMEOUT_SECONDS) == 0, f"`{command}` has exited with {process.returncode}"
    except BaseException as error:
        error.add_note(f"\n{path.name}:\n{path.read_text()[-2000:]}")
        raise
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def order(number: int) -> Callable[[], None]:
    """Makes a request, and returns a function that checks its results."""
    jobs = request(shop, "/orders", json.dumps({"item": "chair", "quantity": number, "customer": "Ada"}))

    def check() -> None:
        assert request(shop, f"/prices/{jobs['price_job']}") == 49 * number
        assert request(shop, f"/labels/{jobs['label_job']}") == {"text": f"{number} for Ada"}

    return check


def sign_up(number: int) -> Callable[[], None]:
    path = "/welcomes/" + request(site, "/users", f"name=user{number}", "application/x-www-form-urlencoded")["task"]

    def check() -> None:
        wait_until(f"user {number} is welcomed", lambda: request(site, path)["status"] in ("SUCCESSFUL", "FAILED"))
        assert request(site, path) == {"status": "SUCCESSFUL", "errors": 0, "text": f"Welcome, user{number}!"}

    return check


def send(make_request: Callable[[int], Callable[[], None]], checks: list[Callable[[], None]]) -> None:
    """Any request that fails ends the test, since two servers remain."""
    while not has_killed.is_set():
        checks.append(make_request(next(numbers)))
    checks.extend(make_request(next(numbers)) for _ in range(REQUESTS))


def acked(queue: str) -> int:
    with suppress(OSError):
        return int(cluster.api("GET", f"queues/{queue}")["stats"]["counters"]["acked"])
    return 0


numbers = count(1)
has_killed = threading.Event()
shop = f"127.0.0.1:{free_port()}"
site = f"127.0.0.1:{free_port()}"

with Cluster() as cluster, ExitStack() as stack:
    # A client that starts at the first server loses its own server too.
    cluster.make_leader("a")
    subprocess.run([".venv/bin/python", "manage.py", "migrate", "-v0"], cwd=WORK / "django-site", check=True)
    gunicorn = "gunicorn --preload --workers 2 --bind"
    for project, command in [
        ("fastapi-shop", f"{gunicorn} {shop} --worker-class uvicorn_worker.UvicornWorker app:app"),
        ("fastapi-shop", "restante-worker app:tasks"),
        ("node-worker", "node worker.mjs"),
        ("django-site", f"{gunicorn} {site} mysite.wsgi"),
        ("django-site", "restante-worker restante.django.worker --processes 2"),
    ]:
        stack.enter_context(running(project, command, cluster.servers))
    wait_until("the applications listen", lambda: is_listening(shop) and is_listening(site))

    checks: list[list[Callable[[], None]]] = [[] for _ in range(2 * SENDERS)]
    pool = stack.enter_context(ThreadPoolExecutor(len(checks)))
    stack.callback(has_killed.set)
    senders = [pool.submit(send, *it) for it in zip([order, sign_up] * SENDERS, checks, strict=True)]

    def is_busy() -> bool:
        for sender in filter(lambda sender: sender.done(), senders):
            sender.result()
        return min(map(len, checks)) >= REQUESTS and all(acked(queue) for queue in QUEUES)

    wait_until("all workers have run jobs", is_busy)
    cluster.kill(cluster.leader())
    has_killed.set()
    for sender in senders:
        sender.result()

    list(pool.map(lambda check: check(), [check for of_sender in checks for check in of_sender]))
    orders = sum(map(len, checks[0::2]))
    users = sum(map(len, checks[1::2]))
    assert [acked(queue) for queue in QUEUES] == [orders, orders, users]

    deadline = time.monotonic() + WATCH_SECONDS
    while time.monotonic() < deadline:
        problems = [problem for problem in cluster.status()["problems"] if problem["namespace"]]
        assert not problems, f"the applications are well, but have problems: {problems}"
        order(next(numbers))()
        time.sleep(3)
print(f"{orders} orders and {users} sign-ups, through the death of the leader")
