"""A Dramatiq application with the default settings. As a program, it sends: dramatiq_app.py SECONDS PAYLOAD..."""

import os
import sys

import dramatiq
from dramatiq.brokers.rabbitmq import RabbitmqBroker

dramatiq.set_broker(RabbitmqBroker(url=os.environ["AMQP_URL"]))


@dramatiq.actor(queue_name="dramatiq")
def remind(payload):
    with open(os.environ["LEDGER"], "a") as ledger:
        ledger.write(f"{payload}\n")


if __name__ == "__main__":
    for payload in sys.argv[2:]:
        remind.send_with_options(args=(payload,), delay=int(sys.argv[1]) * 1000)
    dramatiq.get_broker().close()
