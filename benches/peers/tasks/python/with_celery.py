"""Celery on Redis, with the pool `solo`. benches/peers/README.md explains the settings."""

import threading

from celery import Celery, signals
from contract import ADDRESS, ROLE, SINGLE, await_start, enqueue_on_threads, exit_when_acked, record, say, timed_numbers

PRODUCER_THREADS = 8

app = Celery("bench", broker=f"redis://{ADDRESS}")
app.conf.update(
    task_acks_late=True,
    task_ignore_result=True,
    worker_prefetch_multiplier=0,
    worker_enable_remote_control=False,
)


@app.task(name="noop")
def noop(number):
    record(number)


def enqueue(numbers):
    with app.producer_or_acquire() as producer:
        for number in numbers:
            noop.apply_async([number], producer=producer)


def main(*pool):
    if ROLE == "worker":
        signals.worker_ready.connect(lambda **_: say("ready"), weak=False)
        threading.Thread(target=exit_when_acked, args=["unacked"], daemon=True).start()
        quiet = ["--without-gossip", "--without-mingle", "--without-heartbeat", "--loglevel=error"]
        app.worker_main(["--quiet", "worker", *pool, *quiet])
    else:
        with app.producer_or_acquire() as connected:
            connected.connection.ensure_connection()
        await_start()
        if SINGLE:
            enqueue(timed_numbers())
        else:
            enqueue_on_threads(enqueue, PRODUCER_THREADS)


if __name__ == "__main__":
    main("--pool=solo")
