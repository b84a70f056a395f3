"""A Dramatiq application with confirms. See frameworks.py."""

import os

import dramatiq
import jobs
from dramatiq.brokers.rabbitmq import RabbitmqBroker

dramatiq.set_broker(RabbitmqBroker(url=os.environ["AMQP_URL"], confirm_delivery=True))
job = dramatiq.actor(jobs.run, min_backoff=500)

if __name__ == "__main__":
    jobs.produce(lambda name, delay: job.send_with_options(args=(name,), delay=delay and 1000 * delay))
