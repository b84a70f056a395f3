"""Fixtures that run a real server for a test. pytest loads them by itself.

    def test_order_is_priced(restante_worker):
        restante_worker(shop.tasks)
        assert shop.price.enqueue("chair", 2).result(timeout=10) == 98

The guide is docs/how-to/test-with-pytest.md.
"""

from __future__ import annotations

import json
import os
import random
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

from . import Client, _background, connect

if TYPE_CHECKING:
    from .tasks import Tasks

__all__ = ["Server", "restante_client", "restante_program", "restante_server", "restante_worker"]

_START_SECONDS_MAX = 60
_EXIT_ADDRESS_IN_USE = 5
# With these an empty server takes 2 MiB, and works on a disk that is nearly full.
_SMALL = ["--segment=1MiB", "--checkpoint-interval-bytes=16MiB", "--disk-reserve=32MiB", "--threads=1"]
# The environment variables that would take a client elsewhere, or make it log in.
_CLIENT_SETTINGS = ["CONTEXT", "NAMESPACE", "TOKEN", "TOKEN_FILE", "TLS", "CA", "CERT", "CERT_KEY", "CONFIG"]
_SERVER = pytest.StashKey["Server"]()


class Server:
    """A single server without authentication, on the loopback interface.

    Attributes:
        address: Its `host:port`, which `RESTANTE_SERVERS` has too.
        program: The path of the `restante` program.
    """

    def __init__(self, program: Path, directory: Path) -> None:
        self.program = program
        self.address = _address()
        self._directory = directory
        self._name = f"test-{os.getpid()}"
        self._process: subprocess.Popen[bytes] | None = None
        self._has_served = False

    @property
    def url(self) -> str:
        """The base URL of its HTTP API and its console."""
        return f"http://{self.address}"

    @property
    def log(self) -> str:
        """What it has logged so far."""
        return (self._directory / "log").read_text(errors="replace")

    def start(self) -> None:
        """Starts the server unless it is running, and waits until it is ready. After `stop`, it has its data again."""
        deadline = time.monotonic() + _START_SECONDS_MAX
        self._process = self._process or self._spawn()
        while not self._is_ready():
            status = self._process.poll()
            if status == _EXIT_ADDRESS_IN_USE and not self._has_served:
                shutil.rmtree(self._directory / "data", ignore_errors=True)
                self.address = _address()
                self._process = self._spawn()
            elif status is not None or time.monotonic() > deadline:
                what = f"is not ready after {_START_SECONDS_MAX} s" if status is None else f"exited with {status}"
                pytest.fail(f"the server {self.program} {what}:\n{self.log}", pytrace=False)
            time.sleep(0.01)
        self._has_served = True

    def stop(self) -> None:
        """Kills the server, to test an outage. It keeps its address and everything that it has confirmed."""
        if self._process:
            self._process.kill()
            self._process.wait()
            self._process = None

    def _spawn(self) -> subprocess.Popen[bytes]:
        # The developer's own settings, such as RESTANTE_CONFIG, must not reach this server.
        environment = {
            name: value
            for name, value in os.environ.items()
            if name == "RESTANTE_LOG" or not name.startswith("RESTANTE_")
        }
        options = [
            f"--name={self._name}",
            f"--listen={self.address}",
            "--data=data",
            f"--die-with-parent={os.getpid()}",
        ]
        with open(self._directory / "log", "ab") as log:
            # In a session of its own, the server outlasts a Ctrl-C until the fixtures have closed their clients.
            return subprocess.Popen(
                [self.program, "serve", *options, *_SMALL],
                cwd=self._directory,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def _is_ready(self) -> bool:
        """Checks the name too, because the server of a parallel test may have taken the port."""
        from http.client import HTTPConnection, HTTPException

        with suppress(OSError, HTTPException, ValueError), closing(HTTPConnection(self.address, timeout=1)) as http:
            http.request("GET", "/v1/status")
            status = json.load(http.getresponse())
            return bool(status.get("server") == self._name and status.get("ready"))
        return False


def _address() -> str:
    """The port is below the ephemeral range, so that no outgoing connection takes it while the server is stopped."""
    return f"127.0.0.1:{random.SystemRandom().randrange(10_000, 32_000)}"


@pytest.fixture(scope="session")
def restante_program() -> Path:
    """The path of the server: `$RESTANTE`, or that of the package `restante-server`, or `restante` on the `PATH`."""
    if given := os.environ.get("RESTANTE"):
        if not (found := shutil.which(given)):
            pytest.fail(f"the environment variable RESTANTE is {given}, which is not a program", pytrace=False)
        return Path(found).absolute()
    try:
        from restante_server import find_program
    except ModuleNotFoundError:
        if not (found := shutil.which("restante")):
            advice = "install the package restante-server, put `restante` on the PATH, or set RESTANTE to its path"
            raise pytest.fail.Exception(f"no Restante server was found: {advice}", pytrace=False) from None
        return Path(found).absolute()
    return Path(find_program())


@pytest.fixture
def restante_server(request: pytest.FixtureRequest, restante_program: Path) -> Iterator[Server]:
    """A new, empty server. Subprocesses reach it, and so does every client that was made without `servers`.

    A client with other servers raises when it is used, unless the test has the marker `restante_other_servers`.
    """
    with ExitStack() as stack:
        server = Server(restante_program, Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="restante-"))))
        stack.callback(server.stop)
        server.start()
        request.node.stash[_SERVER] = server
        stack.callback(request.node.stash.__delitem__, _SERVER)

        environment = stack.enter_context(pytest.MonkeyPatch.context())
        for name in _CLIENT_SETTINGS:
            environment.delenv(f"RESTANTE_{name}", raising=False)
        environment.setenv("RESTANTE_SERVERS", server.address)
        # A module-level client may be connected to the cluster of the previous environment.
        _background.reset_clients_of(server.address)
        stack.callback(_background.reset_clients_of, server.address)
        if not request.node.get_closest_marker("restante_other_servers"):
            stack.enter_context(_background.only_server(server.address))
        yield server


@pytest.fixture
def restante_client(restante_server: Server) -> Iterator[Client]:
    """A blocking client of `restante_server`."""
    with connect(restante_server.address) as client:
        yield client


@pytest.fixture
def restante_worker(restante_server: Server) -> Iterator[Callable[..., None]]:
    """A function that runs the tasks of a `restante.Tasks` on threads of this process, until the test ends.

    `restante_worker(tasks, queues=None, **options)` takes the options of `Tasks.background_worker`. By default, the end
    of the test waits 5 s for running jobs.
    """
    with ExitStack() as stack:

        def start(tasks: Tasks, queues: Iterable[str] | None = None, **options: Any) -> None:
            servers, _ = tasks._connection._configure()
            if servers != [restante_server.address]:
                problem = f"the worker would take the jobs of {', '.join(servers)}, which is not the test's server"
                pytest.fail(f"{problem}; give its client no servers, so that it reads RESTANTE_SERVERS", pytrace=False)
            stack.enter_context(tasks.background_worker(queues, **{"grace": 5, **options}))

        yield start


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "restante_other_servers: clients may reach other servers than restante_server")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.failed and (server := item.stash.get(_SERVER, None)):
        report.sections.append(("Restante server log", server.log))
    return report
