"""Starts Restante servers for the tests and benchmarks that are written in Python.

    with Cluster("abc") as cluster:
        cluster.run("queue", "create", "jobs")
        cluster.kill(cluster.leader())
        cluster.wait_until("a send succeeds", lambda: cluster.succeeds("queue", "send", "jobs", "hello"))

The environment variable `RESTANTE` names the binary. This module uses only the standard library.
"""

import hashlib
import http.client
import json
import os
import random
import secrets
import shutil
import socket
import ssl
import subprocess
import tempfile
import time
import tomllib
import urllib.error
import urllib.request
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self, TypeVar

T = TypeVar("T")

REPOSITORY = Path(__file__).resolve().parents[2]
RESTANTE = os.path.abspath(os.environ.get("RESTANTE") or REPOSITORY / "target/release/restante")
# Only a test that fails waits this long.
TIMEOUT_SECONDS = 60
NETWORK_ERRORS = (OSError, http.client.HTTPException)

# Outgoing connections, the other harnesses and `restante.pytest_plugin` take ports from 10,000 up.
_PORTS = range(6700, 8000)
# The descriptor that holds each reserved port.
_reservations: dict[int, int] = {}


class Failure(AssertionError):
    """The system under test has not done what it should."""


def wait_until(
    what: str | Callable[[], str],
    condition: Callable[[], T | None],
    *,
    timeout: float = TIMEOUT_SECONDS,
    interval: float = 0.05,
    ignoring: tuple[type[Exception], ...] = (),
    check: Callable[[], object] = lambda: None,
) -> T:
    """Calls `condition` until its result is true, and returns that result.

    `what` completes "waiting until", and may be a function that describes the state at the timeout. An exception in
    `ignoring` counts as a false result. `check` runs after each false result, and can end the wait by raising.
    """
    deadline = time.monotonic() + timeout
    while True:
        cause = None
        try:
            if result := condition():
                return result
        except ignoring as error:
            cause = error
        check()
        if time.monotonic() > deadline:
            description = what() if callable(what) else what
            raise Failure(f"timed out after {timeout:g} s waiting until {description}") from cause
        time.sleep(interval)


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def free_port() -> int:
    """Reserves an unused TCP port until `release_port` or exit, so that it stays free while its server is down.

    The reservation is the UDP port of the same number, which no other test process can bind.
    """
    for port in random.SystemRandom().sample(_PORTS, len(_PORTS)):
        with socket.socket(type=socket.SOCK_DGRAM) as reservation, suppress(OSError):
            reservation.bind(("127.0.0.1", port))
            if not is_listening(port):
                _reservations[port] = reservation.detach()
                return port
    raise Failure("cannot reserve a port on 127.0.0.1; check that the loopback interface is up")


def release_port(port: int) -> None:
    os.close(_reservations.pop(port))


@dataclass
class Server:
    """How one server is started. A change takes effect at its next start."""

    address: str
    data: Path
    log: Path
    binary: str | Path
    wrapper: list[str]
    arguments: list[str]
    variables: dict[str, str]

    @property
    def port(self) -> int:
        return int(self.address.rpartition(":")[2])


