"""The blocking API in a process that gevent has patched, where the client's threads are greenlets too."""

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
