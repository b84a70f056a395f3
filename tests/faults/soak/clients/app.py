"""The Python tasks. As a program, it enqueues `tasks` or `flows`. app.mjs does the same in Node."""

import logging
import sys
import time
from datetime import datetime
from typing import Any

from common import connect, record_delivery, run, send_each

import restante
from restante.tasks import current_job

TICK_SECONDS = 2
tasks = restante.Tasks(connect())
tasks.queue("python", result_ttl=120, max_attempts=100, backoff=0.2)


@tasks.task(name="job", queue="python")
def job(stream: str, n: int) -> None:
    time.sleep(0.3)
    if n % 50 == 49 and current_job().attempt == 1:
        raise ValueError("this attempt is meant to fail")
    record_delivery(current_job(), stream, n)


@tasks.task(name="part", queue="python")
def part(stream: str, n: int, index: int) -> list[int]:
    time.sleep(0.3)
    record_delivery(current_job(), stream, n, part=index)
    return [n, index]


@tasks.task(name="join", queue="python")
def join(results: list[list[Any]], stream: str, n: int) -> None:
    record_delivery(current_job(), stream, n, results=results)


@tasks.task(name="tick", queue="python")
def tick() -> None:
    occurrence = datetime.fromisoformat(current_job().headers["schedule-time"])
    record_delivery(current_job(), "schedule/python", int(occurrence.timestamp()) // TICK_SECONDS)


tasks.schedule("python-tick", tick.prepare(), every=TICK_SECONDS, missed="all")
node_part = tasks.declare("node-part", queue="node")


def enqueue_flow(message, second=None):
    second = second or node_part.prepare(**message, index=1)
    flow = tasks.chord([part.prepare(**message, index=0), second], join.step(**message))
    # A flow that failed may be stored in part. With the key, a retry sends the rest.
    while True:
        try:
            return flow.enqueue(idempotency_key="{stream}-{n}".format(**message))
        except restante.RestanteError as error:
            logging.warning("retrying after %r", error)
            time.sleep(1)


if __name__ == "__main__":
    if sys.argv[1] == "tasks":
        run(lambda: send_each("task/python", 0.5, lambda message: job.enqueue(**message)))
    else:
        run(lambda: send_each("flow/python", 0.25, enqueue_flow))
