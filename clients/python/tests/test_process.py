"""Signals, threads, forks and the interpreter's exit."""

import signal
from concurrent.futures import ThreadPoolExecutor

import pytest
from harness import free_port
from support import Cluster, eventually

import restante
from restante import Client, Inbox


@pytest.mark.parametrize(
    "wait",
    [
        "next(client.inbox(name).consume())",
        "client.requester().request(name, 'x', timeout=3600)",
        "client.producer(name).send_with_receipt(name, 'x').receipt.result()",
        "(queue := client.queue(name)).create(); queue.job(queue.send('x').id).wait()",
        "restante.connect('127.0.0.1:1', timeout=3600).connect()",
    ],
)
def test_ctrl_c_interrupts_a_wait(cluster: Cluster, inbox: Inbox, wait: str) -> None:
    program = f"""
import os, signal, sys, threading, restante
client, name = restante.connect(), sys.argv[1]
try:
    threading.Timer(0.3, os.kill, [os.getpid(), signal.SIGINT]).start()
    {wait}
except KeyboardInterrupt:
    print(client.inbox(name).info().dead_letter_queue)
"""
    with cluster.python("-c", program, inbox.name) as child:
        assert child.finish() == [f"{inbox.name}.inbox.dlq"]


def test_waiting_threads_share_a_consumer_and_end_when_it_is_closed(client: Client, inbox: Inbox) -> None:
    def drain() -> list[int]:
        offsets = []
        for message in consumer:
            offsets.append(message.offset)
            message.ack()
            if message.text == "last":
                consumer.close()
        return offsets

    with ThreadPoolExecutor(4) as pool, inbox.consume() as consumer, client.producer() as producer:
        threads = [pool.submit(drain) for _ in range(4)]
        producer.send_batch(inbox, ["x"] * 999 + ["last"])
        assert sorted(offset for thread in threads for offset in thread.result()) == list(range(1, 1001))


def test_closing_the_client_ends_its_waits(client: Client, inbox: Inbox) -> None:
    with ThreadPoolExecutor(1) as pool, inbox.consume() as consumer:
        waiting = pool.submit(lambda: list(consumer))
        client.close()
        assert waiting.result() == []
    with pytest.raises(restante.ClosedError):
        inbox.info()


def test_forked_child_sends_through_its_parents_handles_but_cannot_receive(cluster: Cluster, inbox: Inbox) -> None:
    program = """
import os, sys, restante
name = sys.argv[1]
with restante.connect() as client, client.producer() as producer, client.inbox(name).consume() as consumer:
    inbox, closed = client.inbox(name), client.producer()
    closed.close()
    pending = producer.send(name, "before")
    message = consumer.receive()
    if (child := os.fork()) == 0:
        for use in [consumer.receive, pending.result, message.ack, lambda: closed.send(name, "x")]:
            try:
                use()
            except restante.RestanteError as error:
                print(type(error).__name__)
        inbox.send("handle")
        producer.send(name, "producer")
    else:
        print(os.waitpid(child, 0)[1])
        producer.send(name, "parent")
        print(*(consumer.receive().text for _ in range(3)))
"""
    with cluster.python("-W", "ignore::DeprecationWarning", "-c", program, inbox.name) as parent:
        assert parent.finish() == [*["ForkError"] * 3, "ClosedError", "0", "handle producer parent"]
        assert parent.errors == ""


def test_forked_children_draw_different_random_numbers(cluster: Cluster, client: Client, queue: restante.Queue) -> None:
    """The name of a reply inbox is drawn on the calling thread, as the secret of a new token is."""
    program = """
import os, sys, restante
client = restante.connect()
requester = client.requester()
for _ in range(2):
    if (child := os.fork()) == 0:
        print(requester.request(client.queue(sys.argv[1]), "x", timeout=60).text)
        os._exit(0)
    os.waitpid(child, 0)
"""
    with cluster.python("-W", "ignore::DeprecationWarning", "-c", program, queue.name) as parent:
        with ThreadPoolExecutor(1) as pool, client.worker({queue.name: lambda job: job.reply_to}) as worker:
            pool.submit(worker.run)
            assert len(set(parent.finish())) == 2, parent.errors


def test_child_of_a_c_program_waits_for_none_of_its_parents_threads(cluster: Cluster, inbox: Inbox) -> None:
    """uWSGI can fork without telling Python, for which the parent's threads are then still alive."""
    program = """
import ctypes, os, pathlib, sys, threading, restante
from restante import _background
_background._EXIT_SECONDS_MAX = 3600
client = restante.connect()
client.inbox(sys.argv[1]).send("parent")
# The child would deadlock if another thread were waiting for the GIL. Reading a file releases the GIL.
for thread in set(threading.enumerate()) - {threading.current_thread()}:
    while "State:\\tS" not in pathlib.Path(f"/proc/self/task/{thread.native_id}/status").read_text():
        pass
if (child := ctypes.PyDLL(None).fork()) == 0:
    client.producer().send(sys.argv[1], "child")
else:
    print(os.waitpid(child, 0)[1])
"""
    with cluster.python("-c", program, inbox.name) as parent:
        assert parent.finish() == ["0"]
    assert inbox.info().stats.ready == 2


