"""Makes a project of the code in the Django guide, and runs its test and its worker."""

import os
import re
import subprocess
import sys
from contextlib import closing, suppress
from http.client import HTTPConnection
from pathlib import Path

import pytest
from harness import REPOSITORY, free_port
from support import eventually

import restante

SETTINGS = """
SECRET_KEY = "test"
INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes", "django_tasks", "accounts"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db", "TEST": {"NAME": "test-db"}}}
DATABASES["default"]["OPTIONS"] = {"transaction_mode": "IMMEDIATE", "timeout": 60}
"""


def append(path: str, code: str) -> None:
    Path(path).parent.mkdir(exist_ok=True)
    with open(path, "a") as file:
        file.write(code)


def run(*arguments: str, **variables: str) -> None:
    subprocess.run([sys.executable, "-m", *arguments], env={**os.environ, **variables}, check=True)


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "mysite.settings")
    append("mysite/settings.py", SETTINGS)
    guide = (REPOSITORY / "docs/how-to/use-django.md").read_text()
    blocks = re.findall(r"```python\n# (\S+)\n(.*?)```", guide, re.DOTALL)
    assert len(blocks) == guide.count("```py"), "a block does not start with the name of its file"
    for path, code in blocks:
        append(path, code.replace("django.tasks", "django_tasks"))


def test_test_of_the_guide() -> None:
    run("pytest", "--quiet")


def test_relay_that_waits_for_the_cluster_ends_before_the_interpreter() -> None:
    program = """
import atexit, os, threading, time
# Exit handlers run in reverse order, so this one runs last.
atexit.register(lambda: os._exit(any(it.name == "restante-outbox" for it in threading.enumerate())))
import django
django.setup()
from accounts.tasks import sign_up
from restante._outbox.batch import log
# A slow log keeps the relay busy after its client has closed.
log.addFilter(lambda _: time.sleep(0.5))
sign_up("ada")
"""
    append("program.py", program)
    run("django", "migrate")
    run("program", RESTANTE_SERVERS=f"127.0.0.1:{free_port()}")


def test_worker_relays_schedules_answers_probes_and_reloads(restante_client: restante.Client) -> None:
    port = free_port()
    nowhere = free_port()
    run("django", "migrate")
    program = "from accounts.tasks import *; sign_up('ada'); export_in_order(404)"
    run("django", "shell", "-c", program, RESTANTE_SERVERS=f"127.0.0.1:{nowhere}")

    def is_ready() -> bool:
        with suppress(OSError), closing(HTTPConnection("127.0.0.1", port)) as http:
            http.request("GET", "/health/ready")
            return http.getresponse().status == 200
        return False

    options = ["--processes=1", "--reload", f"--health=127.0.0.1:{port}"]
    with subprocess.Popen([sys.executable, "-m", "restante.tasks", "restante.django.worker", *options]) as worker:
        try:
            eventually(is_ready)
            queue = restante_client.queue("default")
            restante_client.schedule("nightly-export").run_now()
            eventually(lambda: queue.info().stats.counters.acked >= 3)
            tasks = restante.Tasks(restante_client)
            tasks.declare("accounts.tasks.export_all").enqueue().result()
            (summary,) = queue.jobs(task="accounts.tasks.summarize")
            assert queue.job(summary.id).result().json() == "ada"
            handle = tasks.declare("accounts.tasks.added").enqueue()
            eventually(lambda: queue.info().declined)
            append("accounts/tasks.py", "@task\ndef added(): return 'reloaded'\n")
            assert (handle.result(), handle.info().attempts) == ("reloaded", 0)
        finally:
            worker.terminate()
