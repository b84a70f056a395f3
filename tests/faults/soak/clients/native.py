"""Inboxes, a keyed queue, retained topics and both ends of the bridges: native.py ROLE NAME

NAME is the release of its client, `old` or `new`. For the roles `export` and `import` it is its site, `center` or `edge`.
"""

import os
import sys
from functools import partial

from common import announce, connect, paced, patiently, record, record_delivery, record_outcome, run

ROLE, NAME = sys.argv[1:]
client = connect()
inbox = client.inbox(NAME)
backlog = client.queue("backlog")
keyed = client.queue("keyed")
ledger = client.topic("ledger")
results = client.topic("results")
OTHER_SITE = "center" if NAME == "edge" else "edge"


def produce(name, to, bursts_per_second, burst, padding=0, **options):
    """Has a whole burst in flight at once, so that a failover could reorder it."""
    with patiently(client.producer) as producer:
        for count in paced(bursts_per_second):
            messages = [announce(f"{name}-{NAME}", count * burst + n) for n in range(burst)]
            sends = [producer.send(to, it | {"padding": os.urandom(padding // 2).hex()}, **options) for it in messages]
            for message, pending in zip(messages, sends, strict=True):
                record_outcome(message, pending.result)


def identify(message):
    content = message.json()
    return content["stream"], content["n"]


def consume_inbox():
    with patiently(inbox.consume) as consumer:
        while True:
            for message in consumer.receive_batch():
                record_delivery(message, *identify(message))
                message.ack()
            patiently(consumer.flush)
            record("settled", *identify(message))


def forward_keyed():
    handlers = {keyed.name: lambda job: job.ack_and_send((results, job.payload))}
    patiently(lambda: client.worker(handlers, concurrency=4)).run()


def bridge_mark(message):
    return {"bridge_repeat": True} if message.headers.get("bridge-repeat") == "true" else {}


def drain(queue):
    for job in patiently(queue.consume):
        record_delivery(job, *identify(job), **bridge_mark(job))
        job.ack()


def read(topic):
    for message in patiently(topic.read):
        record("got", *identify(message), offset=message.offset, **bridge_mark(message))


ROLES = {
    "send": [
        partial(produce, "inbox/mail", inbox, 0.5, 20),
        partial(produce, "topic/ledger", ledger, 0.5, 8, padding=2048),
        partial(produce, "backlog/jobs", backlog, 0.5, 1),
        *(partial(produce, f"keyed/{key}", keyed, 0.25, 3, key=key) for key in "xy"),
    ],
    "work": [consume_inbox, forward_keyed],
    "read": [partial(read, ledger), partial(read, results), partial(drain, client.queue("visits"))],
    "backlog": [partial(drain, backlog)],
    "export": [
        partial(produce, "bridged-topic/from", client.topic(f"{NAME}.events"), 0.5, 4),
        partial(produce, "bridged-queue/from", client.queue("export"), 0.5, 2, key="ordered"),
    ],
    "import": [partial(read, client.topic(f"{OTHER_SITE}.events")), partial(drain, client.queue("import"))],
}
run(*ROLES[ROLE])
