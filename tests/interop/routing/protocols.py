"""Messages between the protocols of one server, which `routing.sh` has started."""

import contextlib
import json
import os
import socket
import subprocess
import unittest
import urllib.error
import urllib.request

import paho.mqtt.client as mqtt
import pika
from harness import wait_until
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties

ADMIN = os.environ["ADMIN_TOKEN"]
HOST, PORT = os.environ["RESTANTE_SERVERS"].split(":")
PROTOCOLS = ["amqp", "http", "mqtt", "native"]
TTL_SECONDS = 600


def http(method, path, body=None, token=ADMIN):
    data = None if body is None else json.dumps(body).encode()
    headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
    request = urllib.request.Request(os.environ["RESTANTE_URL"] + path, data, headers, method=method)
    with urllib.request.urlopen(request) as response:
        text = response.read()
    return json.loads(text) if text and path != "/metrics" else text.decode()


def cli(*words):
    environment = {**os.environ, "RESTANTE_TOKEN": ADMIN}
    return subprocess.run(["restante", *words], env=environment, check=True, stdout=subprocess.PIPE, text=True).stdout


def user(name, *permissions):
    http("POST", "/v1/roles", {"name": name, "permissions": permissions})
    http("POST", "/v1/users", {"name": name, "roles": [name]})
    return http("POST", "/v1/tokens", {"user": name})["token"]


def depth(queue):
    return http("GET", f"/v1/queues/{queue}")["stats"]["ready"]


def packet(kind, *fields):
    """An MQTT packet of under 128 bytes. A text field gets its length in front."""
    body = b"".join(len(it).to_bytes(2) + it.encode() if isinstance(it, str) else it for it in fields)
    return bytes([kind, len(body)]) + body


