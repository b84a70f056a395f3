"""Starts and stops the programs in clients/, and follows their progress in the history."""

import os
from pathlib import Path
from typing import NamedTuple

from runner import TIMEOUT_SECONDS


class Client(NamedTuple):
    command: str
    # Streams that must appear once it runs.
    streams: str = ""
    # Whether it needs the upgraded cluster or the upgraded Python worker.
    is_new: bool = False
    # The release of its Python package.
    release: str = "new"


WORKER_OPTIONS = "--processes=1 --concurrency=8"
CELERY = "python3 -m celery --quiet -A celery_app worker --concurrency=2"
# These are killed.
WORKERS = {
    "old-consumer": Client("python3 native.py work old", release="old"),
    "new-consumer": Client("python3 native.py work new"),
    "python-worker": Client(f"python3 -m restante.tasks app {WORKER_OPTIONS}", "schedule/python"),
    "node-worker": Client(f"node_modules/.bin/restante-worker app.mjs {WORKER_OPTIONS}", "schedule/node"),
    "celery-worker": Client(CELERY),
}
# These are not, because they need their memory to receive a message exactly once.
READERS = {
    "reader": Client("python3 native.py read new"),
    "collector": Client("python3 devices.py collect"),
}
SENDERS = {
    "old-sender": Client("python3 native.py send old", "inbox/mail-old topic/ledger-old keyed/x-old", release="old"),
    "new-sender": Client("python3 native.py send new", "inbox/mail-new topic/ledger-new keyed/x-new"),
    "python-tasks": Client("python3 app.py tasks", "task/python", release="old"),
    "node-tasks": Client("node app.mjs tasks", "task/node"),
    "devices": Client("python3 devices.py publish", "qos1/device-0 qos2/device-1"),
    "native-visitors": Client("python3 visitors.py native", "visit/native"),
    "visitors": Client("python3 visitors.py mqtt http knock", "visit/mqtt visit/http"),
    "python-flows": Client("python3 app.py flows", "flow/python", is_new=True),
    "node-flows": Client("node app.mjs flows", "flow/node", is_new=True),
    "celery-tasks": Client("python3 celery_app.py", "celery/jobs"),
    "amqp-visitors": Client("python3 visitors.py amqp", "visit/amqp"),
}
CLIENTS = WORKERS | READERS | SENDERS
BACKLOG_READER = Client("python3 native.py backlog new")
DECLARATIONS = [
    "user create app --role app",
    *(f"register {name}" for name in ["old", "new"]),
    *(f"queue create {name} --max-attempts 100" for name in ["keyed", "visits", "backlog", "empty"]),
    *(f"topic retain {name} --max-bytes 100GiB" for name in ["ledger", "results", "silent"]),
]


class Traffic:
    def __init__(self, runner, cluster):
        self.runner = runner
        self.cluster = cluster
        self._expected = set()
        for declaration in DECLARATIONS:
            cluster.cli(declaration, release="old")
        self._token = cluster.cli("token create app", release="old").strip()

    def start(self, name, client):
        variables = {"PROGRAM": name, "ERA": self.cluster.era, "HISTORY": str(self.runner.history)}
        variables |= {"RESTANTE_TOKEN": self._token, "PYTHONPATH": os.path.abspath(f"{client.release}/python")}
        self.runner.start(name, client.command, **self.cluster.location, **variables)
        self._expected.update(client.streams.split())

    def start_old(self):
        for name, client in CLIENTS.items():
            if name == "devices":
                self.runner.until("the collector subscribes", Path("subscribed").exists)
            if not client.is_new:
                self.start(name, client._replace(release="old") if name == "python-worker" else client)

    def upgrade(self):
        self.runner.stop("python-worker")
        for name, client in CLIENTS.items():
            if client.is_new or name == "python-worker":
                self.start(name, client)

    def start_restored(self):
        for name, client in (CLIENTS | {"backlog-reader": BACKLOG_READER}).items():
            self.start(name, client)

    def until_flowing(self, prefix="", seconds=TIMEOUT_SECONDS):
        """Waits until each stream with this prefix delivers a message that is sent from now on."""
        checker = self.runner.checker
        era = self.cluster.era
        checker.read(self.runner.history)
        before = {name: max(stream.sent, stream.highest(era)) for name, stream in checker.streams.items()}

        def stalled():
            streams = [it for it in checker.streams.values() if it.kind != "backlog"]
            expected = self._expected | {it.label for it in streams}
            flowing = {it.label for it in streams if it.highest(era) > before.get(it.name, -1)}
            return sorted(label for label in expected - flowing if label.startswith(prefix))

        self.runner.until_none("all streams flow", stalled, seconds)

    def drain(self):
        """Stops the senders, and then the others once everything has arrived."""
        runner = self.runner
        era = self.cluster.era
        runner.stop(*SENDERS, ask=lambda _: Path(f"stop-{era}").touch())
        with runner.attempt():
            runner.until_none("everything has arrived", lambda: runner.checker.losses(era), 2 * TIMEOUT_SECONDS)
        runner.stop(*WORKERS, *READERS)
        runner.note("drained", era)
