"""Celery over AMQP, with confirms and late acks. As a program, it sends tasks."""

import ssl
import time

from celery import Celery
from common import CA, SERVERS, TOKEN, record, run, send_each

app = Celery(broker=[f"amqp://app:{TOKEN}@{server}/" for server in SERVERS])
app.conf.update(
    broker_use_ssl={"ca_certs": CA, "cert_reqs": ssl.CERT_REQUIRED},
    broker_transport_options={"confirm_publish": True},
    broker_connection_max_retries=None,
    broker_failover_strategy="shuffle",
    task_acks_late=True,
    task_default_queue="confirmed",
    # Behind a cut link, the worker's old connection keeps an exclusive queue locked, and Celery exits on that error.
    control_queue_exclusive=False,
    # AMQP cannot deduplicate a resend. Without resends, any second copy is the broker's.
    task_publish_retry=False,
)


@app.task(name="job", bind=True)
def job(self, stream, n):
    time.sleep(0.2)
    record("got", stream, n, redelivered=self.request.delivery_info["redelivered"])


def send(message):
    try:
        job.apply_async(kwargs=message, countdown=2 if message["n"] % 10 == 0 else None, connection=connection)
    except Exception:
        connection.collect()
        raise


if __name__ == "__main__":
    connection = app.connection_for_write()
    run(lambda: send_each("celery/jobs", 1, send))
