"""Runs pytest on small projects that use the fixtures."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from harness import REPOSITORY, RESTANTE
from support import Cluster

APPLICATION = """
import os, subprocess, sys
import pytest, restante

client = restante.connect()
tasks = restante.Tasks(client)

@tasks.task
def add(a: int, b: int) -> int:
    return a + b
"""


def run(directory: Path, code: str, *arguments: str, **variables: str) -> subprocess.CompletedProcess[str]:
    """Also checks that no server and no file is left."""
    (directory / "test_it.py").write_text(code)
    (temporary := directory / "temporary").mkdir()
    environment = {**os.environ, "RESTANTE": RESTANTE, "TMPDIR": str(temporary), **variables}
    command = [sys.executable, "-m", "pytest", "-q", "-Werror", f"--basetemp={directory / 'base'}", *arguments]
    ended = subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True)
    assert list(temporary.iterdir()) == []
    assert [
        link for link in Path("/proc").glob("[0-9]*/cwd") if os.path.realpath(link).startswith(str(temporary))
    ] == []
    return ended


@pytest.mark.parametrize("arguments", [[], ["-n2"]])
def test_each_test_has_an_empty_server_that_the_application_reaches(tmp_path: Path, arguments: list[str]) -> None:
    code = """
@pytest.mark.parametrize("round", range(3))
def test_it(round, restante_server, restante_client, restante_worker):
    assert client.queues() == []
    (handle,) = tasks.enqueue_many([add.options(idempotency_key="same").prepare(round, 1)])
    restante_worker(tasks)
    assert handle.result(timeout=60) == round + 1
    subprocess.run([restante_server.program, "queue", "create", "of-child"], check=True)
    assert [queue.name for queue in restante_client.queues()] == ["default", "of-child"]

def test_environment_is_restored():
    assert (os.environ["RESTANTE_SERVERS"], os.environ["RESTANTE_TOKEN"]) == ("127.0.0.1:1", "secret")
"""
    elsewhere = {"RESTANTE_SERVERS": "127.0.0.1:1", "RESTANTE_TOKEN": "secret", "RESTANTE_CONFIG": "/missing"}
    ended = run(tmp_path, APPLICATION + code, *arguments, **elsewhere)
    assert "4 passed" in ended.stdout, ended.stdout


def test_worker_takes_no_jobs_of_another_cluster(tmp_path: Path) -> None:
    application = APPLICATION.replace("connect()", "connect('127.0.0.1:1')")
    ended = run(tmp_path, application + "def test_it(restante_worker): restante_worker(tasks)")
    assert "127.0.0.1:1, which is not the test's server" in ended.stdout, ended.stdout


def test_client_with_other_servers_is_refused_unless_the_test_allows_it(tmp_path: Path, cluster: Cluster) -> None:
    code = f"""
import pytest, restante

real = restante.connect({cluster.servers!r})
real.queues()

def test_connected_client(restante_server):
    with pytest.raises(restante.InvalidArgumentError, match="not the test's server"):
        real.queues()

def test_new_client(restante_server):
    with pytest.raises(restante.InvalidArgumentError, match="not the test's server"):
        restante.connect({cluster.servers!r}).queues()

@pytest.mark.restante_other_servers
def test_allowed(restante_server):
    real.queues()

def test_without_the_fixture():
    real.queues()
"""
    ended = run(tmp_path, code)
    assert "4 passed" in ended.stdout, ended.stdout


def test_failure_shows_the_log_of_the_server(tmp_path: Path) -> None:
    ended = run(tmp_path, "def test_it(restante_server): assert False")
    assert re.search("Restante server log.*began serving clients", ended.stdout, re.DOTALL), ended.stdout


@pytest.mark.parametrize(
    ("variables", "message"),
    [
        ({"RESTANTE": "", "PATH": ""}, "install the package restante-server"),
        ({"RESTANTE": "/missing"}, "RESTANTE is /missing, which is not a program"),
        ({"RESTANTE": "false"}, "false exited with 1"),
    ],
)
def test_missing_server_is_explained(tmp_path: Path, variables: dict[str, str], message: str) -> None:
    code = "import sys; sys.modules['restante_server'] = None\ndef test_it(restante_server): pass"
    assert message in run(tmp_path, code, **variables).stdout


def test_plugin_imports_no_heavy_module(tmp_path: Path) -> None:
    code = "import sys\ndef test_it(): assert {'restante', 'pydantic', 'django'} & set(sys.modules) == {'restante'}"
    assert "1 passed" in run(tmp_path, code).stdout


def test_guide(tmp_path: Path) -> None:
    guide = (REPOSITORY / "docs/how-to/test-with-pytest.md").read_text()
    application, *tests = re.findall(r"```python\n(.*?)```", guide, re.DOTALL)
    (tmp_path / "shop.py").write_text(application)
    ended = run(tmp_path, "\n".join(tests))
    assert ended.returncode == 0, ended.stdout
