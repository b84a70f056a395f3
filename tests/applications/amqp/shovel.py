"""Moves a running RabbitMQ to a secured cluster with its shovel, by the steps of docs/how-to/move-from-rabbitmq.md.

A producer keeps publishing to RabbitMQ, and each server is killed once. Every confirmed message must arrive, including a
large one and one with another user's `user_id`. Before that, Restante rejects the shovel's messages, which must lose none.
"""

import json
import threading
import time
from contextlib import closing

import pika
from brokers import RabbitMQ, api, restante_cluster, wait_until

PASSWORD = "a-long-enough-password"
QUEUES = {"orders": "quorum", "mail": "classic"}
BACKLOG = 2000


def open_channel(port, user):
    parameters = pika.ConnectionParameters("127.0.0.1", port, credentials=pika.PlainCredentials(user, PASSWORD), heartbeat=0)
    channel = pika.BlockingConnection(parameters).channel()
    channel.confirm_delivery()
    return channel


class Producer(threading.Thread):
    """Publishes numbered messages to every queue until it is stopped."""

    def __init__(self, port):
        super().__init__(daemon=True)
        self.channel = open_channel(port, "shop")
        self.confirmed = 0
        self.is_stopped = False

    def run(self):
        while not self.is_stopped:
            body = b"x" * (5 << 20 if self.confirmed == 7 else 100)
            properties = pika.BasicProperties(message_id=str(self.confirmed), user_id="shop", delivery_mode=2, headers={"n": 1})
            for queue in QUEUES:
                self.channel.basic_publish("", queue, body, properties)
            self.confirmed += 1
            # The shovels must be able to catch up.
            time.sleep(0.01 * (self.confirmed > BACKLOG))


def shovel(queue, properties):
    return {
        "src-uri": "amqp://",
        "src-queue": queue,
        "dest-uri": [f"amqp://mover:{PASSWORD}@127.0.0.1:{port}" for port in (8080, 8081, 8082)],
        "dest-exchange": "",
        "dest-exchange-key": queue,
        "dest-publish-properties": properties,
        "ack-mode": "on-confirm",
        "reconnect-delay": 1,
    }


def main():
    with closing(RabbitMQ(5672, ["rabbitmq_shovel"])) as rabbitmq, restante_cluster(8080, auth=True) as cluster:

        def put(path, body):
            status, answer = api(rabbitmq.api_port, "PUT", path, body)
            assert status in (201, 204), f"PUT {path}: {status} {answer}"

        def depths():
            return [cluster.api("GET", f"queues/{queue}")["stats"]["ready"] for queue in QUEUES]

        for user in "shop", "mover":
            put(f"users/{user}", {"password": PASSWORD, "tags": ""})
            put(f"permissions/%2F/{user}", dict.fromkeys(["configure", "write", "read"], ".*"))
        for queue, kind in QUEUES.items():
            put(f"queues/%2F/{queue}", {"durable": True, "arguments": {"x-queue-type": kind}})
        producer = Producer(rabbitmq.port)
        producer.start()
        definitions = cluster.directory / "definitions.json"
        definitions.write_text(json.dumps(api(rabbitmq.api_port, "GET", "definitions")[1]))
        cluster.run("amqp", "import", definitions, check=False)
        wait_until("RabbitMQ has a backlog", lambda: producer.confirmed >= BACKLOG)

        put("policies/%2F/move", {"pattern": "", "apply-to": "quorum_queues", "priority": 1000, "definition": {"delivery-limit": -1}})
        # With the producer's `user_id`, each connection of the shovel fails. The default delivery limit would be reached after 21.
        put("parameters/shovel/%2F/orders", {"value": shovel("orders", {})})
        closed = 'amqp_closes_total{kind="channel",code="406"}'
        wait_until("the shovel has failed often", lambda: sum(cluster.metrics(name).get(closed, 0) for name in cluster.names) > 25)

        for queue in QUEUES:
            put(f"parameters/shovel/%2F/{queue}", {"value": shovel(queue, {"user_id": "mover"})})
        for name in cluster.names:
            before = depths()
            wait_until("the shovels move messages", lambda: all(now > then for now, then in zip(depths(), before)))
            cluster.kill(name)
            cluster.start()
            cluster.wait_until_ready()
        producer.is_stopped = True
        producer.join()
        wait_until("RabbitMQ is empty", lambda: not any(it.get("messages", 1) for it in api(rabbitmq.api_port, "GET", "queues")[1]))

        channel = open_channel(8080, "shop")
        for queue, depth in zip(QUEUES, depths()):
            numbers = []
            for _, properties, body in channel.consume(queue, auto_ack=True):
                numbers.append(int(properties.message_id))
                assert len(body) == (5 << 20 if numbers[-1] == 7 else 100) and properties.headers["n"] == 1
                if len(numbers) == depth:
                    break
            channel.cancel()
            lost = set(range(producer.confirmed)) - set(numbers)
            print(f"{queue}: {producer.confirmed} confirmed, {len(lost)} lost, {len(numbers) - len(set(numbers))} duplicates")
            assert not lost


main()
