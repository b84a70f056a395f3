"""Starts RabbitMQ and Restante on fixed ports, so use it only in a network namespace."""

import json
import os
import socket
import subprocess
import tempfile
import time
import urllib.request
from pathlib import Path


def wait_for(what, condition, seconds=180):
    """Returns the first true result of `condition`. A network error counts as false."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        try:
            if result := condition():
                return result
        except OSError:
            pass
        time.sleep(0.1)
    raise TimeoutError(f"waited {seconds} s for {what}")


def speaks_amqp(port):
    with socket.create_connection(("127.0.0.1", port), timeout=10) as connection:
        connection.sendall(b"AMQP\0\0\x09\x01")
        return connection.recv(1) == b"\x01"


class RabbitMQ:
    """One node with its default settings, from the conda environment in RABBITMQ_PREFIX."""

    def __init__(self, port):
        self.port, home, prefix = port, Path(tempfile.mkdtemp()), os.environ["RABBITMQ_PREFIX"]
        (home / "rabbitmq.conf").write_text(f"listeners.tcp.1 = 127.0.0.1:{port}\nlog.file.level = critical\n")
        (home / "plugins").write_text("[].\n")
        environment = {
            "HOME": home,
            "LANG": "C.UTF-8",
            "PATH": f"{prefix}/bin:{os.environ['PATH']}",
            "RUNNING_UNDER_SYSTEMD": "true",  # Makes the script exec the server.
            "RABBITMQ_NODENAME": f"rabbit{port}@localhost",
            "RABBITMQ_DIST_PORT": str(port + 20000),
            "RABBITMQ_CONFIG_FILE": home / "rabbitmq.conf",
            "RABBITMQ_ENABLED_PLUGINS_FILE": home / "plugins",
            "RABBITMQ_MNESIA_BASE": home / "data",
            "RABBITMQ_LOG_BASE": home,
            "RABBITMQ_SCHEDULER_BIND_TYPE": "u",
            "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": "+S 1:1",
        }
        program = f"{prefix}/lib/rabbitmq/sbin/rabbitmq-server"
        self.process = subprocess.Popen([program], env=environment, cwd=home, stdout=subprocess.DEVNULL)
        wait_for("RabbitMQ", lambda: speaks_amqp(port))

    def close(self):
        self.process.kill()
        self.process.wait()


class Restante:
    """Three servers on consecutive ports."""

    NAMES = "abc"

    def __init__(self, port):
        self.ports, self.home, self.processes = [port, port + 1, port + 2], Path(tempfile.mkdtemp()), {}
        self.start()

    def start(self):
        """Starts the servers that are not running, and waits until all are ready."""
        members = ",".join(f"{name}=127.0.0.1:{port}" for name, port in zip(self.NAMES, self.ports))
        for name, port in zip(self.NAMES, self.ports):
            if port not in self.processes:
                command = [os.environ["RESTANTE"], "serve", "--name", name, "--cluster", members, "--data", self.home / name]
                with open(self.home / f"{name}.log", "a") as log:
                    self.processes[port] = subprocess.Popen([*command, "--max-payload=16MiB"], stdout=log, stderr=log)
        for port in self.ports:
            wait_for(f"the server at {port}", lambda: self.get("/health/ready", port) is not None)

    def get(self, path, port=None):
        with urllib.request.urlopen(f"http://127.0.0.1:{port or min(self.processes)}{path}", timeout=30) as response:
            return response.read()

    def leader(self):
        """The leader's port."""
        return self.ports[self.NAMES.index(wait_for("a leader", lambda: json.loads(self.get("/v1/status"))["leader"]))]

    def kill(self, port):
        process = self.processes.pop(port)
        process.kill()
        process.wait()

    def close(self):
        for port, process in list(self.processes.items()):
            assert process.poll() is None, (self.home / f"{self.NAMES[port - self.ports[0]]}.log").read_text()[-4000:]
            self.kill(port)
