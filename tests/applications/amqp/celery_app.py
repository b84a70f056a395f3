"""A Celery application with confirms and late acks. See frameworks.py."""

import json
import os
import sys
import urllib.request

import jobs
from brokers import wait_until
from celery import Celery

app = Celery(broker=os.environ["AMQP_URL"], backend="rpc://")
app.conf.update(task_acks_late=True, broker_transport_options={"confirm_publish": True})


@app.task(name="job", autoretry_for=[ValueError], default_retry_delay=1, ignore_result=True)
def job(name):
    jobs.run(name)


@app.task(name="add")
def add(a, b):
    return a + b


def check():
    assert (add.s(1, 2) | add.s(4)).delay().get(timeout=120) == 7
    # Celery 5.7.0 holds countdowns unacked, and raises the prefetch of its running consumer for each (worker/strategy.py).
    # These are more than all workers prefetch.
    for _ in range(40):
        add.apply_async((0, 0), countdown=86_400, ignore_result=True)
    assert add.apply_async((2, 3), countdown=1).get(timeout=120) == 5
    wait_until("three workers answer a ping", lambda: len(app.control.ping(limit=3, timeout=10)) == 3)
    inspect = app.control.inspect(limit=3, timeout=10)
    wait_until("the workers hold the countdowns", lambda: sum(map(len, (inspect.scheduled() or {}).values())) == 40)
    with urllib.request.urlopen("http://127.0.0.1:8080/v1/queues/celery/jobs?task=add&state=in_flight") as response:
        assert {job["task"] for job in json.load(response)["jobs"]} == {"add"}


if __name__ == "__main__":
    check() if sys.argv[1] == "check" else jobs.produce(lambda name, delay: job.apply_async([name], countdown=delay))
