"""The real Sentry SDK in a supervised worker, with a local server in place of Sentry's."""

import gzip
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import pytest
from sentry_sdk.envelope import Envelope
from support import Cluster, eventually

from restante import Client, Tasks


@pytest.fixture
def events(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> Iterator[list[Any]]:
    received: list[Any] = []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = gzip.decompress(self.rfile.read(int(self.headers["Content-Length"])))
            if event := Envelope.deserialize(body).get_event():
                received.append(event)
            self.send_response(200)
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever).start()
        monkeypatch.setitem(cluster.environment, "SENTRY_DSN", f"http://key@127.0.0.1:{server.server_port}/1")
        monkeypatch.setitem(cluster.environment, "PYTHONPATH", str(Path(__file__).parent))
        yield received
        server.shutdown()


def test_each_failure_arrives_once_from_processes_that_are_replaced(
    cluster: Cluster, client: Client, name: str, events: list[Any]
) -> None:
    tasks = Tasks(client)
    tasks.queue(name, max_attempts=2, backoff=0.01)
    options = ["--queue", name, "--processes", "1", "--max-jobs", "2", "--kill-after", "300ms"]
    with cluster.python("-m", "restante.tasks", "sentry_app", *options) as worker:
        trace = tasks.declare("parent", queue=name).enqueue().result()
        for task in ["retry", "hang", "crash"]:
            tasks.declare(task, queue=name).enqueue().wait()
        eventually(lambda: tasks.queue(name).info().dead_letters == 4)
        worker.process.terminate()
        worker.finish()

    (crash,) = [it for it in events if "exception" not in it]
    assert "exited with status 3" in crash["message"]
    failures = {it["transaction"]: it for it in events if "exception" in it}
    errors = {task: it["exception"]["values"][-1] for task, it in failures.items()}
    assert len(events) == 5
    kinds = {"child": "KeyError", "fail": "OSError", "retry": "Retry", "hang": "TaskInterrupted"}
    assert {task: error["type"] for task, error in errors.items()} == kinds
    assert errors["hang"]["stacktrace"]["frames"][-1]["function"] == "hang"
    assert failures["retry"]["contexts"]["restante"]["attempt"] == 2
    assert {task for task, it in failures.items() if it["contexts"]["trace"]["trace_id"] == trace} == {"child", "fail"}
    assert [task for task, it in failures.items() if "customer" in it["tags"]] == ["fail"]


def test_failure_of_a_django_task_arrives_once(cluster: Cluster, client: Client, name: str, events: list[Any]) -> None:
    program = f"""if True:
        import sentry_sdk
        from django.conf import settings
        from restante.tasks.__main__ import main
        from restante.tasks.sentry import RestanteIntegration

        backend = dict(BACKEND="restante.django.RestanteBackend", QUEUES=[])
        database = dict(ENGINE="django.db.backends.sqlite3", NAME=":memory:")
        settings.configure(
            INSTALLED_APPS=["django_project"], TASKS=dict(default=backend), DATABASES=dict(default=database)
        )
        sentry_sdk.init(integrations=[RestanteIntegration()], http_proxy="")
        main(["restante.django.worker", "--queue={name}", "--max-jobs=1", "--processes=0"])
    """
    Tasks(client).declare("django_project.tasks.hopeless", queue=name).enqueue(how="permanent")
    with cluster.python("-c", program) as worker:
        worker.finish()
    (event,) = events
    error = event["exception"]["values"][-1]
    assert (event["transaction"], error["value"]) == ("django_project.tasks.hopeless", "no such customer")
