"""Runs unchanged job frameworks against three servers, and kills the leader, a worker's server and a worker with jobs in flight.

    frameworks.py [FRAMEWORK...]

Every confirmed job must finish, and every surviving worker must resume. Each framework has one program in this folder, which gets
one URL in AMQP_URL. Its producer reads job names, and prints those that were confirmed. Its job appends `start NAME WORKER` and
`done NAME WORKER` to the file `journal`, and between them waits while the file `hold` exists. A job named `retry…` fails once.
"""

import itertools
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from contextlib import suppress
from pathlib import Path

from brokers import restante_cluster, wait_until

CELERY = "celery --quiet -A celery_app"
# The commands of the producer and of a worker.
FRAMEWORKS = {
    "celery": ("python3 celery_app.py send", f"{CELERY} worker --concurrency 2 --hostname $WORKER@test"),
    "dramatiq": ("python3 dramatiq_app.py", "dramatiq dramatiq_app --processes 1 --threads 2"),
    # Messenger 5.4 exits when it loses its connection, and relies on a supervisor.
    "symfony": ("php messenger.php send", "while true; do php messenger.php work; sleep 1; done"),
    "nestjs": ("node nest.mjs send", "node nest.mjs work"),
}


def in_thread(function, *arguments):
    thread = threading.Thread(target=function, args=arguments, daemon=True)
    thread.start()
    return thread


class Balancer:
    """Forwards each connection to the first server that accepts it."""

    def __init__(self, cluster, first=0):
        self.ports = {name: cluster[name].port for name in cluster.names[first:] + cluster.names[:first]}
        # The name of the server that has the latest connection.
        self.latest = None
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.url = f"amqp://guest:guest@127.0.0.1:{self.listener.getsockname()[1]}"
        in_thread(self.serve)

    def serve(self):
        while client := self.listener.accept()[0]:
            for name, port in self.ports.items():
                with suppress(OSError):
                    server = socket.create_connection(("127.0.0.1", port))
                    self.latest = name
                    in_thread(self.copy, client, server)
                    in_thread(self.copy, server, client)
                    break

    @staticmethod
    def copy(source, target):
        with suppress(OSError):
            target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := source.recv(65536):
                target.sendall(data)
        with suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)


class Application:
    """Three workers that prefer different servers, and a producer."""

    def __init__(self, framework, cluster):
        self.home = Path(tempfile.mkdtemp())
        self.processes = {}
        self.confirmed = []
        shutil.copytree(Path(__file__).parent, self.home, dirs_exist_ok=True)
        (self.home / "journal").touch()
        self.workers = {f"w{n}": Balancer(cluster, first=n) for n in range(3)}
        self.entrance = Balancer(cluster)
        self.numbers = itertools.count()
        producer, worker = FRAMEWORKS[framework]
        for name, balancer in self.workers.items():
            self.start(name, worker, balancer)
        self.producer = self.start("producer", producer, self.entrance, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
        in_thread(lambda: [self.confirmed.append(line.decode().strip()) for line in self.producer.stdout])

    def start(self, name, command, balancer, **options):
        environment = os.environ | {"AMQP_URL": balancer.url, "WORKER": name}
        with open(self.home / f"{name}.log", "a") as log:
            options = {"stdout": log, "stderr": log, "cwd": self.home, "env": environment, "start_new_session": True} | options
            self.processes[name] = subprocess.Popen(command, shell=True, **options)
        return self.processes[name]

    def kill(self, name):
        self.workers.pop(name, None)
        with suppress(ProcessLookupError):
            os.killpg(self.processes.pop(name).pid, signal.SIGKILL)

    def send(self, kind, count):
        self.producer.stdin.write("".join(f"{kind}-{next(self.numbers)}\n" for _ in range(count)).encode())

    def journal(self, event):
        lines = map(str.split, (self.home / "journal").read_text().splitlines())
        return [line[1:] for line in lines if len(line) == 3 and line[0] == event]

    def send_until_every_worker(self, event):
        kind = f"job{next(self.numbers)}"

        def has_happened():
            self.send(kind, 1)
            time.sleep(0.1)
            return set(self.workers) <= {worker for job, worker in self.journal(event) if job.startswith(f"{kind}-")}

        wait_until(f"there is a `{event}` of a {kind} at each of {list(self.workers)}", has_happened)

    def drain(self):
        # The producer works in order, so this job's confirm follows all others.
        last = f"last{next(self.numbers)}"
        self.send(last, 1)
        wait_until("the producer is done", lambda: any(job.startswith(f"{last}-") for job in self.confirmed))
        wait_until("all confirmed jobs have finished", lambda: set(self.confirmed) <= {job for job, _ in self.journal("done")})


def check_celery(application):
    assert application.start("checks", "python3 celery_app.py check", application.entrance).wait() == 0
    api = "http://guest:guest@127.0.0.1:8080/api/"
    application.start("flower", f"FLOWER_UNAUTHENTICATED_API=true {CELERY} flower --port=5555 --broker-api={api}", application.entrance)

    def flower(path):
        with urllib.request.urlopen(f"http://127.0.0.1:5555/api/{path}", timeout=30) as response:
            return json.load(response)

    wait_until("Flower shows the workers", lambda: len(flower("workers?refresh=1")) == 3)
    wait_until("Flower shows a task", lambda: application.send("job", 1) or flower("tasks?state=SUCCESS"))
    # The workers hold the 40 countdowns of the check.
    wait_until("Flower shows the queue's length", lambda: [it["messages"] for it in flower("queues/length")["active_queues"]] == [40])
    application.kill("flower")


def check(framework, cluster, application):
    application.send_until_every_worker("done")
    if framework == "celery":
        check_celery(application)
    faults = {
        "the leader": lambda: cluster.kill(cluster.leader()),
        "a worker's server": lambda: cluster.kill(min((it.latest for it in application.workers.values()), key=cluster.leader().__eq__)),
        "a worker": lambda: application.kill("w0"),
    }
    for victim, kill in faults.items():
        application.drain()
        (application.home / "hold").touch()
        application.send_until_every_worker("start")
        for kind in ("retry", "delayed", "job") * 5:
            application.send(kind, 1)
        kill()
        (application.home / "hold").unlink()
        application.send_until_every_worker("done")
        application.drain()
        cluster.start()
        cluster.wait_until_ready()
        print(f"{framework}: killed {victim}; all {len(application.confirmed)} confirmed jobs have finished", flush=True)


for framework in sys.argv[1:] or FRAMEWORKS:
    with restante_cluster(8080) as cluster:
        application = Application(framework, cluster)
        try:
            check(framework, cluster, application)
        except Exception:
            for log in sorted(application.home.glob("*.log")):
                print(f"-- {log.name}\n{log.read_text()[-2500:]}")
            print("unfinished:", set(application.confirmed) - {job for job, _ in application.journal("done")}, flush=True)
            raise
        finally:
            for name in list(application.processes):
                application.kill(name)