@pytest.mark.parametrize("end", ["pass", "del client, producer"])
def test_exit_is_clean_and_completes_queued_sends(cluster: Cluster, inbox: Inbox, end: str) -> None:
    program = f"""
import sys, threading, restante
threading.Thread(target=list, args=[restante.connect().presence()], daemon=True).start()
client = restante.connect(close_timeout=60)
producer = client.producer()
for _ in range(1000):
    producer.send(sys.argv[1], "x")
{end}
"""
    with cluster.python("-X", "dev", "-c", program, inbox.name) as child:
        assert (child.finish(), child.errors) == ([], "")
    assert inbox.info().stats.ready == 1000


def test_worker_leaves_the_programs_signal_handlers_alone(client: Client, queue: restante.Queue) -> None:
    queue.send("x")
    with client.worker({queue.name: lambda job: signal.raise_signal(signal.SIGTERM)}) as worker:
        previous = signal.signal(signal.SIGTERM, lambda *_: worker.stop())
        try:
            ours = signal.getsignal(signal.SIGTERM)
            worker.run()
            assert signal.getsignal(signal.SIGTERM) is ours
            assert signal.getsignal(signal.SIGINT) is signal.default_int_handler
        finally:
            signal.signal(signal.SIGTERM, previous)


ASYNC_WORKERS = """
import asyncio, logging, os, sys, restante.aio
logging.basicConfig(level="INFO")
async def handle(job):
    print("started")
    await asyncio.to_thread(os.read, 0, 1)
async def main():
    async with restante.aio.connect() as client:
        workers = [client.queue(name).work(handle) for name in sys.argv[1:]]
        await asyncio.gather(*workers, asyncio.Event().wait())
asyncio.run(main())
"""


def test_sigterm_drains_all_async_workers_and_then_ends_the_process(
    cluster: Cluster, client: Client, name: str
) -> None:
    queues = [client.queue(f"{name}-{number}") for number in range(2)]
    for queue in queues:
        queue.create()
        queue.send("x")
    with cluster.python("-c", ASYNC_WORKERS, *(queue.name for queue in queues)) as child:
        assert [child.line(), child.line()] == ["started"] * 2
        child.process.terminate()
        child.await_error("finishing the running jobs")
        print(file=child.input)
        eventually(lambda: any(queue.info().stats.counters.acked for queue in queues))
        child.finish(-signal.SIGTERM)
    assert [queue.info().stats.counters.acked for queue in queues] == [1, 1]


def test_second_sigterm_ends_an_async_worker_at_once(cluster: Cluster, queue: restante.Queue) -> None:
    queue.send("x")
    with cluster.python("-c", ASYNC_WORKERS, queue.name) as child:
        assert child.line() == "started"
        child.process.terminate()
        child.await_error("finishing the running jobs")
        child.process.terminate()
        assert child.process.wait() == -signal.SIGTERM


def test_async_worker_leaves_sigterm_to_forks_and_to_the_program(cluster: Cluster, queue: restante.Queue) -> None:
    program = """
import asyncio, os, signal, sys, restante.aio
async def handle(job):
    if (child := os.fork()) == 0:
        signal.raise_signal(signal.SIGTERM)
        os._exit(0)
    print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
    signal.signal(signal.SIGTERM, lambda *_: print("own handler"))
async def main():
    async with restante.aio.connect() as client:
        await client.queue(sys.argv[1]).work(handle, max_jobs=1)
        signal.raise_signal(signal.SIGTERM)
asyncio.run(main())
"""
    queue.send("x")
    with cluster.python("-c", program, queue.name) as child:
        assert child.finish() == [str(-signal.SIGTERM), "own handler"]


def test_sigterm_ends_the_process_if_an_ended_workers_handler_is_put_back(
    cluster: Cluster, queue: restante.Queue
) -> None:
    program = """
import asyncio, signal, sys, restante.aio
saved = []
async def handle(job):
    saved.append(signal.signal(signal.SIGTERM, signal.SIG_IGN))
async def main():
    async with restante.aio.connect() as client:
        await client.queue(sys.argv[1]).work(handle, max_jobs=1)
        signal.signal(signal.SIGTERM, saved[0])
        signal.raise_signal(signal.SIGTERM)
asyncio.run(main())
"""
    queue.send("x")
    with cluster.python("-c", program, queue.name) as child:
        child.finish(-signal.SIGTERM)


def test_unreachable_cluster_is_a_connection_error() -> None:
    with pytest.raises(ConnectionError, match="of the cluster running") as error:
        restante.connect(f"127.0.0.1:{free_port()}", timeout=0.1).connect()
    assert isinstance(error.value, restante.UnreachableError)
