"""Runs a local cluster of server processes for the benchmark scripts."""

import json
import os
import pathlib
import shutil
import socket
import subprocess
import tempfile
import time

ROOT = pathlib.Path(__file__).resolve().parent.parent
BINARY = os.environ.get("RESTANTE_BINARY", str(ROOT / "target/release/restante"))
TIMEOUT_SECONDS = 600


class Cluster:
    """A context manager that starts the servers, waits for a leader, and removes everything on exit.

    `settings` holds extra arguments for `restante serve`. `wrapper` is a command prefix, such as valgrind.
    """

    def __init__(self, names="abc", settings=(), wrapper=()):
        self.names, self.settings, self.wrapper = names, settings, wrapper
        self.directory = pathlib.Path(tempfile.mkdtemp(prefix="restante-bench-"))
        self.addresses = [f"127.0.0.1:{port}" for port in free_ports(len(names))]
        self.processes, self.benches = {}, []

    def __enter__(self):
        try:
            self.start(*self.names)
            self.until("a leader", has_leader)
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_):
        for bench in self.benches:
            bench.kill()
        self.kill(*self.processes)
        shutil.rmtree(self.directory)

    def start(self, *names):
        servers = ",".join(f"{name}={address}" for name, address in zip(self.names, self.addresses))
        for name in names:
            serve = [os.path.abspath(BINARY), "serve", "--name", name, "--cluster", servers, "--data", name]
            with open(self.directory / f"{name}.log", "a") as log:
                command = [*self.wrapper, *serve, *self.settings]
                self.processes[name] = subprocess.Popen(command, cwd=self.directory, stdout=log, stderr=log)

    def data(self, name):
        return self.directory / name

    def kill(self, *names):
        for name in names:
            self.processes[name].kill()
        for name in names:
            self.processes.pop(name).wait()

    def command(self, *arguments):
        return [BINARY, *map(str, arguments), "--servers", ",".join(self.addresses)]

    def run(self, *arguments, **options):
        return subprocess.run(self.command(*arguments), capture_output=True, text=True, **options)

    def bench(self, *arguments):
        """Starts `restante bench` with one workload: see `result_of`."""
        command = self.command("bench", "--json", *arguments)
        self.benches.append(subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True))
        return self.benches[-1]

    def status(self):
        try:
            return json.loads(self.run("status", "--json").stdout)
        except json.JSONDecodeError:
            return {}

    def until(self, what, condition):
        """Waits until `condition` holds for the status, and returns the elapsed seconds."""
        start = time.monotonic()
        while time.monotonic() - start < TIMEOUT_SECONDS:
            if condition(self.status()):
                return time.monotonic() - start
            time.sleep(0.02)
        raise SystemExit(f"timed out waiting for {what}")


def free_ports(count):
    sockets = [socket.socket() for _ in range(count)]
    for one in sockets:
        one.bind(("127.0.0.1", 0))
    ports = [one.getsockname()[1] for one in sockets]
    for one in sockets:
        one.close()
    return ports


def has_leader(status):
    return bool(status.get("leader"))


def result_of(bench):
    """Waits for a process from `Cluster.bench` and returns its result. Exits if the benchmark failed."""
    output, errors = bench.communicate()
    if bench.returncode:
        raise SystemExit(f"restante bench exited with {bench.returncode}:\n{errors}")
    return json.loads(output.splitlines()[-1])


def report(what, **values):
    """Prints one measurement as a JSON object."""
    rounded = {key: round(value, 3) if isinstance(value, float) else value for key, value in values.items()}
    print(json.dumps({"what": what, **rounded}), flush=True)