class Routing(unittest.TestCase):
    def amqp(self, token=ADMIN):
        connection = pika.BlockingConnection(
            pika.ConnectionParameters(HOST, PORT, "/", pika.PlainCredentials("", token))
        )
        self.addCleanup(connection.close)
        channel = connection.channel()
        channel.confirm_delivery()
        return channel

    def mqtt(self, received=None):
        client = mqtt.Client(mqtt.CallbackAPIVersion.VERSION2, protocol=mqtt.MQTTv5)
        client.username_pw_set("", ADMIN)
        client.on_message = lambda _client, _data, message: received.append(message)
        client.connect(HOST, int(PORT))
        client.loop_start()
        self.addCleanup(client.disconnect)
        return client

    def mqtt_3(self, name):
        connection = self.enterContext(socket.create_connection((HOST, PORT), timeout=60))
        connection.sendall(packet(0x10, "MQTT", b"\x04\xc0\x00\x00", name, "", ADMIN))
        answers = self.enterContext(connection.makefile("rb"))
        self.assertEqual(answers.read(4)[3], 0)
        return connection, answers

    def test_each_protocol_reaches_each(self):
        channel, over_mqtt, subscribed = self.amqp(), [], []
        for queue in ["amqp", "http", "native"]:
            channel.queue_declare(queue, durable=True)
        channel.queue_bind("amqp", "amq.topic", "sensors.#")
        channel.queue_bind("native", "amq.topic", "sensors.*")
        # A queue gets one copy, however many routes lead to it.
        for queue in ["http", "native"]:
            cli("queue", "subscribe", queue, "sensors.>")
        device = self.mqtt(over_mqtt)
        device.on_subscribe = lambda *_: subscribed.append(True)
        device.subscribe("sensors/#", qos=1)
        wait_until("the SUBACK", lambda: subscribed)

        properties = pika.BasicProperties(headers={"unit": "celsius"}, expiration=str(TTL_SECONDS * 1000))
        channel.basic_publish("amq.topic", "sensors.amqp", b"amqp", properties)
        message = {"payload": "http", "headers": {"unit": "celsius"}, "ttl_ms": TTL_SECONDS * 1000}
        http("POST", "/v1/messages", {"to": {"topic": "sensors.http"}, **message})
        properties = Properties(PacketTypes.PUBLISH)
        properties.UserProperty, properties.MessageExpiryInterval = ("unit", "celsius"), TTL_SECONDS
        device.publish("sensors/mqtt", "mqtt", qos=1, properties=properties).wait_for_publish(60)
        cli("publish", "sensors.native", "native", "--header", "unit=celsius", "--ttl", f"{TTL_SECONDS}s")

        def check(seen):
            """`seen` has the topic, the payload, the headers and the TTL in seconds of each message."""
            expected = [(f"sensors.{sender}", sender, "celsius", True) for sender in PROTOCOLS]
            found = [
                (topic, payload, headers.get("unit"), 0 < ttl <= TTL_SECONDS) for topic, payload, headers, ttl in seen
            ]
            self.assertEqual(found, expected)

        def of_json(messages):
            return [(it["topic"], it["payload"], it["headers"], it["ttl_ms"] / 1000) for it in messages]

        self.assertEqual([depth(queue) for queue in ["amqp", "http", "native"]], [4, 4, 4])
        check(of_json(http("POST", "/v1/queues/http/receive", {"max_messages": 4})["messages"]))
        check(of_json(map(json.loads, cli("queue", "peek", "native", "--json").splitlines())))
        cli("work", "native", "--count", "4", "--", "sh", "-c", 'test "$RESTANTE_TOPIC" = "sensors.$(cat)"')
        self.assertEqual(http("GET", "/v1/queues/native")["stats"]["counters"]["acked"], 4)
        fetched = [channel.basic_get("amqp", auto_ack=True) for _ in PROTOCOLS]
        self.assertEqual({method.exchange for method, _, _ in fetched}, {"amq.topic"})
        check(
            [(method.routing_key, body.decode(), it.headers, int(it.expiration) / 1000) for method, it, body in fetched]
        )
        wait_until("the messages over MQTT", lambda: len(over_mqtt) >= 4)
        check(
            (
                it.topic.replace("/", "."),
                it.payload.decode(),
                dict(it.properties.UserProperty),
                it.properties.MessageExpiryInterval,
            )
            for it in over_mqtt
        )

    def test_full_queue_of_a_subscriber_stops_no_one_and_misses_only_by_choice(self):
        publisher = self.amqp()
        publisher.exchange_declare("orders", "fanout")
        reader = self.amqp(user("reader", "subscribe exchange:orders", "manage queue:own", "consume queue:own"))
        for channel, queue in [(publisher, "billing"), (reader, "own")]:
            channel.queue_declare(queue, durable=True)
            channel.queue_bind(queue, "orders")
        http("PATCH", "/v1/queues/own", {"max_messages": 1})
        publisher.basic_publish("orders", "", b"first")
        publisher.basic_publish("orders", "", b"second")
        self.assertEqual([depth("billing"), depth("own")], [2, 2])
        reader.queue_unbind("own", "orders")
        reader.queue_bind("own", "orders", arguments={"x-when-full": "skip"})
        self.assertRaises(pika.exceptions.NackError, publisher.basic_publish, "orders", "", b"third")
        self.assertEqual([depth("billing"), depth("own")], [3, 2])

    def test_reply_queues_and_exclusive_queues_stay_private(self):
        client = self.amqp(user("shop", "send queue:requests", "manage queue:private", "consume queue:private"))
        client.basic_consume("amq.rabbitmq.reply-to", lambda *_: None, auto_ack=True)
        for path in ["/v1/queues", "/v1/overview/queues", "/metrics"]:
            self.assertNotIn("reply-to", str(http("GET", path)), path)
        client.queue_declare("private", exclusive=True)
        other = user("other", "manage queue:private", "consume queue:private")
        for method, path in [("GET", "/messages"), ("DELETE", "/messages"), ("DELETE", "")]:
            with self.assertRaises(urllib.error.HTTPError) as raised:
                http(method, f"/v1/queues/private{path}", token=other)
            self.assertEqual(raised.exception.code, 409, path)
        powerless = self.amqp(user("powerless"))
        with self.assertRaises(pika.exceptions.ChannelClosedByBroker):
            powerless.basic_consume("amq.rabbitmq.reply-to", lambda *_: None, auto_ack=True)

    def test_nothing_is_stored_behind_a_publish_that_closes_its_connection(self):
        for queue, settings in [("full", {"max_messages": 1}), ("healthy", {})]:
            http("PUT", f"/v1/queues/{queue}", settings)
            cli("queue", "subscribe", queue, f"site.{queue}", "--when-full", "reject")
        http("POST", "/v1/queues/full/messages", "filler")
        connection, answers = self.mqtt_3("gateway")
        topics = ["site/healthy", "site/full", "site/healthy", "site/healthy"]
        connection.sendall(b"".join(packet(0x32, topic, bytes([0, id])) for id, topic in enumerate(topics, 1)))
        with contextlib.suppress(ConnectionError):
            self.assertEqual(answers.read(), packet(0x40, b"\0\1"))
        self.assertEqual(depth("healthy"), 1)

    def test_mqtt_3_client_has_at_most_20_unfinished_messages_at_qos_2(self):
        """A bridge of Mosquitto 2.0.20 or 2.1.2 acks and drops those beyond its `max_inflight_messages`."""
        connection, answers = self.mqtt_3("bridge")
        connection.sendall(packet(0x82, b"\0\1", "commands", b"\2"))
        self.assertEqual(answers.read(5)[4], 2)
        http("POST", "/v1/messages/batch", {"messages": [{"to": {"topic": "commands"}, "payload": ""}] * 30})

        def read():
            kind, length = answers.read(2)
            return kind, answers.read(length)[-2:]

        first, *_ = [read()[1] for _ in range(20)]
        connection.sendall(packet(0x50, first))
        self.assertEqual(read(), (0x62, first))
        connection.sendall(packet(0x70, first))
        self.assertEqual(read()[0], 0x34)


unittest.main()
