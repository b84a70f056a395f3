"""Connecting lazily, and naming wrong addresses and arguments."""

import asyncio
import re
import urllib.request
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from harness import free_port, is_listening
from support import Cluster, eventually

import restante
import restante.aio


def test_module_level_clients_start_nothing(cluster: Cluster) -> None:
    program = """
import os, sys, restante, restante.aio
handles = [restante.connect().queue("q"), restante.aio.connect(token=lambda: "t").topic("t")]
print("pydantic" in sys.modules)
restante.Tasks().task(lambda: None)
print(len(os.listdir("/proc/self/task")), "opentelemetry" in sys.modules)
"""
    with cluster.python("-c", program) as child:
        assert child.finish() == ["False", "1 False"]


def test_client_connects_once_its_cluster_is_there(tmp_path: Path) -> None:
    cluster = Cluster("a", directory=tmp_path)
    client = cluster.connect(timeout=0.2)
    presence = client.presence()
    uses: list[Callable[[], object]] = [client.queues, presence.receive]
    for use in uses:
        with pytest.raises(restante.UnreachableError, match=cluster.servers):
            use()
    with cluster, cluster.connect() as other:
        other.register("alice")

        def receive() -> str | None:
            try:
                return presence.receive().client.name
            except restante.OutcomeUnknownError:
                return None

        assert next(name for name in iter(receive, "") if name) == "alice"
        client.close()


def test_first_uses_share_one_connection(cluster: Cluster, queue: restante.Queue) -> None:
    tokens: list[str] = []
    client = cluster.connect(token=lambda: tokens.append("x") or "x", connect_timeout=60)  # type: ignore[func-returns-value]
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(client.queue(queue.name).send, "abcdefgh"))
    client.close()
    assert tokens == ["x"]


def test_aio_client_serves_several_loops(cluster: Cluster, queue: restante.Queue) -> None:
    client = restante.aio.connect(cluster.servers, timeout=60)
    assert [asyncio.run(client.queue(queue.name).send("x")).offset for _ in range(2)] == [1, 2]
    asyncio.run(client.close())


def test_closing_ends_a_connection_attempt_and_prevents_another() -> None:
    async def main() -> None:
        client = restante.aio.connect(f"127.0.0.1:{free_port()}", timeout=3600)
        waiting = asyncio.create_task(client.queues())
        await asyncio.sleep(0)
        await client.close()
        with pytest.raises(restante.ClosedError):
            await waiting

    asyncio.run(main())
    unused = restante.connect()
    unused.close()
    with pytest.raises(restante.ClosedError):
        unused.queues()


@pytest.mark.parametrize(
    ("call", "error", "text"),
    [
        (lambda _: restante.connect("http://localhost:8080"), ValueError, "'http://localhost:8080'.* without a scheme"),
        (lambda _: restante.connect("redis://:secret@host:1/0"), ValueError, r"'redis://\*\*\*@host:1/0'"),
        (lambda _: restante.aio.connect("a:1,localhost"), ValueError, "'localhost' is not .* HOST:PORT"),
        (lambda _: restante.connect("a:65536"), ValueError, "'a:65536'"),
        (lambda _: restante.connect([]), ValueError, "'servers'"),
        (lambda any: any(restante.connect)(8080), TypeError, "'servers'"),
        (lambda any: any(restante.connect)(timeout="5"), TypeError, "'timeout': expected a number of seconds"),
        (lambda any: any(restante.connect)(timeuot=5), TypeError, "'timeuot'"),
        (lambda any: any(restante.connect)(tls="ca.pem"), TypeError, "'tls'"),
        (lambda _: restante.connect(token=" "), ValueError, "'token' is empty"),
        (lambda any: any(restante.connect().queue)(5), TypeError, "'name'"),
        (lambda any: any(restante.connect().queue("q").send)("x", key=5), TypeError, "'key'"),
        (lambda any: any(restante.connect().queue("q").send)("x", deliver_at=5), TypeError, "'deliver_at'"),
        (lambda _: restante.connect().queue("q").send("x", priority=-1), ValueError, "'priority': -1"),
        (lambda _: restante.connect().queue("q").send("x", priority=4), ValueError, "'priority': expected 0 to 3"),
        (
            lambda any: any(restante.connect().queue("q").create)(max_attempts="3"),
            TypeError,
            "^argument 'max_attempts'",
        ),
    ],
)
def test_wrong_argument_is_named_without_a_cluster(
    call: Callable[[Any], object], error: type[Exception], text: str
) -> None:
    with pytest.raises(error) as raised:
        call(lambda function: function)
    # Unlike `match`, this leaves out the exception's notes.
    assert re.search(text, str(raised.value)), raised.value


def test_wrong_address_in_the_environment_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    restante.connect("[::1]:8080, mq_1.example.com:443")
    monkeypatch.setenv("RESTANTE_SERVERS", "https://example.com")
    with pytest.raises(restante.InvalidArgumentError, match="RESTANTE_SERVERS: 'https://example.com'"):
        restante.connect()


def test_missing_queue_is_named(client: restante.Client, name: str) -> None:
    queue = client.queue(name)
    with client.producer() as producer:
        uses: list[Callable[[], object]] = [queue.info, queue.consume, queue.job(1).info, lambda: queue.send("x")]
        uses += [lambda: queue.work(print), lambda: producer.send(queue, "x").result()]
        for use in uses:
            with pytest.raises(restante.NotFoundError, match=name):
                use()


WEB_APP = """
import os, restante, restante.aio

queue = restante.connect().queue(os.environ["QUEUE"])
queue.send("from the parent")
async_queue = restante.aio.connect().queue(os.environ["QUEUE"])

def wsgi(environ, start_response):
    start_response("200 OK", [])
    return [b"%d" % queue.send("x").id]

async def asgi(scope, receive, send):
    if scope["type"] == "http":
        ack = await async_queue.send("x")
        await send({"type": "http.response.start", "status": 200})
        await send({"type": "http.response.body", "body": b"%d" % ack.id})
"""


@pytest.mark.parametrize(
    ("worker", "app"),
    [("sync", "wsgi"), ("gthread", "wsgi"), ("gevent", "wsgi"), ("uvicorn_worker.UvicornWorker", "asgi")],
)
def test_gunicorn_with_preload(cluster: Cluster, queue: restante.Queue, worker: str, app: str) -> None:
    (cluster.directory / f"{queue.name}.py").write_text(WEB_APP.replace('os.environ["QUEUE"]', repr(queue.name)))
    port = free_port()
    options = [
        "--preload",
        "--workers=2",
        f"--worker-class={worker}",
        f"--bind=127.0.0.1:{port}",
        "--no-control-socket",
    ]
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def has_started() -> bool:
        assert gunicorn.process.poll() is None, gunicorn.finish()
        return is_listening(port)

    def request(_: int) -> bytes:
        with opener.open(f"http://127.0.0.1:{port}") as response:
            return bytes(response.read())

    threads = ["--threads=4"] if worker == "gthread" else []
    with cluster.python("-m", "gunicorn", *options, *threads, f"{queue.name}:{app}") as gunicorn:
        eventually(has_started)
        with ThreadPoolExecutor(8) as pool:
            assert len(set(pool.map(request, range(40)))) == 40
        gunicorn.process.terminate()
        gunicorn.finish()
    assert queue.info().stats.ready == 41
