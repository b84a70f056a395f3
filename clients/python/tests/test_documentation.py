"""Runs the guide, the README and the examples, and checks the package's source."""

import inspect
import re
import runpy
import signal
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest
from harness import REPOSITORY
from support import Cluster

import restante
import restante.aio
import restante.tasks
import restante.testing
from restante.pytest_plugin import Server

EXAMPLES = REPOSITORY / "examples/python"
PACKAGE = REPOSITORY / "clients/python"
GUIDES = [
    "how-to/use-python",
    "how-to/use-an-outbox",
    "how-to/run-python-tasks",
    "how-to/move-from-celery",
    "reference/tasks",
]
GUIDES += ["how-to/run-python-workers", "how-to/hook-into-python-tasks", "how-to/run-flows"]
GUIDES += ["how-to/merge-duplicate-jobs", "how-to/limit-a-queue", "how-to/find-and-retry-jobs"]
DOCUMENTS = [PACKAGE / "README.md", *(REPOSITORY / f"docs/{guide}.md" for guide in GUIDES)]

# The documents name fixed ports, so these tests run one after the other.
pytestmark = pytest.mark.xdist_group("documentation")


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    """The documents name fixed queues, so they share their server with no other test."""
    with Cluster("a") as cluster:
        yield cluster


def programs(document: Path) -> list[object]:
    """A block that is marked `py` instead of `python` is a fragment."""
    text = document.read_text()
    found = re.findall(r"```python\n([^`]*(?:`[^`]+)*)```\n\n```text\n(.*?)```", text, re.DOTALL)
    assert len(found) == text.count("```python"), f"a program in {document} is not followed by its output"
    return [pytest.param(*program, id=f"{document.stem}-{index}") for index, program in enumerate(found)]


@pytest.mark.parametrize(("code", "output"), [program for document in DOCUMENTS for program in programs(document)])
def test_documented_program(code: str, output: str, request: pytest.FixtureRequest) -> None:
    cluster: Cluster = request.getfixturevalue("secure_cluster" if "Tls(" in code else "cluster")
    with cluster.python("-c", code) as program:
        assert [program.line() for _ in output.splitlines()] == output.splitlines()
        if "until Ctrl-C" in code:
            program.process.send_signal(signal.SIGINT)
        assert (program.finish(), program.errors) == ([], "")


@pytest.mark.parametrize(
    "line", re.findall(r"(?m)^restante-worker (.*)", (REPOSITORY / "docs/how-to/run-python-workers.md").read_text())
)
def test_documented_worker_command(cluster: Cluster, line: str) -> None:
    source = "import restante\ntasks = restante.Tasks()\ntasks.task(queue='urgent')(lambda: None)"
    (cluster.directory / "app.py").write_text(source)
    with cluster.python("-m", "restante.tasks", *line.split()) as worker:
        worker.await_error("worker ready")
        worker.process.terminate()
        worker.finish()


def test_tutorial(restante_server: Server, tmp_path: Path) -> None:
    """Runs the sessions that need Python. `tests/processes/cli/documents.rs` runs those that are marked `console`."""
    text = (REPOSITORY / "docs/tutorial.md").read_text()
    for source, file in re.findall(r"```python\n(# (\S+)\n.*?)```", text, re.DOTALL):
        (tmp_path / file).write_text(source)
    (arguments,) = re.findall(r"(?m)^restante-worker (.*)", text)
    sessions = "".join(re.findall(r"```shell-session\n(.*?)```", text, re.DOTALL))
    aliases = f'restante() {{ "{restante_server.program}" "$@"; }}; python() {{ "{sys.executable}" "$@"; }}'

    def words(output: str) -> list[str]:
        return re.sub(r"\d{6,}", "ID", output).split()

    with subprocess.Popen([sys.executable, "-m", "restante.tasks", *arguments.split()], cwd=tmp_path) as worker:
        try:
            for command, output in (session.split("\n", 1) for session in re.split(r"(?m)^\$ ", sessions)[1:]):
                printed = subprocess.check_output(f"{aliases}; {command} 2>&1", shell=True, cwd=tmp_path, text=True)
                assert words(printed) == words(output), printed
        finally:
            worker.terminate()


def test_job_queue_example(cluster: Cluster) -> None:
    for _ in range(2):
        with cluster.python(EXAMPLES / "job_queue.py") as example:
            lines = example.finish()
        assert "bob@example.com: attempt 3" in lines
        assert lines[-3:] == [
            "sent to alice@example.com",
            "sent to bob@example.com",
            "failed: the address has no @",
        ]


def test_schedule_example(cluster: Cluster) -> None:
    for _ in range(2):
        with cluster.python(EXAMPLES / "scheduled_reports.py") as example:
            assert [line.split(" for ")[0] for line in example.finish()[1:]] == ["sales report"] * 2


def test_replay_example(cluster: Cluster) -> None:
    for _ in range(2):
        with cluster.python(EXAMPLES / "replay_events.py") as example:
            assert example.finish() == [
                "sold: {'chair': 5, 'table': 1}",
                "new at offset 4: lamp",
                "invoices: 4, lag: 0",
                "lag after rewinding: 4",
            ]


def test_webhook_example(cluster: Cluster) -> None:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    for run in range(2):
        with cluster.python(EXAMPLES / "webhook_receiver.py", "0") as example:
            url = example.line().split()[-1]
            for event in [2 * run, 2 * run, 2 * run + 1]:
                with opener.open(urllib.request.Request(url, b"%d" % event, {"Webhook-Id": str(event)})) as response:
                    assert response.status == 204
            assert {example.line(), example.line()} == {f"processing {2 * run}", f"processing {2 * run + 1}"}
            example.process.send_signal(signal.SIGINT)
            assert example.finish() == []


def test_chat_example_survives_the_death_of_its_server(three_servers: Cluster) -> None:
    for run in range(2):
        with three_servers.python(EXAMPLES / "chat.py", "bob") as bob:
            assert bob.line() == "bob: (joined)"
            with three_servers.python(EXAMPLES / "chat.py", "alice") as alice:
                assert bob.line() == "alice: (joined)"
                for number in range(100):
                    print(number, file=alice.input)
                    if (run, number) == (0, 50):
                        three_servers.kill("a")
                said = [f"alice: {line}" for line in [*range(100), "(left)"]]
                assert alice.finish()[-101:] == said
            assert bob.finish() == [*said, "bob: (left)"]


def test_blocking_api_is_up_to_date() -> None:
    for path, text in runpy.run_path(str(PACKAGE / "generate_sync.py"))["generate"]().items():
        assert path.read_text() == text, "run generate_sync.py"


def test_reference_is_up_to_date() -> None:
    text = runpy.run_path(str(PACKAGE / "generate_reference.py"))["generate"]()
    assert (REPOSITORY / "docs/reference/python.md").read_text() == text, "run generate_reference.py"


def test_public_api_is_documented() -> None:
    for module in [restante, restante.aio, restante.tasks, restante.testing]:
        for name in module.__all__:
            value = getattr(module, name)
            if inspect.isfunction(value) or (inspect.isclass(value) and value.__module__.startswith("restante")):
                members = inspect.getmembers(
                    value, lambda member: inspect.isfunction(member) or isinstance(member, property)
                )
                public = [(name, value), *((key, member) for key, member in members if not key.startswith("_"))]
                assert [key for key, member in public if not member.__doc__] == [], name
