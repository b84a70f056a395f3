"""Starts RabbitMQ and Restante on fixed ports, so use it only in a network namespace."""

import base64
import json
import os
import socket
import subprocess
import tempfile
import urllib.error
import urllib.request
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import harness

wait_until = partial(harness.wait_until, timeout=180, interval=0.1, ignoring=(OSError,))


def speaks_amqp(port):
    with socket.create_connection(("127.0.0.1", port), timeout=10) as connection:
        connection.sendall(b"AMQP\0\0\x09\x01")
        return connection.recv(1) == b"\x01"


def api(port, method, path, body=None, login="guest:guest"):
    """Sends a request to the management API, and returns the status and the parsed body."""
    headers = {"Authorization": f"Basic {base64.b64encode(login.encode()).decode()}", "Content-Type": "application/json"}
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(f"http://127.0.0.1:{port}/api/{path}", data, headers, method=method)
    try:
        response = urllib.request.urlopen(request, timeout=60)
    except urllib.error.HTTPError as error:
        response = error
    with response:
        return response.status, json.loads(response.read() or "null")


class RabbitMQ:
    """One node with its default settings, from the conda environment in RABBITMQ_PREFIX. Its management API is on `api_port`."""

    def __init__(self, port, plugins=()):
        self.port = port
        self.api_port = port + 10000
        home = Path(tempfile.mkdtemp())
        prefix = os.environ["RABBITMQ_PREFIX"]
        settings = f"listeners.tcp.1 = 127.0.0.1:{port}\nmanagement.tcp.port = {self.api_port}\nlog.file.level = critical\n"
        (home / "rabbitmq.conf").write_text(settings)
        (home / "plugins").write_text(f"[{','.join(['rabbitmq_management', *plugins])}].\n")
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
        wait_until("RabbitMQ answers", lambda: speaks_amqp(port) and api(self.api_port, "GET", "overview"))

    def close(self):
        self.process.kill()
        self.process.wait()


@contextmanager
def restante_cluster(first_port, **options):
    """Yields three servers on consecutive ports. None may exit by itself. `options` are those of `harness.Cluster`."""
    addresses = {name: f"127.0.0.1:{port}" for port, name in enumerate("abc", first_port)}
    with harness.Cluster(addresses=addresses, arguments=["--max-payload=16MiB"], timeout=180, **options) as cluster:
        yield cluster
        cluster.check_running()
