"""Inboxes, a keyed queue and retained topics, with the client of either release: native.py ROLE RELEASE"""

import os
import sys
from functools import partial

from common import announce, connect, paced, patiently, record, record_delivery, record_outcome, run

ROLE, RELEASE = sys.argv[1:]
client = connect()
inbox = client.inbox(RELEASE)
backlog = client.queue("backlog")
keyed = client.queue("keyed")
ledger = client.topic("ledger")
results = client.topic("results")


def produce(name, to, bursts_per_second, burst, padding=0, **options):
    """Has a whole burst in flight at once, so that a failover could reorder it."""
    with patiently(client.producer) as producer:
        for count in paced(bursts_per_second):
            messages = [announce(f"{name}-{RELEASE}", count * burst + n) for n in range(burst)]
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


def drain(queue):
    for job in patiently(queue.consume):
        record_delivery(job, *identify(job))
        job.ack()


def read(topic):
    for message in patiently(topic.read):
        record("got", *identify(message), offset=message.offset)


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
}
run(*ROLES[ROLE])
