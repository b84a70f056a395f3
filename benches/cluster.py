"""Servers as processes on this machine, for the scripts beside this file."""

import json
import os
import pathlib
import shutil
import socket
import subprocess
import tempfile
import time
import urllib.request

ROOT = pathlib.Path(__file__).resolve().parent.parent
BINARY = os.environ.get("RESTANTE_BINARY", str(ROOT / "target/release/restante"))
PATIENCE = 600
HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))


class Cluster:
    """In a `with`, servers that have a leader; behind it, nothing is left of them.

    `settings`: more arguments of `restante serve`. `under`: a command that runs each of them, in their directory.
    """

    def __init__(self, names="abc", settings=(), under=()):
        self.names, self.settings, self.under = names, settings, under
        self.directory = pathlib.Path(tempfile.mkdtemp(prefix="restante-bench-"))
        self.addresses = [f"127.0.0.1:{port}" for port in free_ports(len(names))]
        self.processes, self.benches = {}, []

    def __enter__(self):
        try:
            self.start(*self.names)
            self.until("a leader", leads)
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
                command = [*self.under, *serve, *self.settings]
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

    def run(self, *arguments, **more):
        return subprocess.run(self.command(*arguments), capture_output=True, text=True, **more)

    def bench(self, *arguments):
        """Starts `restante bench` with one workload: see `result_of`."""
        command = self.command("bench", "--json", *arguments)
        self.benches.append(subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True))
        return self.benches[-1]

    def total(self, metric, label=""):
        """The sum over all servers, and over the rows that have that in their labels."""
        pages = [HTTP.open(f"http://{address}/metrics", timeout=PATIENCE).read().decode() for address in self.addresses]
        rows = [line.split() for page in pages for line in page.splitlines() if line]
        return sum(float(row[-1]) for row in rows if row[0].split("{")[0] == f"restante_{metric}" and label in row[0])

    def usage(self):
        """Processor seconds so far and MiB of memory now, of all servers together."""
        stats = [pathlib.Path(f"/proc/{process.pid}/stat").read_text() for process in self.processes.values()]
        rows = [stat.rsplit(")", 1)[1].split() for stat in stats]
        return (sum(int(row[11]) + int(row[12]) for row in rows) / os.sysconf("SC_CLK_TCK"),
                sum(int(row[21]) for row in rows) * os.sysconf("SC_PAGE_SIZE") / 2**20)

    def status(self):
        try:
            return json.loads(self.run("status", "--json").stdout)
        except json.JSONDecodeError:
            return {}

    def until(self, what, is_so):
        """Seconds until the status is so."""
        begun = time.monotonic()
        while time.monotonic() - begun < PATIENCE:
            if is_so(self.status()):
                return time.monotonic() - begun
            time.sleep(0.02)
        raise SystemExit(f"waited in vain for {what}")


def free_ports(count):
    sockets = [socket.socket() for _ in range(count)]
    for one in sockets:
        one.bind(("127.0.0.1", 0))
    ports = [one.getsockname()[1] for one in sockets]
    for one in sockets:
        one.close()
    return ports


def leads(status):
    return bool(status.get("leader"))


def result_of(bench):
    """Waits for what `Cluster.bench` has started. It fails if anything was lost."""
    output, said = bench.communicate()
    if bench.returncode:
        raise SystemExit(f"the bench ended with {bench.returncode}:\n{said}")
    return json.loads(output.splitlines()[-1])
