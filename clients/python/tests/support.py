"""Clients and child processes for the clusters of `tests/harness`."""

import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import harness

import restante


def eventually(condition: Callable[[], object]) -> None:
    """Needs no description, because pytest shows the line that has timed out."""
    harness.wait_until("the condition holds", condition, timeout=120, interval=0.02)


def is_alive(pid: int) -> bool:
    try:
        return "State:\tZ" not in Path(f"/proc/{pid}/status").read_text()
    except (FileNotFoundError, ProcessLookupError):
        return False


class Cluster(harness.Cluster):
    def __init__(self, names: str, **options: Any) -> None:
        super().__init__(names, **options)
        # The documented programs must name the CA themselves.
        variables = {name: value for name, value in self.client_variables.items() if name != "RESTANTE_CA"}
        self.environment = {**os.environ, **variables, "PYTHONUNBUFFERED": "1"}

    def connect(self, **options: Any) -> restante.Client:
        credentials = {"tls": restante.Tls(ca=self.ca), "token": self.token} if self.ca else {}
        options = {"timeout": 60, **credentials, **options}
        return restante.connect(self.servers, **options)

    @contextmanager
    def python(self, *arguments: str | Path) -> Iterator["Program"]:
        """Runs Python with the environment for this cluster."""
        pipe = subprocess.PIPE
        command = [sys.executable, *arguments]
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
        self.process = process
        self.input = process.stdin
        self._output = process.stdout
        self._errors = process.stderr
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
