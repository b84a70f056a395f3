"""Celery with its default settings. As a program, it sends `tasks`, or `pings` the worker by remote control.

The defaults have gossip, exclusive control queues, acks before a task runs, and publishes that are repeated after an error and
never confirmed. So a fault may lose or double a task. Without faults, each must run once.
"""

import os
import ssl
import sys
import time

from celery import Celery
from common import CA, SERVERS, TOKEN, announce, paced, record, run

app = Celery(broker=[f"amqp://app:{TOKEN}@{server}/" for server in SERVERS])
app.conf.broker_use_ssl = {"ca_certs": CA, "cert_reqs": ssl.CERT_REQUIRED}


@app.task(name="job", bind=True)
def job(self, stream, n):
    time.sleep(0.2)
    record("got", stream, n, redelivered=self.request.delivery_info["redelivered"])


def send_tasks():
    for n in paced(1):
        message = announce("unconfirmed/celery", n, calm=os.path.exists("calm"))
        try:
            job.apply_async(kwargs=message, countdown=2 if n % 10 == 0 else None)
        except Exception as error:  # Celery has given up its own retries.
            record("unknown", **message, error=repr(error))


def ping_worker():
    for n in paced(0.25):
        message = announce("control/celery", n)
        try:
            if app.control.ping(["default@soak"], timeout=3):
                record("got", **message)
        except Exception as error:
            record("unknown", **message, error=repr(error))


if __name__ == "__main__":
    # In one process, the two would share a pool, in which a connection that a fault has broken can stay unnoticed.
    run(send_tasks if sys.argv[1] == "tasks" else ping_worker)
    app.close()
