#!/usr/bin/env bash
# RabbitMQ 4.2.5 leaves the header `CC` on a dead letter whose routing key `x-dead-letter-routing-key` has replaced. Its guide
# to dead-letter exchanges says that the header is removed in that case.
#
# Output seen: classic: key dead, CC ['copy']; quorum: key dead, CC ['copy']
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
    channel.queue_declare("dead", durable=True)
    arguments = {"x-queue-type": kind, "x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"}
    channel.queue_declare(kind, durable=True, arguments=arguments)
    channel.basic_publish("", kind, b"job", pika.BasicProperties(headers={"CC": ["copy"]}))
    method, _, _ = next(channel.consume(kind, inactivity_timeout=30))
    channel.basic_reject(method.delivery_tag, requeue=False)
    channel.cancel()
    method, properties, _ = next(channel.consume("dead", auto_ack=True, inactivity_timeout=30))
    channel.close()
    return f"{kind}: key {method.routing_key}, CC {properties.headers.get('CC')}"


print(seen := "; ".join(map(observe, ["classic", "quorum"])))
assert seen == "classic: key dead, CC ['copy']; quorum: key dead, CC ['copy']"
PYTHON
unshare --map-root-user --net --pid --fork --kill-child --mount-proc sh -ec '
    ip link set lo up
    HOME=$PWD PATH=$PWD/env/bin:$PATH RABBITMQ_NODENAME=rabbit@localhost RABBITMQ_MNESIA_BASE=$PWD/data RABBITMQ_LOG_BASE=$PWD \
        env/lib/rabbitmq/sbin/rabbitmq-server >server.log 2>&1 &
    python3 check.py'