class Cluster:
    """Server processes. `cluster[name]` is a `Server`, and `processes` has the servers that were started.

    Entering the context starts all servers and waits until they are ready. Leaving it kills them, and adds the ends of
    their logs to any exception.
    """

    def __init__(
        self,
        names: Iterable[str] = "abc",
        *,
        arguments: Iterable[str] = (),
        variables: Mapping[str, str] | None = None,
        wrapper: Iterable[str] = (),
        binary: str | Path = RESTANTE,
        addresses: Mapping[str, str] | None = None,
        directory: Path | None = None,
        auth: bool = False,
        secure: bool = False,
        timeout: float = TIMEOUT_SECONDS,
    ) -> None:
        """Prepares the servers, and starts none.

        - `arguments` and `variables` are added to the command and the environment of `restante serve`.
        - `wrapper` is a prefix of that command, such as valgrind.
        - `addresses` has each server's `HOST:PORT`. The default is a free port on the loopback.
        - `directory` holds the data and the logs. The default is a temporary one, which `close` removes.
        - `auth` requires authentication. `token` is then the administrator's.
        - `secure` also requires TLS, with the files that `restante init` writes to `init_directory`.
        - `timeout` limits each wait, request and command, in seconds.
        """
        self.binary = os.path.abspath(binary)
        self.timeout = timeout
        self.directory = Path(directory or tempfile.mkdtemp(prefix="restante-")).resolve()
        self.directory.mkdir(parents=True, exist_ok=True)
        self.init_directory = self.directory / "restante-cluster"
        self.addresses = {name: addresses[name] if addresses else f"127.0.0.1:{free_port()}" for name in names}
        self.names = list(self.addresses)
        # The value of a client's `--servers`.
        self.servers = ",".join(self.addresses.values())
        # The variables with which a client uses this cluster as its administrator.
        self.client_variables = {"RESTANTE_SERVERS": self.servers}
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.token: str | None = None
        self.ca: Path | None = None
        self._owns_directory = directory is None
        self._owns_ports = not addresses
        self._members = ",".join(f"{name}={address}" for name, address in self.addresses.items())

        arguments = list(arguments)
        wrapper = list(wrapper)
        if secure:
            self._init()
        elif auth:
            self.token = f"rst_{secrets.token_hex(32)}"
            arguments += ["--auth", f"--admin-token-hash={hashlib.sha256(self.token.encode()).hexdigest()}"]
        if self.token:
            self.client_variables["RESTANTE_TOKEN"] = self.token
        self._servers = {
            name: Server(
                address=address,
                data=self.directory / name,
                log=self.directory / f"{name}.log",
                binary=self.binary,
                wrapper=list(wrapper),
                arguments=list(arguments),
                variables=dict(variables or {}),
            )
            for name, address in self.addresses.items()
        }
        tls = ssl.create_default_context(cafile=self.ca) if self.ca else None
        no_proxy = urllib.request.ProxyHandler({})
        self._http = urllib.request.build_opener(no_proxy, urllib.request.HTTPSHandler(context=tls))

    def _init(self) -> None:
        self.run("init", "--servers", self._members, "--dir", self.init_directory)
        (context,) = tomllib.loads((self.init_directory / "admin.toml").read_text())["contexts"].values()
        self.token = context["token"]
        self.ca = self.init_directory / "server-ca.pem"
        self.client_variables["RESTANTE_CA"] = str(self.ca)

    def __getitem__(self, name: str) -> Server:
        return self._servers[name]

    def __enter__(self) -> Self:
        try:
            self.start()
            self.wait_until_ready()
        except BaseException as error:
            self.__exit__(None, error, None)
            raise
        return self

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        if error:
            error.add_note(self.logs())
        self.close()

    def close(self) -> None:
        self.kill(*self.processes)
        if self._owns_ports:
            for server in self._servers.values():
                release_port(server.port)
        if self._owns_directory:
            shutil.rmtree(self.directory)

    # Processes

    def start(self, *names: str) -> None:
        """Starts servers, by default all that are down. Does not wait until they are ready."""
        for name in names or [name for name in self.names if name not in self.processes]:
            assert name not in self.processes, f"server {name} is already started; kill or stop it first"
            server = self[name]
            command = [*server.wrapper, os.path.abspath(server.binary), "serve", "--data", str(server.data)]
            if self.ca:
                command += ["--config", str(self.init_directory / "servers" / name / "restante.toml")]
            else:
                command += ["--name", name, "--cluster", self._members]
            with open(server.log, "ab") as log:
                self.processes[name] = subprocess.Popen(
                    command + server.arguments,
                    cwd=self.directory,
                    env=os.environ | server.variables,
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                )

    def kill(self, *names: str) -> None:
        """Sends SIGKILL to servers, and waits until they have exited."""
        for name in names:
            self.processes[name].kill()
        for name in names:
            self.processes.pop(name).wait()

    def stop(self, *names: str) -> None:
        """Sends SIGTERM to servers, and waits until they have exited."""
        for name in names:
            self.processes[name].terminate()
        for name in names:
            self.processes[name].wait(self.timeout)
            del self.processes[name]

    def restart(self, name: str) -> None:
        """Kills a server unless it is down, and starts it."""
        if name in self.processes:
            self.kill(name)
        self.start(name)

    def check_running(self) -> None:
        """Fails if a server has exited without `kill` or `stop`."""
        for name, process in list(self.processes.items()):
            if process.poll() is not None:
                raise Failure(f"server {name} has exited with status {process.returncode}")

    def logs(self) -> str:
        """Returns the end of each server's log."""
        lines = []
        for name, server in self._servers.items():
            if server.log.exists():
                lines += [f"== server {name}", *server.log.read_text(errors="replace").splitlines()[-20:]]
        return "\n".join(lines)

    # Waiting

    def wait_until(self, what: str | Callable[[], str], condition: Callable[[], T | None], **options: Any) -> T:
        """Like the function `wait_until`, but fails as soon as a server exits."""
        options.setdefault("timeout", self.timeout)
        return wait_until(what, condition, check=self.check_running, **options)

    def wait_until_ready(self) -> None:
        """Waits until every started server accepts sends, and a cluster of three or more can lose a server."""
        voters = 3 if len(self.names) >= 3 else 1

        def is_ready(name: str) -> bool:
            self.request("GET", "/health/ready", server=name)
            members = self.api("GET", "cluster", server=name)["servers"]
            ready = {member["name"] for member in members if member.get("ready")}
            return ready.issuperset(self.processes) and sum(member["voter"] for member in members) >= voters

        self.wait_until("the servers are ready", lambda: all(map(is_ready, self.processes)), ignoring=NETWORK_ERRORS)

    def leader(self) -> str:
        """Waits until a started server leads, and returns its name."""

        def find() -> str | None:
            leader = self.api("GET", "status")["leader"]
            return leader if leader in self.processes else None

        return self.wait_until("there is a leader", find, ignoring=NETWORK_ERRORS)

    def make_leader(self, name: str) -> None:
        self.api("PUT", "leader", {"server": name})
        self.wait_until(f"{name} leads", lambda: self.leader() == name)

    # The CLI

    def run(self, *arguments: object, check: bool = True, **options: Any) -> subprocess.CompletedProcess[str]:
        """Runs a command of the CLI as the administrator. `options` are those of `subprocess.run`."""
        command = [self.binary, *map(str, arguments)]
        options["env"] = os.environ | self.client_variables | options.get("env", {})
        options.setdefault("timeout", self.timeout)
        if "stdin" not in options:
            options.setdefault("input", "")
        done = subprocess.run(command, capture_output=True, text=True, **options)
        if check and done.returncode != 0:
            raise Failure(f"`restante {' '.join(command[1:])}` exited with status {done.returncode}: {done.stderr}")
        return done

    def succeeds(self, *arguments: object) -> bool:
        return self.run(*arguments, check=False).returncode == 0

    def query(self, *arguments: object) -> Any:
        """Runs a command with `--json`, and returns its parsed output."""
        return json.loads(self.run(*arguments, "--json").stdout)

    def status(self) -> Any:
        """Returns the report of `restante status`, even for an unhealthy cluster, or `{}` if there is none."""
        return json.loads(self.run("status", "--json", check=False).stdout or "{}")

    # HTTP

    def request(
        self, method: str, path: str, body: object = None, *, server: str | None = None, timeout: float | None = None
    ) -> bytes:
        """Sends a request as the administrator, by default to the first started server. Returns the body.

        Raises `urllib.error.HTTPError` for an error status.
        """
        url = f"{'https' if self.ca else 'http'}://{self.addresses[server or min(self.processes)]}{path}"
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(url, data, {"Content-Type": "application/json"}, method=method)
        if self.token:
            request.add_header("Authorization", f"Bearer {self.token}")
        try:
            with self._http.open(request, timeout=timeout or self.timeout) as response:
                return bytes(response.read())
        except urllib.error.HTTPError as error:
            with error:
                error.add_note(f"{method} {url}: {error.read().decode(errors='replace')}")
            raise

    def api(self, method: str, path: str, body: object = None, *, server: str | None = None) -> Any:
        """Calls a route under `/v1/`, and returns the parsed response."""
        return json.loads(self.request(method, f"/v1/{path}", body, server=server) or "null")

    def metrics(self, name: str, timeout: float | None = None) -> dict[str, float]:
        """Returns a server's metrics by series, without the prefix `restante_`."""
        lines = self.request("GET", "/metrics", server=name, timeout=timeout).decode().splitlines()
        samples = (line.removeprefix("restante_").rsplit(" ", 1) for line in lines if line.startswith("restante_"))
        return {series: float(value) for series, value in samples}
