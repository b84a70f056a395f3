"""Short-lived clients: visitors.py KIND...

Each connects to any server under a new name, creates what its protocol can, sends one message and leaves. Half of them
leave without closing anything.
"""

import http.client
import json
import os
import random
import socket
import ssl
import sys
import time
import traceback
import uuid
from contextlib import closing, suppress
from functools import partial

import amqp
import paho.mqtt.client as mqtt
from common import CA, HOSTS, PORT, SERVERS, TLS, TOKEN, connect, paced, run, send_each

TIMEOUT = 10


def new_name():
    return f"visitor-{uuid.uuid4().hex}"


def is_polite(message):
    return message["n"] % 2 == 0


def visit_native(message):
    """Uses a process of its own, because only an exit leaves the client's producers and consumers open."""
    if child := os.fork():
        if os.waitpid(child, 0)[1] != 0:
            raise ChildProcessError("the visit failed; its log says why")
        return
    try:
        client = connect(servers=random.sample(SERVERS, len(SERVERS)), send_timeout=TIMEOUT)
        name = new_name()
        held = [client.queue("empty").consume(name=name)]
        # An abandoned reply inbox stays for an hour, so with many, the catalog would grow for that long after the faults.
        if is_polite(message) or message["n"] % 20 == 1:
            held.append(client.requester())
        client.queue("visits").send(message)
        if is_polite(message):
            inbox = client.ensure_registered(name)
            inbox.subscribe(f"{name}.>")
            inbox.consume().close()
            client.deregister(name)
            client.close()
        os._exit(0)
    except Exception:
        traceback.print_exc()
        os._exit(1)


def visit_mqtt(message):
    name = new_name()
    answers = {}
    client = mqtt.Client(mqtt.CallbackAPIVersion.VERSION2, name, protocol=mqtt.MQTTv5)
    client.tls_set_context(TLS)
    client.username_pw_set("app", TOKEN)
    client.will_set(f"{name}/status", "gone", qos=1)
    client.on_publish = lambda _client, _data, packet, reason, _properties: answers.setdefault(packet, reason)
    properties = mqtt.Properties(mqtt.PacketTypes.CONNECT)
    properties.SessionExpiryInterval = random.choice([0, 10])
    client.connect(random.choice(HOSTS), PORT, keepalive=TIMEOUT, properties=properties)

    def serve(until):
        while not until():
            if error := client.loop():
                raise ConnectionError(mqtt.error_string(error))

    with closing(client.socket()):
        serve(until=client.is_connected)
        client.subscribe([(f"{name}/status", 1), (f"{name}/+/set", 0), (f"$share/{name}/commands", 1)])
        client.publish(f"{name}/light/set", "on")
        packet = client.publish("$queue/visits", json.dumps(message), qos=1).mid
        serve(until=lambda: packet in answers)
        if answers[packet].is_failure:
            raise ConnectionError(str(answers[packet]))
        if is_polite(message):
            client.disconnect()


def visit_http(message):
    def request(method, path, body=None, headers=()):
        connection.request(method, f"/v1/{path}", body, {"Authorization": f"Bearer {TOKEN}", **dict(headers)})

    with closing(http.client.HTTPSConnection(random.choice(HOSTS), PORT, timeout=TIMEOUT, context=TLS)) as connection:
        headers = {"Content-Type": "application/json", "Idempotency-Key": new_name()}
        request("POST", "queues/visits/messages", json.dumps(message), headers)
        response = connection.getresponse()
        body = response.read()
        if response.status >= 300:
            raise ConnectionError(body)
        if not is_polite(message):
            request(*random.choice([("POST", "queues/empty/receive?wait=30"), ("GET", "topics/silent/events")]))
            time.sleep(0.1)


def visit_amqp(message):
    name = new_name()
    tls = {"ca_certs": CA, "cert_reqs": ssl.CERT_REQUIRED}
    connection = amqp.Connection(
        random.choice(SERVERS), "app", TOKEN, ssl=tls, confirm_publish=True, connect_timeout=TIMEOUT
    )
    try:
        connection.connect()
        channel = connection.channel()
        channel.exchange_declare(name, "topic", auto_delete=True)
        channel.queue_declare(name, exclusive=True)
        channel.queue_bind(name, name, f"{name}.#")
        channel.basic_consume(name)
        channel.basic_publish(amqp.Message(json.dumps(message)), routing_key="visits", confirm_timeout=TIMEOUT)
        if is_polite(message):
            connection.close()
    finally:
        if connection.connected:
            connection.sock.close()
        # The library cannot shut TLS down on the closed socket.
        with suppress(OSError, ValueError):
            connection.collect()


def knock():
    """Leaves during the TLS handshake."""
    for _ in paced(1):
        with suppress(OSError), socket.create_connection((random.choice(HOSTS), PORT), TIMEOUT) as connection:
            connection.sendall(b"\x16\x03\x01")


KINDS = {
    "native": partial(send_each, "visit/native", 0.5, visit_native),
    "mqtt": partial(send_each, "visit/mqtt", 1, visit_mqtt),
    "http": partial(send_each, "visit/http", 1, visit_http),
    "amqp": partial(send_each, "visit/amqp", 1, visit_amqp),
    "knock": knock,
}
run(*(KINDS[kind] for kind in sys.argv[1:]))
