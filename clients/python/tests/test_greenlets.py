"""The blocking API in a process that gevent has patched, where the client's threads are greenlets too."""

import pytest
from support import Cluster

from restante import Inbox

PRELUDE = """
from gevent import monkey
monkey.patch_all()
import gevent, os, sys, restante
client, name = restante.connect(), sys.argv[1]
"""


def test_wait_lets_other_greenlets_run(cluster: Cluster, inbox: Inbox) -> None:
    program = """
with client.inbox(name).consume() as messages:
    for timeout in 0, 0.05:
        try:
            messages.receive(timeout=timeout)
        except TimeoutError:
            print("timeout")
    with gevent.Timeout(0.05, False):
        messages.receive()
    gevent.spawn(client.inbox(name).send, "hello")
    print(messages.receive().text)
"""
    with cluster.python("-c", PRELUDE + program, inbox.name) as child:
        assert (child.finish(), child.errors) == (["timeout", "timeout", "hello"], "")


def test_inherited_greenlet_does_not_take_the_wakeup_of_the_parent(cluster: Cluster, inbox: Inbox) -> None:
    program = """
def receive():
    try:
        return messages.receive().text
    except restante.ForkError:
        return "forked"

messages = client.inbox(name).consume()
receiving = gevent.spawn(receive)
gevent.sleep(0)
reader, writer = os.pipe()
if os.fork() == 0:
    client.inbox(name).send("hello")
    os.write(writer, receiving.get().encode())
    os._exit(0)
# The read blocks all greenlets of the parent, so the child sees the wakeup first.
print(os.read(reader, 100).decode(), receiving.get())
"""
    with cluster.python("-c", PRELUDE + program, inbox.name) as child:
        assert (child.finish(), child.errors) == (["forked hello"], "")


@pytest.mark.parametrize("library", ["gevent", "eventlet"])
def test_timeout_interrupts_a_task(cluster: Cluster, inbox: Inbox, library: str) -> None:
    patch = {
        "gevent": "import gevent.monkey as it; it.patch_all()",
        "eventlet": "import eventlet as it; it.monkey_patch()",
    }
    program = """
import queue, sys, time, restante
tasks, ended = restante.Tasks(), queue.Queue()

@tasks.task(name="sleep", queue=sys.argv[1], timeout=0.1, max_attempts=1)
def sleep() -> None:
    try:
        time.sleep(3600)
    finally:
        ended.put(type(sys.exception()).__name__)

sleep.enqueue()
with tasks.background_worker():
    print(ended.get())
"""
    with cluster.python("-c", patch[library] + program, f"{inbox.name}-jobs") as child:
        assert child.finish() == ["TaskInterrupted"]
