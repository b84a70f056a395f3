"""Real servers and child processes."""

import os
import random
import shutil
import signal
import socket
import subprocess
import sys
import time
import tomllib
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Self

import restante

REPOSITORY = Path(__file__).parents[3]
PROGRAM = os.path.abspath(os.environ.get("RESTANTE", REPOSITORY / "target/debug/restante"))


def free_ports(count: int) -> list[int]:
    """The ports are below the ephemeral range, so that no outgoing connection takes one before its server starts."""
    ports: set[int] = set()
    while len(ports) < count:
        with socket.socket() as probe:
            if probe.connect_ex(("127.0.0.1", port := random.randrange(20_000, 30_000))) != 0:
                ports.add(port)
    return list(ports)


def eventually(condition: Callable[[], object]) -> None:
    """The test's timeout bounds the wait."""
    while not condition():
        time.sleep(0.02)


def is_alive(pid: int) -> bool:
    try:
        return "State:\tZ" not in Path(f"/proc/{pid}/status").read_text()
    except (FileNotFoundError, ProcessLookupError):
        return False


class Cluster:
    """Server processes. A secure cluster is set up by `restante init`."""

    def __init__(self, directory: Path, size: int, secure: bool = False) -> None:
        self.directory = directory
        self.addresses = {name: f"127.0.0.1:{port}" for name, port in zip("abc", free_ports(size), strict=False)}
        self.servers = ",".join(self.addresses.values())
        self.environment = {**os.environ, "RESTANTE_SERVERS": self.servers, "PYTHONUNBUFFERED": "1"}
        self.credentials: dict[str, Any] = {}
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self._members = ",".join(f"{name}={address}" for name, address in self.addresses.items())
        self._secure = secure
        if secure:
            self.run("init", "--servers", self._members)
            (context,) = tomllib.loads((directory / "restante-cluster/admin.toml").read_text())["contexts"].values()
            self.tls = restante.Tls(ca=directory / "restante-cluster/server-ca.pem")
            self.credentials = {"tls": self.tls, "token": context["token"]}
            self.environment["RESTANTE_TOKEN"] = context["token"]

    def __enter__(self) -> Self:
        try:
            for name in self.addresses:
                self.start(name)
            for name in self.addresses:
                self.wait_until_ready(name)
        except BaseException as error:
            for log in self.directory.glob("*.log"):
                error.add_note(f"{log.name}:\n{log.read_text()[-2000:]}")
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        for name in list(self.processes):
            self.kill(name)
        # pytest keeps its directories, and every server preallocates its log.
        shutil.rmtree(self.directory)

    def run(self, *arguments: str) -> None:
        subprocess.run([PROGRAM, *arguments], cwd=self.directory, check=True, stdout=subprocess.DEVNULL)

    def start(self, name: str) -> None:
        arguments = ["--name", name, "--cluster", self._members, "--data", name]
        if self._secure:
            arguments = ["--config", f"restante-cluster/servers/{name}/restante.toml"]
        with open(self.directory / f"{name}.log", "ab") as log:
            self.processes[name] = subprocess.Popen([PROGRAM, "serve", *arguments], cwd=self.directory, stderr=log)

    def wait_until_ready(self, name: str) -> None:
        def is_ready() -> bool:
            assert self.processes[name].poll() is None, (self.directory / f"{name}.log").read_text()
            try:
                with restante.connect(self.addresses[name], timeout=2, **self.credentials) as client:
                    status = client.admin.status()
            except (restante.OutcomeUnknownError, restante.AuthenticationError):
                return False
            assert not any("is full" in problem for problem in status.problems), status.problems
            return status.server == name and status.ready and all(server.voter for server in status.servers)

        eventually(is_ready)

    def kill(self, name: str) -> None:
        with self.processes.pop(name) as process:
            process.kill()

    def connect(self, **options: Any) -> restante.Client:
        return restante.connect(self.servers, **{"timeout": 60, **self.credentials, **options})

    @contextmanager
    def python(self, *arguments: str | Path) -> Iterator["Program"]:
        """Runs Python with the environment for this cluster."""
        pipe, command = subprocess.PIPE, [sys.executable, *arguments]
        with subprocess.Popen(
            command,
            stdin=pipe,
            stdout=pipe,
            stderr=pipe,
            text=True,
            bufsize=1,
            env=self.environment,
            cwd=self.directory,
            process_group=0,
        ) as process:
            try:
                yield Program(process)
            finally:
                # The group includes the program's own children.
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)


class Program:
    """A running child process."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        assert process.stdin and process.stdout and process.stderr
        self.process, self.input, self._output, self._errors = process, process.stdin, process.stdout, process.stderr
        self.errors = ""

    def line(self) -> str:
        line = self._output.readline()
        assert line, f"the program has ended: {self._errors.read()}"
        return line.rstrip("\n")

    def await_error(self, text: str) -> None:
        """Waits until the program has written `text` to stderr."""
        while text not in self.errors:
            line = self._errors.readline()
            assert line, f"the program has ended: {self.errors}"
            self.errors += line

    def finish(self, status: int = 0) -> list[str]:
        """Ends the input, waits for the exit status, and returns the remaining output."""
        self.input.close()
        lines = self._output.read().splitlines()
        self.errors += self._errors.read()
        assert self.process.wait() == status, self.errors
        return lines
