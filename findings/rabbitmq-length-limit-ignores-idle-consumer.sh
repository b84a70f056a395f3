#!/usr/bin/env bash
# RabbitMQ 4.2.5, classic queues with `x-max-length` 0 and an idle consumer. With `drop-head`, a new message reaches the consumer,
# but is dropped when it is requeued. With `reject-publish`, the same publish is nacked.
#
# Output seen: drop-head: confirmed, 1 deliveries; reject-publish: nacked, 0 deliveries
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


def observe(overflow):
    channel, tags, outcome = connection.channel(), [], "confirmed"
    channel.confirm_delivery()
    channel.queue_declare(overflow, durable=True, arguments={"x-max-length": 0, "x-overflow": overflow})

    def requeue(channel, method, *_):
        tags.append(method.delivery_tag)
        channel.basic_nack(method.delivery_tag, requeue=len(tags) == 1)

    channel.basic_consume(overflow, requeue)
    try:
        channel.basic_publish("", overflow, b"job")
    except pika.exceptions.NackError:
        outcome = "nacked"
    connection.sleep(2)
    return f"{overflow}: {outcome}, {len(tags)} deliveries"


print(seen := "; ".join(map(observe, ["drop-head", "reject-publish"])))
assert seen == "drop-head: confirmed, 1 deliveries; reject-publish: nacked, 0 deliveries"
PYTHON
unshare --map-root-user --net --pid --fork --kill-child --mount-proc sh -ec '
    ip link set lo up
    HOME=$PWD PATH=$PWD/env/bin:$PATH RABBITMQ_NODENAME=rabbit@localhost RABBITMQ_MNESIA_BASE=$PWD/data RABBITMQ_LOG_BASE=$PWD \
        env/lib/rabbitmq/sbin/rabbitmq-server >server.log 2>&1 &
    python3 check.py'
