"""Starts RabbitMQ and Restante on fixed ports, so use it only in a network namespace."""

import os
import socket
import subprocess
import tempfile
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import harness

wait_until = partial(harness.wait_until, timeout=180, interval=0.1, ignoring=(OSError,))


def speaks_amqp(port):
    with socket.create_connection(("127.0.0.1", port), timeout=10) as connection:
        connection.sendall(b"AMQP\0\0\x09\x01")
        return connection.recv(1) == b"\x01"


class RabbitMQ:
    """One node with its default settings, from the conda environment in RABBITMQ_PREFIX."""

    def __init__(self, port):
        self.port = port
        home = Path(tempfile.mkdtemp())
        prefix = os.environ["RABBITMQ_PREFIX"]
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
        wait_until("RabbitMQ answers", lambda: speaks_amqp(port))

    def close(self):
        self.process.kill()
        self.process.wait()


@contextmanager
def restante_cluster(first_port):
    """Yields three servers on consecutive ports. None may exit by itself."""
    addresses = {name: f"127.0.0.1:{port}" for port, name in enumerate("abc", first_port)}
    with harness.Cluster(addresses=addresses, arguments=["--max-payload=16MiB"], timeout=180) as cluster:
        yield cluster
        cluster.check_running()
