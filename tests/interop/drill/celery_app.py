"""A Celery application with the default settings. As a program, it sends: celery_app.py SECONDS PAYLOAD..."""

import os
import sys

from celery import Celery

app = Celery(broker=os.environ["AMQP_URL"])


@app.task(name="remind")
def remind(payload):
    with open(os.environ["LEDGER"], "a") as ledger:
        ledger.write(f"{payload}\n")


if __name__ == "__main__":
    for payload in sys.argv[2:]:
        remind.apply_async([payload], countdown=int(sys.argv[1]))
