#!/usr/bin/env bash
# In RabbitMQ 4.2.5, a message that is rejected once in a quorum queue, and dead-lettered to another quorum queue, is marked as
# redelivered at its first delivery there, with an `x-delivery-count` of 1. It was never requeued. Between classic queues it is not marked.
#
# Output seen: classic: redelivered False, count None; quorum: redelivered True, count 1
#
# Needs micromamba, Python 3, iproute2 and user namespaces.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
micromamba create --yes --quiet --prefix "$work/env" --channel conda-forge rabbitmq-server=4.2.5
python3 -m pip install --quiet --disable-pip-version-check --target "$work" pika==1.5.2
cat >check.py <<'PYTHON'
import time
import pika

for _ in range(120):
    try:
        connection = pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1"))
        break
    except pika.exceptions.AMQPConnectionError:
        time.sleep(0.5)


def observe(kind):
    channel = connection.channel()
    channel.queue_declare(f"{kind}.dead", durable=True, arguments={"x-queue-type": kind})
    arguments = {"x-queue-type": kind, "x-dead-letter-exchange": "", "x-dead-letter-routing-key": f"{kind}.dead"}
    channel.queue_declare(kind, durable=True, arguments=arguments)
    channel.basic_publish("", kind, b"job")
    method, _, _ = next(channel.consume(kind, inactivity_timeout=30))
    channel.basic_reject(method.delivery_tag, requeue=False)
    channel.cancel()
    method, properties, _ = next(channel.consume(f"{kind}.dead", inactivity_timeout=30))
    channel.close()
    return f"{kind}: redelivered {method.redelivered}, count {properties.headers.get('x-delivery-count')}"


print(seen := "; ".join(map(observe, ["classic", "quorum"])))
assert seen == "classic: redelivered False, count None; quorum: redelivered True, count 1"
PYTHON
unshare --map-root-user --net --pid --fork --kill-child --mount-proc sh -ec '
    ip link set lo up
    HOME=$PWD PATH=$PWD/env/bin:$PATH RABBITMQ_NODENAME=rabbit@localhost RABBITMQ_MNESIA_BASE=$PWD/data RABBITMQ_LOG_BASE=$PWD \
        env/lib/rabbitmq/sbin/rabbitmq-server >server.log 2>&1 &
    python3 check.py'
