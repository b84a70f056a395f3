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
    is_at_edge: bool = False


WORKER_OPTIONS = "--processes=1 --concurrency=8"
CELERY = "python3 -m celery --quiet -A {} worker --concurrency=2 --hostname={}@soak"
# These are killed.
WORKERS = {
    "old-consumer": Client("python3 native.py work old", release="old"),
    "new-consumer": Client("python3 native.py work new"),
    "python-worker": Client(f"python3 -m restante.tasks nested {WORKER_OPTIONS}", "schedule/python"),
    "node-worker": Client(f"node_modules/.bin/restante-worker app.mjs {WORKER_OPTIONS}", "schedule/node"),
    "node-consumer": Client("node app.mjs inbox"),
    "celery-worker": Client(CELERY.format("celery_app", "confirmed")),
    "default-celery-worker": Client(CELERY.format("celery_default", "default"), is_new=True),
}
OLD_PYTHON_WORKER = Client(f"python3 -m restante.tasks app {WORKER_OPTIONS}", "schedule/python", release="old")
# These are not, because they need their memory to receive a message exactly once.
READERS = {
    "reader": Client("python3 native.py read new"),
    "collector": Client("python3 devices.py collect"),
    "center-reader": Client("python3 native.py import center", is_new=True),
    "edge-reader": Client("python3 native.py import edge", is_new=True, is_at_edge=True),
}
SENDERS = {
    "old-sender": Client("python3 native.py send old", "inbox/mail-old topic/ledger-old keyed/x-old", release="old"),
    "new-sender": Client("python3 native.py send new", "inbox/mail-new topic/ledger-new keyed/x-new"),
    "python-tasks": Client("python3 app.py tasks", "task/python", release="old"),
    "node-tasks": Client("node app.mjs tasks", "task/node"),
    "node-sender": Client("node app.mjs mail", "inbox/mail-node"),
    "devices": Client("python3 devices.py publish", "qos1/device-0 qos2/device-1 qos1/device-6 qos2/device-7"),
    "native-visitors": Client("python3 visitors.py native", "visit/native"),
    "visitors": Client("python3 visitors.py mqtt http knock", "visit/mqtt visit/http"),
    "python-flows": Client("python3 app.py flows", "flow/python", is_new=True),
    "node-flows": Client("node app.mjs flows", "flow/node", is_new=True),
    "celery-tasks": Client("python3 celery_app.py", "celery/jobs"),
    "amqp-visitors": Client("python3 visitors.py amqp", "visit/amqp"),
    "python-nested": Client("python3 nested.py", "nested/python", is_new=True),
    "node-nested": Client("node app.mjs nested", "nested/node", is_new=True),
    "default-celery-tasks": Client("python3 celery_default.py tasks", "unconfirmed/celery", is_new=True),
    "default-celery-pings": Client("python3 celery_default.py pings", "control/celery", is_new=True),
    **{
        f"{site}-sender": Client(
            f"python3 native.py export {site}",
            f"bridged-topic/from-{site} bridged-queue/from-{site}",
            is_new=True,
            is_at_edge=site == "edge",
        )
        for site in ["center", "edge"]
    },
}
CLIENTS = WORKERS | READERS | SENDERS
BACKLOG_READER = Client("python3 native.py backlog new")
DECLARATIONS = [
    "user create app --role app",
    *(f"register {name}" for name in ["old", "new", "node"]),
    *(f"queue create {name} --max-attempts 100" for name in ["keyed", "visits", "backlog", "empty"]),
    *(f"topic retain {name} --max-bytes 100GiB" for name in ["ledger", "results", "silent"]),
]

# Each site runs one bridge in each direction. Together they have every kind of source.
BRIDGES = {
    "center": {"events": "--from topic:center.events --to edge", "jobs": "--from edge/queue:export --to queue:import"},
    "edge": {
        "events": "--from retained:edge.events --to center",
        "jobs": "--from center/queue:export --to queue:import",
    },
}


class Traffic:
    def __init__(self, runner, cluster):
        self.runner = runner
        self.cluster = cluster
        self._expected = set()
        for declaration in DECLARATIONS:
            cluster.cli(declaration, release="old")
        self._tokens = {cluster.name: cluster.cli("token create app", release="old").strip()}

    def _connect_sites(self):
        """Follows docs/how-to/connect-sites.md."""
        center = self.cluster
        edge = center.edge
        edge.start()
        edge.cli("user create app --role app")
        self._tokens[edge.name] = edge.cli("token create app").strip()
        edge.cli("topic retain edge.events --max-bytes 100GiB")
        for site, other in [(center, edge), (edge, center)]:
            site.cli(f"topic retain {other.name}.events --max-bytes 100GiB")
            for queue in ["export", "import"]:
                site.cli(f"queue create {queue} --max-attempts 100")
            permissions = f"'manage client:$bridge/*' 'publish topic:{other.name}.events' 'consume queue:export'"
            site.cli(f"role create {other.name} {permissions}")
            site.cli(f"user create {other.name} --role {other.name}")
            Path(f"{site.name}.token").write_text(site.cli(f"token create {other.name}"))
        for site in [center, edge]:
            for name, definition in BRIDGES[site.name].items():
                site.cli(f"bridge create {name} {definition}")

    def start(self, name, client):
        site = self.cluster.edge if client.is_at_edge else self.cluster
        variables = {"PROGRAM": name, "ERA": self.cluster.era, "HISTORY": str(self.runner.history)}
        variables |= {
            "RESTANTE_TOKEN": self._tokens[site.name],
            "PYTHONPATH": os.path.abspath(f"{client.release}/python"),
        }
        self.runner.start(name, client.command, **site.location, **variables)
        self._expected.update(client.streams.split())

    def start_old(self):
        for name, client in CLIENTS.items():
            if name == "devices":
                self.runner.until("the collector subscribes", Path("subscribed").exists)
            if not client.is_new:
                self.start(name, OLD_PYTHON_WORKER if name == "python-worker" else client)

    def upgrade(self):
        self._connect_sites()
        self.runner.stop("python-worker")
        for name, client in CLIENTS.items():
            if client.is_new or name == "python-worker":
                self.start(name, client)

    def begin_calm(self):
        """Tells the senders that no more faults follow."""
        Path("calm").touch()

    def start_restored(self):
        for bridge in BRIDGES[self.cluster.name]:
            self.cluster.cli(f"bridge resume {bridge}")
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
