"""Dramatiq on Redis. benches/peers/README.md explains the settings."""

import dramatiq
from contract import ADDRESS, ROLE, SINGLE, await_start, enqueue_on_threads, exit_when_acked, record, say, timed_numbers
from dramatiq.brokers.redis import RedisBroker
from dramatiq.middleware import Retries

PRODUCER_THREADS = WORKER_THREADS = 64
PREFETCH = 1000
# The longest pause between polls of an empty queue.
POLL_MILLISECONDS = 50

broker = RedisBroker(url=f"redis://{ADDRESS}", middleware=[Retries()])
dramatiq.set_broker(broker)


@dramatiq.actor(queue_name="bench")
def noop(number):
    record(number)


def enqueue(numbers):
    for number in numbers:
        noop.send(number)


broker.client.ping()
if ROLE == "worker":
    worker = dramatiq.Worker(broker, worker_threads=WORKER_THREADS, worker_timeout=POLL_MILLISECONDS)
    worker.queue_prefetch = PREFETCH
    worker.start()
    say("ready")
    exit_when_acked("dramatiq:bench.msgs")
else:
    await_start()
    if SINGLE:
        enqueue(timed_numbers())
    else:
        enqueue_on_threads(enqueue, PRODUCER_THREADS)
